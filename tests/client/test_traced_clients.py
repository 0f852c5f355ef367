"""Clients with a tracer continue the current trace, whether or not their node has one."""

import asyncio
import contextlib
import inspect

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, NoHandler
from tests.rigs import clients
from tests.rigs.nodes import joined, node
from tests.rigs.tracing import SAMPLED, Traced
from tests.rigs.waiting import WAIT_S, until


@pytest.fixture
def traced():
    return Traced()


@pytest.fixture(params=[Client, AsyncClient])
async def client(request, tmp_path, traced):
    client = request.param(tmp_path, timeout=WAIT_S, tracer=traced.tracer)
    yield client
    await call(client.close)


async def call(method, *arguments, **options):
    """Call a method of either client."""
    if inspect.iscoroutinefunction(method):
        return await method(*arguments, **options)
    return await asyncio.to_thread(method, *arguments, **options)


async def first_reply(client, **options):
    """Read one reply of `request_all`, and close the iterator early."""
    replies = client.request_all(b"", **options)
    if isinstance(client, Client):
        await asyncio.to_thread(next, replies)
        await asyncio.to_thread(replies.close)
    else:
        await anext(replies)
        await replies.aclose()


@pytest.mark.parametrize("node_has_tracer", [False, True])
async def test_requests_continue_the_trace(pki, tmp_path, traced, client, node_has_tracer):
    tracer = traced.tracer if node_has_tracer else None
    async with (
        clients.serving(pki, tmp_path, tracer=tracer) as a,
        node(pki, "b", tracer=traced.tracer) as b,
    ):
        b.handler("price", lambda request: repr(request.headers).encode())
        await joined(a, b)
        with traced.span("root"):
            assert await call(client.request, b.id, b"", handler="price") == b"{}"
            await call(client.request_any, b"", handler="price")
            await call(client.request_any_reply, b"", handler="price")
            await first_reply(client, handler="price")
            await call(client.members)
        await call(client.request_any, b"", handler="price")
    callers = ["root > price:client", "root > price:client > price:client"][: 1 + node_has_tracer]
    assert traced.paths() == sorted(["root", *[*callers, f"{callers[-1]} > price:server"] * 4])
    assert {error for _, error in traced.errors("price")} == {""}


async def test_failed_request_is_recorded(pki, tmp_path, traced, client):
    async with clients.serving(pki, tmp_path) as a:
        with traced.span("root"), pytest.raises(NoHandler):
            await call(client.request, a.id, b"", handler="price")
    assert traced.errors("price") == [("CLIENT", "NoHandler")]


@pytest.mark.parametrize("is_async", [False, True])
async def test_broadcast_subscriber_and_dead_letter_share_a_trace(
    pki, tmp_path, traced, client, is_async
):
    def bill(message):
        with traced.span("work"):
            pass
        int(message.payload)

    async def bill_async(message):
        await asyncio.sleep(0)
        bill(message)

    async with clients.serving(pki, tmp_path) as a:
        letters, subscribed = a.subscribe("dead", own=True), []
        await call(client.health)
        client.subscriber(
            "orders",
            bill_async if is_async else bill,
            own=True,
            dead_letter="dead",
            on_gap=lambda: subscribed.append(True),
        )
        await until(lambda: subscribed)
        with traced.span("root"):
            await call(client.broadcast_many, [b"1", b"secret"], "orders")
        letter = await clients.read(letters)
        await until(lambda: traced.spans("publish dead"))
    publish = "root > publish orders"
    processed = [f"{publish} > process orders", f"{publish} > process orders > work"]
    assert traced.paths() == sorted(["root", publish, *processed * 2, f"{publish} > publish dead"])
    assert traced.errors("process") == [("CONSUMER", ""), ("CONSUMER", "ValueError")]
    assert traced.spans("publish orders")[0].attributes["messaging.batch.message_count"] == 2
    assert int(letter.trace[36:52], 16) == traced.spans("publish dead")[0].context.span_id
    assert "secret" not in traced.exported()


