"""The publish path: validates the application's broadcasts and applies backpressure."""

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, NoReturn

import attrs

from plumtree_quic import wire
from plumtree_quic.api.dead_letters import (
    SOURCE_TOPIC_HEADER,
    replay_filter,
    replay_headers,
    without_retry_group,
)
from plumtree_quic.api.message import Message
from plumtree_quic.api.subscribe import Topics
from plumtree_quic.concurrency.yielding import Yielder
from plumtree_quic.config.arguments import check_string, check_timeout, check_topic
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.publish.publisher import Publisher
from plumtree_quic.errors import (
    ConfigError,
    MessageTooLarge,
    NodeClosed,
    NotAllowed,
    StoreError,
    TimedOut,
)
from plumtree_quic.messages.keys import Provenance
from plumtree_quic.observe.publish_stall import Bottleneck, PublishStall
from plumtree_quic.pubsub.backpressure import SubscriberBackpressure
from plumtree_quic.pubsub.join_buffer import JoinBuffer
from plumtree_quic.pubsub.provenance import ProvenanceLog, check_dead_letter
from plumtree_quic.pubsub.receipt import Receipt, make_receipt
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.security.policy import Policy

if TYPE_CHECKING:
    from plumtree_quic.pubsub.outbox import CapacityLimit, CapacityWait
    from plumtree_quic.runtime.tracing import Spans

OnSequenced = Callable[[int, int], None]
"""Called with the first and last sequence numbers assigned to a batch of messages."""
OnWait = Callable[[str], None]
"""Called with the reason when a broadcast starts to wait for its topic's consumers."""

TOPIC_CACHE_SIZE = 1_024
# A loop whose batches have this many messages soon fills a bundle, and yields then. Yielding sooner
# sends the batch, which at full speed adds a third to the bundles that are signed and verified.
BULK_MESSAGES = 64
BULK_YIELD_DELAY_S = 0.04


@attrs.define(eq=False, repr=False)
class _Broadcast:
    """One call on its way to the publisher. See `Broadcaster.broadcast` for the arguments.

    `ticket`, `deadline` and `sent_count` are set only when the call may have to wait.

    Attributes:
        ticket: the next batch's place in the wait for the outbox. None if the call needs no room.
    """

    payloads: Sequence[bytes]
    topic: str
    trace_context: bytes
    headers: bytes = attrs.field(repr=False)
    timeout_s: float | None = None
    on_sequenced: OnSequenced | None = None
    ignores_drain: bool = False
    awaits_store: bool = True
    on_wait: OnWait | None = None
    provenance: Provenance | None = None
    needs_room: bool = True
    ticket: int | None = attrs.field(init=False)
    deadline: float = attrs.field(init=False)
    sent_count: int = attrs.field(init=False)

    @property
    def progress_text(self) -> str:
        """How far `broadcast_many` got, as a suffix for an error message."""
        if len(self.payloads) == 1:
            return ""
        counts = f"{self.sent_count} of {len(self.payloads)}"
        return f"; the first {counts} messages were sent, and no later ones"

    def timeout_text(self, reason: str) -> str:
        """Return the error message for a wait that ends before the next batch was sent."""
        return reason + (self.progress_text or "; nothing was sent")


_Send = Callable[[_Broadcast], Awaitable[Receipt]]


