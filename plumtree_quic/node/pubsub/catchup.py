"""Feeds a subscription from the store whenever it is behind, and directly while it keeps up.

Places in the store are arrival numbers: the store counts the messages that it gets.
"""

import math
import weakref
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import attrs

from plumtree_quic.api.message import Message, with_ack
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.node.pubsub.chunks import Chunks, Reason
from plumtree_quic.node.pubsub.stored_signers import StoredSigners
from plumtree_quic.node.pubsub.subscription import Reader
from plumtree_quic.store.contract import ACKED_RUNS_MAX, Kept, MessageStore, Page

# How much of the store is read at a time.
PAGE_BYTES = 256 << 10
# A subscription that reads, and is behind for this long, may never catch up. A guess.
SLOW_S = 10.0
_NOTHING = Page((), more=False)


def _weakly(reader: Reader) -> weakref.ref[Reader]:
    return weakref.ref(reader)


@attrs.frozen
class Place:
    """Where a subscription begins, and which messages it leaves out.

    next_at: the first arrival number. since_ms: leave out messages that were broadcast before this
    time; None: leave out messages from before the node's start. new_at: from this arrival number on
    nothing is left out for its time, because clocks differ. name: the name under which the
    application acknowledges messages, or "". acked: the numbers that it has acknowledged.
    redelivered_below: messages before this number may have been delivered before. had_below: those
    before this one surely have been, if they are not acknowledged.
    """

    next_at: int
    since_ms: int | None = None
    new_at: int = 1
    name: str = ""
    acked: Intervals = attrs.field(factory=Intervals)
    redelivered_below: int = 0
    had_below: int = 1


