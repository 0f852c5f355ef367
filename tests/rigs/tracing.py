"""A real tracer that keeps its spans in memory."""

import contextlib
import json
import logging

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from plumtree_quic.logs import JsonLines

SAMPLED = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
UNSAMPLED = SAMPLED[:-1] + "0"


class Traced:
    """A private tracer provider, so that tests do not see each other's spans."""

    def __init__(self, **options):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False, **options)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = self.provider.get_tracer("test")

    def spans(self, name=""):
        return [each for each in self.exporter.get_finished_spans() if each.name.startswith(name)]

    def span(self, name):
        """Return a context manager for a span of the application."""
        return self.tracer.start_as_current_span(name)

    def paths(self):
        """Return each finished span with its ancestors, like "root > price:client", sorted."""
        by_id = {span.context.span_id: span for span in self.spans()}

        def path(span):
            kind = span.kind.name.lower()
            label = f"{span.name}:{kind}" if kind in ("client", "server") else span.name
            if span.parent is None:
                return label
            parent = by_id.get(span.parent.span_id)
            return f"{path(parent) if parent else '?'} > {label}"

        return sorted(map(path, by_id.values()))

    def errors(self, name):
        """Return the kind and `error.type` of the spans with this name, sorted."""
        spans = self.spans(name)
        assert all(span.status.is_ok != ("error.type" in span.attributes) for span in spans)
        return sorted((each.kind.name, each.attributes.get("error.type", "")) for each in spans)

    def exported(self):
        """Return everything that a collector would see, as text."""
        return "".join(span.to_json() for span in self.spans())


@contextlib.contextmanager
def log_lines():
    """Collect the library's JSON log lines. Each is formatted in the context that logged it."""
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(json.loads(JsonLines().format(record)))
    logger = logging.getLogger("plumtree_quic")
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
