"""Tracks the messages that a joining replica may have missed, and that have yet to arrive here.

A replica forwards these messages when they arrive. The joining one waits for them before it starts
any work, but only for TIMEOUT_S. After that, barriers hold back just the messages that must follow
them in FIFO order. If this replica is gone before the messages arrive, spares.py takes over.

A barrier at an incomplete large message lasts for up to `message_cache_ttl` after its last chunk,
even if the publisher is declared dead, and ends if the publisher has left or restarted. If the
message has been arriving for longer than that, only the old replicas can complete it, and the new
one becomes ready later.
"""

from collections.abc import Callable, Sequence
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.messages.groups import Positions, Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.members import Arrivals, IsKept
from plumtree_quic.rates import poll_interval

TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.05


@structs.define(eq=False)
class Horizon:
    """One peer's horizon. Call `update` at `next_check_at`.

    Attributes:
        last: for each stream, the last message that the peer may have missed.
        awaited: the first such message that has yet to arrive, for each stream that has one.
        is_overdue: whether the peer may start without them.
        defers_readiness: whether a large message is still arriving, and would be lost if this
            replica were stopped. Once false, it stays false.
    """

    last: dict[Process, int] = attrs.field(factory=dict)
    _named_at: float = -inf
    awaited: dict[Process, int] = attrs.field()
    is_overdue: bool = False
    defers_readiness: bool = attrs.field()

    @awaited.default
    def _await_all(self) -> dict[Process, int]:
        return dict.fromkeys(self.last, 1)

    @defers_readiness.default
    def _has_streams(self) -> bool:
        return bool(self.last)

    @property
    def barriers(self) -> Positions:
        """Where the peer must stop in each stream, to keep FIFO order."""
        return tuple(self.awaited.items()) if self.is_overdue else ()

    def next_check_at(self, now: float) -> float:
        """Return when to call `update` again."""
        return now + poll_interval(POLL_INTERVAL_S, now - self._named_at) if self.awaited else inf

    def update(
        self,
        arrivals: Arrivals,
        lacking: Callable[[Process, int, int], Sequence[Range]],
        is_kept: IsKept,
        now: float,
    ) -> bool:
        """Return whether the peer must be told of a change.

        `lacking` returns the parts of a range that neither replica has received.
        """
        before = (self.barriers, self.defers_readiness)
        self.is_overdue = now >= self._named_at + TIMEOUT_S
        awaited = {}
        for stream in self.awaited:
            last = self.last[stream]
            # A gap between these can be a message that never arrives, so it must not count.
            in_transit = arrivals.ranges_in_transit(stream, last)
            gaps = (gap for each in in_transit for gap in lacking(stream, *each))
            if (first_gap := next(gaps, None)) is not None:
                awaited[stream] = first_gap[0]
            elif not self.is_overdue and arrivals.is_missing(stream, last):
                awaited[stream] = 1
        self.awaited = awaited
        if self.is_overdue or not awaited:
            self.defers_readiness &= any(
                arrivals.is_receiving(stream, self.last[stream]) and not is_kept(stream)
                for stream in awaited
            )
        return not awaited or before != (self.barriers, self.defers_readiness)
