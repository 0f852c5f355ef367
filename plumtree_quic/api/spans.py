"""OpenTelemetry spans for broadcasts, requests, handlers and subscribers.

Only nodes and clients with a tracer import this module. The library never starts a trace itself: a
message or request is traced if it is sent inside a span or with `trace=`, and that trace's sampled
flag applies on every node. A "context" is a trace context as packed by `wire.pack_trace`.

Names follow the OpenTelemetry conventions for messaging and RPC. Spans never contain payloads,
headers or the text of an exception, which may quote them.
"""

import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Self

import attrs
from opentelemetry import trace
from opentelemetry.context import Context, attach
from opentelemetry.trace import (
    Link,
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    Status,
    StatusCode,
    TraceFlags,
    Tracer,
)

from plumtree_quic import structs, wire
from plumtree_quic.api.message import Message
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.concurrency.user_code import is_awaitable, name_of
from plumtree_quic.config.addresses import Address
from plumtree_quic.config.arguments import check_methods
from plumtree_quic.errors import InvalidPayload, RejectedPayload
from plumtree_quic.ids import MessageId

logger = logging.getLogger("plumtree_quic")

# Senders control sampling, but every node bears the cost: one span is as expensive as ten messages.
# Spans over this limit are skipped, and counted in the next span's `plumtree.spans_left_out`
# attribute. Publish spans are exempt. Deliver spans have their own budget: they come first, and for
# every topic, so they would crowd out those of the application's code. Not tuned.
MAX_SPANS_PER_SECOND = 500

Attributes = dict[str, str | int]


@structs.define(eq=False)
class OpenSpan:
    """An operation in progress. As a context manager, it ends the span and records any exception.

    `context` is sent on to other nodes. If the span was skipped, it is the context of the parent,
    so that the trace continues.
    """

    context: bytes
    _span: Span
    _error_type: str = ""
    _attempt_count: int = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        # GeneratorExit only means that the caller has read enough replies.
        self.end(None if isinstance(error, GeneratorExit) else error)

    def make_current(self) -> None:
        """Make this the current span. Call it in a `contextvars` context that is not reused."""
        attach(trace.set_span_in_context(self._span))

    def as_current(self) -> AbstractContextManager[object]:
        """Make this the current span for the duration of a `with` block."""
        return trace.use_span(self._span, record_exception=False, set_status_on_exception=False)

    def set_message_id(self, message_id: MessageId) -> None:
        """Record the message's ID on the span."""
        self._span.set_attribute("messaging.message.id", str(message_id))

    def on_attempt(self, member: str, address: Address | None) -> None:
        """Record that the request is about to be sent to `member`, which advertises `address`."""
        self._attempt_count += 1
        self._span.set_attribute("plumtree.peer", member)
        self._span.set_attribute("plumtree.attempt", self._attempt_count)
        if address is not None:
            self._span.set_attribute("server.address", address[0])
            self._span.set_attribute("server.port", address[1])

    def on_attempt_failed(self, member: str, error: BaseException) -> None:
        """Record a failure at one of the members that a request goes to."""
        attributes = {"plumtree.peer": member, "error.type": _type_name(error)}
        self._span.add_event("plumtree.attempt_failed", attributes)

    def fail(self, error: BaseException | str) -> None:
        """Mark the operation as failed. Only the type of the first error is recorded."""
        if not self._error_type:
            self._error_type = error if isinstance(error, str) else _type_name(error)

    def end(self, error: BaseException | str | None = None) -> None:
        """End the span. Never raises."""
        if error is not None:
            self.fail(error)
        try:
            if self._error_type:
                self._span.set_attribute("error.type", self._error_type)
                self._span.set_status(Status(StatusCode.ERROR, self._error_type))
            self._span.end()
        except Exception:
            _log_error("end")

    async def end_after[T](self, awaitable: Awaitable[T]) -> T:
        """Await `awaitable`, and then end the span."""
        with self:
            return await awaitable


