"""Restart recovery: tracks peer outages, so that a peer without a store gets what it missed.

Such a peer restarts with no record of any message. Its first neighbor sends it a baseline: the list
of old messages to skip. The neighbor leaves out everything that arrived during the outage, so the
peer fetches those messages like any others that it is missing.

A peer may also stop while it is behind: soon after a restart, a partition or a pause. Its outage
then starts when it fell behind. A peer counts as behind until it confirms that it has caught up
(sync/confirmations.py), or until the messages that it missed have expired.
"""

from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId


@structs.frozen
class _Outage:
    """A stopped peer's outage. The peer had received all messages up to time `synced_until`.

    `was_behind` is true if it lacked messages when it stopped, which other members may not know.
    """

    synced_until: float
    stopped_at: float
    is_estimate: bool = False
    was_behind: bool = False


@structs.define
class _Lapse:
    """Until `end`, a peer may lack messages received since `start`. Noticed at `noticed_at`.

    By `end`, it has confirmed those that were received up to `confirmed_until`.
    """

    start: float
    end: float
    noticed_at: float
    confirmed_until: float = -inf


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
    # Ordered by each peer's latest lapse. Those that have ended are kept, because a leaving peer
    # may report that its subscribers closed during one.
    _lapses: dict[NodeId, list[_Lapse]] = attrs.field(factory=dict)

    def on_behind(self, peer: NodeId, since: float, now: float) -> None:
        """Record that `peer` may lack messages received since `since`."""
        since = min(since, self.behind_since(peer, now))
        ended = [each for each in self._lapses.pop(peer, ()) if now - self.ttl_s < each.end <= now]
        self._lapses[peer] = [*ended, _Lapse(since, now + self.ttl_s, now)]
        while (oldest := next(iter(self._lapses))) != peer:
            if self._lapses[oldest][-1].noticed_at + 2 * self.ttl_s > now:
                break
            del self._lapses[oldest]

    def on_caught_up(self, peer: NodeId, as_of: float, now: float) -> None:
        """Record that `peer` has confirmed the messages that this node had at time `as_of`."""
        if peer in self._lapses:
            lapse = self._lapses[peer][-1]
            lapse.end = min(lapse.end, now)
            lapse.confirmed_until = as_of
            if lapse.noticed_at > as_of:
                self.on_behind(peer, as_of, now)

    def on_suspected(self, peer: NodeId, heard_at: float | None, now: float) -> None:
        """Record that `peer` may have missed messages since `heard_at`, if that time is known."""
        self.on_behind(peer, now - self.detection_s if heard_at is None else heard_at, now)

    def behind_since(self, peer: NodeId, at: float) -> float:
        """Return since when `peer` may have been missing messages at time `at`, at most `at`."""
        return min([at, *(lapse.start for lapse in self._lapses.get(peer, ()) if at < lapse.end)])

    def has_outage(self, peer: NodeId) -> bool:
        """Return whether `peer` stopped recently."""
        return peer in self._outages

    def synced_until(self, peer: NodeId) -> float:
        """Return the time up to which the stopped `peer` had all messages, or inf if unknown."""
        outage = self._outages.get(peer)
        return inf if outage is None else outage.synced_until

    def outage_start(self, peer: NodeId, now: float) -> float:
        """Return since when a peer that has just stopped responding may have missed messages."""
        outage = self._outages.get(peer)
        if outage is None or self._is_expired(outage, now):
            return self.behind_since(peer, now)
        return outage.synced_until

    def on_stopped(
        self,
        peer: NodeId,
        synced_until: float,
        now: float,
        unread_s: float = 0.0,
        *,
        has_unacked: bool = False,
        has_crashed: bool = False,
    ) -> None:
        """Record that `peer` stopped at `synced_until`, and had ignored messages for `unread_s`."""
        unread_since = synced_until - unread_s
        since = self.behind_since(peer, unread_since)
        if has_crashed:  # its subscribers were open, so they got whatever it has confirmed
            lapses = (each for each in self._lapses.get(peer, ()) if unread_since < each.end)
            since = min([unread_since, *(max(each.start, each.confirmed_until) for each in lapses)])
        was_behind = has_unacked or since < unread_since
        if (earlier := self._outages.get(peer)) is not None:
            was_behind = was_behind or earlier.was_behind
        self._add(peer, _Outage(since, synced_until, was_behind=was_behind), now)

    def on_failed(self, peer: NodeId, now: float) -> None:
        """Record that `peer` failed. Unless an outage is already recorded, estimate its start."""
        failed_at = now - self.detection_s
        outage = self._outages.get(peer)
        if outage is None or self._is_expired(outage, now):
            outage = _Outage(self.behind_since(peer, failed_at), failed_at, is_estimate=True)
        # The recorded outage may be an earlier one, if the peer has not linked to this node since.
        self._add(peer, attrs.evolve(outage, stopped_at=max(outage.stopped_at, failed_at)), now)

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
        self.on_behind(peer, outage.synced_until, now)
        return outage.synced_until

    def recovering_peers(self, now: float) -> list[NodeId]:
        """Return the peers that may be missing messages: those offline or not yet caught up."""
        return [peer for peer in self._lapses if self.behind_since(peer, now) < now]

    def on_returned_elsewhere(self, peer: NodeId, now: float) -> float | None:
        """End the outage of a peer that got its baseline from another member.

        Returns `synced_until` if this node must tell the peer what it missed, and None otherwise.
        It must if `synced_until` is not an estimate and that member may not know it: the peer was
        behind, or another member started during the outage.
        """
        outage = self._outages.get(peer)
        synced_until = self.on_returned(peer, now)
        if outage is None or synced_until is None or outage.is_estimate:
            return None
        start_times = [
            started_at for member, started_at in self._started_at.items() if member != peer
        ]
        has_new_member = max(start_times, default=-inf) >= synced_until
        return synced_until if outage.was_behind or has_new_member else None

    def _add(self, peer: NodeId, outage: _Outage, now: float) -> None:
        self.on_behind(peer, outage.synced_until, now)
        self._outages.pop(peer, None)
        self._outages[peer] = outage
        while (oldest := next(iter(self._outages))) != peer:
            if not self._is_expired(self._outages[oldest], now):
                break
            del self._outages[oldest]

    def _is_expired(self, outage: _Outage, now: float) -> bool:
        return outage.stopped_at + self.ttl_s <= now
