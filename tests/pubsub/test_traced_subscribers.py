"""Subscribers and queue groups run inside process spans."""

import asyncio
import functools

import pytest
from opentelemetry.trace import SpanKind, get_current_span

from plumtree_quic import Delegate, GiveUp, MemoryStore, Node, PlumtreeConfig
from plumtree_quic.api import spans
from plumtree_quic.testing import cluster
from plumtree_quic.typed import typed
from tests.rigs import nodes
from tests.rigs.durable import Shop
from tests.rigs.private import drop_keys, policy_text, virtual
from tests.rigs.tracing import SAMPLED, UNSAMPLED, Traced, log_lines
from tests.rigs.waiting import until
from tests.rigs.workers import start

PUBLISH = "root > publish orders"
PROCESS = f"{PUBLISH} > process orders"


@pytest.fixture
def traced(monkeypatch):
    """A tracer that every node of the test uses."""
    traced = Traced()
    monkeypatch.setattr(
        Node, "__init__", functools.partialmethod(Node.__init__, tracer=traced.tracer)
    )
    return traced


def paths_without_deliveries(traced):
    return [path for path in traced.paths() if "deliver" not in path]


def attribute(traced, name):
    return [span.attributes.get(name) for span in traced.spans("process")]


@pytest.mark.parametrize("style", ["def", "async", "decorated"])
@pytest.mark.parametrize("concurrency", [1, 2])
async def test_each_message_of_a_batch_is_processed_in_its_own_span(
    pki, traced, style, concurrency
):
    def plain(message):
        with traced.span("work"):
            pass

    async def coroutine(message):
        await asyncio.sleep(0)
        plain(message)

    function = {"def": plain, "async": coroutine, "decorated": lambda each: coroutine(each)}[style]
    async with nodes.cluster(pki, "ab") as (a, b):
        b.subscriber("orders", function, concurrency=concurrency)
        with traced.span("root"):
            await a.broadcast_many([b"1", b"2"], "orders")
        await a.broadcast(b"3", "orders", trace=UNSAMPLED)
        await a.broadcast(b"4", "orders")
        await until(lambda: len(traced.spans("work")) == 3)
    expected = ["root", PUBLISH, *[PROCESS, f"{PROCESS} > work"] * 2, "work"]
    assert paths_without_deliveries(traced) == sorted(expected)
    assert len(set(attribute(traced, "messaging.message.id"))) == 2
    ends = {span.context.span_id: span.end_time for span in traced.spans("process")}
    assert all(
        ends[each.parent.span_id] >= each.end_time for each in traced.spans("work") if each.parent
    )


@virtual
async def test_retries_and_dead_letter_of_a_private_message_share_its_trace(traced, tmp_path):
    (policy := tmp_path / "policy").write_text(policy_text("ab"))
    async with cluster(3, policy=policy) as net:
        a, b, _ = net

        @b.subscriber("pay.new", group="billing", retries=2, dead_letter="pay.dead")
        async def bill(message):
            int(message.payload)

        @a.subscriber("pay.dead")
        async def review(message):
            raise GiveUp(message.payload.decode())

        await net.converged()
        with traced.span("root"):
            receipt = await a.broadcast(b"secret", "pay.new", headers={"card": "secret"})
        await asyncio.sleep(10)
    publish = "root > publish pay.new"
    assert paths_without_deliveries(traced) == [
        "root",
        publish,
        *[f"{publish} > process pay.new"] * 3,
        f"{publish} > publish pay.dead",
        f"{publish} > publish pay.dead > process pay.dead",
    ]
    assert attribute(traced, "plumtree.attempt") == [1, 2, 3, 1]
    assert attribute(traced, "error.type") == [*["ValueError"] * 3, "GiveUp"]
    assert "secret" not in traced.exported()
    first = traced.spans("process")[0]
    assert first.kind is SpanKind.CONSUMER
    assert [link.context.span_id for link in first.links] == [first.parent.span_id]
    assert first.attributes == {
        "messaging.system": "plumtree",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.client.id": b.id,
        "messaging.destination.name": "pay.new",
        "messaging.consumer.group.name": "billing",
        "messaging.message.id": str(receipt.id),
        "code.function.name": f"{__name__}.{bill.__qualname__}",
        "error.type": "ValueError",
        "plumtree.node": b.id,
        "plumtree.origin": a.id,
        "plumtree.attempt": 1,
        "plumtree.redelivered": False,
    }


@virtual
async def test_message_from_the_store_is_processed_in_its_trace(traced):
    async with cluster(1) as net, net.node("b", store=MemoryStore()) as b:
        await b.ready(120)
        with traced.span("root"):
            await net[0].broadcast(b"1", "orders")
        await asyncio.sleep(5)

        @b.subscriber("orders", since=0, ack="manual", name="audit")
        async def audit(message):
            await message.ack()

        await until(lambda: traced.spans("process"))
    assert paths_without_deliveries(traced) == ["root", PUBLISH, PROCESS]
    assert attribute(traced, "messaging.destination.subscription.name") == ["audit"]


@virtual
async def test_handed_over_message_keeps_its_trace(traced):
    async with cluster(1) as net:
        old = await start(net, "w#1", is_open=False)
        with traced.span("root"):
            await net[0].broadcast(b"1", "orders")
        await until(lambda: old.started)
        new = await start(net, "w#2")
        await old.stop()
        await until(lambda: new.handled)
    assert paths_without_deliveries(traced) == ["root", PUBLISH, PROCESS, PROCESS]
    assert attribute(traced, "plumtree.node") == [old.node.id, new.node.id]
    assert attribute(traced, "error.type") == ["CancelledError", None]
    assert attribute(traced, "plumtree.redelivered") == [False, True]


