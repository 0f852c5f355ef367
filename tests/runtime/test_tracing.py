"""Tracing over real links: one trace spans the publishing application and every node."""

import subprocess
import sys

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON, ParentBased, Sampler
from opentelemetry.trace import SpanKind, StatusCode

from plumtree_quic import Delegate, MemoryStore, MessageTooLarge, PlumtreeConfig, WireError, wire
from plumtree_quic.api.spans import MAX_SPANS_PER_SECOND
from plumtree_quic.runtime import tracing
from plumtree_quic.store.contract import StoredBundle
from tests.rigs.nodes import cluster, collect, joined, node
from tests.rigs.tracing import SAMPLED, UNSAMPLED, Traced
from tests.rigs.waiting import until
from tests.rigs.wire_examples import ALPHA, BETA, KEY_B

pytestmark = pytest.mark.slow


@pytest.fixture
def traced():
    return Traced()


def by_node(spans):
    return {span.attributes["plumtree.node"]: span for span in spans}


async def test_one_trace_spans_the_application_and_three_nodes(pki, traced):
    async with cluster(pki, "abc", tracer=traced.tracer) as (a, b, c):
        subscription = c.subscribe()
        with traced.tracer.start_as_current_span("order") as order:
            receipt = await a.broadcast(b"one coffee", topic="orders")
        # b has no subscription, but as a relay it still records a span.
        await until(lambda: len(traced.spans("deliver")) == 2)
        (message,) = await collect(subscription, 1)
    (published,) = traced.spans("publish")
    delivered = by_node(traced.spans("deliver"))
    assert set(delivered) == {b.id, c.id}
    assert published.parent.span_id == order.get_span_context().span_id
    assert published.kind is SpanKind.PRODUCER
    assert published.name == "publish orders"
    assert published.attributes["messaging.message.body.size"] == 10
    for span in delivered.values():
        assert span.context.trace_id == order.get_span_context().trace_id
        assert span.parent.span_id == published.context.span_id
        assert span.kind is SpanKind.CONSUMER
        assert span.attributes["messaging.message.id"] == str(receipt.id)
        assert span.attributes["messaging.destination.name"] == "orders"
        assert span.attributes["plumtree.origin"] == a.id
        assert span.attributes["plumtree.peer"] in {a.id, b.id, c.id} - {
            span.attributes["plumtree.node"]
        }
        assert span.attributes["plumtree.hops"] >= 1
    assert wire.pack_trace(message.trace)[16:24] == published.context.span_id.to_bytes(8, "big")
    assert "one coffee" not in "".join(each.to_json() for each in traced.spans())


