"""OpenTelemetry tracing: one span on the publishing node, and one on each receiving node.

Only nodes with a tracer import this module. The library never starts a trace itself: a message is
traced if it is broadcast inside a span or with `trace=`, and that trace's sampled flag applies on
every node. The origin (publisher) signs the trace context, so relays cannot alter it. A delivery
span is a child of the publish span, and records the route in `plumtree.hops` and `plumtree.peer`.

Attribute names follow the OpenTelemetry messaging conventions. Spans never contain payloads.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING

import attrs
from opentelemetry import trace
from opentelemetry.context import Context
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

from plumtree_quic import wire
from plumtree_quic.errors import ConfigError, WireError
from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.store.contract import StoredBundle

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider

logger = logging.getLogger("plumtree_quic")

# Publishers control sampling, but every node bears the cost: one span is as expensive as ten
# messages. Delivery spans over this limit are skipped, and counted in the next span's
# `plumtree.spans_left_out` attribute. Not tuned.
MAX_SPANS_PER_SECOND = 500
# How long to wait for the collector at process exit.
FLUSH_TIMEOUT_S = 2.0


@attrs.frozen
class PublishSpan:
    """The span of a broadcast in progress. `context` is the trace context sent with the message."""

    context: bytes
    _span: Span

    def set_message_id(self, message_id: MessageId) -> None:
        """Record the message's ID on the span."""
        self._span.set_attribute("messaging.message.id", str(message_id))


