"""Delivers received messages to subscriptions and to the application's delegate.

Messages arrive in bundles. A `StoredBundle`'s `at` is its store offset (0 if it has none), and its
`history` flag means that it was sent before this node joined. Live subscriptions receive messages
as they arrive. Store-backed subscriptions read from the store when they lag or request history; see
catchup.py. Ordered subscriptions (order="fifo") hold back messages that arrive early; see
ordering.py. Large messages arrive as several bundles, called chunks.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from operator import attrgetter, methodcaller

from plumtree_quic import wire
from plumtree_quic.api.message import Message
from plumtree_quic.api.subscribe import SubscribeOptions, check_store
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.missed import MissedMessages
from plumtree_quic.driver.private.key_client import KeyClient
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import (
    ConfigError,
    LocalProtocolError,
    NotAllowed,
    PlumtreeError,
    StoreError,
    WireError,
)
from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.absences import Unread
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.observe.clock_skew import ClockSkewDetector
from plumtree_quic.observe.windows import WINDOW_S
from plumtree_quic.proto.effects import Missed
from plumtree_quic.pubsub.backpressure import SubscriberBackpressure
from plumtree_quic.pubsub.catchup import CatchUp, Cursor
from plumtree_quic.pubsub.chunks import ChunkBuffer
from plumtree_quic.pubsub.encryption import Decrypter, check_may_read
from plumtree_quic.pubsub.ordering import Ordering
from plumtree_quic.pubsub.reassembly import Reassembler
from plumtree_quic.pubsub.registry import SubscriptionRegistry
from plumtree_quic.pubsub.reordering import Reordering
from plumtree_quic.pubsub.startup_log import StartupLog
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    OrderedSubscription,
    Restriction,
    Subscription,
    close_durable,
    count_reordered,
    held_offsets,
)
from plumtree_quic.pubsub.unacked import save_topics
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.store.contract import MessageStore, Recovered, StoredBundle, StreamKey
from plumtree_quic.store.names import reader_key

TopicListener = Callable[[Mapping[str, int], bool], None]
"""Called with a bundle's message counts by topic, and whether this node published the bundle."""


