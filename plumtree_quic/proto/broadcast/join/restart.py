"""Restart recovery: tracks peer outages, so that a peer without a store gets what it missed.

Such a peer restarts with no record of any message. Its first neighbor sends it a baseline: the list
of old messages to skip. The neighbor leaves out everything that arrived during the outage, so the
peer fetches those messages like any others that it is missing.
"""

from math import inf

import attrs

from plumtree_quic.ids import NodeId

# How long a restarted peer may still be fetching missed messages. Not tuned.
CATCH_UP_S = 10.0


@attrs.frozen
class _Outage:
    """A stopped peer's outage. The peer had received all messages up to time `synced_until`."""

    synced_until: float
    is_estimate: bool = False


@attrs.define(eq=False, repr=False)
class RestartRecovery:
    """Tracks the outages of peers that stopped or recently restarted.

    Attributes:
        ttl_s: how long to remember an outage; equal to the cache TTL.
        detection_s: the usual upper bound on the time to learn that a non-neighbor has failed.
    """

    ttl_s: float
    detection_s: float
    # Ordered from the oldest outage to the newest.
    _outages: dict[NodeId, _Outage] = attrs.field(factory=dict)
    # The last two members to start, and when this node learned of each. Two are enough, because
    # `on_returned_elsewhere` needs only the latest start by a member other than the returning peer.
    _started_at: dict[NodeId, float] = attrs.field(factory=dict)
    # When each recently restarted peer returned.
    _returned_at: dict[NodeId, float] = attrs.field(factory=dict)

    def has_outage(self, peer: NodeId) -> bool:
        """Return whether `peer` stopped recently."""
        return peer in self._outages

    def synced_until(self, peer: NodeId) -> float:
        """Return the time up to which the stopped `peer` had all messages, or inf if unknown."""
        outage = self._outages.get(peer)
        return inf if outage is None else outage.synced_until

    def on_stopped(self, peer: NodeId, synced_until: float, now: float) -> None:
        """Record that `peer` stopped after receiving all messages up to `synced_until`."""
        self._add(peer, _Outage(synced_until), now)

    def on_failed(self, peer: NodeId, now: float) -> None:
        """Record that `peer` failed. Unless an outage is already recorded, estimate its start."""
        outage = self._outages.get(peer)
        if outage is None or self._is_expired(outage, now):
            self._add(peer, _Outage(now - self.detection_s, is_estimate=True), now)

    def on_started(self, peer: NodeId, now: float) -> None:
        """Record that `peer` joined or restarted, and so knows nothing of earlier outages."""
        self._started_at.pop(peer, None)
        self._started_at[peer] = now
        if len(self._started_at) > 2:
            del self._started_at[next(iter(self._started_at))]

    def on_returned(self, peer: NodeId, now: float) -> float | None:
        """End the outage of `peer`, and return its `synced_until` if known."""
        outage = self._outages.pop(peer, None)
        if outage is None or self._is_expired(outage, now):
            return None
        self._returned_at = {**self._recently_returned(now), peer: now}
        return outage.synced_until

    def recovering_peers(self, now: float) -> list[NodeId]:
        """Return the peers that may be missing messages: those offline or recently restarted."""
        outages = self._outages.items()
        offline = [peer for peer, outage in outages if not self._is_expired(outage, now)]
        return [*offline, *self._recently_returned(now)]

    def _recently_returned(self, now: float) -> dict[NodeId, float]:
        return {peer: time for peer, time in self._returned_at.items() if now - time < CATCH_UP_S}

    def on_returned_elsewhere(self, peer: NodeId, now: float) -> float | None:
        """End the outage of a peer that got its baseline from another member.

        Returns `synced_until` if this node must tell the peer what it missed, and None otherwise.
        It must if `synced_until` is not an estimate and another member started during the outage.
        That member is unaware of the outage, so a baseline from it would skip the missed messages.
        """
        outage = self._outages.get(peer)
        synced_until = self.on_returned(peer, now)
        if outage is None or synced_until is None or outage.is_estimate:
            return None
        start_times = [
            started_at for member, started_at in self._started_at.items() if member != peer
        ]
        return synced_until if max(start_times, default=-inf) >= synced_until else None

    def _add(self, peer: NodeId, outage: _Outage, now: float) -> None:
        self._outages.pop(peer, None)
        self._outages[peer] = outage
        while (oldest := next(iter(self._outages))) != peer:
            if not self._is_expired(self._outages[oldest], now):
                break
            del self._outages[oldest]

    def _is_expired(self, outage: _Outage, now: float) -> bool:
        return outage.synced_until + self.ttl_s <= now
