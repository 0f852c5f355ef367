"""Makes OpenTelemetry spans of messages: one where each is published, and one at every node that it
reaches. Only nodes with a tracer import this module.

The library starts no trace. A message belongs to a trace if the application broadcasts it within a
span or with `trace=`. The sampled flag of that trace decides for every node. The origin signs the
trace context, so no relay can change it. Every span of a message is a child of the one that
published it; `plumtree.hops` and `plumtree.peer` say which way the message took.

Names of attributes follow OpenTelemetry's conventions for messaging. Spans have no payloads.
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
from plumtree_quic.messages import Bundle
from plumtree_quic.store.contract import Kept

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider

logger = logging.getLogger("plumtree_quic")

# Publishers decide what is sampled, and every node pays for it: a span costs as much as ten
# messages. `plumtree.spans_left_out` of the next span counts those above this limit. A guess.
SPANS_PER_SECOND_MAX = 500
# How long the end of a process waits for the collector of spans.
FLUSH_S = 2.0


@attrs.frozen
class Published:
    """The span of a broadcast that is being accepted.

    context: the trace context that travels with the message.
    """

    context: bytes
    _span: Span

    def note(self, message: MessageId) -> None:
        """The message has its id."""
        self._span.set_attribute("messaging.message.id", str(message))


@attrs.define(eq=False)
class Spans:
    """Makes the spans of one node.

    Args:
        tracer: starts the spans.
        me: the node, which each span names.
        clock: returns monotonic seconds.
    """

    _tracer: Tracer
    me: NodeId
    _clock: Callable[[], float] = time.monotonic
    _current: Span = trace.INVALID_SPAN
    _current_packed: bytes = b""
    _second: int = 0
    _made: int = 0
    _left_out: int = 0

    def current(self) -> bytes:
        """Return the packed context of the application's current span, or b"" outside of one."""
        span = trace.get_current_span()
        if span is trace.INVALID_SPAN:
            return b""
        # Many messages may be broadcast within one span.
        if span is not self._current:
            self._current, self._current_packed = span, _packed(span.get_span_context())
        return self._current_packed

    @contextlib.contextmanager
    def publish(self, context: bytes, topic: str, payloads: Sequence[bytes]) -> Iterator[Published]:
        """Make a span that lasts until the broadcast is accepted."""
        attributes = self._common("publish", "send", topic)
        attributes["messaging.message.body.size"] = sum(map(len, payloads))
        if len(payloads) > 1:
            attributes["messaging.batch.message_count"] = len(payloads)
        # The packed form lacks the TraceState, and samplers treat remote parents differently.
        is_local = context == self.current()
        with self._tracer.start_as_current_span(
            f"publish {topic}".rstrip(),
            None if is_local else _child_of(_remote(context)),
            SpanKind.PRODUCER,
            attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield Published(_packed(span.get_span_context()) or context, span)
            except BaseException as error:
                _set_error(span, error)
                raise

    def wants(self, kept: Kept) -> bool:
        """Whether a message of this bundle belongs to a sampled trace and has just come from
        another node.
        """
        bundle = kept.bundle
        if not bundle.traces or kept.history or kept.origin == self.me:
            return False
        return wire.is_sampled(bundle)

    @contextlib.contextmanager
    def deliver(self, kept: Kept) -> Iterator[None]:
        """Make a span for each sampled message of a bundle. It lasts while this node delivers the
        message. For a large message only the first piece makes a span.
        """
        begun: list[Span] = []
        try:
            self._begin(kept, begun)
        except Exception:
            # For example, a sampler of the application has failed. The message is delivered anyway.
            logger.exception(
                "a span could not be made; the message is delivered all the same",
                extra={"event": "tracing.error"},
            )
        try:
            yield
        except Exception as error:
            for span in begun:
                _set_error(span, error)
            raise
        finally:
            for span in begun:
                span.end()

    def _begin(self, kept: Kept, begun: list[Span]) -> None:
        sampled = {
            seq: context
            for seq, context in wire.traces_of(kept.bundle).items()
            if context[-1] & wire.TRACE_SAMPLED and self._may_make()
        }
        topics = _topics(kept.bundle) if sampled else {}
        for seq, context in sampled.items():
            topic = topics.get(seq, "")
            attributes: dict[str, str | int] = {
                **self._common("deliver", "process", topic),
                "messaging.message.id": str(MessageId(kept.origin, kept.bundle.epoch, seq)),
                "plumtree.origin": kept.origin,
                "plumtree.hops": kept.hop,
            }
            if kept.link is not None:
                attributes["plumtree.peer"] = kept.link
            if self._left_out:
                attributes["plumtree.spans_left_out"] = self._left_out
                self._left_out = 0
            name, parent = f"deliver {topic}".rstrip(), _remote(context)
            span = self._tracer.start_span(
                name, _child_of(parent), SpanKind.CONSUMER, attributes, [Link(parent)]
            )
            begun.append(span)

    def _common(self, name: str, kind: str, topic: str) -> dict[str, str | int]:
        attributes: dict[str, str | int] = {
            "messaging.system": "plumtree",
            "messaging.operation.name": name,
            "messaging.operation.type": kind,
            "messaging.client.id": self.me,
            "plumtree.node": self.me,
        }
        if topic:
            attributes["messaging.destination.name"] = topic
        return attributes

    def _may_make(self) -> bool:
        second = int(self._clock())
        if second != self._second:
            self._second, self._made = second, 0
        self._made += 1
        if self._made > SPANS_PER_SECOND_MAX:
            self._left_out += 1
            return False
        return True


def _packed(context: SpanContext) -> bytes:
    if not context.is_valid:
        return b""
    flags = context.trace_flags & 0xFF
    return (
        context.trace_id.to_bytes(16, "big") + context.span_id.to_bytes(8, "big") + bytes((flags,))
    )


def _remote(context: bytes) -> SpanContext:
    """Unpack the context of a span in another process."""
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
    kind = type(error).__qualname__
    span.set_attribute("error.type", kind)
    span.set_status(Status(StatusCode.ERROR, kind))


def _topics(bundle: Bundle) -> Mapping[int, str]:
    """Return the topic of each message. Only a bundle of several topics must be opened for that."""
    if len(bundle.topics) == 1:
        return dict.fromkeys(range(bundle.first, bundle.last + 1), bundle.topics[0])
    try:
        messages = wire.open_bundle(bundle)
    except WireError:
        # `Delivery` reports it.
        return {}
    return {seq: topic for seq, (topic, _) in enumerate(messages, bundle.first)}


def find_exporter(name: str) -> EntryPoint:
    """Find the installed exporter of this name. Raises ConfigError when there is none."""
    installed = entry_points(group="opentelemetry_traces_exporter")
    if name not in installed.names:
        raise ConfigError(
            f"no exporter named {name!r} is installed, only {', '.join(installed.names)}; "
            "for otlp run: pip install opentelemetry-exporter-otlp"
        )
    return installed[name]


def make_provider(exporter: str) -> "TracerProvider":
    """Return a provider whose spans go to this exporter, for a process that runs only a node.

    exporter: `console` prints to standard output; `otlp` is a package that the user installs.
    OpenTelemetry's own variables have the other settings: OTEL_SERVICE_NAME,
    OTEL_EXPORTER_OTLP_ENDPOINT, ...

    Raises:
        ConfigError: no installed package has such an exporter.
    """
    from opentelemetry.sdk.resources import SERVICE_NAME, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    make_exporter = find_exporter(exporter).load()
    resource = Resource.create()
    if str(resource.attributes.get(SERVICE_NAME, "")).startswith("unknown_service"):
        resource = resource.merge(Resource({SERVICE_NAME: "plumtree-quic"}))
    # `flush` shuts it down instead. At exit it would wait 30 s for a collector that is gone.
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(make_exporter()))
    return provider


def flush(provider: "TracerProvider") -> None:
    """Send the last spans, for at most FLUSH_S: a dead collector must not hold up the process."""
    ending = threading.Thread(target=provider.shutdown, daemon=True, name="tracing flush")
    ending.start()
    ending.join(FLUSH_S)