@attrs.define(eq=False, repr=False)
class SpanFactory:
    """Creates the spans of one node or client, from any thread.

    Args:
        node_id: "" for a client.
        clock: returns monotonic time in seconds.
    """

    _tracer: Tracer
    node_id: str = ""
    _clock: Callable[[], float] = lambda: time.monotonic()  # noqa: PLW0108 - tests patch it
    # A span and its context, in one tuple so that threads cannot see a mismatched pair.
    _cached: tuple[Span, bytes] = (trace.INVALID_SPAN, b"")
    _current_second: int = 0
    _span_counts: Counter[str] = attrs.field(factory=Counter)
    _skipped_spans: int = 0

    def __attrs_post_init__(self) -> None:
        check_methods("tracer", self._tracer, ("start_span",), "a Tracer (get_tracer)")

    def current(self) -> bytes:
        """Return the context of the application's current span, or b"" if there is none."""
        span = trace.get_current_span()
        if span is trace.INVALID_SPAN:
            return b""
        # Cache the packed context, because many messages may be broadcast within one span.
        cached_span, context = self._cached
        if span is not cached_span:
            context = _pack(span.get_span_context())
            self._cached = span, context
        return context

    def no_span(self) -> AbstractContextManager[object]:
        """Hide the current span, so that long-lived tasks and callbacks do not inherit it."""
        return trace.use_span(trace.INVALID_SPAN)

    def publish(self, parent: bytes, topic: str, payloads: Sequence[bytes]) -> OpenSpan:
        """Open a span that lasts until the broadcast is accepted."""
        if not parent[-1] & wire.TRACE_SAMPLED:
            return _skipped(parent)
        attributes = self._messaging_attributes("publish", "send", topic)
        attributes["messaging.message.body.size"] = sum(map(len, payloads))
        if len(payloads) > 1:
            attributes["messaging.batch.message_count"] = len(payloads)
        return self._start(f"publish {topic}".rstrip(), SpanKind.PRODUCER, parent, attributes)

    def request(self, parent: bytes, handler: str) -> OpenSpan:
        """Open the client span of a request, which covers all of its attempts."""
        if not self._admit(parent):
            return _skipped(parent)
        return self._start(handler, SpanKind.CLIENT, parent, _rpc_attributes(handler))

    def serve(self, parent: bytes, handler: str, caller: str) -> OpenSpan:
        """Open the server span of a request."""
        if not self._admit(parent):
            return _skipped(parent)
        attributes = _rpc_attributes(handler) | {"plumtree.peer": caller}
        return self._start(handler, SpanKind.SERVER, parent, attributes)

    def wrap_subscriber(
        self, function: Callable[[Message], object], work: WorkOptions
    ) -> Callable[[Message], object]:
        """Return a function that calls `function`, in a span if the message is traced."""
        subscriber: Attributes = {"code.function.name": name_of(function)}
        if work.group is not None:
            subscriber["messaging.consumer.group.name"] = work.group
        if work.durable_name:
            subscriber["messaging.destination.subscription.name"] = work.durable_name

        def call_in_span(message: Message) -> object:
            if message.trace is None or not (parent := wire.pack_trace(message.trace)):
                return function(message)
            span = self._process(parent, message, subscriber)
            span.make_current()
            try:
                result = function(message)
            except BaseException as error:
                span.end(error)
                raise
            if is_awaitable(result):
                return span.end_after(result)
            span.end()
            return result

        return call_in_span

    def _process(self, parent: bytes, message: Message, subscriber: Attributes) -> OpenSpan:
        if not self._admit(parent):
            return _skipped(parent)
        attributes = subscriber | {
            "plumtree.attempt": message.attempt,
            "plumtree.redelivered": message.redelivered,
        }
        return self._consume("process", parent, message.topic, message.id, attributes)

    def _consume(
        self, operation: str, parent: bytes, topic: str, message_id: MessageId, extra: Attributes
    ) -> OpenSpan:
        attributes = self._messaging_attributes(operation, "process", topic) | extra
        attributes["messaging.message.id"] = str(message_id)
        attributes["plumtree.origin"] = message_id.origin
        return self._start(f"{operation} {topic}".rstrip(), SpanKind.CONSUMER, parent, attributes)

    def _messaging_attributes(self, op_name: str, op_type: str, topic: str) -> Attributes:
        attributes: Attributes = {
            "messaging.system": "plumtree",
            "messaging.operation.name": op_name,
            "messaging.operation.type": op_type,
        }
        if self.node_id:
            attributes["messaging.client.id"] = self.node_id
        if topic:
            attributes["messaging.destination.name"] = topic
        return attributes

    def _start(self, name: str, kind: SpanKind, parent: bytes, attributes: Attributes) -> OpenSpan:
        """Start a span. Never raises."""
        remote = _unpack_remote(parent)
        if self.node_id:
            attributes["plumtree.node"] = self.node_id
        if self._skipped_spans:
            attributes["plumtree.spans_left_out"] = self._skipped_spans
            self._skipped_spans = 0
        # Use the current span itself as the parent if possible: the packed context lacks the
        # TraceState, and samplers treat remote parents differently.
        is_local = kind in (SpanKind.PRODUCER, SpanKind.CLIENT) and parent == self.current()
        context = (
            None if is_local else trace.set_span_in_context(NonRecordingSpan(remote), Context())
        )
        links = [Link(remote)] if kind is SpanKind.CONSUMER else None
        try:
            span = self._tracer.start_span(name, context, kind, attributes, links)
        except Exception:
            _log_error("create")
            return _skipped(parent)
        own_context = _pack(span.get_span_context())
        return OpenSpan(own_context, span) if own_context else _skipped(parent)

    def _admit(self, parent: bytes, budget: str = "calls") -> bool:
        """Return whether the trace is sampled, and the rate limit allows another span."""
        if not parent[-1] & wire.TRACE_SAMPLED:
            return False
        second = int(self._clock())
        if second != self._current_second:
            self._current_second = second
            self._span_counts.clear()
        self._span_counts[budget] += 1
        if self._span_counts[budget] > MAX_SPANS_PER_SECOND:
            self._skipped_spans += 1
            return False
        return True


def _skipped(parent: bytes) -> OpenSpan:
    return OpenSpan(parent, NonRecordingSpan(_unpack_remote(parent)))


def _type_name(error: BaseException) -> str:
    """Return the value of `error.type`. RejectedPayload is internal."""
    return (InvalidPayload if isinstance(error, RejectedPayload) else type(error)).__qualname__


def _rpc_attributes(handler: str) -> Attributes:
    return {"rpc.system.name": "plumtree", "rpc.method": handler}


def _log_error(action: str) -> None:
    """Log an exception from the application's sampler or span processor."""
    logger.exception("could not %s a span; continuing", action, extra={"event": "tracing.error"})


def _pack(context: SpanContext) -> bytes:
    if not context.is_valid:
        return b""
    flags = bytes((context.trace_flags & 0xFF,))
    return context.trace_id.to_bytes(16, "big") + context.span_id.to_bytes(8, "big") + flags


def _unpack_remote(context: bytes) -> SpanContext:
    return SpanContext(
        int.from_bytes(context[:16], "big"),
        int.from_bytes(context[16:24], "big"),
        is_remote=True,
        trace_flags=TraceFlags(context[24]),
    )
