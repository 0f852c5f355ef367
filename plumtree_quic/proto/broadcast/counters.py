"""Broadcast counters, shared by all components of this package."""

import attrs


@attrs.define
class Counters:
    """Totals since startup, reported by `stats()` under these names.

    The `tree_` counters count bundles (batches of messages), except that `tree_ids_` counts
    messages.
    """

    tree_delivered: int = 0
    tree_repaired: int = 0
    tree_duplicates: int = 0
    tree_repairs_late: int = 0
    tree_pushed: int = 0
    tree_refused: int = 0  # rejected by the application
    tree_stale: int = 0  # from an epoch that is too old to track
    tree_forgotten: int = 0  # possible duplicates of expired messages
    tree_equivocations: int = 0
    tree_over_gaps: int = 0  # dropped because the stream has too many sequence gaps
    tree_ids_lost: int = 0  # abandoned to stay within the gap limit
    tree_ids_missed: int = 0  # in gaps that no peer can repair
    digests_sent: int = 0
    digests_received: int = 0
    digest_hashes_sent: int = 0
    digest_hashes_received: int = 0
    digest_rows_sent: int = 0  # digest entries
    rows_disbelieved: int = 0  # times a peer's entries were dropped after repeated failed requests
    announcements_sent: int = 0
    announcements_received: int = 0
    announcements_clipped: int = 0  # truncated to a limit on missing messages
    grafts_sent: int = 0
    grafts_received: int = 0
    grafts_failed: int = 0
    grafts_refused: int = 0
    grafts_over_rate: int = 0
    repairs_sent: int = 0
    ranges_from_store: int = 0
    prunes_sent: int = 0
    prunes_received: int = 0
    parents_changed: int = 0
    paths_shortened: int = 0
