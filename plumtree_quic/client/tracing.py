"""A client's spans. Only clients with a tracer import this module. See also api/spans.py."""

from contextlib import AbstractContextManager, nullcontext

from plumtree_quic import wire
from plumtree_quic.api.spans import SpanFactory
from plumtree_quic.client.calls import ReplyStream, Send
from plumtree_quic.config.arguments import check_string


class ClientSpans(SpanFactory):
    """Creates a client's spans."""

    def around(self, operation: object) -> AbstractContextManager[object]:
        """Open the span of a broadcast or request, and add its context to the call to the node.

        Call this outside the client's `ClientIO`: span processors may block or use the client.
        """
        if not isinstance(operation, Send | ReplyStream):
            return nullcontext()
        fields = operation.fields
        trace = check_string("trace", fields.get("trace") or "")
        if not (parent := wire.pack_trace(trace) or self.current()):
            return nullcontext()
        if isinstance(operation, Send) and operation.payloads:
            span = self.publish(parent, fields["topic"], operation.payloads)
        elif fields["handler"]:
            span = self.request(parent, str(fields["handler"]))
        else:
            return nullcontext()  # a request to a delegate
        if isinstance(operation, ReplyStream):
            operation.span = span
        fields["trace"] = wire.traceparent(span.context)
        return span
