"""Makes peers and publishers wait while the links that their messages go to are full.

A node pushes bundles to its peers. A link has no room for more while its peer does not acknowledge
what was sent. Then the node gives no more credit to the peers that those bundles came from, so the
wait reaches the publisher. After BLOCKED_S the link counts as congested: the core announces bundles
on it instead of pushing them, and nobody waits for it any more.

A peer whose requests exceed its quota (quota.py) gets no credit for a while, too.
"""

import attrs

from plumtree_quic.driver.counters import Counters
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Lane
from plumtree_quic.net.interface import EndpointFace, LinkFace

# How long a full link may delay others. Without this limit, nodes whose trees cross could wait for
# one another for ever.
BLOCKED_S = 0.25
# The same for a full link that still takes something, but slowly. A guess.
BLOCKED_S_MAX = 1.0

_LaneTo = tuple[NodeId, Lane]
"""A peer, and a lane of its link."""
_PUSHED = (Lane.GOSSIP, Lane.BULK)


@attrs.frozen
class _Blocked:
    """A full lane: since when, when it was looked at last, and its progress then."""

    since: float
    judged_at: float
    progress: int


@attrs.define(eq=False, slots=False)
class Pressure:
    """The full links of one node.

    Attributes:
        is_disk_full: whether all peers wait for the node's own disk.
        due: when `judge` is to be called; infinity while no link is full or paused.
    """

    _endpoint: EndpointFace
    _counters: Counters
    is_disk_full: bool = False
    due: float = float("inf")
    # The lane that was judged longest ago is the first.
    _blocked: dict[_LaneTo, _Blocked] = attrs.field(factory=dict)
    # The peers whose bundles wait on each full lane.
    _sources: dict[_LaneTo, dict[NodeId, None]] = attrs.field(factory=dict)
    # The lanes on which peers get no credit for that reason.
    _held: set[_LaneTo] = attrs.field(factory=set)
    _congested: set[_LaneTo] = attrs.field(factory=set)
    # The lanes that are above their quota, and until when.
    _paused: dict[_LaneTo, float] = attrs.field(factory=dict)

    def has_room(self, lane: Lane) -> bool:
        """Return whether no link is full on `lane`, and at most half of them are congested."""
        if not (self._blocked or self._congested):
            # The usual case, and the publisher asks for each message.
            return True
        if self.is_blocked(lane):
            return False
        congested = sum(each is lane for _, each in self._congested)
        return congested * 2 <= len(self._endpoint.links())

    def is_blocked(self, lane: Lane) -> bool:
        """Return whether a link is full on `lane`. That ends within BLOCKED_S_MAX."""
        return any(each is lane for _, each in self._blocked)

    def is_congested(self, peer: NodeId, lane: Lane) -> bool:
        """Return whether the link to `peer` was full on `lane` for too long, and still is."""
        return (peer, lane) in self._congested

    def note_full(self, link: LinkFace, lane: Lane, source: NodeId | None, now: float) -> None:
        """The last bundle filled this link. `source`: the peer that sent it, or None."""
        to = (link.peer, lane)
        if to not in self._blocked:
            self._blocked[to] = _Blocked(now, now, link.progress(lane))
            self.due = min(self.due, now + BLOCKED_S)
            self._counters.blocked += 1
        if source is not None:
            self._sources.setdefault(to, {})[source] = None
            self._hold((source, lane), True)

    def note_room(self, peer: NodeId, lane: Lane) -> bool:
        """The link to `peer` takes more again. Return whether it was congested."""
        to = (peer, lane)
        self._unblock(to)
        was_congested = to in self._congested
        self._congested.discard(to)
        return was_congested

    def pause(self, peer: NodeId, lane: Lane, until: float) -> None:
        """Give `peer` no credit on `lane` before `until`, also on a new link."""
        is_new = (peer, lane) not in self._paused
        self._paused[peer, lane] = until
        if is_new:
            self._counters.lanes_paused += 1
            self.due = min(self.due, until)
            self._apply_to(peer)

    def link_down(self, peer: NodeId) -> None:
        """The node has no link to `peer` any more."""
        for lane in _PUSHED:
            self._held.discard((peer, lane))
            self.note_room(peer, lane)

    def judge(self, now: float) -> list[_LaneTo]:
        """End the pauses that are over. Return the lanes that have become congested."""
        for to, until in tuple(self._paused.items()):
            if until <= now:
                del self._paused[to]
                self._apply_to(to[0])
        congested = []
        for to, state in tuple(self._blocked.items()):
            if state.judged_at + BLOCKED_S > now:
                break
            peer, lane = to
            link = self._endpoint.link(peer)
            progress = link.progress(lane) if link is not None else 0
            if progress > state.progress and now < state.since + BLOCKED_S_MAX:
                # A slow link, and no ring of nodes that wait for one another.
                del self._blocked[to]
                self._blocked[to] = _Blocked(state.since, now, progress)
                continue
            self._unblock(to)
            self._congested.add(to)
            self._counters.congested += 1
            congested.append(to)
        oldest = next(iter(self._blocked.values()), None)
        due = oldest.judged_at + BLOCKED_S if oldest is not None else float("inf")
        self.due = min((due, *self._paused.values()))
        return congested

    def hold_all(self, is_disk_full: bool) -> None:
        """Let all peers wait while the node's own disk is behind."""
        self.is_disk_full = is_disk_full
        self._counters.store_full += is_disk_full
        for link in self._endpoint.links():
            self.apply(link)

    def apply(self, link: LinkFace) -> None:
        """Give the peer of `link` credit, or none, as things are."""
        for lane in _PUSHED:
            is_held = (link.peer, lane) in self._held or (link.peer, lane) in self._paused
            link.hold(lane, self.is_disk_full or is_held)
        link.hold(Lane.SYNC, self.is_disk_full)
        link.hold(Lane.DIRECT, (link.peer, Lane.DIRECT) in self._paused)

    def _unblock(self, to: _LaneTo) -> None:
        self._blocked.pop(to, None)
        lane = to[1]
        for source in self._sources.pop(to, ()):
            if not any(
                source in sources for (_, on), sources in self._sources.items() if on is lane
            ):
                self._hold((source, lane), False)

    def _hold(self, source: _LaneTo, held: bool) -> None:
        if held == (source in self._held):
            return
        (self._held.add if held else self._held.discard)(source)
        self._apply_to(source[0])

    def _apply_to(self, peer: NodeId) -> None:
        link = self._endpoint.link(peer)
        if link is not None:
            self.apply(link)