@attrs.define(eq=False)
class CatchUp:
    """Feeds one subscription, without keeping it alive.

    Args:
        store: is open.
        reader: the subscription.
        place: where it begins.
        me: the node. Its own broadcasts are only for subscriptions with own=True.
        handed_at: returns the arrival number behind the last message that the node has delivered.
        read: returns the messages of a bundle.
        clock: returns monotonic seconds.
        when_safe: takes a ticket of the store; the result is done when the store has written it.
        check: raises when the node has ended.
        taken: called when the subscription has got something.
        join: returns the message that these pieces make, or nothing.
        chunks: keeps the pieces of large messages. By default no large message is taken.
        fetch: finds pieces from before the node's start, when the first piece of a message comes.
        signers: checks the signers of stored bundles again.

    Attributes:
        next_at: the arrival number behind the last message that the subscription got.
    """

    _store: MessageStore
    _reader: weakref.ref[Reader] = attrs.field(converter=_weakly)
    _place: Place
    _me: NodeId
    _handed_at: Callable[[], int]
    _read: Callable[[Kept], list[Message]]
    _clock: Callable[[], float]
    _when_safe: Callable[[int], Awaitable[None]]
    _check: Callable[[], object] = lambda: None
    _taken: Callable[[], None] = lambda: None
    _join: Callable[[Sequence[Kept]], list[Message]] = lambda _pieces: []
    chunks: Chunks[Kept] = attrs.field(factory=lambda: Chunks(0, 0.0))
    _fetch: Callable[[Kept, Callable[[Kept], None]], None] = lambda _kept, _take: None
    _signers: StoredSigners = attrs.field(kw_only=True)
    next_at: int = attrs.field(init=False)
    _begun: bool = attrs.field(init=False)
    # The arrival number of the last bundle that was taken.
    _had_at: int = 0
    _reading: bool = False
    # Since when the subscription has had no room; and since when it is behind for that reason.
    _held_up_at: float = math.inf
    _behind_at: float = math.inf

    def __attrs_post_init__(self) -> None:
        place = self._place
        self.next_at = place.next_at
        # A subscription that wants all there is misses nothing before the first message.
        self._begun = place.since_ms is None or place.next_at >= place.new_at
        self.reader.on_room = self.pull

    @property
    def reader(self) -> Reader:
        """The subscription. Use this only where it is known to be alive."""
        reader = self._reader()
        assert reader is not None
        return reader

    @property
    def name(self) -> str:
        """The name under which the application acknowledges messages, or ""."""
        return self._place.name

    @property
    def is_live(self) -> bool:
        """Whether the subscription has got all that the node has delivered."""
        return not self._reading and self.next_at >= self._handed_at()

    def nears_loss(self, since: float) -> float:
        """Return how near the subscription is to losing messages, 0 to 1: at 1 the store deletes
        messages that it has not read. 0: it still had room at `since` (monotonic seconds), and was
        not behind for SLOW_S then.
        """
        is_stuck = self._held_up_at < since
        if not is_stuck and self._behind_at >= since - SLOW_S:
            return 0.0
        store, behind = self._store, self._handed_at() - self.next_at
        shares = [0.0]
        if is_stuck:
            shares.append((self._clock() - self._held_up_at) / max(store.retention_s, 1.0))
        # A store that an application has written need not have these limits.
        if messages_max := getattr(store, "messages_max", 0):
            shares.append(behind / messages_max)
        if bytes_max := getattr(store, "bytes_max", 0):
            sizes = store.stats()
            mean_bytes = sizes["store_bytes"] / max(1, sizes["store_messages"])
            shares.append(behind * mean_bytes / bytes_max)
        return min(1.0, max(shares))

    def offer(self, kept: Kept) -> None:
        """The node delivers this bundle now. Pass it on if the subscription is not behind."""
        reader = self._reader()
        if reader is None:
            return
        if kept.at == self.next_at and not self._reading and self._has_room(kept):
            self._behind_at = math.inf
            self._take(kept)
        else:
            self.pull()

    def pull(self) -> None:
        """Read from the store while the subscription is behind and has room."""
        if (reader := self._reader()) is None:
            return
        while not self._reading and self.next_at < self._handed_at() and reader.is_open:
            if not reader.has_room(1):
                self._hold_up()
                return
            self._reading = True
            before = self.next_at
            self._store.read_from(self.next_at, PAGE_BYTES, self._on_page)
            if self._reading or self.next_at == before:
                # The store answers later, or the subscription has no room for the next bundle.
                return

    def _on_page(self, page: Page) -> None:
        until = page.kept[0].at if page.kept else self._handed_at()
        if self._had_at and self.next_at < until <= self._place.new_at:
            # Something is gone. The next page tells whether the bundle before it is still there.
            self._store.read_from(self._had_at, 1, partial(self._take_page, page))
        else:
            self._take_page(page, _NOTHING)

    def _take_page(self, page: Page, last: Page) -> None:
        """Take the bundles of a page. `last` begins with the last bundle that was taken, if the
        store still has it.
        """
        if (reader := self._reader()) is None:
            return
        self._reading = False
        before = self.next_at
        has_last = bool(last.kept) and last.kept[0].at == self._had_at
        for kept in page.kept:
            if not reader.is_open or not self._has_room(kept) or self._must_wait(kept):
                self._hold_up()
                break
            if kept.at > self.next_at:
                self._pass_over(kept.at, has_last=has_last)
            if kept.next_at > self.next_at and reader.is_open:
                self._take(kept)
                has_last = True
        if not page.kept and not page.more and self.next_at < self._handed_at():
            self._pass_over(self._handed_at(), has_last=has_last)
        if self.is_live:
            self._behind_at = math.inf
        if self._store.durable and self.next_at != before:
            # A durable store calls this later, when `pull` has returned.
            self.pull()

    def _must_wait(self, kept: Kept) -> bool:
        """Whether the subscription would get messages whose signer's status is not known yet."""
        must_wait = (
            self._signers.is_undecided(kept)
            and self._is_meant(kept)
            and any(map(self.reader.wants, kept.bundle.topics))
            and not self._place.acked.covers(kept.at, kept.next_at - 1)
        )
        if must_wait and self._held_up_at == math.inf:
            self._signers.note_waiting(kept)
        return must_wait

    def _hold_up(self) -> None:
        now = self._clock()
        self._held_up_at = min(self._held_up_at, now)
        self._behind_at = min(self._behind_at, now)

    def _has_room(self, kept: Kept) -> bool:
        bundle = kept.bundle
        # The last piece of a large message brings all of it.
        return self.reader.has_room(bundle.count, bundle.chunk_bytes or bundle.body_bytes)

    def _pass_over(self, until: int, *, has_last: bool) -> None:
        """The store has nothing between the last bundle and `until`. End the subscription with an
        error if it has lost messages by that.

        has_last: the store still has the last bundle. As it lets the oldest go first, what is
        missing was damaged or its epoch is over, and no reader was too slow.
        """
        first, self.next_at = self.next_at, until
        if self._place.acked.covers(first, until - 1):
            return
        if self.name:
            self._store.acknowledge(self.name, first, until - 1)
        if not self._begun or (has_last and until <= self._place.new_at):
            return
        self.reader.fail(
            f"the store let up to {until - first} messages go before this subscription had read "
            "them; read faster, or give the store more room (storage.max_messages, "
            "storage.max_bytes, storage.retention). Subscribe again to go on behind them"
        )

    def _take(self, kept: Kept) -> None:
        self.next_at, self._had_at = kept.next_at, kept.at
        self._held_up_at = math.inf
        self._begun = True
        if not self._is_meant(kept):
            if self.name:
                self._store.acknowledge(self.name, kept.at, kept.next_at - 1)
            return
        if kept.bundle.is_chunk:
            self._take_piece(kept)
            return
        if len(self.chunks):
            self.chunks.note(kept.bundle)
            self._tell_dropped()
        messages = self._read(kept)
        if self.name:
            messages = self._with_acks(kept, messages)
        if self._signers.is_rejected(kept):
            count, messages = sum(self.reader.wants(each.topic) for each in messages), []
            if self._signers.withhold(kept, count) and self.name:
                self._store.acknowledge(self.name, kept.at, kept.next_at - 1)
        self.reader.take(kept, messages, self._clock())
        self._taken()

    def begin_with(self, pieces: Sequence[Kept]) -> None:
        """Add pieces that came before the subscription began, of messages that are incomplete."""
        for kept in pieces:
            if kept.at < self.next_at and self._is_meant(kept):
                self._take_piece(kept)

    def _take_piece(self, kept: Kept) -> None:
        """Add a piece of a large message. If it was the last one, pass the message on."""
        bundle, now, place = kept.bundle, self._clock(), self._place
        if (reader := self._reader()) is None:
            return
        if place.acked.covers(kept.at, kept.at):
            return
        is_wanted = reader.wants(bundle.topics[0])
        if not is_wanted or bundle.chunk_bytes > self.chunks.message_bytes_max:
            self._done_with([kept])
            reader.take(kept, [], now)
            return
        before = len(self.chunks)
        whole = self.chunks.put(bundle, kept, now)
        if len(self.chunks) > before:
            self._fetch(kept, self._take_piece)
        reader.note_progress(kept, now)
        self._tell_dropped()
        if whole is None:
            self._taken()
            return
        messages = self._join(whole.pieces)
        if rejected := next(filter(self._signers.is_rejected, whole.pieces), None):
            if self._signers.withhold(rejected, len(messages)):
                self._done_with(whole.pieces)
            messages = []
        elif not messages:
            self._done_with(whole.pieces)
        elif self.name:
            again = max(each.at for each in whole.pieces) < place.redelivered_below
            acknowledge = partial(self._acknowledge_all, whole.pieces)
            messages = [with_ack(each, acknowledge, redelivered=again) for each in messages]
        reader.take(whole.pieces[0], messages, now, whole.last)
        self._taken()

    def _acknowledge_all(self, pieces: Sequence[Kept]) -> Awaitable[None]:
        self._check()
        return self._done_with(pieces)

    def _done_with(self, pieces: Sequence[Kept]) -> Awaitable[None]:
        """Acknowledge all pieces of a message. When the last one is safe, all are."""
        ticket, acked = 0, self._place.acked
        if self.name:
            for kept in pieces:
                # Only pieces are looked up again, and only while their message is incomplete.
                acked.add(kept.at, kept.at)
                if len(acked) > ACKED_RUNS_MAX and acked.end_of(acked.lowest) < kept.at:
                    acked.remove(acked.lowest, acked.end_of(acked.lowest))
                ticket = self._store.acknowledge(self.name, kept.at, kept.at)
        return self._when_safe(ticket)

    def settle_chunks(self, seen: Callable[[MemberKey, int, int], int], now: float) -> None:
        """Give up large messages that will not become complete. Call this now and then."""
        reader = self._reader()
        if reader is None:
            return
        if self.is_live:
            self.chunks.settle(seen)
        self.chunks.expire(now)
        self._tell_dropped()

    def _tell_dropped(self) -> None:
        for dropped in self.chunks.take_dropped():
            if dropped.reason is not Reason.MEMORY:
                # Otherwise the next subscription of this name gets the message again.
                self._done_with(dropped.pieces)
            if dropped.pieces:
                self.reader.lose(dropped.pieces[0].origin, dropped, self._clock())

    def _is_meant(self, kept: Kept) -> bool:
        return self._is_in_time(kept) and (kept.origin != self._me or self.reader.own)

    def _is_in_time(self, kept: Kept) -> bool:
        place = self._place
        if kept.at < place.had_below:
            return True
        # Whatever this name may have had comes again, whatever the date.
        is_kept = not kept.history or kept.at < place.redelivered_below
        if place.since_ms is None:
            return is_kept
        return kept.bundle.signed_at >= place.since_ms or (kept.at >= place.new_at and is_kept)

    def _with_acks(self, kept: Kept, messages: list[Message]) -> list[Message]:
        """Return the messages that are not acknowledged, and acknowledge those of other topics."""
        place = self._place
        out: list[Message] = []
        skipped = Intervals()
        skipped.add(kept.at, kept.next_at - 1)
        for message in messages:
            at = kept.at + message.seq - kept.bundle.first
            if place.acked.covers(at, at):
                continue
            if self.reader.wants(message.topic):
                skipped.remove(at, at)
                again = at < place.redelivered_below
                out.append(with_ack(message, partial(self._acknowledge, at), redelivered=again))
        for first, last in skipped.ranges():
            if not place.acked.covers(first, last):
                self._store.acknowledge(self.name, first, last)
        return out

    def _acknowledge(self, at: int) -> Awaitable[None]:
        self._check()
        return self._when_safe(self._store.acknowledge(self.name, at, at))
