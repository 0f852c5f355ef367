"""Client and server spans of requests, between real nodes."""

import asyncio

import pytest
from opentelemetry.sdk.trace import Span
from opentelemetry.trace import SpanKind, get_current_span

from plumtree_quic import (
    BlockingNode,
    NoHandler,
    PlumtreeConfig,
    RemoteError,
    wire,
)
from plumtree_quic.api import spans
from plumtree_quic.rpc import handlers
from plumtree_quic.rpc.requests import OutgoingRequest
from tests.rigs.nodes import cluster, node, quic, running
from tests.rigs.tracing import SAMPLED, UNSAMPLED, Traced, log_lines
from tests.rigs.waiting import WAIT_S, until

CLIENT = "root > price:client"
SERVER = f"{CLIENT} > price:server"


@pytest.fixture
def traced():
    return Traced()


def make_handler(traced, style="def"):
    """Return a handler that creates the span "work", and replies with the size and headers."""

    def plain(request):
        with traced.span("work"):
            return f"{len(request.payload)} {dict(request.headers)}".encode()

    async def coroutine(request):
        await asyncio.sleep(0)
        return plain(request)

    return {"def": plain, "async": coroutine, "decorated": lambda each: coroutine(each)}[style]


def send_with_trace(caller, target, context):
    """Call "price" with a trace context that no tracer has checked."""
    request = OutgoingRequest("price", b"", b"", WAIT_S, context)
    return caller._runtime.rpc.requests.request(target.id, request)


@pytest.mark.parametrize("style", ["def", "async", "decorated"])
@pytest.mark.parametrize("size", [3, wire.MAX_PAYLOAD_BYTES, 300_000])
async def test_handler_runs_inside_the_server_span(pki, traced, style, size):
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    headers = {"k": "v" * 1_021}  # the maximum, so the context must fit beside them
    async with cluster(pki, "ab", config, tracer=traced.tracer) as (a, b):
        port = int(b.address.rpartition(":")[2])
        b.handler("price", make_handler(traced, style))
        with traced.span("root"):
            reply = await a.request(b.id, bytes(size), WAIT_S, handler="price", headers=headers)
    assert reply.decode() == f"{size} {headers}"
    assert traced.paths() == ["root", CLIENT, SERVER, f"{SERVER} > work"]
    server, client = traced.spans("price")
    common = {"rpc.system.name": "plumtree", "rpc.method": "price"}
    assert server.attributes == common | {"plumtree.node": b.id, "plumtree.peer": a.id}
    assert client.attributes == common | {
        "plumtree.node": a.id,
        "plumtree.peer": b.id,
        "plumtree.attempt": 1,
        "server.address": "127.0.0.1",
        "server.port": port,
    }
    assert (client.parent.is_remote, server.parent.is_remote) == (False, True)


