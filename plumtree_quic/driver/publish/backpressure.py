"""Hop-by-hop backpressure: slows down upstream peers and publishers while a link is full.

A link fills up when its peer does not acknowledge pushed bundles fast enough. The node then
withholds flow-control credit from the peers that those bundles came from, so the pressure
propagates back to the publisher. After BLOCKED_S the link is marked congested: the core switches it
from eager push to IHAVE announcements, and it stops blocking other links. All of this is tracked
per lane, that is, per QUIC stream of a link.

Waiting suits a burst, because pushes cost less than repairs. But if a link fills up under steady
traffic, which it has been carrying, its peer is in trouble. It is then marked congested at once.

Credit is also withheld temporarily from a peer that exceeds its quota (auth/quota.py).
"""

from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.driver.counters import Counters
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.link import Lane
from plumtree_quic.net.interface import EndpointProtocol, LinkProtocol

# How long a full link may block others. Without a limit, nodes relaying to each other can deadlock.
BLOCKED_S = 0.25
# Replaces BLOCKED_S while the full link is still making progress. Not measured.
MAX_BLOCKED_S = 1.0
# A bulk lane that stays congested for this long is stalled, and the peer is offered its queued
# chunks through anti-entropy. Any sooner, a link that is merely slow would carry them twice.
STALLED_S = 2.0
# Traffic is steady if it has waited for no link in this period or the previous one, and has grown
# by less than a factor of STEADY_GROWTH from one to the other.
STEADY_PERIOD_S = 1.0
STEADY_GROWTH = 2
# A peer is silent after this many probe timeouts without an ACK, as in RFC 9002, section 7.6.1.
SILENT_PTOS = 3

_PeerLane = tuple[NodeId, Lane]
_PUSH_LANES = (Lane.GOSSIP, Lane.BULK)


@structs.frozen
class _BlockedLane:
    """A full lane: when it filled up, when it was last checked, and its progress at that check."""

    since: float
    checked_at: float
    progress: int


