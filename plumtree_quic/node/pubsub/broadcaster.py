"""Accepts what the application broadcasts: checks it, and waits until it may leave."""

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
"""Gets the first and the last number of messages that leave."""

# At most this many topics are remembered as checked.
TOPICS_KEPT_MAX = 1_024


@attrs.define(eq=False)
class Broadcaster:
    """Accepts the broadcasts of one node.

    Args:
        me: the node.
        message_bytes_max: the setting `max_message_size`.
        spans: makes spans of messages that belong to a trace; or None.
        accepting: returns the driver, or raises when the node takes no broadcasts.
        running: returns the driver, or raises when the node does not run.

    Attributes:
        store: the node's store, once it is open.
        early: keeps broadcasts while the node joins its seeds; or None.
        settle: awaited before a broadcast returns, in unit tests; or None.
        why_refused: why others would refuse what the node signs now, or "".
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
    # Valid topics under which this policy lets the node publish.
    _topics: set[str] = attrs.field(factory=set)
    _policy: Policy | None = None

    def broadcast(
        self,
        payloads: Sequence[bytes],
        topic: str,
        timeout: object,
        trace: str | None,
        headers: object,
        numbered: Numbered | None = None,
    ) -> Awaitable[Receipt]:
        """Check the arguments of `Node.broadcast`. Await the result to send `payloads`.

        numbered: called with the first and the last number of each run of the messages, before any
            subscription gets them.
        """
        if type(topic) is not str or topic not in self._topics:
            topic = check_topic(topic)
        timeout_s = check_timeout(timeout)
        context = wire.pack_trace(check_text_type("trace", trace)) if trace else b""
        packed = wire.pack_headers(headers) if headers is not None else b""
        send = self._send if self._spans is None else self._send_traced
        return send(payloads, topic, context, packed, timeout_s, numbered)

    async def _send_traced(
        self,
        payloads: Sequence[bytes],
        topic: str,
        trace: bytes,
        headers: bytes,
        timeout_s: float | None,
        numbered: Numbered | None,
    ) -> Receipt:
        """As `_send`, within a span if the trace is sampled."""
        assert self._spans is not None
        trace = trace or self._spans.current()
        if not (trace and trace[-1] & wire.TRACE_SAMPLED):
            return await self._send(payloads, topic, trace, headers, timeout_s, numbered)
        with self._spans.publish(trace, topic, payloads) as published:
            sending = self._send(payloads, topic, published.context, headers, timeout_s, numbered)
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
        numbered: Numbered | None,
    ) -> Receipt:
        driver = self._accepting()
        self._check_sendable(driver, payloads, topic)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        if self.early is not None:
            is_durable = self.store is not None and self.store.durable
            kept = None if is_durable else self.early.keep(payloads, topic, trace, headers)
            if kept is not None:
                if numbered is not None:
                    numbered(kept.id.seq, kept.id.seq + len(payloads) - 1)
                return kept
            said = "no seed has answered yet; nothing was sent"
            await _in_time(driver, self.early.is_over.wait(), deadline, said, "seeds")
            self._accepting()
        at = first = last = accepted = 0
        while at < len(payloads):
            if len(payloads[at]) > wire.PAYLOAD_BYTES_MAX:
                others = _others(at, len(payloads))
                sending = self._send_large(
                    payloads[at], topic, trace, headers, deadline, others, numbered
                )
                seq, last = await sending
                first = first or seq
                at += 1
                continue
            if not driver.publisher.has_room:
                said = "there was no room" + (_others(at, len(payloads)) or "; nothing was sent")
                await _in_time(driver, driver.publisher.wait_for_room(), deadline, said)
                self._accepting()
            some = payloads[at : at + wire.BUNDLE_MESSAGES_MAX]
            last, taken, full = driver.publisher.accept(topic, some, trace, headers)
            first, accepted = first or last - taken + 1, last
            if numbered is not None:
                numbered(last - taken + 1, last)
            at += taken
            if full:
                await asyncio.sleep(0)
                if at < len(payloads):
                    self._accepting()
        if accepted and self.store is not None and self.store.durable:
            said = f"message {last} is on its way, and not yet in the store"
            if first != last:
                said = f"messages {first} to {last} are on their way, and not all in the store"
            safe = driver.publisher.wait_until_safe(accepted)
            if not await _in_time(driver, safe, deadline, said, "store"):
                self._raise_ended("the node was shut down before the broadcast was in its store")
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
        others: str,
        numbered: Numbered | None,
    ) -> tuple[int, int]:
        """Send a message that takes several bundles; return its first and its last number."""
        driver = self._accepting()
        said = f"another large message is being sent; nothing was sent of this one{others}"
        await _in_time(driver, driver.publisher.wait_for_large(), deadline, said)
        driver = self._accepting()
        driver.measures.message_size.observe(len(payload))
        seq, last, done = driver.publisher.accept_large(topic, payload, trace, headers)
        if numbered is not None:
            numbered(seq, last)
        said = f"message {seq} is on its way, and not all of it has left{others}"
        # The message has numbers now, so it is sent even if this call is cancelled.
        if not await _in_time(driver, asyncio.shield(done), deadline, said):
            self._raise_ended("the node was shut down before all of the broadcast was sent")
        return seq, last

    def _check_sendable(self, driver: Driver, payloads: Sequence[bytes], topic: str) -> None:
        """Raise when the certificate, the store, the policy or a limit forbids this broadcast."""
        if self.why_refused:
            raise NotAllowed(self.why_refused)
        if self.store is not None and self.store.failing:
            raise StoreError(
                f"nothing is accepted while it could not be kept: {self.store.failing}"
            )
        policy = driver.admission.policy
        if policy is not self._policy:
            self._topics, self._policy = set(), policy
        if topic not in self._topics:
            if not policy.may_publish(self.me, (topic,)):
                raise NotAllowed(
                    f"{policy.name} does not let {self.me} publish under topic {topic!r}; "
                    "others would refuse it"
                )
            if len(self._topics) >= TOPICS_KEPT_MAX:
                self._topics.clear()
            self._topics.add(topic)
        size = len(payloads[0]) if len(payloads) == 1 else max(map(len, payloads))
        if size > self._message_bytes_max:
            is_highest = self._message_bytes_max >= wire.MESSAGE_BYTES_MAX
            fix = "split it" if is_highest else "split it or raise the limit (67,108,864 at most)"
            raise MessageTooLarge(
                f"payload of {size} bytes is above max_message_size "
                f"({self._message_bytes_max}); {fix}"
            )

    def _raise_ended(self, text: str) -> NoReturn:
        """Raise the IdentityConflict that ended the node, or NodeClosed with this text."""
        with contextlib.suppress(NodeClosed):
            self._running()
        raise NodeClosed(text)


async def _in_time(
    driver: Driver,
    waiting: Awaitable[_T],
    deadline: float | None,
    said: str,
    cause: Bottleneck | None = None,
) -> _T:
    """Await `waiting` until `deadline` (monotonic), then raise TimedOut with the text `said`."""
    publisher, now = driver.publisher, time.monotonic()
    left_s = None if deadline is None else deadline - now
    publisher.stall.begin_wait(cause or publisher.bottleneck(), now)
    try:
        async with asyncio.timeout(left_s):
            return await waiting
    except TimeoutError:
        raise TimedOut(said)
    finally:
        publisher.stall.end_wait(time.monotonic())


def _others(at: int, count: int) -> str:
    """Say which messages of `broadcast_many` were sent when it ends at number `at` of `count`."""
    return f"; of {count} messages {at} left before, and none behind it" if count > 1 else ""
