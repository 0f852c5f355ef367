"""Which messages a restarted node without a store has missed.

Such a node has forgotten all messages. Its first neighbour tells it which ones are older than the
node, and leaves out those that came since its earlier start ended. So the node fetches these from
the caches like any other missing message.
"""

from math import inf

import attrs

from plumtree_quic.ids import NodeId

# For so long after its return a peer may still be fetching what it has missed. A guess.
FETCHING_S = 10.0


@attrs.frozen
class _Absence:
    """had_all_until: the peer had all messages that came here before. is_guess: it had no link."""

    had_all_until: float
    is_guess: bool = False


@attrs.define(eq=False)
class Absences:
    """Until when peers that have ended had all messages.

    keep_s: how long that matters, which is as long as messages stay in caches. notice_s: how much
    later a node hears of an end at most, if it had no link to the member and all is well.
    """

    keep_s: float
    notice_s: float
    # The member that ended last is at the end.
    _by_peer: dict[NodeId, _Absence] = attrs.field(factory=dict)
    # The two members that have started last, and when this node heard of it.
    _started: dict[NodeId, float] = attrs.field(factory=dict)
    # The peers that came back last, and when.
    _back_at: dict[NodeId, float] = attrs.field(factory=dict)

    def __contains__(self, peer: object) -> bool:
        """Whether `peer` has ended lately."""
        return peer in self._by_peer

    def until(self, peer: NodeId) -> float:
        """Until when the process of `peer` that ended last had all messages; inf if unknown."""
        absence = self._by_peer.get(peer)
        return inf if absence is None else absence.had_all_until

    def begin(self, peer: NodeId, had_all_until: float, now: float) -> None:
        """`peer` has ended, and had all messages that came here before `had_all_until`."""
        self._begin(peer, _Absence(had_all_until), now)

    def notice(self, peer: NodeId, now: float) -> None:
        """`peer` has ended without a word, and this node has just noticed, perhaps from others."""
        known = self._by_peer.get(peer)
        if known is None or self._is_over(known, now):
            self._begin(peer, _Absence(now - self.notice_s, is_guess=True), now)

    def started(self, peer: NodeId, now: float) -> None:
        """`peer` is new or back, and knows nothing of ends before."""
        self._started.pop(peer, None)
        self._started[peer] = now
        if len(self._started) > 2:
            del self._started[next(iter(self._started))]

    def end(self, peer: NodeId, now: float) -> float | None:
        """`peer` is back. Returns until when its earlier start had all messages, if known."""
        absence = self._by_peer.pop(peer, None)
        if absence is None or self._is_over(absence, now):
            return None
        self._back_at = {**self._lately_back(now), peer: now}
        return absence.had_all_until

    def lacking(self, now: float) -> list[NodeId]:
        """The peers that may lack messages from their absence: they are away, or just back."""
        away = [peer for peer, absence in self._by_peer.items() if not self._is_over(absence, now)]
        return [*away, *self._lately_back(now)]

    def _lately_back(self, now: float) -> dict[NodeId, float]:
        return {peer: at for peer, at in self._back_at.items() if now - at < FETCHING_S}

    def end_elsewhere(self, peer: NodeId, now: float) -> float | None:
        """`peer` is back, and another member has told it what is older than itself.

        Returns the same as `end` if that member may have started since, so that it did not know of
        the absence. None if this node would have to guess.
        """
        absence = self._by_peer.get(peer)
        until = self.end(peer, now)
        if absence is None or until is None or absence.is_guess:
            return None
        others = [at for each, at in self._started.items() if each != peer]
        return until if max(others, default=-inf) >= until else None

    def _begin(self, peer: NodeId, absence: _Absence, now: float) -> None:
        self._by_peer.pop(peer, None)
        self._by_peer[peer] = absence
        while (oldest := next(iter(self._by_peer))) != peer:
            if not self._is_over(self._by_peer[oldest], now):
                break
            del self._by_peer[oldest]

    def _is_over(self, absence: _Absence, now: float) -> bool:
        return absence.had_all_until + self.keep_s <= now