class Delivery(Feature):
    """Delivers the messages of one running node, and is the `MessageSource` of each `CatchUp`.

    Attributes:
        delivered: the number of messages received from other nodes, excluding large ones.
        rejected: the rejected messages of each partly accepted bundle. Usually empty.
        clock_skew: estimates the clock skew of other members from their message timestamps.
        delegate_restriction: keeps what a restart fetches for subscribers from the delegate.
        topic_listeners: empty unless a live page is served, so that other nodes count nothing.
    """

    def __init__(
        self,
        *,
        state: NodeState,
        config: PlumtreeConfig,
        callbacks: Callbacks,
        driver: Driver,
        streams: Streams,
        key_client: KeyClient,
        recovered: Recovered,
        on_missed: Callable[[Missed], None],
    ) -> None:
        self._on_missed = on_missed
        self._state = state
        self._local_id = state.node_id
        self.local_key = member_key(state.node_id)
        self._config = config
        self._callbacks = callbacks
        self._driver = driver
        self.streams = streams
        self.restarts = driver.restarts
        self.rejected = streams.rejected
        self.key_client = key_client
        store = self._store = state.store
        self.started_at = time.monotonic()
        # Both offsets start at the end of the store. `live_offset` is the next one to deliver.
        self.startup_offset = self.live_offset = store.head if store is not None else 1
        self.subscriptions = SubscriptionRegistry(asyncio.get_running_loop())
        self.startup_log = StartupLog(state.node_id, config.max_message_size, self.started_at)
        self._resumed_late = 0
        self.backpressure = SubscriberBackpressure(driver.backlog_gate)
        validate = callbacks.accepts if callbacks.has_validate else None
        self.decrypter = Decrypter(driver, key_client, validate, on_missed)
        # Wait for missing chunks as long as peers can retransmit them from a cache or a store.
        retention_s = store.retention_s if store is not None else 0.0
        self._reassembler = Reassembler(
            local_id=state.node_id,
            max_message_bytes=config.max_message_size,
            timeout_s=max(config.message_cache_ttl, retention_s),
            subscriptions=self.subscriptions,
            callbacks=callbacks,
            trust=driver.trust,
            streams=streams,
            decrypter=self.decrypter,
            on_delivered=self.schedule_release,
            defer=self.defer,
            startup_log=self.startup_log,
            on_missed=on_missed,
            notify_delegate=self._notify_delegate,
        )
        self.ordering = Ordering(
            local_key=self.local_key,
            config=config,
            streams=streams,
            subscriptions=self.subscriptions,
            live_chunks=self._reassembler.chunks,
            on_missed=on_missed,
        )
        # How to continue with each bundle that waits for a key, and the topics that wait.
        self._deferred: dict[StoredBundle, tuple[Callable[[], None], set[str]]] = {}
        self.reordering = Reordering(
            local_key=self.local_key,
            streams=streams,
            missed=MissedMessages(driver),
            subscriptions=self.subscriptions,
            keyless=self._deferred.keys,
            sort_until=self.startup_offset,
            has_been_away=bool(recovered.streams),
        )
        if store is not None:
            stream_keys = frozenset(stream.key for stream in recovered.streams)
            self._reassembler.recover(store, stream_keys, self.startup_offset)
        self.delegate_restriction: Restriction | None = None
        self.delivered = 0
        self._oversized = 0
        self.clock_skew = ClockSkewDetector(WINDOW_S)
        self.topic_listeners: list[TopicListener] = []

    # --- messages -------------------------------------------------------------------------------

    def deliver(self, stored: StoredBundle) -> None:
        """Deliver a bundle's messages. Raises WireError if it is malformed."""
        if stored in self._deferred:
            resume, _ = self._deferred.pop(stored)
            resume()
            return
        bundle = stored.bundle
        if stored.at:
            self.live_offset = stored.next_at
        is_own = stored.origin == self._local_id
        is_chunk = bundle.is_chunk
        now = time.monotonic()
        if self.reordering.is_on or bundle.origin in self.reordering.absent:
            self.reordering.on_bundle(stored)
        for catch_up in self.subscriptions.catch_ups:
            catch_up.offer(stored)
        if self.backpressure.backlogs:
            self.backpressure.on_stored(stored, self.subscriptions)
        if bundle.extras.topic_key_ids and not is_chunk:
            self._deliver_sealed(stored, None, [])
            return
        count = self._count_accepted(stored) if self.rejected else bundle.count
        # The reassembler counts large messages, but it never sees history. A large message from
        # before this node joined is therefore counted here, on its first chunk.
        if not is_own and (not is_chunk or (stored.history and bundle.chunk_index == 0)):
            self.delivered += count
            if bundle.extras.topic_key_ids:
                self.delivered -= self.decrypter.on_arrival(stored)
        if stored.history:
            # Only store-backed subscriptions receive history.
            return
        if is_chunk:
            if self.topic_listeners and bundle.chunk_index == 0:
                self._count_topics(bundle, is_own)
            delivered_before = self._reassembler.delivered
            self._reassembler.add_chunk(stored)
            self._record_latency(stored, self._reassembler.delivered - delivered_before, now)
            return
        if not is_own:
            self._record_latency(stored, count, now)
        self._reassembler.check_overlap(bundle)
        subscriptions = self.subscriptions.route(bundle, is_own, now)
        notify_delegate = self._callbacks.has_on_deliver and not is_own
        log = self.startup_log
        if log.counts_misses and not log.is_open:
            log.add_missed(bundle.topics, count)
        # Decode even without a live subscription if there may be oversized messages to count.
        if not (subscriptions or notify_delegate or log.is_open or self._may_be_oversized(bundle)):
            if self.topic_listeners:
                self._count_topics(bundle, is_own)
            return
        try:
            messages = self._decode(stored, now)
        except WireError:
            self.subscriptions.end_runs()  # its subscriptions now have a gap
            raise
        if self.topic_listeners:
            self._count_topics(bundle, is_own, messages)
        if not is_own and (oversized := count - len(messages)):
            self._oversized += oversized
            self.delivered -= oversized
        for subscription in subscriptions:
            subscription.deliver(stored, messages, now)
            if isinstance(subscription, OrderedSubscription) and subscription.is_waiting:
                self.ordering.schedule_release()
        if log.is_open:
            log.add(stored, messages, methodcaller("deliver", stored, messages, now))
        if notify_delegate:
            self._notify_delegate(stored, messages)

    def _deliver_sealed(
        self, stored: StoredBundle, remaining: set[str] | None, earlier: list[Message]
    ) -> None:
        """Deliver the messages of a sealed bundle that do not wait for a key.

        If the bundle has waited, only its `remaining` topics are undelivered, and `earlier` holds
        the messages of the others. An ordered subscription gets all of its messages at once.
        """
        bundle = stored.bundle
        is_own = stored.origin == self._local_id
        now = time.monotonic()
        is_retry = remaining is not None
        undelivered = set(bundle.topics) if remaining is None else remaining
        awaited = self.defer(stored, lambda: self._deliver_sealed(stored, awaited, earlier))
        awaited &= undelivered
        count = 0
        if not is_own and stored not in self._deferred:
            count = self._count_accepted(stored) if self.rejected else bundle.count
            count -= self.decrypter.on_arrival(stored)
            self.delivered += count
        if stored.history:
            return
        self._record_latency(stored, count, now)
        if not is_retry:
            self._reassembler.check_overlap(bundle)
            if self.topic_listeners:
                self._count_topics(bundle, is_own)
        subscriptions = self.subscriptions.match_live(bundle.topics, is_own)
        notify_delegate = self._callbacks.has_on_deliver and not is_own
        log = self.startup_log
        if log.counts_misses and not (log.is_open or is_retry):
            log.add_missed(bundle.topics, bundle.count)
        is_wanted = subscriptions or notify_delegate or log.is_open
        if not (is_wanted or awaited or self._may_be_oversized(bundle)):
            return
        messages = self._decode(stored, now)
        if count:
            self._oversized += count - len(messages)
            self.delivered -= count - len(messages)
        messages = [each for each in messages if each.topic in undelivered]
        messages = self.decrypter.validate(stored, messages)
        earlier += messages

        def pass_to(subscription: AnySubscription) -> None:
            if not isinstance(subscription, OrderedSubscription):
                subscription.deliver(stored, messages, now)
            elif subscription.is_due(bundle, awaited, is_retry=is_retry):
                unreadable = self.decrypter.unreadable(bundle, subscription.matches)
                in_order = sorted(earlier, key=attrgetter("seq"))
                subscription.deliver(stored, in_order, now, 0, unreadable)

        for subscription in subscriptions:
            pass_to(subscription)
        if log.is_open:
            log.add(stored, messages, pass_to)
        if notify_delegate:
            self._notify_delegate(stored, messages)
        self.ordering.schedule_release()

    def _notify_delegate(self, stored: StoredBundle, messages: Sequence[Message]) -> None:
        if self.delegate_restriction is not None:
            messages = self.delegate_restriction.select(stored, messages)
        for message in messages:
            self._callbacks.call("on_deliver", message)

    def defer(self, stored: StoredBundle, resume: Callable[[], None]) -> set[str]:
        """Return a bundle's topics that wait for a key. If any does, `resume` is called later."""
        topics = self.key_client.defer(stored)
        if topics:
            self._deferred[stored] = (resume, topics)
        return topics

    def is_deferred(self, stored: StoredBundle) -> bool:
        """Return whether a bundle has arrived earlier, and has waited for a key."""
        return stored in self._deferred

    def fetch_keys(self, stored: StoredBundle) -> dict[KeyRef, bool]:
        """Fetch a stored bundle's missing keys. Return each, with whether it is worth a wait."""
        bundle = stored.bundle
        awaited = set(self.key_client.fetch_for_replay(stored))
        return {
            ref: topic in awaited
            for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=True)
            if self.key_client.is_wanted(ref := (bundle.origin, key_id))
            and not self.decrypter.is_hidden(topic)
        }

    def _is_key_needed(self, ref: KeyRef) -> bool:
        return any(each.keyless.needs(ref) for each in self.subscriptions.catch_ups)

    def _on_key_settled(self, ref: KeyRef, is_held: bool, is_wanted: bool) -> None:
        for catch_up in self.subscriptions.catch_ups:
            catch_up.keyless.on_settled(ref, is_held=is_held, is_wanted=is_wanted)
            catch_up.pull()

    def _count_topics(self, bundle: Bundle, is_own: bool, messages: Sequence[Message] = ()) -> None:
        """Report a bundle to `topic_listeners`. Pass `messages` if it is already decoded."""
        if len(bundle.topics) == 1:
            counts = {bundle.topics[0]: bundle.count}
        elif len(messages) == bundle.count:
            counts = Counter(map(attrgetter("topic"), messages))
        else:
            # The header lists the topics, but only the body says how many messages each one has.
            try:
                counts = Counter(wire.topics_of(bundle))
            except WireError:
                return  # serving the live page must not change which peers are penalized
        for listener in self.topic_listeners:
            listener(counts, is_own)

    def _record_latency(self, stored: StoredBundle, count: int, now: float) -> None:
        if not count:
            return
        latency_s = time.time() - stored.bundle.signed_at / 1000
        self.clock_skew.on_message(stored.origin, latency_s, now)
        # Ignore messages sent before this node started, allowing 1 ms for timestamp rounding.
        if latency_s <= now - self.started_at + 0.001:
            measures = self._state.measures
            measures.delivery_latency.observe(latency_s if latency_s > 0.0 else 0.0, count)
            measures.message_hops.observe(stored.hop, count)

    def _may_be_oversized(self, bundle: Bundle) -> bool:
        return bundle.body_bytes > self._config.max_message_size

    def rejected_in(self, stored: StoredBundle) -> Intervals | None:
        """Return the messages that `Delegate.validate` rejected when the bundle arrived, if any."""
        bundle = stored.bundle
        return self.rejected.get((bundle.origin, bundle.epoch, bundle.first))

    def _count_accepted(self, stored: StoredBundle) -> int:
        rejected = self.rejected_in(stored) or Intervals()
        return sum(last - first + 1 for first, last in rejected.missing(stored.first, stored.last))

    def _decode(self, stored: StoredBundle, now: float) -> list[Message]:
        """Decode a bundle, omitting messages that were rejected or exceed `max_message_size`."""
        messages = self.decrypter.decode(stored, now)
        if self.rejected and (rejected := self.rejected_in(stored)):
            messages = [each for each in messages if not rejected.covers(each.seq, each.seq)]
        if self._may_be_oversized(stored.bundle):
            max_bytes = self._config.max_message_size
            messages = [message for message in messages if len(message.payload) <= max_bytes]
        return messages

    def decode_stored(self, stored: StoredBundle) -> list[Message]:
        """Like `_decode`, but report a malformed bundle and return no messages."""
        try:
            messages = self._decode(stored, time.monotonic())
        except WireError as error:
            self._driver.trust.report_malformed(stored.bundle.origin, str(error))
            return []
        return self.decrypter.validate(stored, messages)

    def assemble(self, chunks: Sequence[StoredBundle]) -> list[Message]:
        """Return the message that these chunks form, or an empty list if it is invalid."""
        return self._reassembler.assemble(chunks)

    def fetch_chunks(
        self, stored: StoredBundle, on_chunk: Callable[[StoredBundle], None], start: int
    ) -> None:
        """Pass `on_chunk` any chunks of the same message that were stored before a restart."""
        self._reassembler.fetch_chunks(stored, on_chunk, start)

    def expired_seqs(self, stream: StreamKey, first: int, last: int) -> list[Range]:
        """Return those of a stream's messages that the node has seen, and that have expired."""
        return self.streams.expired_seqs(stream, first, last)

    def when_durable(self, ticket: int) -> Awaitable[None]:
        """Return an awaitable that completes once the write identified by `ticket` is durable."""
        return self.streams.when_durable(ticket)

    def check_running(self) -> None:
        """Raise if the node has stopped."""
        self._state.driver()

    def now(self) -> float:
        """Return monotonic time in seconds."""
        return time.monotonic()

    # --- subscriptions --------------------------------------------------------------------------

    def replay_startup(self, subscription: AnySubscription, options: SubscribeOptions) -> None:
        """Pass a new subscription what this process has delivered, or else report the loss."""
        missed_count = self.startup_log.missed_by(subscription)
        if missed_count and options.on_gap is None:
            self._resumed_late += missed_count
        elif missed_count and isinstance(subscription, Subscription):
            subscription.signal_gap()
        self.startup_log.replay(subscription)
        self.ordering.schedule_release()

    def open_startup_log(self) -> None:
        """Start recording the deliveries, for `replay_startup`."""
        positions = self.streams.start_positions(from_store=False)
        self.startup_log.open(positions, self.delivered + self._reassembler.delivered)

    def incomplete_for(self, subscription: AnySubscription) -> list[tuple[MemberKey, int, int]]:
        """Return (origin, epoch, seq) for each large message that a subscription has a part of."""
        catch_up = self.subscriptions.catch_up_for(subscription)
        own = [] if catch_up is None else catch_up.chunks.incomplete()
        return list(dict.fromkeys([*own, *self._reassembler.chunks.incomplete()]))

    def unread_since(self) -> float:
        """Return the arrival time from which a subscription that closes now misses messages."""
        return self._reassembler.chunks.oldest_start(time.monotonic())

    def incomplete(self) -> list[tuple[MemberKey, int, int]]:
        """Return (origin, epoch, seq) for what has arrived, but lacks a chunk or a key."""
        return self._reassembler.chunks.incomplete() + self.key_client.keyless()

    def next_offset_of(self, subscription: AnySubscription) -> int:
        """Return the offset of the first message that `subscription` has not received."""
        catch_up = self.subscriptions.catch_up_for(subscription)
        return self.live_offset if catch_up is None else catch_up.next_offset

    def keyless_offsets(self, subscription: AnySubscription) -> list[int]:
        """Return offsets that include the first message for which a subscription awaits a key."""
        catch_up = self.subscriptions.catch_up_for(subscription)
        if catch_up is not None:
            return [
                each.lowest for each in (catch_up.keyless.awaited, catch_up.keyless.due) if each
            ]
        return [stored.at for stored, _ in self._deferred_for(subscription)]

    def keyless_seqs(self, subscription: AnySubscription) -> list[Unread] | None:
        """Return the messages that await a key, or None if a late key has caused a reread."""
        if (catch_up := self.subscriptions.catch_up_for(subscription)) is not None:
            keyless = catch_up.keyless
            if not all(keyless.awaited.covers(*span) for span in keyless.due.ranges()):
                return None
            streams = keyless.awaited_seqs.items()
            return [Unread(key, *span) for key, seqs in streams for span in seqs.ranges()]
        entries = []
        for stored, topics in self._deferred_for(subscription):
            bundle = stored.bundle
            spans = [bundle.whole_range]
            if not (bundle.is_chunk or isinstance(subscription, OrderedSubscription)):
                seqs = enumerate(wire.topics_of(bundle), bundle.first)
                spans = [(seq, seq) for seq, topic in seqs if topic in topics]
            entries += [Unread((bundle.origin, bundle.epoch), *span) for span in spans]
        return entries

    def _deferred_for(self, subscription: AnySubscription) -> list[tuple[StoredBundle, set[str]]]:
        return [
            (stored, topics)
            for stored, (_, topics) in self._deferred.items()
            if any(map(subscription.matches, topics))
        ]

    @property
    def has_on_deliver(self) -> bool:
        """Whether the delegate receives messages."""
        return self._callbacks.has_on_deliver

    def is_caught_up(self, subscription: AnySubscription) -> bool:
        """Whether a subscription has been passed everything in the store, or has given up on it."""
        catch_up = self.subscriptions.catch_up_for(subscription)
        has_read_all = catch_up is None or (catch_up.is_live and not catch_up.keyless.awaited)
        return has_read_all and not count_reordered(subscription)

    def is_rereading(self) -> bool:
        """Whether a non-durable subscription has yet to return to messages that lacked a key."""
        return any(each.keyless.due and not each.name for each in self.subscriptions.catch_ups)

    def open(
        self,
        options: SubscribeOptions,
        start_offset: int | None = None,
        on_opened: Callable[[AnySubscription], None] = lambda _: None,
        *,
        is_replayed: bool = False,
    ) -> AnySubscription:
        """Open a subscription, optionally at an earlier position.

        `on_opened` is called before the subscription gets its first message. `is_replayed` is
        whether it starts where the startup log does.
        """
        check_store(options, has_store=self._store is not None)
        check_may_read(self._driver.policy, self._local_id, options.topic)
        durable_key = ""
        if self._store is not None and options.name:
            durable_key = reader_key(options.name, options.uid)
        if durable_key and self.subscriptions.is_durable_open(durable_key):
            raise LocalProtocolError(
                f"a subscription named {options.name!r} is already open; close it or use another "
                "name"
            )
        subscription: AnySubscription
        if options.is_ordered:
            log = self.startup_log
            positions = log.start_positions if is_replayed and log.is_open else None
            subscription = self.ordering.new_subscription(options, positions)
        else:
            subscription = Subscription(
                self.subscriptions.remove,
                options.topic,
                options.own,
                options.buffer,
                options.when_full,
                options.buffer_bytes,
            )
            subscription.on_gap = options.on_gap
            if not options.is_unordered:
                self.reordering.add(subscription, options, is_replayed=is_replayed)
        self.subscriptions.add(subscription, options.uid, is_client=options.is_client)
        if options.factory is None:
            self.subscriptions.remember(subscription.patterns)
            if options.slows_publishers:
                self.backpressure.watch(subscription)
        on_opened(subscription)
        if self._store is not None and options.reads_from_store:
            start_offset = start_offset or self.live_offset
            self._start_catch_up(self._store, subscription, options, durable_key, start_offset)
        return subscription

    def _start_catch_up(
        self,
        store: MessageStore,
        subscription: AnySubscription,
        options: SubscribeOptions,
        durable_key: str,
        start_offset: int,
    ) -> None:
        """Attach a `CatchUp`. `durable_key` is "" unless the subscription is durable."""
        since_ms = options.since_ms
        cursor = Cursor(start_offset if since_ms is None else 1, since_ms, self.live_offset)
        if durable_key:
            try:
                saved = store.reader(durable_key, None if since_ms is None else 1)
            except StoreError:
                subscription.close()
                raise
            save_topics(store, durable_key, subscription.patterns, self.local_key, own=options.own)
            first_undelivered = self.subscriptions.delivered_offsets.get(durable_key, 1)
            cursor = Cursor(
                next_offset=saved.start,
                since_ms=since_ms,
                # `since` never skips a message that was delivered but not acknowledged.
                first_new_offset=self.live_offset if saved.is_new else saved.start,
                name=durable_key,
                acked=Intervals.of(saved.acked),
                redelivered_below=max(self.startup_offset, first_undelivered),
                delivered_below=first_undelivered,
            )
        chunk_buffer = self._reassembler.new_buffer()
        catch_up = CatchUp(
            store,
            subscription,
            cursor,
            local_id=self._local_id,
            source=self,
            chunks=chunk_buffer,
            signer_validator=self._driver.stored_signers,
            decrypter=self.decrypter,
            on_missed=self._on_missed,
        )
        self.subscriptions.attach_catch_up(subscription, catch_up)
        self.key_client.on_settled = self._on_key_settled
        self.key_client.is_needed = self._is_key_needed
        if since_ms is not None:
            self.streams.fetch_history()
        else:
            catch_up.preload_chunks(self._reassembler.chunks.all_chunks())
        catch_up.pull()

    def on_policy_changed(self) -> None:
        """Fail the subscriptions that name a topic that this node may no longer read."""
        for subscription in self.subscriptions:
            try:
                check_may_read(self._driver.policy, self._local_id, subscription.topic)
            except NotAllowed as error:
                subscription.fail(error)

    def delete_durable(self, name: str, uid: int | None) -> None:
        """Delete a durable subscription's state from the store. See `Node.forget_reader`."""
        if self._store is None:
            raise ConfigError("this node has no store, so it has no durable subscriptions")
        durable_key = reader_key(name, uid)
        if self.subscriptions.is_durable_open(durable_key):
            raise LocalProtocolError(f"a subscription named {name!r} is open; close it first")
        self._store.forget_reader(durable_key)
        self.subscriptions.delivered_offsets.pop(durable_key, None)

    def schedule_release(self) -> None:
        """See `Ordering.schedule_release`."""
        self.ordering.schedule_release()

    # --- periodic work and shutdown ---------------------------------------------------------------

    @property
    def is_closed(self) -> bool:
        """Whether the node has closed."""
        return self._state.phase == "closed"

    def due_ticks(self) -> Iterator[Tick]:
        """Retry what has failed, and drop what has expired."""
        has_store_readers = bool(self.subscriptions.catch_ups)
        if self.subscriptions.is_any_holding_back():
            yield self.ordering.ensure_timer
        if has_store_readers:
            yield self._retry_store_reads
        if has_store_readers or self._reassembler.chunks:
            yield self._reassembler.expire
        if has_store_readers:
            yield self._check_acknowledgments

    def _retry_store_reads(self) -> None:
        """Retry store reads, in case the disk has recovered from a failure."""
        for catch_up in self.subscriptions.catch_ups:
            catch_up.pull()

    def _check_acknowledgments(self) -> None:
        """Update what health reports about unacknowledged messages."""
        for subscription in self.subscriptions:
            catch_up = self.subscriptions.catch_up_for(subscription)
            if catch_up is not None and catch_up.name:
                held = held_offsets(subscription)
                catch_up.unacked.update(self.live_offset, time.monotonic(), held)

    def new_chunk_buffer(self) -> ChunkBuffer[StoredBundle]:
        """Return a buffer for large messages whose chunks do not arrive by gossip."""
        return self._reassembler.new_buffer()

    def awaits_chunks(self, stream: tuple[MemberKey, int], first: int, may_resume: bool) -> bool:
        """Whether to wait for an incomplete message. `may_resume` is whether its publisher may."""
        chunks = self._reassembler.chunks
        if may_resume:
            return not chunks.is_overdue((*stream, first), time.monotonic())
        return chunks.is_receiving(*stream, time.monotonic())

    def close(self, error: PlumtreeError | None) -> None:
        """Close all subscriptions, or fail them with `error`. Their buffers can still be read."""
        self.streams.fail_store_waiters()
        self.ordering.close()
        self.reordering.close()
        for subscription in self.subscriptions:
            catch_up = self.subscriptions.catch_up_for(subscription)
            if error is not None:
                subscription.fail(error)
            elif catch_up is not None and catch_up.name:
                close_durable(subscription)
            else:
                subscription.close()

    def stats(self) -> dict[str, int]:
        """Return cumulative counters."""
        return {
            "messages_delivered": self.delivered + self._reassembler.delivered,
            "messages_oversized": self._oversized + self._reassembler.oversized,
            "subscription_resumed_late": self._resumed_late,
            **self._reassembler.stats(),
            **self.decrypter.stats(),
            **self.subscriptions.stats(),
        }
