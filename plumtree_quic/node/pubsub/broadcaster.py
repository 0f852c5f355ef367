"""The publish path: validates the application's broadcasts and applies backpressure."""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NoReturn, TypeVar

import attrs

from plumtree_quic import wire
from plumtree_quic.config.arguments import check_text_type, check_timeout, check_topic
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import MessageTooLarge, NodeClosed, NotAllowed, StoreError, TimedOut
from plumtree_quic.ids import NodeId
from plumtree_quic.node.pubsub.join_buffer import Early
from plumtree_quic.node.pubsub.receipt import Receipt, receipt_of
from plumtree_quic.observe.publish_stall import Bottleneck
from plumtree_quic.security.policy import Policy
from plumtree_quic.store.contract import MessageStore

if TYPE_CHECKING:
    from plumtree_quic.node.tracing import Spans

_T = TypeVar("_T")
Numbered = Callable[[int, int], None]
"""Called with the first and last sequence numbers assigned to a batch of messages."""

# Size of the cache of validated topics.
TOPICS_KEPT_MAX = 1_024


@attrs.define(eq=False)
class Broadcaster:
    """Validates a node's broadcasts and passes them to its publisher.

    Args:
        me: the local node.
        message_bytes_max: the `max_message_size` setting.
        spans: creates tracing spans; None if tracing is off.
        accepting_driver: returns the driver, or raises if the node is not accepting broadcasts.
        running_driver: returns the driver, or raises if the node is not running.

    Attributes:
        store: the node's store, once it is open.
        join_buffer: buffers broadcasts while the node is joining.
        after_send: a test hook, awaited before a broadcast returns.
        reject_reason: why peers would reject this node's signatures, or "" if they would not.
    """

    me: NodeId
    _message_bytes_max: int
    _spans: "Spans | None"
    _accepting: Callable[[], Driver]
    _running: Callable[[], Driver]
    store: MessageStore | None = None
    early: Early | None = None
    settle: Callable[[], Awaitable[None]] | None = None
    why_refused: str = ""
    # Validated topics that `_policy` allows this node to publish to.
    _topics: set[str] = attrs.field(factory=set)
    _policy: Policy | None = None

    def broadcast(
        self,
        payloads: Sequence[bytes],
        topic: str,
        timeout: object,
        trace: str | None,
        headers: object,
        on_sequenced: Numbered | None = None,
    ) -> Awaitable[Receipt]:
        """Validate the arguments of `Node.broadcast`, and return an awaitable that sends.

        `on_sequenced` is called for each batch before any subscription receives it.
        """
        if type(topic) is not str or topic not in self._topics:
            topic = check_topic(topic)
        timeout_s = check_timeout(timeout)
        context = wire.pack_trace(check_text_type("trace", trace)) if trace else b""
        packed = wire.pack_headers(headers) if headers is not None else b""
        send = self._send if self._spans is None else self._send_traced
        return send(payloads, topic, context, packed, timeout_s, on_sequenced)

    async def _send_traced(
        self,
        payloads: Sequence[bytes],
        topic: str,
        trace: bytes,
        headers: bytes,
        timeout_s: float | None,
        on_sequenced: Numbered | None,
    ) -> Receipt:
        """Like `_send`, but inside a span if the trace is sampled."""
        assert self._spans is not None
        trace = trace or self._spans.current()
        if not (trace and trace[-1] & wire.TRACE_SAMPLED):
            return await self._send(payloads, topic, trace, headers, timeout_s, on_sequenced)
        with self._spans.publish(trace, topic, payloads) as published:
            sending = self._send(
                payloads, topic, published.context, headers, timeout_s, on_sequenced
            )
            receipt = await sending
            published.note(receipt.id)
            return receipt

    async def _send(
        self,
        payloads: Sequence[bytes],
        topic: str,
        trace: bytes,
        headers: bytes,
        timeout_s: float | None,
        on_sequenced: Numbered | None,
    ) -> Receipt:
        driver = self._accepting()
        self._check_sendable(driver, payloads, topic)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        if self.early is not None:
            is_durable = self.store is not None and self.store.durable
            receipt = None if is_durable else self.early.keep(payloads, topic, trace, headers)
            if receipt is not None:
                if on_sequenced is not None:
                    on_sequenced(receipt.id.seq, receipt.id.seq + len(payloads) - 1)
                return receipt
            error_text = "no seed has responded yet; nothing was sent"
            await _in_time(driver, self.early.is_over.wait(), deadline, error_text, "seeds")
            self._accepting()
        index = first = last = last_accepted = 0
        while index < len(payloads):
            if len(payloads[index]) > wire.PAYLOAD_BYTES_MAX:
                progress = _others(index, len(payloads))
                sending = self._send_large(
                    payloads[index], topic, trace, headers, deadline, progress, on_sequenced
                )
                seq, last = await sending
                first = first or seq
                index += 1
                continue
            if not driver.publisher.has_room:
                error_text = "the send buffer stayed full" + (
                    _others(index, len(payloads)) or "; nothing was sent"
                )
                await _in_time(driver, driver.publisher.wait_for_room(), deadline, error_text)
                self._accepting()
            batch = payloads[index : index + wire.BUNDLE_MESSAGES_MAX]
            last, count, is_full = driver.publisher.accept(topic, batch, trace, headers)
            first, last_accepted = first or last - count + 1, last
            if on_sequenced is not None:
                on_sequenced(last - count + 1, last)
            index += count
            if is_full:
                await asyncio.sleep(0)
                if index < len(payloads):
                    self._accepting()
        if last_accepted and self.store is not None and self.store.durable:
            error_text = f"message {last} is being sent but is not yet stored"
            if first != last:
                error_text = f"messages {first} to {last} are being sent but are not all stored yet"
            stored = driver.publisher.wait_until_safe(last_accepted)
            if not await _in_time(driver, stored, deadline, error_text, "store"):
                self._raise_ended("the node was shut down before the broadcast was stored")
        driver.publisher.stall.since = math.inf
        if self.settle is not None:
            await self.settle()
        return receipt_of(self.me, driver.author.epoch, first, last, self._running)

    async def _send_large(
        self,
        payload: bytes,
        topic: str,
        trace: bytes,
        headers: bytes,
        deadline: float | None,
        progress: str,
        on_sequenced: Numbered | None,
    ) -> tuple[int, int]:
        """Send a chunked message, and return its first and last sequence numbers."""
        driver = self._accepting()
        error_text = f"another large message is still being sent; this one was not sent{progress}"
        await _in_time(driver, driver.publisher.wait_for_large(), deadline, error_text)
        driver = self._accepting()
        driver.measures.message_size.observe(len(payload))
        seq, last, done = driver.publisher.accept_large(topic, payload, trace, headers)
        if on_sequenced is not None:
            on_sequenced(seq, last)
        error_text = f"message {seq} is still being sent{progress}"
        # The message already has sequence numbers, so it is sent even if this call is canceled.
        if not await _in_time(driver, asyncio.shield(done), deadline, error_text):
            self._raise_ended("the node was shut down before the broadcast was fully sent")
        return seq, last

    def _check_sendable(self, driver: Driver, payloads: Sequence[bytes], topic: str) -> None:
        """Raise if the certificate, store, policy or size limit rules out this broadcast."""
        if self.why_refused:
            raise NotAllowed(self.why_refused)
        if self.store is not None and self.store.failing:
            raise StoreError(
                f"publishing is disabled: cannot write to the store: {self.store.failing}"
            )
        policy = driver.admission.policy
        if policy is not self._policy:
            self._topics, self._policy = set(), policy
        if topic not in self._topics:
            if not policy.may_publish(self.me, (topic,)):
                raise NotAllowed(
                    f"{policy.name} does not allow {self.me} to publish to topic {topic!r}; "
                    "peers would reject the message"
                )
            if len(self._topics) >= TOPICS_KEPT_MAX:
                self._topics.clear()
            self._topics.add(topic)
        size = len(payloads[0]) if len(payloads) == 1 else max(map(len, payloads))
        if size > self._message_bytes_max:
            is_at_maximum = self._message_bytes_max >= wire.MESSAGE_BYTES_MAX
            hint = "split it" if is_at_maximum else "split it or raise the limit (up to 67,108,864)"
            raise MessageTooLarge(
                f"payload of {size} bytes exceeds max_message_size "
                f"({self._message_bytes_max}); {hint}"
            )

    def _raise_ended(self, text: str) -> NoReturn:
        """Raise the IdentityConflict that stopped the node, if any, or else NodeClosed."""
        with contextlib.suppress(NodeClosed):
            self._running()
        raise NodeClosed(text)


async def _in_time(
    driver: Driver,
    awaitable: Awaitable[_T],
    deadline: float | None,
    error_text: str,
    cause: Bottleneck | None = None,
) -> _T:
    """Await `awaitable`, raising TimedOut with `error_text` at the monotonic `deadline`."""
    publisher, now = driver.publisher, time.monotonic()
    remaining_s = None if deadline is None else deadline - now
    publisher.stall.begin_wait(cause or publisher.bottleneck(), now)
    try:
        async with asyncio.timeout(remaining_s):
            return await awaitable
    except TimeoutError:
        raise TimedOut(error_text)
    finally:
        publisher.stall.end_wait(time.monotonic())


def _others(sent: int, count: int) -> str:
    """Describe how far `broadcast_many` got, as a suffix for an error message."""
    return (
        f"; the first {sent} of {count} messages were sent, and no later ones" if count > 1 else ""
    )
