"""Puts large messages together for the subscriptions of one node.

`readers/chunks.py` keeps the pieces and bounds their memory. Subscriptions that get messages as
they arrive share one set of pieces, which is here. A subscription that reads from the store has a
set of its own, in `readers/catchup.py`; it uses `message_of` and `fetch` of this file.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence

import attrs

from plumtree_quic import wire
from plumtree_quic.api.message import Message, annotate
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import WireError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Bundle
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.catchup import PAGE_BYTES
from plumtree_quic.node.pubsub.chunks import ROOM_BYTES, Chunks, ChunksCounters, Reason
from plumtree_quic.node.pubsub.registry import Readers
from plumtree_quic.store.contract import Kept, MessageStore, Page, StreamKey


@attrs.define(eq=False)
class Assembly:
    """The large messages of one node.

    Args:
        me: the node.
        message_bytes_max: larger messages are not put together.
        hold_s: a message is given up when no piece of it has come for this long.
        readers: the open subscriptions.
        callbacks: the application, which judges messages and gets them.
        driver: told which origins send malformed pieces.
        taken: called when subscriptions have got something.

    Attributes:
        chunks: the pieces for subscriptions that get messages as they arrive.
        delivered: how many large messages of others were complete.
        oversized: how many were larger than `message_bytes_max`.
    """

    _me: NodeId
    _message_bytes_max: int
    _hold_s: float
    _readers: Readers
    _callbacks: Callbacks
    _driver: Driver
    _taken: Callable[[], None]
    # Of all subscriptions.
    _counters: ChunksCounters = attrs.field(factory=ChunksCounters)
    chunks: Chunks[Kept] = attrs.field(init=False)
    delivered: int = 0
    oversized: int = 0
    # Messages that the application refused.
    _refused: int = 0
    # What `recover` was told.
    _store: MessageStore | None = None
    _former: frozenset[StreamKey] = frozenset()
    _head: int = 1
    # How many times the store is being asked for the pieces of each message.
    _fetching: Counter[tuple[MemberKey, int, int]] = attrs.field(factory=Counter)

    def __attrs_post_init__(self) -> None:
        self.chunks = self.new_chunks()

    def recover(self, store: MessageStore, former: frozenset[StreamKey], head: int) -> None:
        """Look for pieces in the store, too.

        former: the streams of which the store may have pieces from before the last start. head: the
        first arrival number since then.
        """
        self._store, self._former, self._head = store, former, head

    def new_chunks(self) -> Chunks[Kept]:
        """Return an empty set of pieces, for a subscription that reads from the store."""
        return Chunks(self._message_bytes_max, self._hold_s, self._counters, ROOM_BYTES)

    # --- inputs ---------------------------------------------------------------------------------

    def note(self, bundle: Bundle) -> None:
        """Note a bundle that is no piece: a large message that claims its numbers is a lie."""
        if len(self.chunks):
            self.chunks.note(bundle)
            self._tell_dropped()

    def take(self, kept: Kept) -> None:
        """Add a piece. If it was the last one, hand the message over."""
        bundle, now = kept.bundle, time.monotonic()
        is_own = kept.origin == self._me
        readers = self._readers.live(bundle.topics, is_own)
        if bundle.chunk_bytes > self._message_bytes_max:
            self.oversized += not is_own and bundle.chunk_index == 0
            for reader in readers:
                reader.take(kept, [], now)
            return
        if is_own and not readers:
            return
        before = len(self.chunks)
        whole = self.chunks.put(bundle, kept, now, kept.link)
        if len(self.chunks) > before:
            self.fetch(kept, self.take)
        for reader in readers:
            reader.note_progress(kept, now)
        self._tell_dropped()
        if whole is not None:
            messages = self.message_of(whole.pieces)
            for reader in readers:
                reader.take(whole.pieces[0], messages, now, whole.last)
            if not is_own:
                self.delivered += len(messages)
                for message in messages:
                    self._callbacks.call("on_deliver", message)
        self._taken()

    def give_up(self) -> None:
        """Give up messages that will not become complete. Call it once a second."""
        now = time.monotonic()

        def seen(origin: MemberKey, epoch: int, seq: int) -> int:
            if self._fetching[origin, epoch, seq]:
                return seq - 1
            return self._driver.ledger.seen_through(origin, epoch, seq)

        self.chunks.settle(seen)
        self.chunks.expire(now)
        self._tell_dropped()
        for each in self._readers.catching:
            each.settle_chunks(seen, now)

    def fetch(self, kept: Kept, take: Callable[[Kept], None]) -> None:
        """Read the other pieces from the store, if some came before the last restart.

        kept: the first piece of its message that a subscription gets. take: called with each of the
        others.
        """
        store, bundle = self._store, kept.bundle
        key = (bundle.origin, bundle.epoch)
        if store is None or key not in self._former or kept.at < self._head:
            return
        first, last = bundle.run

        def on_page(page: Page) -> None:
            at = last
            for each in page.kept:
                at = each.bundle.last
                if each.at < self._head and each.bundle.is_chunk and not each.history:
                    take(each)
            if page.more and page.kept and at < last:
                store.read(key, at + 1, last, PAGE_BYTES, on_page)
            else:
                self._fetching[*key, first] -= 1
                if not self._fetching[*key, first]:
                    del self._fetching[*key, first]

        self._fetching[*key, first] += 1
        store.read(key, first, last, PAGE_BYTES, on_page)

    # --- outputs --------------------------------------------------------------------------------

    def message_of(self, pieces: Sequence[Kept]) -> list[Message]:
        """Return the message of these pieces; none when they are malformed, or when the application
        refuses it.
        """
        first, origin = pieces[0].bundle, pieces[0].origin
        try:
            payload = b"".join(wire.open_piece(each.bundle) for each in pieces)
        except WireError as error:
            self._driver.offences.malformed(first.origin, str(error), time.monotonic())
            return []
        hops, at = max(each.hop for each in pieces), time.monotonic()
        message = Message(origin, first.epoch, first.first, first.topics[0], payload, hops, at)
        annotate([message], first)
        judges = self._callbacks.judges and origin != self._me
        if judges and not self._callbacks.accepts(message):
            self._refused += 1
            return []
        return [message]

    def stats(self) -> dict[str, int]:
        """Return counters over all subscriptions since the start."""
        return {
            **attrs.asdict(self._counters),
            "chunks_held": len(self.chunks),
            "chunks_held_bytes": self.chunks.bytes,
            "chunks_refused": self._refused,
        }

    # --- inside ---------------------------------------------------------------------------------

    def _tell_dropped(self) -> None:
        """Tell ordered subscriptions which messages were given up, and the driver who has lied."""
        for dropped in self.chunks.take_dropped():
            if not dropped.pieces:
                continue
            origin, topics = dropped.pieces[0].origin, dropped.pieces[0].bundle.topics
            if dropped.reason is Reason.LIE:
                what = "pieces of a message that contradict one another"
                self._driver.admission.lied(origin, what, time.monotonic())
            for reader in self._readers.live(topics, origin == self._me):
                reader.lose(origin, dropped, time.monotonic())
