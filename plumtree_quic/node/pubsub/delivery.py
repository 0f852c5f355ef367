"""Hands what a node receives to its subscriptions and to the application's delegate.

Most subscriptions get messages as they arrive. A subscription that is behind, or that wants older
messages, reads them from the store instead; `catchup.py` does that for it.
"""

import asyncio
import time
from collections.abc import Callable

import attrs

from plumtree_quic.api.message import Message, open_messages
from plumtree_quic.api.subscribe import Wanted, check_store
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import (
    ConfigError,
    LocalProtocolError,
    PlumtreeError,
    StoreError,
    WireError,
)
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.bookmark import take_bookmark
from plumtree_quic.node.pubsub.catchup import CatchUp, Place
from plumtree_quic.node.pubsub.chunks import Chunks
from plumtree_quic.node.pubsub.reassembly import Assembly
from plumtree_quic.node.pubsub.registry import Readers
from plumtree_quic.node.pubsub.stored_signers import StoredSigners
from plumtree_quic.node.pubsub.subscription import OrderedSubscription, Reader, Subscription
from plumtree_quic.observe.clock_skew import Timestamps
from plumtree_quic.observe.windows import WINDOW_S
from plumtree_quic.store.contract import Kept, MessageStore, Recovered
from plumtree_quic.store.names import key_of

# How often ordered subscriptions look whether a missing message is still to come: far shorter than
# their timeouts, far longer than a turn of the event loop.
SETTLE_EVERY_S = 0.05


