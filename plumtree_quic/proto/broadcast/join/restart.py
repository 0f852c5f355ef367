"""Restart recovery: tracks peer outages, so that a peer without a store gets what it missed.

Such a peer restarts with no record of any message. Its first neighbor supplies a baseline that
excludes everything received during the outage, so the peer fetches those messages from caches like
any other missing range.
"""

from math import inf

import attrs

from plumtree_quic.ids import NodeId

# How long a restarted peer may still be fetching missed messages. Not tuned.
FETCHING_S = 10.0


@attrs.frozen
class _Absence:
    """The time up to which a stopped peer had all messages, observed or estimated."""

    had_all_until: float
    is_guess: bool = False


@attrs.define(eq=False)
class Absences:
    """Tracks the outages of peers that stopped or recently restarted.

    Attributes:
        ttl_s: how long to remember an outage; equal to the cache TTL.
        detection_s: normal upper bound on the time to learn that a non-neighbor has failed.
    """

    keep_s: float
    notice_s: float
    # Ordered from the oldest outage to the newest.
    _by_peer: dict[NodeId, _Absence] = attrs.field(factory=dict)
    # The last two members to start, and when this node learned of each.
    _started: dict[NodeId, float] = attrs.field(factory=dict)
    # When each recently restarted peer returned.
    _back_at: dict[NodeId, float] = attrs.field(factory=dict)

    def __contains__(self, peer: object) -> bool:
        """Return whether `peer` stopped recently."""
        return peer in self._by_peer

    def until(self, peer: NodeId) -> float:
        """Return the time up to which the stopped `peer` had all messages, or inf if unknown."""
        outage = self._by_peer.get(peer)
        return inf if outage is None else outage.had_all_until

    def begin(self, peer: NodeId, had_all_until: float, now: float) -> None:
        """Record that `peer` stopped after receiving all messages up to `synced_until`."""
        self._begin(peer, _Absence(had_all_until), now)

    def notice(self, peer: NodeId, now: float) -> None:
        """Record that `peer` failed silently, estimating the time unless it is already known."""
        known = self._by_peer.get(peer)
        if known is None or self._is_over(known, now):
            self._begin(peer, _Absence(now - self.notice_s, is_guess=True), now)

    def started(self, peer: NodeId, now: float) -> None:
        """Record that `peer` joined or restarted, and so knows nothing of earlier outages."""
        self._started.pop(peer, None)
        self._started[peer] = now
        if len(self._started) > 2:
            del self._started[next(iter(self._started))]

    def end(self, peer: NodeId, now: float) -> float | None:
        """End the outage of `peer`, and return its `synced_until` if known."""
        outage = self._by_peer.pop(peer, None)
        if outage is None or self._is_over(outage, now):
            return None
        self._back_at = {**self._lately_back(now), peer: now}
        return outage.had_all_until

    def lacking(self, now: float) -> list[NodeId]:
        """Return the peers that may be missing messages: those offline or recently restarted."""
        offline = [peer for peer, outage in self._by_peer.items() if not self._is_over(outage, now)]
        return [*offline, *self._lately_back(now)]

    def _lately_back(self, now: float) -> dict[NodeId, float]:
        return {
            peer: returned_at
            for peer, returned_at in self._back_at.items()
            if now - returned_at < FETCHING_S
        }

    def end_elsewhere(self, peer: NodeId, now: float) -> float | None:
        """End the outage of a peer that got its baseline from another member.

        Returns `synced_until` only if it is not an estimate and that member may have started during
        the outage, and so be unaware of it.
        """
        outage = self._by_peer.get(peer)
        until = self.end(peer, now)
        if outage is None or until is None or outage.is_guess:
            return None
        start_times = [started_at for member, started_at in self._started.items() if member != peer]
        return until if max(start_times, default=-inf) >= until else None

    def _begin(self, peer: NodeId, outage: _Absence, now: float) -> None:
        self._by_peer.pop(peer, None)
        self._by_peer[peer] = outage
        while (oldest := next(iter(self._by_peer))) != peer:
            if not self._is_over(self._by_peer[oldest], now):
                break
            del self._by_peer[oldest]

    def _is_over(self, outage: _Absence, now: float) -> bool:
        return outage.had_all_until + self.keep_s <= now