@virtual
async def test_kept_message_keeps_its_trace_and_builtins_make_no_spans(traced):
    async with cluster(1) as net:
        shop = Shop(net)
        # The nodes' own tasks inherit this span.
        with traced.span("root"):
            await shop.open()
            await shop.add(2)
            await asyncio.sleep(5)
            await shop.stop()
            await shop.publish(1)
            await asyncio.sleep(5)
            await shop.add(1)
            await until(lambda: shop.calls)
    assert paths_without_deliveries(traced) == ["root", PUBLISH, PROCESS]


@virtual
async def test_shared_map_makes_no_process_or_request_spans(traced):
    with traced.span("root"):
        async with cluster(2) as net:
            first, second = (node.shared_map("prices") for node in net)
            await first.put("tea", b"1")
            await asyncio.sleep(60)
            assert second["tea"] == b"1"
    assert paths_without_deliveries(traced) == ["root", "root > publish prices"]


@virtual
async def test_subscriber_stays_in_the_trace_above_the_rate_limit(traced, monkeypatch):
    monkeypatch.setattr(spans, "MAX_SPANS_PER_SECOND", 0)
    async with cluster(2) as net:

        @net[1].subscriber("orders")
        async def bill(message):
            with traced.span("work"):
                pass

        await net[0].broadcast(b"", "orders", trace=SAMPLED)
        await until(lambda: traced.spans("work"))
    assert traced.paths() == ["? > publish orders", "? > publish orders > work"]


@virtual
async def test_deliver_spans_leave_room_for_subscribers_and_handlers(traced, monkeypatch):
    monkeypatch.setattr(spans, "MAX_SPANS_PER_SECOND", 5)
    async with cluster(2) as net:
        a, b = net
        b._runtime._spans._clock = lambda: 1.0

        async def bill(_):
            return b""

        b.subscriber("orders", bill)
        b.handler("price", bill)
        await a.broadcast_many([b""] * 10, "unread", trace=SAMPLED)
        await asyncio.sleep(1)
        with traced.span("root"):
            await a.request(b.id, b"", handler="price")
            await a.broadcast_many([b""] * 10, "orders")
        await asyncio.sleep(1)
    assert [len(traced.spans(name)) for name in ("deliver", "price", "process")] == [5, 2, 4]


@pytest.mark.parametrize("size", [1, 300_000])
@virtual
async def test_private_message_that_waits_for_its_key_has_one_deliver_span(traced, tmp_path, size):
    (policy := tmp_path / "policy").write_text(policy_text("ab"))
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with cluster(2, policy=policy, config=config) as net:
        a, b = net

        @b.subscriber("pay.new", group="billing")
        async def bill(message):
            pass

        await net.converged()
        restore_keys = drop_keys(b)
        with traced.span("root"):
            await a.broadcast(bytes(size), "pay.new")
        await asyncio.sleep(1)
        assert not traced.spans("process")
        restore_keys()
        await until(lambda: traced.spans("process"))
    publish = "root > publish pay.new"
    children = [f"{publish} > {name} pay.new" for name in ("deliver", "process")]
    assert traced.paths() == ["root", publish, *children]


@virtual
async def test_invalid_payload_is_recorded_under_its_public_name(traced):
    @typed
    async def bill(amount: int):
        pass

    async with cluster(1) as (a,):
        a.subscriber("orders", bill, own=True)
        await a.broadcast(b"secret", "orders", trace=SAMPLED)
        await until(lambda: traced.spans("process"))
    assert attribute(traced, "error.type") == ["InvalidPayload"]
    assert "secret" not in traced.exported()


@pytest.mark.parametrize("group", [None, "billing"])
@virtual
async def test_nothing_inherits_the_span_that_started_the_node(traced, group):
    def work():
        with traced.span("work"):
            pass

    async def on_gap():
        work()

    class Worker(Delegate):
        def on_deliver(self, message):
            work()

    async with cluster(1) as net:
        b = net.node("b", delegate=Worker())

        @b.subscriber("orders", group=group, dead_letter="dead", on_gap=on_gap)
        async def bill(message):
            raise ValueError

        letters = net[0].subscribe("dead")
        with traced.span("startup") as startup:
            await b.start()
            assert get_current_span() is startup
        with log_lines() as lines:
            await b.ready(120)
            await net[0].broadcast(b"", "orders")
            assert (await anext(letters)).trace is None
            net.crash(net[0])
            await asyncio.sleep(60)
        await b.shutdown()
    assert set(traced.paths()) == {"startup", "work"}
    assert lines
    assert not any("trace_id" in line for line in lines)


@virtual
async def test_logged_failure_names_the_trace_of_its_message(traced):
    async with cluster(2) as net:

        @net[1].subscriber("orders")
        async def bill(message):
            raise ValueError

        with log_lines() as lines:
            await net[0].broadcast(b"", "orders", trace=SAMPLED)
            await net[0].broadcast(b"", "orders")
            await asyncio.sleep(1)
    failures = [line for line in lines if line["event"] == "subscriber.error"]
    assert [line.get("trace_id") for line in failures] == [SAMPLED[3:35], None]


@pytest.mark.slow
@virtual
async def test_dead_letter_of_a_poison_message_shares_its_trace(traced):
    async def crash(worker, message):
        shop.crash(worker)

    async with cluster(1) as net:
        shop = Shop(net, dead_letter="dead")
        shop.before_call = crash
        await shop.open()
        with traced.span("root"):
            await shop.add(1)
            await shop.publish(1)
        for _ in range(3):
            await asyncio.sleep(60)
            await asyncio.gather(shop.add(1), return_exceptions=True)
        await until(lambda: traced.spans("publish dead"))
    assert f"{PUBLISH} > publish dead" in traced.paths()
