"""Broadcast counters, shared by all components of this package."""

import attrs


@attrs.define
class Counters:
    """Totals since startup. They count bundles unless the name says otherwise."""

    tree_delivered: int = 0
    tree_repaired: int = 0
    tree_duplicates: int = 0
    tree_repairs_late: int = 0
    tree_pushed: int = 0
    tree_refused: int = 0
    tree_stale: int = 0
    tree_forgotten: int = 0
    tree_equivocations: int = 0
    tree_over_gaps: int = 0
    tree_ids_lost: int = 0
    tree_ids_missed: int = 0
    digests_sent: int = 0
    digests_received: int = 0
    digest_hashes_sent: int = 0
    digest_hashes_received: int = 0
    digest_rows_sent: int = 0
    rows_disbelieved: int = 0
    announcements_sent: int = 0
    announcements_received: int = 0
    announcements_clipped: int = 0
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
