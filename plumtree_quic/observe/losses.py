"""Lists all reasons why messages are lost or late, and notices when one of them occurs.

The code of a reason is the name of its counter in `Node.stats()`. docs/delivery.md says what each
means and what to do. A test compares this list with that page and with the counters.
"""

from collections.abc import Mapping

import attrs

LOSSES: dict[str, str] = {
    "subscription_overflows": "a subscription fell too far behind and was ended",
    "subscription_dropped": "messages were dropped for a subscription that fell behind",
    "order_gaps": "an ordered subscription was told of a gap",
    "order_late": "messages came after their gap was told",
    "messages_oversized": "messages above max_message_size came",
    "messages_revoked": "stored messages were not delivered, because their signer is now rejected",
    "chunks_dropped_memory": "large messages were given up, for too many were incomplete",
    "chunks_dropped_time": "large messages were given up of which nothing came for long",
    "chunks_dropped_past": "large messages were given up of which a part will not come",
    "chunks_dropped_lie": "large messages came whose pieces contradict one another",
    "chunks_refused": "large messages were refused by Delegate.validate",
    "tree_refused": "bundles were refused, by Delegate.validate or the policy",
    "bundles_not_allowed": "bundles came from an origin that may not join, or not use their topic",
    "bundles_malformed": "bundles came whose body cannot be read",
    "gate_refused": "bundles, records or facts came whose signature is worth nothing",
    "tree_equivocations": "bundles came that say something else under a number that is taken",
    "tree_stale": "bundles of an epoch came that is too old",
    "tree_forgotten": "bundles came that are older than the last message of a forgotten node",
    "tree_ids_lost": "messages were given up that nobody offers any more",
    "tree_ids_missed": "messages passed while we were away, and nobody offers them any more",
    "store_unacked_evicted": "the store let messages go that a reader had not acknowledged",
    "store_corrupt": "bundles in the store were damaged",
}
"""Messages that the application, or a part of it, never gets."""

DELAYS: dict[str, str] = {
    "parked_expired": "always 0: bundles do not wait for the record of their origin",
    "parked_refused": "bundles came before the record of their origin",
    "gate_wait_expired": "something waited for a certificate too long",
    "gate_wait_refused": "something that needs a certificate found no room to wait",
    "tree_over_gaps": "bundles would have opened too many holes",
    "announcements_clipped": "more was announced than is taken",
    "grafts_failed": "every announcer was asked in vain",
    "grafts_over_rate": "peers asked too often and were told that we are busy",
    "grafts_busy": "peers that do not read were told that we are busy",
    "congested": "links had no room for pushes",
    "frames_throttled": "frames of peers above their limits were not looked at",
    "peers_cut": "links of peers above their limits were cut",
    "rows_disbelieved": "rows of peers are not believed for a while",
    "store_commit_errors": "the store could not be written",
    "store_read_errors": "the store could not be read",
    "store_full": "the disk was behind, and links were held back",
    "ranges_unserved": "ranges that peers asked of the store were not served",
    "rows_unserved": "always 0: rows do not wait for bundles",
}
"""Messages that come late."""

# Each reason is reported at most this often.
TOLD_EVERY_S = 10.0


@attrs.frozen
class Loss:
    """Messages that may be lost or late.

    reason: the name of its counter in `Node.stats`. count: how much that counter has grown since
    the last report. is_final: True if messages may be lost for good, False if they may still come.
    what: the reason in words.

    Example::

        class Alarm(Delegate):
            def on_loss(self, loss):
                print("lost:" if loss.is_final else "late:", loss.what, loss.count)
    """

    reason: str
    count: int
    is_final: bool
    what: str


@attrs.define
class LossWatch:
    """Compares counters with those of the last report."""

    _told: dict[str, int] = attrs.field(factory=dict)
    _told_at: dict[str, float] = attrs.field(factory=dict)

    def look(self, stats: Mapping[str, int], now: float) -> list[Loss]:
        """Return what was lost since its last report. Call this now and then."""
        out: list[Loss] = []
        for reasons, is_final in ((LOSSES, True), (DELAYS, False)):
            for reason, what in reasons.items():
                count = stats.get(reason, 0) - self._told.get(reason, 0)
                if count and now - self._told_at.get(reason, float("-inf")) >= TOLD_EVERY_S:
                    self._told[reason] = stats[reason]
                    self._told_at[reason] = now
                    out.append(Loss(reason, count, is_final, what))
        return out
