"""Cost of tracing per message, at the publisher and at a receiver.

    python -m benchmarks.tracing

Reports single-core microseconds, with and without a tracer, for messages with no trace, an
unsampled trace and a sampled one. The node has no links, so this measures only `broadcast` and the
local delivery of a one-message bundle. Each result is the best of several interleaved rounds,
because background load can only add time. A node creates at most MAX_SPANS_PER_SECOND spans for
received messages, so `deliver` for sampled messages is a mean over calls of which few create a
span.
"""

import asyncio
import time

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags

from benchmarks.cleanup import clean_exit
from plumtree_quic import Node, PlumtreeConfig, QuicConfig, wire
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.security.certs import DevCa
from plumtree_quic.store.contract import StoredBundle

ROUNDS = 15
MESSAGES = 3_000
SENDER = NodeId.parse("spiffe://bench/node/sender")
SPANS = {
    "no trace": None,
    "not sampled": NonRecordingSpan(SpanContext(7, 7, is_remote=False)),
    "sampled": NonRecordingSpan(
        SpanContext(7, 7, is_remote=False, trace_flags=TraceFlags(TraceFlags.SAMPLED))
    ),
}


def credentials(directory, name):
    ca = DevCa.open_or_create(directory, trust_domain="bench")
    issued = ca.issue(name)
    return QuicConfig(issued.cert_path, issued.key_path, directory / "ca.crt")


async def broadcast_us(node, span):
    async def publish():
        started = time.perf_counter()
        for _ in range(MESSAGES):
            await node.broadcast(b"x" * 100, topic="t")
        return time.perf_counter() - started

    if span is None:
        return await publish() / MESSAGES * 1e6
    with trace.use_span(span):
        return await publish() / MESSAGES * 1e6


def deliver_us(node, span):
    context = span.get_span_context() if span is not None else None
    traces = []
    if context is not None:
        flags = "01" if context.trace_flags.sampled else "00"
        traces = [(0, wire.pack_trace(f"00-{7:032x}-{7:016x}-{flags}"))]
    bundle = wire.build_bundle(
        origin=member_key(SENDER), epoch=1, first=1, messages=[("t", b"x" * 100)], traces=traces
    )
    stored = StoredBundle(0, bundle, 1, SENDER)
    deliver_now = node._lifecycle.parts.driver.persistence.deliver_now
    started = time.perf_counter()
    for _ in range(MESSAGES):
        deliver_now(stored)
    return (time.perf_counter() - started) / MESSAGES * 1e6


async def main(directory):
    tracer = TracerProvider(shutdown_on_exit=False).get_tracer("bench")
    config = PlumtreeConfig.lan()
    best = {}
    identities = [credentials(directory, name) for name in ("plain", "traced")]
    async with (
        Node(identities[0], config, listen="127.0.0.1:0") as plain,
        Node(identities[1], config, listen="127.0.0.1:0", tracer=tracer) as traced,
    ):
        for _ in range(ROUNDS):
            for name, node in (("no tracer", plain), ("a tracer", traced)):
                for kind, span in SPANS.items():
                    if name == "no tracer" and kind != "no trace":
                        continue
                    costs = (await broadcast_us(node, span), deliver_us(node, span))
                    before = best.get((name, kind), costs)
                    best[name, kind] = tuple(map(min, before, costs, strict=True))
                    await asyncio.sleep(0)
    print(f"{'node':<10} {'message':<12} {'publish':>9} {'deliver':>9}")
    for (name, kind), (publish, deliver) in best.items():
        print(f"{name:<10} {kind:<12} {publish:>6.2f} µs {deliver:>6.2f} µs")


if __name__ == "__main__":
    with clean_exit() as certs:
        asyncio.run(main(certs))