async def test_unsampled_trace_is_propagated_without_spans(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        subscription = b.subscribe()
        await a.broadcast(b"1", trace=UNSAMPLED)
        await a.broadcast(b"2")
        messages = await collect(subscription, 2)
    assert [each.trace for each in messages] == [UNSAMPLED, None]
    assert traced.spans() == []


async def test_only_the_messages_of_a_burst_that_are_in_a_span_are_traced(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        subscription = b.subscribe()
        await a.broadcast(b"before")
        with traced.tracer.start_as_current_span("order"):
            await a.broadcast(b"inside")
        await a.broadcast(b"after")
        messages = await collect(subscription, 3)
    assert [each.payload for each in messages if each.trace] == [b"inside"]


async def test_sampler_decision_to_drop_is_respected_by_every_node(pki, traced):
    off = Traced(sampler=ALWAYS_OFF)
    async with (
        node(pki, "a", tracer=off.tracer) as a,
        node(pki, "b", tracer=traced.tracer) as b,
    ):
        await joined(b, a)
        subscription = b.subscribe()
        await a.broadcast(b"x", trace=SAMPLED)
        (message,) = await collect(subscription, 1)
    assert message.trace.startswith(SAMPLED[:35])
    assert message.trace.endswith("-00")
    assert traced.spans() == []


async def test_trace_is_propagated_unchanged_without_a_tracer(pki):
    traces_seen = []

    class Recorder(Delegate):
        def on_deliver(self, message):
            traces_seen.append(message.trace)

    async with cluster(pki, "ab", delegates={"b": Recorder()}) as (a, b):
        subscription = b.subscribe()
        for text in (SAMPLED, None, "no traceparent", UNSAMPLED):
            await a.broadcast(b"x", trace=text)
        messages = await collect(subscription, 4)
    assert [each.trace for each in messages] == [SAMPLED, None, None, UNSAMPLED] == traces_seen


async def test_each_message_of_a_bundle_has_its_own_trace(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        await a.broadcast(b"first")
        subscription = b.subscribe()
        built = a.stats()["bundles_built"]
        given = {}
        for number in range(30):
            text = f"00-{number + 1:032x}-{1:016x}-01" if number % 3 == 0 else None
            receipt = await a.broadcast(b"%d" % number, topic=f"t{number % 2}", trace=text)
            given[receipt.id] = (f"t{number % 2}", number + 1 if text else 0)
        messages = [each for each in await collect(subscription, 30) if each.payload != b"first"]
        await until(lambda: len(traced.spans("deliver")) == 10)
        assert a.stats()["bundles_built"] - built < 30, "several were in one bundle"
    for message in messages:
        trace_id = int(message.trace[3:35], 16) if message.trace else 0
        assert (message.topic, trace_id) == given[message.id]
    reported = {
        each.attributes["messaging.message.id"]: (
            each.attributes["messaging.destination.name"],
            each.context.trace_id,
        )
        for each in traced.spans("deliver")
    }
    assert reported == {str(name): expected for name, expected in given.items() if expected[1]}


async def test_large_message_keeps_its_trace_and_makes_one_span_per_node(pki, traced):
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with cluster(pki, "abc", config, tracer=traced.tracer) as (a, b, _):
        subscription = b.subscribe()
        await a.broadcast(bytes(300_000), topic="film", trace=SAMPLED)
        (message,) = await collect(subscription, 1)
        await until(lambda: len(traced.spans("deliver film")) == 2)
    (published,) = traced.spans("publish film")
    assert len(message.payload) == 300_000
    assert int(message.trace[36:52], 16) == published.context.span_id
    assert len(traced.spans("deliver")) == 2


async def test_message_replayed_from_a_store_keeps_its_trace(pki, traced):
    async with (
        node(pki, "a") as a,
        node(pki, "b", store=MemoryStore(), tracer=traced.tracer) as b,
    ):
        await joined(b, a)
        first = b.subscribe()
        await a.broadcast(b"x", trace=SAMPLED)
        await collect(first, 1)
        (again,) = await collect(b.subscribe(since=0), 1)
        assert again.trace == SAMPLED
    assert len(traced.spans("deliver")) == 1, "a replay is not a hop"


async def test_failed_broadcast_is_recorded_without_its_payload(pki, traced):
    async with node(pki, "a", PlumtreeConfig.lan(max_message_size=10), tracer=traced.tracer) as a:
        with pytest.raises(MessageTooLarge):
            await a.broadcast(b"mark" * 10, trace=SAMPLED)
    (published,) = traced.spans("publish")
    assert published.status.status_code is StatusCode.ERROR
    assert published.attributes["error.type"] == "MessageTooLarge"
    assert "mark" not in published.to_json()


async def test_local_parent_stays_local_and_passes_on_its_trace_state(pki):
    traced = Traced(sampler=ParentBased(ALWAYS_ON, remote_parent_sampled=ALWAYS_OFF))
    state = trace.TraceState([("vendor", "7")])
    parent = trace.SpanContext(1, 2, False, trace.TraceFlags(1), state)
    async with node(pki, "a", tracer=traced.tracer) as a:
        with trace.use_span(trace.NonRecordingSpan(parent)):
            await a.broadcast(b"x", "implicit")
            await a.broadcast(b"x", "explicit", trace=f"00-{1:032x}-{2:016x}-01")
            await a.broadcast(b"x", "remote", trace=SAMPLED)
    assert [each.name for each in traced.spans()] == ["publish implicit", "publish explicit"]
    assert all(each.context.trace_state == state for each in traced.spans())


async def test_spans_have_the_conventional_attributes(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        await a.broadcast(b"x", "one", trace=SAMPLED)
        await a.broadcast_many([b"x"] * 3, "many", trace=SAMPLED)
        await until(lambda: traced.spans("deliver many"))
    one, many = traced.spans("publish")
    assert not {"messaging.batch.message_count", "error.type"} & set(one.attributes)
    assert many.attributes["messaging.batch.message_count"] == 3
    [delivered] = traced.spans("deliver one")
    assert [each.attributes["messaging.client.id"] for each in (one, delivered)] == [a.id, b.id]
    assert delivered.parent.is_remote
    assert [each.context.span_id for each in delivered.links] == [one.context.span_id]


def test_failed_delivery_records_only_the_error_type(traced):
    traces = [(0, wire.pack_trace(SAMPLED))]
    bundle = wire.build_bundle(origin=KEY_B, epoch=1, first=1, messages=[("t", b"")], traces=traces)
    spans = tracing.Spans(traced.tracer, ALPHA)
    with pytest.raises(WireError), spans.deliver(StoredBundle(0, bundle, 1, BETA)):
        raise WireError("mark")
    [span] = traced.spans()
    assert (span.status.status_code, span.attributes["error.type"]) == (
        StatusCode.ERROR,
        "WireError",
    )
    assert "mark" not in span.to_json()


async def test_failing_sampler_loses_no_message(pki, caplog):
    class FailingSampler(Sampler):
        def should_sample(self, *args, **kwargs):
            raise ValueError

        def get_description(self):
            return "fails"

    tracer = Traced(sampler=FailingSampler()).tracer
    async with node(pki, "a") as a, node(pki, "b", tracer=tracer) as b:
        await joined(b, a)
        subscription = b.subscribe()
        await a.broadcast(b"x", trace=SAMPLED)
        await collect(subscription, 1)
    assert "tracing.error" in [getattr(each, "event", "") for each in caplog.records]


async def test_validate_and_delegate_error_logs_get_the_trace(pki, caplog):
    validated = []

    class Validator(Delegate):
        def validate(self, message):
            validated.append(message.trace)
            return True

        def on_deliver(self, message):
            raise ValueError

    async with cluster(pki, "ab", delegates={"b": Validator()}) as (a, b):
        await a.broadcast(b"x", trace=SAMPLED)
        await until(lambda: b.stats()["delegate_errors"])
    assert validated == [SAMPLED]
    (reported,) = [
        each for each in caplog.records if getattr(each, "event", "") == "delegate.error"
    ]
    assert reported.trace_id == SAMPLED[3:35]


def test_spans_per_second_are_limited_and_drops_are_counted(traced):
    now = [1.0]
    spans = tracing.Spans(traced.tracer, ALPHA, lambda: now[0])
    count = MAX_SPANS_PER_SECOND + 20
    bundle = wire.build_bundle(
        origin=KEY_B,
        epoch=1,
        first=1,
        messages=[("t", b"x")] * count,
        traces=[(index, wire.pack_trace(SAMPLED)) for index in range(count)],
    )
    with spans.deliver(StoredBundle(0, bundle, 1, BETA)):
        pass
    assert len(traced.spans()) == MAX_SPANS_PER_SECOND
    reported = [each.attributes.get("plumtree.spans_left_out") for each in traced.spans()]
    assert [each for each in reported if each] == [20]
    now[0] = 2.0
    with spans.deliver(StoredBundle(0, bundle, 1, BETA)):
        pass
    assert len(traced.spans()) == 2 * MAX_SPANS_PER_SECOND


def test_node_without_a_tracer_does_not_import_opentelemetry():
    code = (
        "import sys, plumtree_quic.node; "
        "sys.exit(any(name.startswith('opentelemetry') for name in sys.modules))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_current_returns_the_active_span(traced):
    spans = tracing.Spans(traced.tracer, ALPHA)
    assert spans.current() == b""
    for _ in range(2):
        with traced.tracer.start_as_current_span("x") as span:
            assert spans.current()[16:24] == span.get_span_context().span_id.to_bytes(8, "big")
    assert spans.current() == b""
    with trace.use_span(trace.NonRecordingSpan(trace.INVALID_SPAN_CONTEXT)):
        assert spans.current() == b""
