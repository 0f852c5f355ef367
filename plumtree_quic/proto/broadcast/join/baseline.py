"""The join baseline: messages that predate a node's join and are not delivered as new.

A node that joins without a store asks its first neighbor which messages that peer has seen, and
marks them as seen too. The store persists this baseline as each stream's floor. Because it rests on
a single peer, a message is removed from the baseline if any link later announces or pushes it. An
application can also request the baseline's messages as history.

If the node is restarting and its first neighbor started during the outage, that neighbor cannot
know what the node missed. The node's former neighbors report those messages instead.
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

# Maximum number of streams that a joining node accepts into its baseline.
GREETING_STREAMS_MAX = 16_384


@attrs.define(eq=False)
class Arrival:
    """Establishes this node's baseline, and supplies one to joining neighbors.

    Attributes:
        recovery: tracks peers that recently stopped.
        set_at: when the baseline was set; -inf if the node did not need one.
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
    # Whether the application requested history, and how long subscriptions wait for it.
    _wants_past: bool = attrs.field(default=False, init=False)
    _past_until: float = attrs.field(default=-inf, init=False)

    @property
    def is_over(self) -> bool:
        """Whether the baseline is known, so that all other messages should be fetched."""
        return self._greeting.is_over

    @property
    def ends_at(self) -> float:
        """When `finish` is due, or inf."""
        return self._greeting.ends_at

    # --- links ----------------------------------------------------------------------------------

    def link_up(
        self, peer: NodeId, now: float, effects: list[Effect], *, knows_oldest: bool
    ) -> None:
        """Start the first sync on a link. A joining node uses only one link until it is done."""
        self._sync.link_up(peer, now, knows_oldest=knows_oldest)
        self._wants.link_up(peer)
        if self._greeting.is_over:
            self._sync.greet(peer, now, effects, joins=False)
        elif self._greeting.link_up(peer, now):
            self._sync.greet(peer, now, effects, joins=True)

    def link_down(self, peer: NodeId, now: float, effects: list[Effect], *, joined: bool) -> None:
        """Handle a closed link. `joined` is true once some member has admitted this node."""
        if self._greeting.link_down(peer, joined=joined):
            self.end(now, effects)

    def ended(
        self,
        peer: NodeId,
        synced_until: float,
        now: float,
        *,
        owed: bool = False,
        has_left: bool = False,
    ) -> None:
        """Record that `peer` stopped, having received all messages up to `synced_until`.

        Args:
            has_unacked: whether pushes to the peer were still unacknowledged.
            has_left: whether the peer announced its leave. After that, it acknowledges messages
                without delivering them.
        """
        link = self._links.by_peer.get(peer)
        if link is not None and not owed:
            # Other nodes push to it too, so assume it had their bundles as of its last frame.
            synced_until = max(synced_until, link.spoke_at - link.rtt_s)
        if has_left:
            synced_until = min(synced_until, self.absences.until(peer))
        self.absences.begin(peer, synced_until, now)

    def returned(self) -> None:
        """Skip the baseline, because a previous run already joined. Call before any link is up."""
        self._greeting.is_over = self._sync.knows_past = True
        self._holes.joins = False

    # --- sync frames ----------------------------------------------------------------------------

    def on_hashes(self, link: Link, frame: DigestHashes, now: float, effects: list[Effect]) -> None:
        """Handle a sync request, which may come from a joining peer."""
        peer = link.peer
        if frame.joins and not self._greeting.is_over:
            # From here on this node counts as joined, even if it restarts without a baseline.
            effects.append(Greeted())
            for other in self._greeting.on_joiner(peer, self._links.by_peer, now):
                self._sync.greet(other, now, effects, joins=True)
        if frame.joins:
            self._sync.returns(peer, self.absences.end(peer, now))
        elif (until := self.absences.end_elsewhere(peer, now)) is not None:
            self._sync.tell_missed(peer, until, effects)
        self._sync.on_hashes(peer, frame, now, effects)

    def on_digest(self, link: Link, frame: Digest, now: float, effects: list[Effect]) -> None:
        """Handle a digest, which either offers messages or supplies the baseline."""
        self._counters.digests_received += 1
        if frame.last and frame.round:
            self._sync.note_compared(link.peer)
        if self._greeting.is_over:
            self._want_rows(link, frame, now, effects)
        elif self._greeting.on_digest(link.peer, frame, now):
            self._claim(frame, now, effects)
            if frame.last:
                self.end(now, effects, is_told=True)

    def _claim(self, frame: Digest, now: float, effects: list[Effect]) -> None:
        """Add what the first neighbor had seen at link-up to the baseline.

        Messages announced since then are new. The neighbor's own gaps also stay open, because it
        will receive those messages after link-up.
        """
        joiners = self._greeting.joiners()
        for entry in frame.rows:
            if (entry.origin, entry.epoch) == self._streams.own.key or not entry.held:
                continue
            if entry.origin in joiners:
                continue
            if len(self._streams.by_key) >= GREETING_STREAMS_MAX:
                return
            stream = self._streams.open(entry.origin, entry.epoch, effects)
            if stream is None:
                continue
            ranges = list(entry.held[-DIGEST_RANGES_PER_ROW_MAX:])
            stream.origin.told_at = now
            self._hashes.touch(stream.key)
            if ranges[0][0] > 1 and not frame.past:
                ranges.insert(0, (1, ranges[0][0] - 1))
            for span in ranges:
                if len(stream.seen) >= GAPS_MAX:
                    break
                for part in self._missing.without(stream.key, *span):
                    for first, last in stream.seen.missing(*part):
                        stream.seen.add(first, last)
                        stream.claimed.add(first, last)
            effects.append(FloorMoved(*stream.key, tuple(stream.claimed.ranges())))

    def end(self, now: float, effects: list[Effect], *, is_told: bool = False) -> None:
        """Finish the join, and fetch every unseen message from now on.

        `from_member` is true if an established member supplied the baseline.
        """
        self.ended_at = now
        self._sync.knows_past = True
        baseline_pages, buffered = self._greeting.end(is_told=is_told)
        for page in baseline_pages:
            self._claim(page, now, effects)
        effects.append(Greeted())
        self._holes.note_joined(now)
        if len(self._streams.by_key) > 1:
            self._holes.wake(now)
        if self._wants_past:
            self._open_past(now, effects)
        for peer, digest in buffered:
            link = self._links.by_peer.get(peer)
            if link is not None:
                self._want_rows(link, digest, now, effects)
        self._sync.greet_all(now, effects)

    def _want_rows(self, link: Link, frame: Digest, now: float, effects: list[Effect]) -> None:
        """Pull the messages in a digest that this node has not seen."""
        if frame.past:
            return
        if frame.round == 0 and self._sync.tells_missed(link.peer):
            self._take_back(link, frame, now, effects)
            return
        is_source = link.peer == self._greeting.floor_of
        for entry in frame.rows:
            key = (entry.origin, entry.epoch)
            if key == self._streams.own.key or self._streams.is_stale(key):
                continue
            stream = self._streams.by_key.get(key)
            if stream is not None and stream.claimed and entry.held and not is_source:
                # No peer lags this far behind, so anything higher cannot have been sent yet.
                end = entry.held[-1][1] + AHEAD_IDS_MAX
                if stream.claimed.highest > end:
                    self._unclaim(stream, end + 1, stream.claimed.highest, effects)
            self._wants.add(link.peer, entry, now)
        self._ask_for_rows(link, now, effects)

    def _take_back(self, link: Link, frame: Digest, now: float, effects: list[Effect]) -> None:
        """Remove the messages missed during a restart from the baseline, and fetch them."""
        for entry in frame.rows:
            stream = self._streams.by_key.get((entry.origin, entry.epoch))
            for span in entry.held:
                if stream is not None and len(stream.seen) < GAPS_MAX:
                    self._unclaim(stream, *span, effects)
        self._sync.ask(link.peer, now, 0.0)

    # --- baseline corrections -------------------------------------------------------------------

    def claimed(self, stream: Stream, peer: NodeId, first: int, last: int) -> bool:
        """Return whether `peer` supplied the baseline and the whole range counts as seen."""
        return peer == self._greeting.floor_of and stream.seen.covers(first, last)

    def doubt(
        self, stream: Stream, link: Link, first: int, last: int, effects: list[Effect]
    ) -> None:
        """Remove an announced range from the baseline, because only new messages are announced.

        Otherwise the first neighbor could suppress future messages. Even an honest digest can
        include messages that reached the neighbor after link-up.
        """
        budget = ANNOUNCED_IDS_MAX - self._missing.announced_ids(link.peer)
        start = first
        for span in [*stream.claimed.missing(first, last), (last + 1, last + 1)]:
            end = min(span[0] - 1, start + budget - 1)
            if start <= end and len(stream.seen) < GAPS_MAX:
                budget -= end - start + 1
                self._unclaim(stream, start, end, effects)
            start = span[1] + 1

    def _unclaim(self, stream: Stream, first: int, last: int, effects: list[Effect]) -> None:
        """Mark the baseline messages in a range as unseen again."""
        for span in stream.claimed.within(first, last):
            stream.seen.remove(*span)
        stream.claimed.remove(first, last)
        self._hashes.touch(stream.key)
        effects.append(FloorMoved(*stream.key, tuple(stream.claimed.ranges())))

    # --- history --------------------------------------------------------------------------------

    def want_past(self, now: float) -> list[Effect]:
        """Fetch the pre-join messages that peers still hold, to be delivered as history."""
        effects: list[Effect] = []
        self._wants_past = True
        if self._greeting.is_over:
            self._open_past(now, effects)
        return effects

    def _open_past(self, now: float, effects: list[Effect]) -> None:
        self._past_until = now + GREETING_S
        for stream in self._streams.by_key.values():
            if stream.claimed:
                for span in stream.claimed.ranges():
                    stream.past.add(*span)
                self._unclaim(stream, 1, stream.claimed.highest, effects)
        for peer in self._links.by_peer:
            self._sync.ask(peer, now, 0.0)

    def awaits(self, origin: MemberKey, epoch: int, before: int | None, now: float) -> bool:
        """Return whether more messages of a stream may arrive, optionally only below `before`.

        That is the case while some are announced but missing, or shortly after a history request.
        """
        stream = self._streams.by_key.get((origin, epoch))
        if stream is not None and stream.past and now < self._past_until:
            return True
        gaps = self._missing.by_stream.get((origin, epoch), ())
        return any(before is None or gap.first < before for gap in gaps)