class Delivery:
    """Delivers messages on one running node.

    Args:
        me: the node.
        config: its settings.
        callbacks: the application's delegate.
        driver: has started.
        store: is open; or None.
        recovered: what the store held at the start.
        check: raises when the node has ended.

    Attributes:
        readers: the open subscriptions.
        delivered: how many messages of others arrived in bundles, without large ones.
        timestamps: says by how much clocks of other members are off.
    """

    def __init__(
        self,
        me: NodeId,
        config: PlumtreeConfig,
        callbacks: Callbacks,
        driver: Driver,
        store: MessageStore | None,
        recovered: Recovered,
        check: Callable[[], object],
    ) -> None:
        self._me = me
        self._config = config
        self._callbacks = callbacks
        self._driver = driver
        self._store = store
        self._check = check
        self._started_at = time.monotonic()
        # Arrival numbers of the store: the first one since the start, and the next to be delivered.
        self._head = self._next_at = store.head if store is not None else 1
        self.readers = Readers(asyncio.get_running_loop())
        # Other nodes may serve missing pieces for as long as they keep bundles.
        hold_s = max(config.message_cache_ttl, store.retention_s if store is not None else 0.0)
        self._large = Assembly(
            me, config.max_message_size, hold_s, self.readers, callbacks, driver, self._settle_soon
        )
        if store is not None:
            former = frozenset(each.key for each in recovered.streams)
            self._large.recover(store, former, self._head)
        self._bookmark = take_bookmark(store) if store is not None and store.head > 1 else None
        self._signers = StoredSigners(driver.keys.check_stored, driver.offences)
        self.delivered = self._oversized = 0
        self.timestamps = Timestamps(WINDOW_S)
        self._settling: asyncio.TimerHandle | None = None

    # --- messages -------------------------------------------------------------------------------

    def deliver(self, kept: Kept) -> None:
        """Hand over a bundle. Raises WireError when it is malformed."""
        bundle = kept.bundle
        if kept.at:
            self._next_at = kept.next_at
        is_own = kept.origin == self._me
        # A large message counts when it is whole; an old one is put together by its readers alone.
        if not is_own and (not bundle.is_chunk or (kept.history and bundle.chunk_index == 0)):
            self.delivered += bundle.count
        for catching in self.readers.catching:
            catching.offer(kept)
        if kept.history:
            # Only subscriptions that read from the store want messages from before the start.
            return
        if bundle.is_chunk:
            before = self._large.delivered
            self._large.take(kept)
            self._measure(kept, self._large.delivered - before)
            return
        if not is_own:
            self._measure(kept, bundle.count)
        self._large.note(bundle)
        readers = self.readers.live(bundle.topics, is_own)
        hears = self._callbacks.hears and not is_own
        # A message that is too large is counted here, also for those who read the store later.
        may_lose = bundle.body_bytes > self._config.max_message_size
        if not (readers or hears or may_lose):
            return
        messages = self._open(kept)
        if not is_own:
            self._oversized += bundle.count - len(messages)
            self.delivered -= bundle.count - len(messages)
        now = time.monotonic()
        for reader in readers:
            reader.take(kept, messages, now)
        if hears:
            for message in messages:
                self._callbacks.call("on_deliver", message)
        self._settle_soon()

    def _measure(self, kept: Kept, count: int) -> None:
        """Note how long `count` messages took from their origin to this node."""
        if not count:
            return
        late_s = time.time() - kept.bundle.signed_at / 1000
        now = time.monotonic()
        self.timestamps.arrive(kept.origin, late_s, now)
        # Signatures have whole milliseconds.
        if late_s <= now - self._started_at + 0.001:
            measures = self._driver.measures
            measures.delivery_latency.observe(late_s if late_s > 0.0 else 0.0, count)
            measures.message_hops.observe(kept.hop, count)

    def _open(self, kept: Kept) -> list[Message]:
        """Return the messages of a bundle, without those above `max_message_size`."""
        messages = open_messages(kept.bundle, kept.origin, kept.hop, time.monotonic())
        limit = self._config.max_message_size
        if kept.bundle.body_bytes > limit:
            messages = [each for each in messages if len(each.payload) <= limit]
        return messages

    def _open_stored(self, kept: Kept) -> list[Message]:
        """As `_open`; a malformed bundle in the store is reported, and has no messages."""
        try:
            return self._open(kept)
        except WireError as error:
            self._driver.offences.malformed(kept.bundle.origin, str(error), time.monotonic())
            return []

    # --- subscriptions --------------------------------------------------------------------------

    def resume(self, wanted: Wanted) -> Reader:
        """Open the subscription of a subscriber at the start, from where the shutdown cut it."""
        if self._bookmark is None or wanted.is_stored:
            return self.subscribe(wanted)
        stored = attrs.evolve(wanted, is_stored=True, when_full="wait")
        return self.subscribe(stored, self._bookmark)

    def position(self, reader: Reader) -> int:
        """Return the arrival number of the first message that `reader` has not got."""
        feeding = self.readers.feeding(reader)
        return self._next_at if feeding is None else feeding.next_at

    def subscribe(self, wanted: Wanted, start_at: int | None = None) -> Reader:
        """Open a subscription. start_at: an earlier arrival number, for one that reads the store.

        Raises:
            ConfigError, LocalProtocolError, StoreError: as `Node.subscribe`.
        """
        check_store(wanted, has_store=self._store is not None)
        key = ""
        if self._store is not None and wanted.name:
            key = key_of(self._store, wanted.name, wanted.uid)
        if key and self.readers.has_name(key):
            raise LocalProtocolError(
                f"a subscription named {wanted.name!r} is open; close it, or take another name"
            )
        reader: Reader
        if wanted.is_ordered:
            reader = self._new_ordered(wanted)
        else:
            topic, own, buffer = wanted.topic, wanted.own, wanted.buffer
            when_full, buffer_bytes = wanted.when_full, wanted.buffer_bytes
            end = self.readers.end
            reader = Subscription(end, topic, own, buffer, when_full, buffer_bytes)
            reader.on_gap = wanted.on_gap
        self.readers.add(reader, wanted.uid)
        if self._store is not None and wanted.is_stored:
            self._catch_up(self._store, reader, wanted, key, start_at or self._next_at)
        return reader

    def _new_ordered(self, wanted: Wanted) -> OrderedSubscription:
        config, hold_s = self._config, wanted.gap_timeout_s
        ordered = OrderedSubscription(
            self.readers.end,
            wanted.topic,
            wanted.own,
            wanted.buffer,
            gap_timeout_s=config.message_cache_ttl if hold_s is None else hold_s,
            quiet_s=2 * config.graft_timeout + config.ihave_interval,
            when_full=wanted.when_full,
            buffer_bytes=wanted.buffer_bytes,
        )
        streams, now = self._driver.core.broadcasts.streams, time.monotonic()
        if wanted.is_stored:
            # The store may hold a bundle of a newer epoch before the last one of an older epoch.
            for key, epoch in streams.oldest_epochs():
                ordered.begin(key, epoch, None, now)
        else:
            for key, epoch, next_seq in streams.frontiers():
                ordered.begin(key, epoch, self._large.chunks.begin(key, epoch, next_seq), now)
        return ordered

    def _catch_up(
        self, store: MessageStore, reader: Reader, wanted: Wanted, name: str, start_at: int
    ) -> None:
        """Let this subscription read from the store whenever it is behind. name: its key there."""
        since_ms = wanted.since_ms
        place = Place(start_at if since_ms is None else 1, since_ms, self._next_at)
        if name:
            try:
                state = store.reader(name, None if since_ms is None else 1)
            except StoreError:
                reader.close()
                raise
            had_below = self.readers.handed_to.get(name, 1)
            place = Place(
                state.start,
                since_ms,
                # `since` leaves out no message that this name has had and not acknowledged.
                self._next_at if state.is_new else state.start,
                name,
                Intervals.of(state.acked),
                max(self._head, had_below),
                had_below,
            )
        catching = CatchUp(
            store,
            reader,
            place,
            me=self._me,
            handed_at=lambda: self._next_at,
            read=self._open_stored,
            join=self._large.message_of,
            chunks=self._large.new_chunks(),
            fetch=self._large.fetch,
            clock=time.monotonic,
            when_safe=self._driver.ledger.when_safe,
            check=self._check,
            taken=self._settle_soon,
            signers=self._signers,
        )
        self.readers.feed(reader, catching)
        if since_ms is not None:
            self._driver.want_past()
        else:
            catching.begin_with(self._large.chunks.pieces())
        catching.pull()

    def forget(self, name: str, uid: int | None) -> None:
        """Let the store forget how far this name has acknowledged.

        Raises:
            ConfigError, LocalProtocolError: as `Node.forget_reader`.
        """
        if self._store is None:
            raise ConfigError("this node has no store, and so no readers that it remembers")
        key = key_of(self._store, name, uid)
        if self.readers.has_name(key):
            raise LocalProtocolError(f"a subscription named {name!r} is open; close it first")
        self._store.forget_reader(key)
        self.readers.handed_to.pop(key, None)

    def _settle_soon(self) -> None:
        """Look again soon, if an ordered subscription waits for a message that may never come. Not
        at once, because the message may be on its way to the subscription.
        """
        if self._settling is None and any(each.is_waiting for each in self.readers.ordered()):
            loop = asyncio.get_running_loop()
            self._settling = loop.call_later(SETTLE_EVERY_S, self.settle)

    def settle(self) -> None:
        """Let ordered subscriptions hand over what waits for nothing any more."""
        self._settling, now = None, time.monotonic()
        for each in self.readers.ordered():
            feeding = self.readers.feeding(each)
            if feeding is None or feeding.is_live:
                settle_order(self._driver, each, (feeding or self._large).chunks, now)
        self._settle_soon()

    # --- once a second, and at the end ----------------------------------------------------------

    def pull(self) -> None:
        """Read from the store again: its disk may have failed before, and work now."""
        self._settle_soon()  # Restarts the timer if `settle` has raised.
        for catching in self.readers.catching:
            catching.pull()

    def give_up_large(self) -> None:
        """Give up large messages that will not become complete."""
        self._large.give_up()

    def end(self, error: PlumtreeError | None) -> None:
        """End all subscriptions, with `error` if there is one, when what they hold is read."""
        if self._settling is not None:
            self._settling.cancel()
        for reader in self.readers:
            if error is not None:
                reader.fail(error)
            else:
                reader.close()

    def stats(self) -> dict[str, int]:
        """Return counters since the start."""
        return {
            "messages_delivered": self.delivered + self._large.delivered,
            "messages_oversized": self._oversized + self._large.oversized,
            **self._large.stats(),
            **self.readers.stats(),
        }


def settle_order(
    driver: Driver, reader: OrderedSubscription, chunks: Chunks[Kept], now: float
) -> None:
    """Let an ordered subscription release the messages that no longer wait for an earlier one.

    `chunks` holds the incomplete large messages that the subscription has yet to receive.
    """
    ledger, arrival = driver.ledger, driver.core.broadcasts.arrival

    def seen(origin: MemberKey, epoch: int, seq: int) -> int:
        return chunks.clip(origin, epoch, seq, ledger.seen_through(origin, epoch, seq))

    def awaited(origin: MemberKey, epoch: int, before: int | None) -> bool:
        return (
            ledger.is_pending((origin, epoch))
            or chunks.has(origin, epoch)
            or arrival.awaits(origin, epoch, before, now)
        )

    reader.settle(seen, awaited, now, whole=arrival.is_over)