@attrs.define(eq=False, repr=False)
class Broadcaster:
    """Validates a node's broadcasts and passes them to the driver's `Publisher`.

    Attributes:
        join_buffer: buffers broadcasts while the node is joining.
        after_send: a test hook, awaited before a broadcast returns.
        outbox_limit: raises OutboxFull for declared work that does not fit, if there is any.
        outbox_wait: holds back the jobs of other durable groups, once the node has met one.
        reject_reason: why peers would reject this node's signatures, or "" if they would not.
        stall: tracks how long publishing has been blocked.
        yielder: for the application's calls, once their messages are accepted. Yielding any earlier
            would let a concurrent call overtake them.
        publisher: set by `start`. It does not check that the node is running.
    """

    _state: NodeState
    _max_message_bytes: int
    _spans: "Spans | None"  # None if tracing is off
    join_buffer: JoinBuffer | None = None
    after_send: Callable[[], Awaitable[None]] | None = None
    outbox_limit: "CapacityLimit | None" = None
    outbox_wait: "CapacityWait | None" = None
    reject_reason: str = ""
    stall: PublishStall = attrs.field(factory=PublishStall)
    yielder: Yielder = attrs.field(factory=Yielder)
    # Validated topics that `_policy` allows this node to publish to.
    _allowed_topics: set[str] = attrs.field(factory=set)
    _policy: Policy | None = None
    # The thread in which a broadcast last found the node's event loop running.
    _thread_id: int = 0
    # See `CapacityWait.must_wait`.
    _tickets: Iterator[int] = attrs.field(factory=itertools.count)
    publisher: Publisher = attrs.field(init=False)
    _provenance: ProvenanceLog = attrs.field(init=False)
    _backpressure: SubscriberBackpressure = attrs.field(init=False)

    def start(
        self, publisher: Publisher, provenance: ProvenanceLog, backpressure: SubscriberBackpressure
    ) -> None:
        """Connect to a started driver."""
        self.publisher = publisher
        self._provenance = provenance
        self._backpressure = backpressure

    def append(self, payload: bytes, topic: str) -> Receipt | None:
        """Add a message to a partly filled bundle, or return None if it needs `broadcast`.

        This is the fast path for publishing in a loop. It never waits.
        """
        state = self._state
        if (
            type(topic) is not str
            or topic not in self._allowed_topics
            or len(payload) > self._max_message_bytes
            or state.store is not None
            or (self._spans is not None and self._spans.current())
            or self.join_buffer is not None
            or self.after_send is not None
            or self.reject_reason
            or not state.accepts_broadcasts
            # Replaces `check_loop`, which can make a system call.
            or get_ident() != self._thread_id
            or not (state.loop and state.loop.is_running())
            or (self._backpressure.backlogs and self._backpressure.must_wait(topic))
            or ((wait := self.outbox_wait) is not None and wait.is_active and wait.must_wait(topic))
        ):
            return None
        driver = state.driver()
        if driver.policy is self._policy and (seq := self.publisher.append(topic, payload)):
            return make_receipt(state, topic, self.publisher.epoch, seq, seq)
        return None

    def let_node_run(self) -> Awaitable[bool]:
        """Yield to the event loop. Call this once `yielder` is due."""
        is_bulk = self.publisher.last_batch_count >= BULK_MESSAGES
        return self.yielder.let_loop_run(BULK_YIELD_DELAY_S if is_bulk else 0.0)

    def broadcast(
        self,
        payloads: Sequence[bytes],
        topic: str,
        timeout: object,
        trace: str | None,
        headers: object,
        on_sequenced: OnSequenced | None = None,
        *,
        source: Message | None = None,
        ignores_drain: bool = False,
        awaits_store: bool = True,
        on_wait: OnWait | None = None,
    ) -> Awaitable[Receipt]:
        """Validate the arguments of `Node.broadcast`, and return an awaitable that publishes.

        `on_sequenced` is called for each batch before any local subscription receives that batch.
        `source` is the received message whose payload this is. For `ignores_drain`, see
        `NodeState.driver_for_broadcast`. The store commits in order, so in a series of calls, only
        the last one needs `awaits_store`.
        """
        if type(topic) is not str or topic not in self._allowed_topics:
            topic = check_topic(topic)
        timeout_s = None if timeout is None else check_timeout(timeout)
        packed_trace = wire.pack_trace(check_string("trace", trace)) if trace else b""
        packed_headers = wire.pack_headers(headers) if headers is not None else b""
        if packed_headers and source is None:
            packed_headers = without_retry_group(packed_headers)
        # Keyword arguments would double the cost of this object.
        call = _Broadcast(payloads, topic, packed_trace, packed_headers, timeout_s, on_sequenced)
        call.ignores_drain = ignores_drain
        call.awaits_store = awaits_store
        call.on_wait = on_wait
        send: _Send = self._send if self._spans is None else self._send_traced
        if self.outbox_limit is not None:
            self._check_sendable(self._state.driver_for_broadcast(ignores_drain), payloads, topic)
            send = partial(_send_admitted, self.outbox_limit, send)
        if source is not None:
            self._state.driver()  # raises if the node is not running
            call.provenance = self._provenance.of_message(source, topic)
        elif packed_headers and SOURCE_TOPIC_HEADER.encode() in packed_headers:
            return self._send_dead_letter(send, call)
        return send(call)

    async def retry(
        self, job: Message, headers: Mapping[str, str], replicas: tuple[str, ...]
    ) -> Receipt:
        """Publish a failed job again, even if the outbox is full.

        A private job is for its original audience, and for the `replicas` that may read it now.
        """
        call = _Broadcast(
            provenance=self._provenance.of_retry(job, replicas),
            payloads=(job.payload,),
            topic=job.topic,
            trace_context=wire.pack_trace(job.trace) if job.trace else b"",
            headers=wire.pack_headers(headers),
            needs_room=False,
        )
        receipt = await self._send(call)
        self.publisher.flush()  # `_send` does not wait for a store that is not durable
        return receipt

    async def _send_dead_letter(self, send: _Send, call: _Broadcast) -> Receipt:
        self._state.driver()  # raises if the node is not running
        headers = wire.read_headers(call.headers)
        call.provenance = await self._provenance.of_headers(self._state.store, headers, call.topic)
        return await send(call)

    def prepare_replay(self, letter: Message, topics: Topics) -> tuple[str, dict[str, str]]:
        """Return a dead letter's original topic and headers, or raise as `Node.replay` does."""
        allowed_topics = replay_filter(topics)
        if not isinstance(letter, Message):
            raise ConfigError(f"letter must be a Message, got {type(letter).__name__}")
        headers = replay_headers(letter)
        topic = check_topic(letter.headers[SOURCE_TOPIC_HEADER])
        if not allowed_topics.find(topic):
            raise NotAllowed(
                f"dead letter {letter.id} names the topic {topic!r}, which does not match "
                f"topics={topics!r}"
            )
        driver = self._state.driver_for_broadcast()
        check_dead_letter(driver.policy, letter.topic, topic, NotAllowed)
        self._provenance.of_message(letter, topic)
        self._check_sendable(driver, (letter.payload,), topic)
        return topic, headers

    async def _send_traced(self, call: _Broadcast) -> Receipt:
        assert self._spans is not None
        context = call.trace_context = call.trace_context or self._spans.current()
        if not (context and context[-1] & wire.TRACE_SAMPLED):
            return await self._send(call)
        with self._spans.publish(context, call.topic, call.payloads) as span:
            call.trace_context = span.context
            receipt = await self._send(call)
            span.set_message_id(receipt.id)
            return receipt

    async def _send(self, call: _Broadcast) -> Receipt:
        payloads = call.payloads
        topic = call.topic
        driver = self._state.driver_for_broadcast(call.ignores_drain)
        self._thread_id = get_ident()
        self._check_sendable(driver, payloads, topic)
        deadline = math.inf if call.timeout_s is None else time.monotonic() + call.timeout_s
        if (join_buffer := self.join_buffer) is not None:
            is_durable = self._state.store is not None and self._state.store.durable
            receipt = (
                None
                if is_durable
                else join_buffer.add(
                    payloads, topic, call.trace_context, call.headers, call.provenance
                )
            )
            if receipt is not None:
                last_seq = receipt.id.seq + len(payloads) - 1
                if call.on_sequenced is not None:
                    call.on_sequenced(receipt.id.seq, last_seq)
                if join_buffer.exceeds_window:
                    await self._wait_until_flushed(join_buffer, last_seq, deadline)
                return receipt
            error_text = "no seed has responded yet; nothing was sent"
            await self._wait_with_deadline(join_buffer.closed.wait(), deadline, error_text, "seeds")
            error_text = "the send buffer stayed full; nothing was sent"
            await self._wait_with_deadline(join_buffer.done.wait(), deadline, error_text)
            self._state.driver_for_broadcast(call.ignores_drain)  # it may have stopped meanwhile
        index = 0
        first_seq = 0
        last_seq = 0
        last_small_seq = 0
        while index < len(payloads):
            size = len(payloads[index])
            if (
                size > wire.MAX_SEALED_PAYLOAD_BYTES
                or self._backpressure.backlogs
                or ((wait := self.outbox_wait) is not None and wait.is_active)
                or not self.publisher.is_writable
            ):
                call.ticket = next(self._tickets) if call.needs_room else None
                call.deadline = deadline
                call.sent_count = index
                await self._wait_for_topic(call)
                if not (self.publisher.is_writable or _needs_chunks(driver, size, topic)):
                    await self._wait_until_writable(call)
                    self._state.driver_for_broadcast(call.ignores_drain)
                if _needs_chunks(driver, size, topic):  # the topic can become private in a wait
                    large_first_seq, last_seq = await self._send_large(call)
                    first_seq = first_seq or large_first_seq
                    index += 1
                    continue
            batch = payloads[index : index + wire.MAX_BUNDLE_MESSAGES]
            last_seq, count, is_bundle_full = self.publisher.accept(
                topic, batch, call.trace_context, call.headers, call.provenance
            )
            first_seq = first_seq or last_seq - count + 1
            last_small_seq = last_seq
            if call.on_sequenced is not None:
                call.on_sequenced(last_seq - count + 1, last_seq)
            index += count
            if is_bundle_full:
                await asyncio.sleep(0)
                if index < len(payloads):
                    self._state.driver_for_broadcast(call.ignores_drain)
        store = self._state.store
        if last_small_seq and call.awaits_store and store is not None and store.durable:
            error_text = f"message {last_seq} is being sent but is not yet stored"
            if first_seq != last_seq:
                error_text = (
                    f"messages {first_seq} to {last_seq} are being sent but are not all stored yet"
                )
            stored = self.publisher.wait_durable(last_small_seq)
            if not await self._wait_with_deadline(stored, deadline, error_text, "store"):
                self._raise_closed("the node was shut down before the broadcast was stored")
        self.stall.since = math.inf  # publishing is not stalled
        if self.after_send is not None:
            await self.after_send()
        return make_receipt(
            self._state, topic, self.publisher.epoch, first_seq, last_seq, call.headers
        )

    async def _wait_for_topic(self, call: _Broadcast) -> None:
        """Wait for this node's slow subscribers, and then for room in the outbox."""
        if self._backpressure.must_wait(call.topic):
            room = self._backpressure.wait_for_room(call.topic)
            reason = "a subscriber of this node stayed too far behind"
            await self._wait_for_consumers(room, call, reason, "subscribers")
            self._state.driver_for_broadcast(call.ignores_drain)
        if await self._wait_for_outbox(call):
            self._state.driver_for_broadcast(call.ignores_drain)

    async def _wait_until_writable(self, call: _Broadcast) -> None:
        error_text = call.timeout_text("the send buffer stayed full")
        while not self.publisher.is_writable:
            writable = self.publisher.wait_writable()
            await self._wait_with_deadline(writable, call.deadline, error_text)
            if not await self._wait_for_outbox(call):  # earlier calls may have filled it meanwhile
                return

    async def _wait_for_outbox(self, call: _Broadcast) -> bool:
        """Wait for room in the outbox, and return whether that was necessary."""
        wait = self.outbox_wait
        if wait is None or call.ticket is None or not wait.must_wait(call.topic, call.ticket):
            return False
        room = wait.wait_for_room(call.topic, call.ticket)
        await self._wait_for_consumers(room, call, wait.describe(call.topic), "groups")
        return True

    async def _wait_for_consumers(
        self, room: Awaitable[None], call: _Broadcast, reason: str, cause: Bottleneck
    ) -> None:
        """Await `room`. Unlike the other waits, this one holds up only its own topic."""
        if call.on_wait is not None:
            call.on_wait(reason)
        await self._wait_with_deadline(room, call.deadline, call.timeout_text(reason), cause)

    async def _wait_until_flushed(self, buffer: JoinBuffer, last_seq: int, deadline: float) -> None:
        """Apply backpressure to a buffered call, or its caller could leave with a backlog unsent.

        The messages are already accepted, so a timeout only ends the wait.
        """
        with contextlib.suppress(TimedOut):
            await self._wait_with_deadline(buffer.seed_wait_over.wait(), deadline, "", "seeds")
            if buffer.closed.is_set():
                await self._wait_with_deadline(buffer.done.wait(), deadline, "")
                if buffer.sent_through < last_seq:
                    self._raise_closed("the node was shut down before the broadcast was fully sent")
        self.stall.since = math.inf

    async def _send_large(self, call: _Broadcast) -> tuple[int, int]:
        """Send the next message in chunks, and return its first and last sequence numbers."""
        payload = call.payloads[call.sent_count]
        self._state.driver_for_broadcast(call.ignores_drain)
        deadline = call.deadline
        progress_text = call.progress_text
        error_text = (
            f"another large message is still being sent; this one was not sent{progress_text}"
        )
        await self._wait_with_deadline(self.publisher.wait_for_large_slot(), deadline, error_text)
        while await self._wait_for_outbox(call):  # earlier calls may have filled it meanwhile
            slot = self.publisher.wait_for_large_slot()
            await self._wait_with_deadline(slot, deadline, error_text)
        self._state.driver_for_broadcast(call.ignores_drain)
        self._state.measures.message_size.observe(len(payload))
        first_seq, last_seq, all_queued = self.publisher.accept_large(
            call.topic, payload, call.trace_context, call.headers, call.provenance
        )
        if call.on_sequenced is not None:
            call.on_sequenced(first_seq, last_seq)
        error_text = f"message {first_seq} is still being sent{progress_text}"
        # The message already has sequence numbers, so it is sent even if this call is canceled.
        if not await self._wait_with_deadline(asyncio.shield(all_queued), deadline, error_text):
            self._raise_closed("the node was shut down before the broadcast was fully sent")
        return first_seq, last_seq

    async def _wait_with_deadline[T](
        self,
        awaitable: Awaitable[T],
        deadline: float,
        error_text: str,
        cause: Bottleneck | None = None,
    ) -> T:
        """Await `awaitable`, raising TimedOut with `error_text` at the monotonic `deadline`."""
        now = time.monotonic()
        remaining_s = None if deadline == math.inf else deadline - now
        self.stall.start_wait(cause or self.publisher.bottleneck(), now)
        try:
            with self._backpressure.caller_waiting():
                async with asyncio.timeout(remaining_s):
                    return await awaitable
        except TimeoutError:
            raise TimedOut(error_text)
        finally:
            self.stall.end_wait(time.monotonic())

    def check_sendable(self, payload: bytes, topic: str) -> None:
        """Raise what a broadcast of `payload` would raise before any wait."""
        self._check_sendable(self._state.driver_for_broadcast(), (payload,), topic)

    def _check_sendable(self, driver: Driver, payloads: Sequence[bytes], topic: str) -> None:
        """Raise if the certificate, store, policy or size limit rules out this broadcast."""
        if self.reject_reason:
            raise NotAllowed(self.reject_reason)
        if self._state.store is not None and (failure := self._state.store.failing):
            raise StoreError(f"publishing is disabled: cannot write to the store: {failure}")
        policy = driver.policy
        if policy is not self._policy:
            self._allowed_topics = set()
            self._policy = policy
        if topic not in self._allowed_topics:
            driver.trust.check_may_publish(topic)
            if len(self._allowed_topics) >= TOPIC_CACHE_SIZE:
                self._allowed_topics.clear()
            self._allowed_topics.add(topic)
        size = len(payloads[0]) if len(payloads) == 1 else max(map(len, payloads))
        if size > self._max_message_bytes:
            is_at_maximum = self._max_message_bytes >= wire.MAX_MESSAGE_BYTES
            hint = "split it" if is_at_maximum else "split it or raise the limit (up to 67,108,864)"
            raise MessageTooLarge(
                f"payload of {size} bytes exceeds max_message_size "
                f"({self._max_message_bytes}); {hint}"
            )

    def _raise_closed(self, text: str) -> NoReturn:
        """Raise the IdentityConflict that stopped the node, if any, or else NodeClosed."""
        with contextlib.suppress(NodeClosed):
            self._state.driver()
        raise NodeClosed(text)


async def _send_admitted(limit: "CapacityLimit", send: _Send, call: _Broadcast) -> Receipt:
    with limit.reserve(call.topic, call.payloads, call.headers, call.on_sequenced) as on_queued:
        call.on_sequenced = on_queued
        return await send(call)


def _needs_chunks(driver: Driver, size: int, topic: str) -> bool:
    is_private = driver.policy.is_private_topic(topic)
    return size > (wire.MAX_SEALED_PAYLOAD_BYTES if is_private else wire.MAX_PAYLOAD_BYTES)