async def test_explicit_trace_wins_over_the_current_span(pki, tmp_path, traced, client):
    async with clients.serving(pki, tmp_path):
        with traced.span("root"):
            await call(client.broadcast, b"", "given", trace=SAMPLED)
            await call(client.broadcast, b"", "invalid", trace="nonsense")
            with pytest.raises(ConfigError, match="trace"):
                await call(client.broadcast, b"", trace=7)
    assert traced.paths() == ["? > publish given", "root", "root > publish invalid"]


async def test_node_checks_the_trace_field_of_a_request(pki, tmp_path, traced):
    async with clients.serving(pki, tmp_path, tracer=traced.tracer) as a:
        a.handler("price", lambda _: b"4.20")
        async with AsyncClient(tmp_path) as client:
            connection = client._get_connection()
            fields = {"op": "request_any", "handler": "price"}
            answer = await connection.call(fields | {"trace": "x" * 1_000}, b"", WAIT_S)
            assert answer.response[1] == b"4.20"
            with pytest.raises(ConfigError, match="trace"):
                await connection.call(fields | {"trace": [1]}, b"", WAIT_S)
    assert traced.spans() == []


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_tracer_is_validated(kind, traced):
    with pytest.raises(ConfigError, match="get_tracer"):
        kind("run", tracer=traced.provider)


@pytest.mark.slow
async def test_client_without_a_tracer_does_not_import_opentelemetry(pki, tmp_path):
    script = """
import sys
from plumtree_quic import Client

with Client(sys.argv[1]) as client:
    client.subscriber("orders", lambda message: None)
    client.broadcast(b"", "orders")
    client.request_any(b"", handler="price")
print([name for name in sys.modules if name.startswith("opentelemetry")])
"""
    async with clients.serving(pki, tmp_path) as a:
        a.handler("price", lambda _: b"")
        assert await clients.output_of(script, tmp_path) == "[]"


async def test_untraced_call_stays_out_of_the_span_that_started_the_sockets(pki, tmp_path, traced):
    async with contextlib.AsyncExitStack() as stack:
        with traced.span("startup"):
            a = await stack.enter_async_context(
                clients.serving(pki, tmp_path, tracer=traced.tracer)
            )
        a.handler("price", lambda _: b"4.20")
        async with AsyncClient(tmp_path) as client:
            await client.broadcast(b"", "orders")
            await client.request_any(b"", handler="price")
    assert traced.paths() == ["startup"]


async def test_failed_reply_of_request_all_is_recorded(pki, tmp_path, traced, client):
    async with clients.serving(pki, tmp_path) as a, node(pki, "b") as b:
        a.handler("price", lambda _: b"4.20")
        b.handler("price", lambda request: int(request.payload))
        await joined(a, b)
        with traced.span("root"):
            replies = client.request_all(b"secret", handler="price", among=[a.id, b.id])
            if isinstance(client, Client):
                await asyncio.to_thread(list, replies)
            else:
                _ = [reply async for reply in replies]
    assert traced.errors("price") == [("CLIENT", "RemoteError")]
    (event,) = traced.spans("price")[0].events
    assert event.attributes == {"plumtree.peer": b.id, "error.type": "RemoteError"}
    assert "secret" not in traced.exported()


@pytest.mark.parametrize("is_entered", [False, True])
async def test_subscriber_does_not_inherit_the_span_that_started_it(
    pki, tmp_path, traced, client, is_entered
):
    def work(*message):
        with traced.span("work"):
            if message:
                raise ValueError

    async with clients.serving(pki, tmp_path) as a:
        letters = a.subscribe("dead", own=True)
        with traced.span("startup"):
            client.subscriber("orders", work, own=True, dead_letter="dead", on_gap=work)
            if is_entered:
                await call(client.__enter__ if isinstance(client, Client) else client.__aenter__)
            await call(client.health)
        await until(lambda: traced.spans("work"))
        await a.broadcast(b"", "orders")
        assert (await clients.read(letters)).trace is None
    assert set(traced.paths()) == {"startup", "work"}