@attrs.define(eq=False, repr=False)
class Spans:
    """Creates a node's spans. `clock` returns monotonic time in seconds."""

    _tracer: Tracer
    node_id: NodeId
    _clock: Callable[[], float] = time.monotonic
    _cached_span: Span = trace.INVALID_SPAN
    _cached_context: bytes = b""
    _current_second: int = 0
    _span_count: int = 0
    _skipped_spans: int = 0

    def current(self) -> bytes:
        """Return the packed context of the application's current span, or b"" if there is none."""
        span = trace.get_current_span()
        if span is trace.INVALID_SPAN:
            return b""
        # Cache the packed context, because many messages may be broadcast within one span.
        if span is not self._cached_span:
            self._cached_span, self._cached_context = span, _pack(span.get_span_context())
        return self._cached_context

    @contextlib.contextmanager
    def publish(
        self, context: bytes, topic: str, payloads: Sequence[bytes]
    ) -> Iterator[PublishSpan]:
        """Open a span that lasts until the broadcast is accepted."""
        attributes = self._common_attributes("publish", "send", topic)
        attributes["messaging.message.body.size"] = sum(map(len, payloads))
        if len(payloads) > 1:
            attributes["messaging.batch.message_count"] = len(payloads)
        # Use the current span itself as the parent if possible: the packed context lacks the
        # TraceState, and samplers treat remote parents differently.
        is_local = context == self.current()
        with self._tracer.start_as_current_span(
            f"publish {topic}".rstrip(),
            None if is_local else _child_of(_unpack_remote(context)),
            SpanKind.PRODUCER,
            attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield PublishSpan(_pack(span.get_span_context()) or context, span)
            except BaseException as error:
                _set_error(span, error)
                raise

    def should_trace(self, stored: StoredBundle) -> bool:
        """Return whether a bundle (message batch) is sampled, remote and not replayed."""
        bundle = stored.bundle
        if not bundle.traces or stored.history or stored.origin == self.node_id:
            return False
        return wire.is_sampled(bundle)

    @contextlib.contextmanager
    def deliver(self, stored: StoredBundle) -> Iterator[None]:
        """Open a span for each sampled message in a bundle, for the duration of its delivery.

        For a large message, only the first chunk gets a span.
        """
        spans: list[Span] = []
        try:
            self._start_spans(stored, spans)
        except Exception:
            # For example, the application's sampler raised.
            logger.exception(
                "could not create a span; delivering the message anyway",
                extra={"event": "tracing.error"},
            )
        try:
            yield
        except Exception as error:
            for span in spans:
                _set_error(span, error)
            raise
        finally:
            for span in spans:
                span.end()

    def _start_spans(self, stored: StoredBundle, spans: list[Span]) -> None:
        sampled_contexts = {
            seq: context
            for seq, context in wire.traces_of(stored.bundle).items()
            if context[-1] & wire.TRACE_SAMPLED and self._within_rate_limit()
        }
        topics = _topics(stored.bundle) if sampled_contexts else {}
        for seq, context in sampled_contexts.items():
            topic = topics.get(seq, "")
            attributes: dict[str, str | int] = {
                **self._common_attributes("deliver", "process", topic),
                "messaging.message.id": str(MessageId(stored.origin, stored.bundle.epoch, seq)),
                "plumtree.origin": stored.origin,
                "plumtree.hops": stored.hop,
            }
            if stored.link is not None:
                attributes["plumtree.peer"] = stored.link
            if self._skipped_spans:
                attributes["plumtree.spans_left_out"] = self._skipped_spans
                self._skipped_spans = 0
            name, parent = f"deliver {topic}".rstrip(), _unpack_remote(context)
            span = self._tracer.start_span(
                name, _child_of(parent), SpanKind.CONSUMER, attributes, [Link(parent)]
            )
            spans.append(span)

    def _common_attributes(self, op_name: str, op_type: str, topic: str) -> dict[str, str | int]:
        attributes: dict[str, str | int] = {
            "messaging.system": "plumtree",
            "messaging.operation.name": op_name,
            "messaging.operation.type": op_type,
            "messaging.client.id": self.node_id,
            "plumtree.node": self.node_id,
        }
        if topic:
            attributes["messaging.destination.name"] = topic
        return attributes

    def _within_rate_limit(self) -> bool:
        second = int(self._clock())
        if second != self._current_second:
            self._current_second, self._span_count = second, 0
        self._span_count += 1
        if self._span_count > MAX_SPANS_PER_SECOND:
            self._skipped_spans += 1
            return False
        return True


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


def _child_of(parent: SpanContext) -> Context:
    return trace.set_span_in_context(NonRecordingSpan(parent), Context())


def _set_error(span: Span, error: BaseException) -> None:
    """Record only the type of `error`, because its text may quote a payload."""
    error_type = type(error).__qualname__
    span.set_attribute("error.type", error_type)
    span.set_status(Status(StatusCode.ERROR, error_type))


def _topics(bundle: Bundle) -> Mapping[int, str]:
    """Map sequence numbers to topics."""
    try:
        return dict(enumerate(wire.topics_of(bundle), bundle.first))
    except WireError:
        # Delivery decodes the bundle too, and reports the error.
        return {}


def find_exporter(name: str) -> EntryPoint:
    """Return the entry point of the named exporter. Raises ConfigError if it is not installed."""
    installed = entry_points(group="opentelemetry_traces_exporter")
    if name not in installed.names:
        raise ConfigError(
            f"no exporter named {name!r} is installed (available: {', '.join(installed.names)}); "
            "for otlp run: pip install opentelemetry-exporter-otlp"
        )
    return installed[name]


def make_provider(exporter: str) -> "TracerProvider":
    """Return a tracer provider for a standalone node process.

    `exporter` is "console", which prints to standard output, or the name of a separately installed
    exporter such as "otlp". Other settings come from the standard OpenTelemetry variables, such as
    OTEL_SERVICE_NAME and OTEL_EXPORTER_OTLP_ENDPOINT.

    Raises:
        ConfigError: the exporter is not installed.
    """
    from opentelemetry.sdk.resources import SERVICE_NAME, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    make_exporter = find_exporter(exporter).load()
    resource = Resource.create()
    if str(resource.attributes.get(SERVICE_NAME, "")).startswith("unknown_service"):
        resource = resource.merge(Resource({SERVICE_NAME: "plumtree-quic"}))
    # Disable the SDK's exit hook, which would wait 30 s for an unreachable collector. `flush` shuts
    # the provider down instead.
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(make_exporter()))
    return provider


def flush(provider: "TracerProvider") -> None:
    """Export the remaining spans, with a timeout so that a dead collector cannot block exit."""
    thread = threading.Thread(target=provider.shutdown, daemon=True, name="tracing flush")
    thread.start()
    thread.join(FLUSH_TIMEOUT_S)


Published = PublishSpan  # The class's name in release 0.1.0.
