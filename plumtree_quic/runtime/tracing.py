"""A node's delivery spans, and the span exporter of a standalone node. See also api/spans.py.

Only nodes with a tracer import this module. The origin signs the trace context, so relays cannot
alter it. A delivery span is a child of the publish span, and records the route in `plumtree.hops`
and `plumtree.peer`.
"""

import contextlib
import threading
from collections.abc import Iterator, Mapping
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING

from plumtree_quic import wire
from plumtree_quic.api.spans import Attributes, SpanFactory
from plumtree_quic.errors import ConfigError, WireError
from plumtree_quic.ids import MessageId
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.store.contract import StoredBundle

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider

# How long to wait for the collector at process exit.
FLUSH_TIMEOUT_S = 2.0


class Spans(SpanFactory):
    """Creates a node's spans."""

    def should_trace(self, stored: StoredBundle) -> bool:
        """Return whether a bundle is sampled, remote and not replayed."""
        bundle = stored.bundle
        if not bundle.traces or stored.history or stored.origin == self.node_id:
            return False
        return wire.is_sampled(bundle)

    @contextlib.contextmanager
    def deliver(self, stored: StoredBundle) -> Iterator[None]:
        """Open a span for each sampled message in a bundle, for the duration of its delivery.

        For a large message, only the first chunk gets a span.
        """
        sampled_contexts = {
            seq: context
            for seq, context in wire.traces_of(stored.bundle).items()
            if self._admit(context, "deliveries")
        }
        topics = _topics(stored.bundle) if sampled_contexts else {}
        route: Attributes = {"plumtree.hops": stored.hop}
        if stored.link is not None:
            route["plumtree.peer"] = stored.link
        with contextlib.ExitStack() as spans:
            for seq, context in sampled_contexts.items():
                message_id = MessageId(stored.origin, stored.bundle.epoch, seq)
                topic = topics.get(seq, "")
                spans.enter_context(self._consume("deliver", context, topic, message_id, route))
            yield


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