@structs.define
class _Traffic:
    """A node's bytes on one lane, in the current period and in the previous one."""

    period_index: float = 0.0
    size: int = 0
    previous_size: int = 0
    waited_at: float = -inf

    def is_steady(self, now: float) -> bool:
        has_waited = self.waited_at >= (now // STEADY_PERIOD_S - 1) * STEADY_PERIOD_S
        return not has_waited and self.size < STEADY_GROWTH * self.previous_size


@attrs.define(eq=False, repr=False, slots=False)
class Backpressure:
    """Tracks a node's full links and withholds credit accordingly.

    Attributes:
        is_store_backlogged: whether the store is too far behind, so that no peer gets credit.
        is_hurried: whether a full link is marked congested at once, even in a burst.
        next_check_at: when to call `advance` next. Infinity while no lane is full or paused.
    """

    _endpoint: EndpointProtocol
    _counters: Counters
    is_store_backlogged: bool = False
    is_hurried: bool = False
    next_check_at: float = inf
    # Ordered by the time of the last check, oldest first.
    _blocked: dict[_PeerLane, _BlockedLane] = attrs.field(factory=dict)
    # For each full lane, the peers whose bundles are queued on it.
    _upstream_peers: dict[_PeerLane, dict[NodeId, None]] = attrs.field(factory=dict)
    # The incoming lanes whose credit is withheld because their bundles go out on a full lane.
    _withheld: set[_PeerLane] = attrs.field(factory=set)
    _congested: set[_PeerLane] = attrs.field(factory=set)
    # When each peer's congested bulk lane will count as stalled.
    _stalls_at: dict[NodeId, float] = attrs.field(factory=dict)
    # The lanes that exceeded their quota, and when each pause ends.
    _paused_until: dict[_PeerLane, float] = attrs.field(factory=dict)
    # The peers whose bundles wait in the `FloodQueue`.
    _queued_peers: set[NodeId] = attrs.field(factory=set)
    _traffic: dict[Lane, _Traffic] = attrs.field(
        factory=lambda: {lane: _Traffic() for lane in _PUSH_LANES}
    )

    def is_writable(self, lane: Lane) -> bool:
        """Return whether no link is full on `lane`, and the congested ones are not the majority."""
        if not (self._blocked or self._congested):
            # Fast path: the publisher calls this for every message.
            return True
        return not self.is_blocked(lane) and not self._is_mostly_congested(lane)

    def _is_mostly_congested(self, lane: Lane, *also: NodeId) -> bool:
        """Return whether most links are congested on `lane`, counting those to `also` as congested.

        The bottleneck is then probably a path that they share, and waiting relieves it. That does
        not help a peer that has gone silent while others respond, so its link is left out.
        """
        links = self._endpoint.links()
        peers = {peer for peer, each in self._congested if each is lane}.union(also)
        if 2 * len(peers) <= len(links):
            return False
        acked_at = max((link.last_ack_at for link in links if link.peer not in peers), default=-inf)
        silent_count = sum(
            link.last_ack_at + SILENT_PTOS * link.path().pto_s < acked_at
            for link in links
            if link.peer in peers
        )
        return 2 * (len(peers) - silent_count) > len(links) - silent_count

    def is_blocked(self, lane: Lane) -> bool:
        """Return whether any link is full on `lane`. A link blocks for at most MAX_BLOCKED_S."""
        return any(blocked_lane is lane for _, blocked_lane in self._blocked)

    def is_congested(self, peer: NodeId, lane: Lane) -> bool:
        """Return whether the link to `peer` is marked congested on `lane`."""
        return (peer, lane) in self._congested

    def on_bundle(self, lane: Lane, size: int, now: float) -> None:
        """Count a bundle of `size` bytes that this node published or received by eager push."""
        traffic = self._traffic[lane]
        period = now // STEADY_PERIOD_S
        if period != traffic.period_index:
            traffic.previous_size = traffic.size if period == traffic.period_index + 1 else 0
            traffic.period_index = period
            traffic.size = 0
        traffic.size += size

    def on_full(self, link: LinkProtocol, lane: Lane, source: NodeId | None, now: float) -> bool:
        """Record that a bundle filled `link`, and return whether the link is now congested.

        `source` is the upstream peer, or None if the bundle is local.
        """
        peer_lane = (link.peer, lane)
        if peer_lane in self._congested:
            return True
        if peer_lane not in self._blocked:
            traffic = self._traffic[lane]
            is_impatient = self.is_hurried or traffic.is_steady(now)
            if is_impatient and not self._is_mostly_congested(lane, link.peer):
                self._mark_congested(link.peer, lane, now)
                return True
            traffic.waited_at = now
            self._blocked[peer_lane] = _BlockedLane(now, now, link.progress(lane))
            self.next_check_at = min(self.next_check_at, now + BLOCKED_S)
            self._counters.blocked += 1
        if source is not None:
            self._upstream_peers.setdefault(peer_lane, {})[source] = None
            if (source, lane) not in self._withheld:
                self._withheld.add((source, lane))
                self._apply_to(source)
        return False

    def _mark_congested(self, peer: NodeId, lane: Lane, now: float) -> None:
        self._congested.add((peer, lane))
        self._counters.congested += 1
        if lane is Lane.BULK:
            self._stalls_at[peer] = now + STALLED_S
            self.next_check_at = min(self.next_check_at, now + STALLED_S)

    def on_writable(self, peer: NodeId, lane: Lane) -> bool:
        """Record that a lane is writable again, and return whether it was congested."""
        peer_lane = (peer, lane)
        self._unblock(peer_lane)
        was_congested = peer_lane in self._congested
        self._congested.discard(peer_lane)
        if lane is Lane.BULK:
            self._stalls_at.pop(peer, None)
        return was_congested

    def pause(self, peer: NodeId, lane: Lane, until: float) -> None:
        """Withhold credit from `peer` on `lane` until the given time, even if it reconnects."""
        is_new = (peer, lane) not in self._paused_until
        self._paused_until[peer, lane] = until
        if is_new:
            self._counters.lanes_paused += 1
            self.next_check_at = min(self.next_check_at, until)
            self._apply_to(peer)

    def set_queued(self, peer: NodeId, is_queued: bool) -> None:
        """Withhold credit for bundles from `peer` while its earlier ones are queued."""
        if is_queued != (peer in self._queued_peers):
            self._queued_peers ^= {peer}
            self._apply_to(peer)

    def link_down(self, peer: NodeId) -> None:
        """Release everything that the link to `peer` was blocking."""
        for lane in _PUSH_LANES:
            self._withheld.discard((peer, lane))
            self.on_writable(peer, lane)

    def pop_stalled(self, now: float) -> list[NodeId]:
        """Return the peers whose bulk lane has just stalled. Call this before `advance`."""
        stalled = [peer for peer, stalls_at in self._stalls_at.items() if stalls_at <= now]
        for peer in stalled:
            del self._stalls_at[peer]
        return stalled

    def advance(self, now: float) -> list[_PeerLane]:
        """End expired pauses, and return the lanes that have just become congested."""
        for peer_lane, until in tuple(self._paused_until.items()):
            if until <= now:
                del self._paused_until[peer_lane]
                self._apply_to(peer_lane[0])
        newly_congested = []
        for peer_lane, state in tuple(self._blocked.items()):
            if state.checked_at + BLOCKED_S > now:
                break
            peer, lane = peer_lane
            link = self._endpoint.link(peer)
            progress = link.progress(lane) if link is not None else 0
            if progress > state.progress and now < state.since + MAX_BLOCKED_S:
                # The link is slow but making progress, so this is not a deadlock.
                del self._blocked[peer_lane]
                self._blocked[peer_lane] = _BlockedLane(state.since, now, progress)
                continue
            self._unblock(peer_lane)
            self._mark_congested(peer, lane, now)
            newly_congested.append(peer_lane)
        oldest = next(iter(self._blocked.values()), None)
        next_check_at = oldest.checked_at + BLOCKED_S if oldest is not None else inf
        deadlines = (next_check_at, *self._paused_until.values(), *self._stalls_at.values())
        self.next_check_at = min(deadlines)
        return newly_congested

    def set_store_backlogged(self, is_backlogged: bool) -> None:
        """Withhold credit from all peers if the store is backlogged, or else grant it again."""
        self.is_store_backlogged = is_backlogged
        self._counters.store_full += is_backlogged
        for link in self._endpoint.links():
            self.apply(link)

    def apply(self, link: LinkProtocol) -> None:
        """Withhold or grant credit on each lane of `link` according to the current state."""
        is_behind = self.is_store_backlogged or link.peer in self._queued_peers
        for lane in (*_PUSH_LANES, Lane.SYNC):
            is_held = (link.peer, lane) in self._withheld or (link.peer, lane) in self._paused_until
            link.withhold_credit(lane, is_behind or is_held)
        link.withhold_credit(Lane.DIRECT, (link.peer, Lane.DIRECT) in self._paused_until)

    def _unblock(self, peer_lane: _PeerLane) -> None:
        self._blocked.pop(peer_lane, None)
        lane = peer_lane[1]
        for source in self._upstream_peers.pop(peer_lane, ()):
            has_other_backlog = any(
                source in sources
                for (_, other), sources in self._upstream_peers.items()
                if other is lane
            )
            if not has_other_backlog and (source, lane) in self._withheld:
                self._withheld.remove((source, lane))
                self._apply_to(source)

    def _apply_to(self, peer: NodeId) -> None:
        link = self._endpoint.link(peer)
        if link is not None:
            self.apply(link)