async def test_request_outside_a_span_starts_no_trace(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        b.handler("price", make_handler(traced))
        with traced.span("root"):
            await a.request(b.id, b"", handler="price")
        await a.request(b.id, b"", handler="price")
    assert traced.paths() == ["root", CLIENT, SERVER, f"{SERVER} > work", "work"]


async def test_untraced_calls_stay_out_of_the_span_that_started_the_node(pki, traced):
    def bill(message):
        with traced.span("work"):
            pass

    a = node(pki, "a", tracer=traced.tracer)
    a.handler("price", make_handler(traced))
    a.subscriber("orders", bill, own=True)
    with traced.span("startup"):
        await a.start()
    try:
        await a.request(a.id, b"", handler="price")
        await a.broadcast(b"", "orders")
        await until(lambda: len(traced.spans("work")) == 2)
    finally:
        await a.shutdown()
    assert traced.paths() == ["startup", "work", "work"]


async def test_server_without_a_tracer_answers(pki, traced):
    async with running(node(pki, "a", tracer=traced.tracer), node(pki, "b")) as (a, b):
        b.handler("price", lambda request: repr(request.headers).encode())
        with traced.span("root"):
            assert await a.request(b.id, b"", handler="price") == b"{}"
    assert traced.paths() == ["root", CLIENT]


async def test_request_all_has_a_client_span_for_each_member(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        a.handler("price", lambda _: b"")
        b.handler("price", lambda _: 1 / 0)
        with traced.span("root"):
            replies = a.request_all(b"", handler="price", among=[a.id, b.id])
            assert len([each async for each in replies]) == 2
    assert traced.paths() == ["root", CLIENT, CLIENT, SERVER, SERVER]
    errors = {
        span.attributes["plumtree.peer"]: span.attributes.get("error.type")
        for span in traced.spans("price")
        if span.kind is SpanKind.CLIENT
    }
    assert errors == {a.id: None, b.id: "RemoteError"}


@pytest.mark.slow
async def test_one_client_span_covers_a_failover(pki, traced, monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 0)
    started, gate = asyncio.Event(), asyncio.Event()

    async def price(request):
        started.set()
        await gate.wait()
        return b""

    async with cluster(pki, "abc", tracer=traced.tracer) as (a, b, c):
        b.handler("price", price, concurrency=1)
        blocker = asyncio.create_task(a.request(b.id, b"", WAIT_S, handler="price"))
        await started.wait()
        await until(lambda: any(member.handlers for member in a.members()))
        with traced.span("root"):
            routed = asyncio.create_task(a.request_any_reply(b"", handler="price", timeout=WAIT_S))
        await until(lambda: b.stats()["requests_refused"])
        c.handler("price", lambda _: b"")
        assert (await routed).origin == c.id
        gate.set()
        await blocker
    assert traced.paths() == ["root", CLIENT, SERVER]
    assert traced.errors("price") == [("CLIENT", ""), ("SERVER", "")]
    _, client = traced.spans("price")
    assert client.attributes["plumtree.peer"] == c.id
    assert client.attributes["plumtree.attempt"] == len(client.events) + 1 > 1
    assert client.events[0].name == "plumtree.attempt_failed"
    assert client.events[0].attributes == {"plumtree.peer": b.id, "error.type": "HandlerBusy"}


async def test_failure_is_recorded_without_the_payload_that_it_quotes(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        b.handler("price", lambda request: int(request.payload))
        with traced.span("root"), pytest.raises(RemoteError, match="ValueError"):
            await a.request(b.id, b"secret", handler="price", headers={"token": "secret"})
    assert traced.errors("price") == [("CLIENT", "RemoteError"), ("SERVER", "ValueError")]
    assert "secret" not in traced.exported()


async def test_request_that_no_handler_accepts_has_only_a_client_span(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        with traced.span("root"):
            with pytest.raises(NoHandler):
                await a.request(b.id, b"", handler="price")
            with pytest.raises(NoHandler):
                await a.request_any(b"", handler="price", timeout=0.1)
    assert traced.errors("price") == [("CLIENT", "NoHandler")] * 2


async def test_spans_of_running_and_queued_requests_end_when_the_caller_gives_up(pki, traced):
    async def price(request):
        await asyncio.Event().wait()

    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        b.handler("price", price, concurrency=1)
        with traced.span("root"):
            first = asyncio.create_task(a.request(b.id, b"", WAIT_S, handler="price"))
            await until(lambda: b.stats()["handlers_running"])
            second = asyncio.create_task(a.request(b.id, b"", WAIT_S, handler="price"))
        await until(lambda: b.stats()["handlers_waiting"])
        second.cancel()
        await until(lambda: b.stats()["requests_abandoned"])
        first.cancel()
        await until(lambda: len(traced.spans("price")) == 4)
    assert traced.errors("price") == [
        ("CLIENT", "CancelledError"),
        ("CLIENT", "CancelledError"),
        ("SERVER", "ABANDONED"),
        ("SERVER", "ABANDONED"),
    ]


async def test_span_of_a_queued_request_ends_when_the_server_rejects_it(pki, traced):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        b.handler("price", lambda _: b"")
        b._runtime.rpc.handlers.pause()
        call = asyncio.ensure_future(send_with_trace(a, b, wire.pack_trace(SAMPLED)))
        await until(lambda: b.stats()["handlers_waiting"])
        await b.shutdown()
        await asyncio.gather(call, return_exceptions=True)
    assert traced.errors("price") == [("SERVER", "LEAVING")]


async def test_caller_cannot_exceed_the_rate_limit_and_its_trace_continues(
    pki, traced, monkeypatch
):
    monkeypatch.setattr(spans, "MAX_SPANS_PER_SECOND", 2)
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        b.handler("price", make_handler(traced))
        b._runtime._spans._clock = lambda: 1.0
        for _ in range(5):
            await send_with_trace(a, b, wire.pack_trace(SAMPLED))
        assert [len(traced.spans(name)) for name in ("price", "work")] == [2, 5]
        assert {span.context.trace_id for span in traced.spans()} == {int(SAMPLED[3:35], 16)}
        with traced.span("root"), pytest.raises(NoHandler):
            await b.request(a.id, b"", handler="price")
        b._runtime._spans._clock = lambda: 2.0
        await send_with_trace(a, b, wire.pack_trace(SAMPLED))
    left_out = [span.attributes.get("plumtree.spans_left_out") for span in traced.spans("price")]
    assert left_out == [None, None, 4]


async def test_unsampled_or_invalid_context_makes_no_spans(pki, traced):
    def price(request):
        return b"%x" % get_current_span().get_span_context().trace_id

    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        b.handler("price", price)
        assert await send_with_trace(a, b, bytes(24) + b"\xff") == b"0"
        reply = await send_with_trace(a, b, wire.pack_trace(UNSAMPLED))
        assert int(reply, 16) == int(UNSAMPLED[3:35], 16)
        assert not b.stats()["strikes"]
    assert traced.spans() == []


@pytest.mark.parametrize("hook", ["start", "end"])
async def test_error_in_the_tracer_fails_no_request(pki, traced, caplog, monkeypatch, hook):
    async with cluster(pki, "ab", tracer=traced.tracer) as (a, b):
        b.handler("price", lambda _: b"4.20")
        with traced.span("root"), monkeypatch.context() as patch:
            # These methods call the span processors, whose errors older SDKs do not catch.
            patch.setattr(Span, hook, lambda *_, **__: 1 / 0)
            assert await a.request(b.id, b"", handler="price") == b"4.20"
    assert [getattr(each, "event", "") for each in caplog.records].count("tracing.error") == 2


def test_blocking_node_continues_the_trace_of_the_calling_thread(pki, traced):
    with BlockingNode(quic(pki), listen="127.0.0.1:0", tracer=traced.tracer) as a:
        a.handler("price", lambda _: a.broadcast(b"", "sold") and b"")
        with traced.span("root"):
            a.request(a.id, b"", handler="price")
            list(a.request_all(b"", handler="price", own=True))
    assert traced.paths() == sorted(["root", *[CLIENT, SERVER, f"{SERVER} > publish sold"] * 2])


@pytest.mark.parametrize("is_async", [False, True])
async def test_logged_failure_names_its_server_span(pki, traced, is_async):
    async def fail(request):
        raise ValueError

    async def call(name):
        with traced.span(name), pytest.raises(RemoteError):
            await a.request(a.id, b"", handler="price")

    async with node(pki, "a", tracer=traced.tracer) as a:
        # The second request is started from the first one's task or callback.
        a.handler("price", fail if is_async else lambda _: 1 / 0, concurrency=1)
        with log_lines() as lines:
            await asyncio.gather(call("first"), call("second"))
    logged = [int(line["span_id"], 16) for line in lines if line["event"] == "handler.error"]
    servers = [span for span in traced.spans("price") if span.kind is SpanKind.SERVER]
    assert logged == [span.context.span_id for span in servers]
