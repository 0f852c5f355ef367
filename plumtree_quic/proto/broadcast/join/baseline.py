"""What was sent before a node joined: asked of its first neighbour, and not delivered as news.

A node that joins without a store asks the first neighbour which messages it has seen, and takes
them as seen (`claimed`). That is one peer's word. So a claim is dropped for every message that some
link announces or pushes afterwards, and an application may want the old messages all the same.

If that peer has started after the end of an earlier start of the joiner, it does not know what the
joiner has missed. So former neighbours of the joiner tell it what came since then.
"""

from collections.abc import Callable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Digest, DigestHashes
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.join.first_sync import GREETING_S, Greeting
from plumtree_quic.proto.broadcast.join.restart import Absences
from plumtree_quic.proto.broadcast.links import Link, Links
from plumtree_quic.proto.broadcast.lost import Holes
from plumtree_quic.proto.broadcast.missing import ANNOUNCED_IDS_MAX, Missing
from plumtree_quic.proto.broadcast.streams import GAPS_MAX, Stream, Streams
from plumtree_quic.proto.broadcast.sync.anti_entropy import DIGEST_RANGES_PER_ROW_MAX, Sync
from plumtree_quic.proto.broadcast.sync.hashes import SeenHashes
from plumtree_quic.proto.broadcast.sync.pull import AHEAD_IDS_MAX, Wants
from plumtree_quic.proto.effects import Effect, FloorMoved, Greeted

# From so many streams a joiner takes over what its neighbour has seen.
GREETING_STREAMS_MAX = 16_384


