"""Finds the parcels that another replica lacks, and splits them into pages for reports."""

from collections import deque
from collections.abc import Iterator
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import ForwardedBundle, Process
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Parcel
from plumtree_quic.queues.protocol.replica.members import ReplicaContext
from plumtree_quic.queues.protocol.replica.page_size import PAGE_BYTES, PageSize
from plumtree_quic.queues.protocol.replica.sets import SeqSets

# How many messages are examined at a time. This also limits the time to verify a large page.
SLICE_MESSAGES = 1_000
# Gossip and the next report have this long before a bundle is forwarded to a replica that lacks it.
FORWARD_DELAY_S = 1.0
# Replicas reject older forwarded bundles, except in a durable group while their signer is valid.
MAX_BACKLOG_AGE_S = 86_400.0
# A forwarded bundle that the peer still lacks is sent again after this.
REFORWARD_INTERVAL_S = 30.0


@attrs.define(eq=False, repr=False)
class Forwarder:
    """Forwards to one peer. `received` has the messages that the peer does not need.

    Spares (see spares.py) have a queue of their own, and get only small pages while the other is
    empty, so that they delay neither a confirmation nor a hand-over.
    """

    _members: ReplicaContext
    _received: SeqSets[Process]
    _queue: deque[tuple[Parcel, ForwardedBundle]] = attrs.field(factory=deque)
    _spares: deque[tuple[Parcel, ForwardedBundle]] = attrs.field(factory=deque)
    _spared: SeqSets[Process] = attrs.field(factory=SeqSets)
    _arrived_by: float = -inf
    _is_searching: bool = False
    _examined: SeqSets[Process] = attrs.field(factory=SeqSets)
    _examined_since: float = -inf
    _page_size: PageSize = attrs.field(factory=PageSize)
    # The page in flight.
    _page: list[tuple[Parcel, ForwardedBundle]] = attrs.field(factory=list)
    _page_bytes: int = 0

    @property
    def is_busy(self) -> bool:
        """Whether there may be another page, apart from spares."""
        return self._is_searching or bool(self._queue)

    @property
    def has_spares(self) -> bool:
        """Whether there may be another page of spares."""
        return bool(self._spares)

    @property
    def is_sending_large_page(self) -> bool:
        """Whether the page in flight can take several round trips."""
        return len(self._page) > 1 and self._page_bytes > PAGE_BYTES

    def request(self, backlog: Backlog, peer: NodeId, arrived_by: float, now: float) -> None:
        """Begin to forward the parcels that had arrived by a given time."""
        if not self.is_busy and now > self._examined_since + REFORWARD_INTERVAL_S:
            self._examined.clear()
            self._examined_since = now
        self._arrived_by = max(self._arrived_by, arrived_by)
        self._is_searching = True
        self._refill(backlog, peer)

    def add_spare(self, parcel: Parcel, peer: NodeId) -> None:
        """Queue a parcel that is not in the backlog, unless it was queued before."""
        if not self._spared[parcel.stream].covers(parcel.first, parcel.last):
            self._spared[parcel.stream].add(parcel.first, parcel.last)
            copies = self._copies_for(parcel, peer)
            self._spares.extend((parcel, attrs.evolve(each, is_spare=True)) for each in copies)

    def pop_page(self, backlog: Backlog, peer: NodeId, now: float) -> list[ForwardedBundle]:
        """Return the next page, without repeated certificate chains. Call `finish_page` next."""
        bundles: list[ForwardedBundle] = []
        chains = set()
        size = 0
        queue = self._queue if self.is_busy else self._spares
        limit = 0 if self.is_busy else PAGE_BYTES
        while queue:
            parcel, bundle = queue[0]
            is_received = self._received[parcel.stream].covers(parcel.first, parcel.last)
            is_released = bundle.is_spare and backlog.has_received(parcel.stream, parcel.first)
            if parcel.entries and not (is_received or is_released):
                chain = () if bundle.chain in chains else bundle.chain
                size += len(bundle.raw) + len(bundle.origin)
                size += sum(map(len, chain)) + sum(map(len, bundle.offered_topics or ()))
                if bundles and size > PAGE_BYTES:
                    limit = limit or self._page_size.limit(self._members.rtt_s(peer), now)
                    if size > limit:
                        break
                chains.add(bundle.chain)
                self._page.append((parcel, bundle))
                self._page_bytes = size
                bundles.append(attrs.evolve(bundle, chain=chain))
            queue.popleft()
        self._refill(backlog, peer)
        return bundles

    def reconsider(self) -> None:
        """Examine every parcel again, because the policy has changed."""
        self._examined.clear()
        self._spares.clear()
        self._spared.clear()

    def on_late_parcel(self, parcel: Parcel) -> None:
        """Note a parcel that has arrived after later ones, whose search may have passed it."""
        self._examined.remove(parcel.stream, [(parcel.first, parcel.last)])

    def finish_page(self, sent_at: float, now: float, *, is_delivered: bool) -> None:
        """Note the outcome of a report, and queue its page again if it was not delivered."""
        if self._page:
            self._page_size.on_sent(self._page_bytes, sent_at, now, is_taken=is_delivered)
            if not is_delivered:
                _, bundle = self._page[0]
                queue = self._spares if bundle.is_spare else self._queue
                queue.extendleft(reversed(self._page))
            self._page = []

    def _refill(self, backlog: Backlog, peer: NodeId) -> None:
        if self._queue or not self._is_searching:
            return
        count = 0
        for parcel in self._unexamined(backlog):
            self._queue.extend((parcel, each) for each in self._copies_for(parcel, peer))
            if (count := count + len(parcel.entries)) >= SLICE_MESSAGES:
                return
        self._is_searching = False

    def _unexamined(self, backlog: Backlog) -> Iterator[Parcel]:
        """Yield the parcels that the peer may lack, each stream in order."""
        for stream, state in sorted(backlog.streams.items(), key=lambda item: item[0][1]):
            seq = state.parcels.held.lowest
            while seq:
                examined = self._examined[stream]
                seq = examined.end_of(seq) + 1
                parcel = next(state.parcels.between(seq, state.parcels.held.highest), None)
                if parcel is None:
                    break
                # Including the numbers before the parcel keeps the set compact.
                if (end := self._received[stream].end_of(max(seq, parcel.first))) >= parcel.last:
                    examined.add(seq, min(end, state.parcels.held.highest))
                elif parcel.arrived_at > self._arrived_by:
                    break
                else:
                    examined.add(seq, parcel.last)
                    yield parcel

    def _copies_for(self, parcel: Parcel, peer: NodeId) -> list[ForwardedBundle]:
        """Return a parcel's bundles, if the peer lacks a message in it that it may read."""
        members = self._members
        received = self._received[parcel.stream]
        entries = parcel.entries.values()
        lacking = {
            each.topic: each.audience for each in entries if not received.covers(each.seq, each.seq)
        }
        if not any(members.may_read(peer, topic) for topic in lacking):
            return []
        offered = tuple(
            topic
            for topic, each in lacking.items()
            if each and members.may_receive(peer, topic, each)
        )
        return [attrs.evolve(bundle, offered_topics=offered) for bundle in parcel.bundles]