@attrs.define(eq=False)
class Arrival:
    """What one node, and each peer that joins beside it, takes for older than itself.

    Args:
        absences: the peers that have ended lately.
        holes: counts messages that passed while the node was away.
        links, streams, hashes, missing, sync, wants: the other parts of the broadcast half.
        ask_for_rows: asks a link for the messages that it has by its digests.
        counters: of the broadcast half.

    Attributes:
        ended_at: when the node knew what is older than itself; -inf if it knew from the start.
    """

    absences: Absences
    _holes: Holes
    _links: Links
    _streams: Streams
    _hashes: SeenHashes
    _missing: Missing
    _sync: Sync
    _wants: Wants
    _ask_for_rows: Callable[[Link, float, list[Effect]], None]
    _counters: Counters
    ended_at: float = attrs.field(default=-inf, init=False)
    _greeting: Greeting = attrs.field(factory=Greeting, init=False)
    # Whether an application wants older messages, and until when its readers wait for them.
    _wants_past: bool = attrs.field(default=False, init=False)
    _past_until: float = attrs.field(default=-inf, init=False)

    @property
    def is_over(self) -> bool:
        """Whether the node knows what was sent before it joined, and wants everything else."""
        return self._greeting.is_over

    @property
    def ends_at(self) -> float:
        """When `end` is due; inf for never."""
        return self._greeting.ends_at

    # --- links ----------------------------------------------------------------------------------

    def link_up(
        self, peer: NodeId, now: float, effects: list[Effect], *, knows_oldest: bool
    ) -> None:
        """Compare with a new link. A joiner compares with its first link alone until it is over."""
        self._sync.link_up(peer, now, knows_oldest=knows_oldest)
        self._wants.link_up(peer)
        if self._greeting.is_over:
            self._sync.greet(peer, now, effects, joins=False)
        elif self._greeting.link_up(peer, now):
            self._sync.greet(peer, now, effects, joins=True)

    def link_down(self, peer: NodeId, now: float, effects: list[Effect], *, joined: bool) -> None:
        """A link is down. joined: some member has let this node in."""
        if self._greeting.link_down(peer, joined=joined):
            self.end(now, effects)

    def ended(
        self,
        peer: NodeId,
        had_all_until: float,
        now: float,
        *,
        owed: bool = False,
        has_left: bool = False,
    ) -> None:
        """The process of `peer` has ended, and had got all messages until `had_all_until`.

        owed: this node had pushed something to it that it has not acknowledged. has_left: the peer
        had said that it leaves. It acknowledges what comes later, and does not deliver it.
        """
        link = self._links.by_peer.get(peer)
        if link is not None and not owed:
            # Other nodes push to it as well, so it had their bundles when it was last heard.
            had_all_until = max(had_all_until, link.spoke_at - link.rtt_s)
        if has_left:
            had_all_until = min(had_all_until, self.absences.until(peer))
        self.absences.begin(peer, had_all_until, now)

    def returned(self) -> None:
        """An earlier start of this node had joined, so nothing is older. Call before any link."""
        self._greeting.is_over = self._sync.knows_past = True
        self._holes.joins = False

    # --- comparisons ----------------------------------------------------------------------------

    def on_hashes(
        self, link: Link, message: DigestHashes, now: float, effects: list[Effect]
    ) -> None:
        """The peer of `link` compares, and perhaps joins."""
        peer = link.peer
        if message.joins and not self._greeting.is_over:
            # This node is a member from now on, even if it restarts before it knows more.
            effects.append(Greeted())
            for each in self._greeting.on_joiner(peer, self._links.by_peer, now):
                self._sync.greet(each, now, effects, joins=True)
        if message.joins:
            self._sync.returns(peer, self.absences.end(peer, now))
        elif (until := self.absences.end_elsewhere(peer, now)) is not None:
            self._sync.tell_missed(peer, until, effects)
        self._sync.on_hashes(peer, message, now, effects)

    def on_digest(self, link: Link, message: Digest, now: float, effects: list[Effect]) -> None:
        """The peer of `link` says what it has, or what was sent before this node joined."""
        self._counters.digests_received += 1
        if message.last and message.round:
            self._sync.note_compared(link.peer)
        if self._greeting.is_over:
            self._want_rows(link, message, now, effects)
        elif self._greeting.on_digest(link.peer, message, now):
            self._claim(message, now, effects)
            if message.last:
                self.end(now, effects, is_told=True)

    def _claim(self, message: Digest, now: float, effects: list[Effect]) -> None:
        """Take what the first neighbour had seen when its link came up for older than this node.

        Messages that were announced since are news. Holes in what the neighbour held stay open,
        because messages that fill them reach it after its link came up.
        """
        fellows = self._greeting.joiners()
        for row in message.rows:
            if (row.origin, row.epoch) == self._streams.own.key or not row.held:
                continue
            if row.origin in fellows:
                continue
            if len(self._streams.by_key) >= GREETING_STREAMS_MAX:
                return
            stream = self._streams.open(row.origin, row.epoch, effects)
            if stream is None:
                continue
            runs = list(row.held[-DIGEST_RANGES_PER_ROW_MAX:])
            stream.origin.told_at = now
            self._hashes.touch(stream.key)
            if runs[0][0] > 1 and not message.past:
                runs.insert(0, (1, runs[0][0] - 1))
            for run in runs:
                if len(stream.seen) >= GAPS_MAX:
                    break
                for asked in self._missing.without(stream.key, *run):
                    for first, last in stream.seen.missing(*asked):
                        stream.seen.add(first, last)
                        stream.claimed.add(first, last)
            effects.append(FloorMoved(*stream.key, tuple(stream.claimed.ranges())))

    def end(self, now: float, effects: list[Effect], *, is_told: bool = False) -> None:
        """From now on all that is not seen is wanted. is_told: an older member said what is old."""
        self.ended_at = now
        self._sync.knows_past = True
        floor, early = self._greeting.end(is_told=is_told)
        for page in floor:
            self._claim(page, now, effects)
        effects.append(Greeted())
        self._holes.note_joined(now)
        if len(self._streams.by_key) > 1:
            self._holes.wake(now)
        if self._wants_past:
            self._open_past(now, effects)
        for peer, digest in early:
            link = self._links.by_peer.get(peer)
            if link is not None:
                self._want_rows(link, digest, now, effects)
        self._sync.greet_all(now, effects)

    def _want_rows(self, link: Link, message: Digest, now: float, effects: list[Effect]) -> None:
        """Ask `link` for the messages that it holds and this node has not seen."""
        if message.past:
            return
        if message.round == 0 and self._sync.tells_missed(link.peer):
            self._take_back(link, message, now, effects)
            return
        is_claimant = link.peer == self._greeting.floor_of
        for row in message.rows:
            key = (row.origin, row.epoch)
            if key == self._streams.own.key or self._streams.is_stale(key):
                continue
            stream = self._streams.by_key.get(key)
            if stream is not None and stream.claimed and row.held and not is_claimant:
                # No peer is so far behind, so higher messages than this have yet to be sent.
                end = row.held[-1][1] + AHEAD_IDS_MAX
                if stream.claimed.highest > end:
                    self._unclaim(stream, end + 1, stream.claimed.highest, effects)
            self._wants.add(link.peer, row, now)
        self._ask_for_rows(link, now, effects)

    def _take_back(self, link: Link, message: Digest, now: float, effects: list[Effect]) -> None:
        """An earlier start of this node was gone when these messages came, so it wants them."""
        for row in message.rows:
            stream = self._streams.by_key.get((row.origin, row.epoch))
            for run in row.held:
                if stream is not None and len(stream.seen) < GAPS_MAX:
                    self._unclaim(stream, *run, effects)
        self._sync.ask(link.peer, now, 0.0)

    # --- claims ---------------------------------------------------------------------------------

    def claimed(self, stream: Stream, peer: NodeId, first: int, last: int) -> bool:
        """Whether `peer` said that all of first .. last was sent before this node joined."""
        return peer == self._greeting.floor_of and stream.seen.covers(first, last)

    def doubt(
        self, stream: Stream, link: Link, first: int, last: int, effects: list[Effect]
    ) -> None:
        """`link` announces first .. last, so these messages are news, whoever claimed otherwise.

        Without this rule the peer that sent the first digest could make this node deaf. That digest
        also names messages that came there while it was on its way.
        """
        room = ANNOUNCED_IDS_MAX - self._missing.announced_ids(link.peer)
        at = first
        for run in [*stream.claimed.missing(first, last), (last + 1, last + 1)]:
            end = min(run[0] - 1, at + room - 1)
            if at <= end and len(stream.seen) < GAPS_MAX:
                room -= end - at + 1
                self._unclaim(stream, at, end, effects)
            at = run[1] + 1

    def _unclaim(self, stream: Stream, first: int, last: int, effects: list[Effect]) -> None:
        """Claimed messages in first .. last count as unseen again."""
        for run in stream.claimed.within(first, last):
            stream.seen.remove(*run)
        stream.claimed.remove(first, last)
        self._hashes.touch(stream.key)
        effects.append(FloorMoved(*stream.key, tuple(stream.claimed.ranges())))

    # --- older messages for an application ------------------------------------------------------

    def want_past(self, now: float) -> list[Effect]:
        """Fetch what peers still hold from before this node joined. It is delivered as history."""
        effects: list[Effect] = []
        self._wants_past = True
        if self._greeting.is_over:
            self._open_past(now, effects)
        return effects

    def _open_past(self, now: float, effects: list[Effect]) -> None:
        self._past_until = now + GREETING_S
        for stream in self._streams.by_key.values():
            if stream.claimed:
                for run in stream.claimed.ranges():
                    stream.past.add(*run)
                self._unclaim(stream, 1, stream.claimed.highest, effects)
        for peer in self._links.by_peer:
            self._sync.ask(peer, now, 0.0)

    def awaits(self, origin: MemberKey, epoch: int, before: int | None, now: float) -> bool:
        """Whether messages of this stream may still come, below `before` if given.

        They do if they are announced and missing; or if they were asked for as history so lately
        that no peer can have answered yet.
        """
        stream = self._streams.by_key.get((origin, epoch))
        if stream is not None and stream.past and now < self._past_until:
            return True
        gaps = self._missing.by_stream.get((origin, epoch), ())
        return any(before is None or gap.first < before for gap in gaps)
