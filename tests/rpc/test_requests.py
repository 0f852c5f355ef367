"""Requests to the handlers of other members, between real nodes."""

import asyncio
import contextlib
import functools
import threading
import time

import pytest

from plumtree_quic import (
    ConfigError,
    HandlerBusy,
    LinkError,
    LocalProtocolError,
    MessageTooLarge,
    Node,
    NodeClosed,
    NoHandler,
    PublicError,
    RemoteError,
    ReplyLost,
    TimedOut,
    testing,
)
from tests.rigs import inside
from tests.rigs.nodes import cluster, node, running
from tests.rigs.waiting import until


async def test_handler_receives_the_request_and_its_reply_is_returned(pki):
    seen = []

    async with cluster(pki, "ab") as (a, b):

        @b.handler("price")
        async def price(request):
            seen.append(request)
            return b"4.20"

        sent_at = time.monotonic()
        headers = {"currency": "EUR"}
        assert await a.request(b.id, b"coffee", 30, handler="price", headers=headers) == b"4.20"
        (request,) = seen
        assert (request.payload, request.origin, request.handler) == (b"coffee", a.id, "price")
        assert request.headers == headers
        assert sent_at < request.deadline <= time.monotonic() + 30
        assert 0 < request.time_left <= 30


async def test_sync_handler_runs_in_a_thread(pki):
    threads = set()

    class Shop:
        def price(self, request):
            threads.add(threading.current_thread())
            return request.payload.upper()

    b = node(pki, "b")
    b.handler("price", Shop().price)
    async with cluster(pki, "a") as (a,), b:
        await a.join([b.address])
        assert await a.request(b.id, b"coffee", handler="price") == b"COFFEE"
        assert threads
        assert threading.main_thread() not in threads


def handlers_of(node, other):
    return {each.node_id: each.handlers for each in node.members()}.get(other.id)


async def test_handler_names_are_advertised_to_all_members(pki):
    """Handlers registered after startup are batched into one member record."""
    a, b = node(pki, "a"), node(pki, "b")
    b.handler("price", bytes)
    async with running(a, b):
        await until(lambda: handlers_of(a, b) == ("price",))
        for name in ("stock", "color"):
            b.handler(name, bytes)
        await until(lambda: handlers_of(a, b) == ("price", "stock", "color") == handlers_of(b, b))
        own = next(each for each in a.members() if each.node_id == b.id)
        assert own.incarnation == 1
        assert handlers_of(a, a) == ()


async def test_node_can_call_its_own_handlers(pki):
    async with cluster(pki, "a") as (a,):
        a.handler("price", lambda request: request.payload)
        assert await a.request(a.id, b"coffee", handler="price") == b"coffee"
        with pytest.raises(NoHandler):
            await a.request(a.id, b"coffee", handler="prize")


async def test_error_type_shows_whether_the_handler_ran(pki):
    async with cluster(pki, "ab") as (a, b):
        started, never = asyncio.Event(), asyncio.Event()

        async def wait(_request):
            started.set()
            await never.wait()

        def fail(request):
            raise KeyError("tea")

        b.handler("wait", wait)
        b.handler("fail", fail)
        call = functools.partial(a.request, b.id, b"?")
        with pytest.raises(NoHandler, match="'nothing' of spiffe://test/node/b"):
            await call(handler="nothing")
        with pytest.raises(RemoteError, match=r"KeyError: ref.* \(handler 'fail' of") as failed:
            await call(handler="fail")
        assert (failed.value.kind, failed.value.origin) == ("KeyError", b.id)
        with pytest.raises(TimedOut, match="may have run"):
            await call(0.3, handler="wait")
        started.clear()
        pending = asyncio.create_task(call(handler="wait"))
        await started.wait()
        await b.shutdown()
        with pytest.raises(ReplyLost):
            await pending


async def test_member_with_a_full_queue_is_busy(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.rpc.handlers.MAX_WAITING", 0)
    async with cluster(pki, "ab") as (a, b):
        started, proceed = asyncio.Event(), asyncio.Event()

        @b.handler("price", concurrency=1)
        async def price(_request):
            started.set()
            await proceed.wait()
            return b"1"

        first = asyncio.create_task(a.request(b.id, b"", handler="price"))
        await started.wait()
        with pytest.raises(HandlerBusy):
            await a.request(b.id, b"", handler="price")
        proceed.set()
        assert await first == b"1"


async def test_cancelling_a_request_cancels_its_handler(pki):
    async with cluster(pki, "ab") as (a, b):
        started, cancelled = asyncio.Event(), asyncio.Event()

        @b.handler("price")
        async def price(_request):
            started.set()
            try:
                await asyncio.sleep(3_600)
            finally:
                cancelled.set()

        pending = asyncio.create_task(a.request(b.id, b"", handler="price"))
        await started.wait()
        pending.cancel()
        await until(cancelled.is_set)
        assert not inside.requests(a)._pending


@pytest.mark.slow
async def test_many_concurrent_large_replies_do_not_close_the_link(pki):
    """Together they exceed the link's send queue limit."""
    async with cluster(pki, "ab") as (a, b):

        @b.handler("picture")
        async def picture(_request):
            return bytes(65_536)

        requests = [a.request(b.id, bytes(65_536), 60, handler="picture") for _ in range(100)]
        assert {len(each) for each in await asyncio.gather(*requests)} == {65_536}
        assert a.stats()["links_down"] == 0


async def test_invalid_arguments_are_rejected_before_sending(pki):
    async with cluster(pki, "ab") as (a, b):
        for options, message in (
            ({"timeout": 0}, "above 0"),
            ({"timeout": -1}, "deadline has already passed"),
            ({"timeout": 3_601}, "at most 3600"),
            ({"timeout": None}, "at most 3600"),
            ({"handler": "a b"}, "1 to 63"),
            ({"headers": {"A": "b"}}, "use 'a'"),
            ({"handler": "", "headers": {"a": "b"}}, "headers require a handler"),
        ):
            with pytest.raises(ConfigError, match=message):
                await a.request(b.id, b"", **{"handler": "price"} | options)
        with pytest.raises(MessageTooLarge, match="65536"):
            await a.request(b.id, bytes(65_537), handler="price")
        with pytest.raises(LinkError, match="not a known member"):
            await a.request("spiffe://test/node/nobody", b"", handler="price")
        assert b.stats()["requests_refused"] == 0


def test_handler_decorator_without_parentheses_is_rejected(pki):
    with pytest.raises(ConfigError, match="without parentheses"):

        @node(pki, "a").handler
        def price(request):
            return b""


async def test_pending_requests_fail_when_the_node_closes(pki):
    async with cluster(pki, "ab") as (a, b):
        started = asyncio.Event()

        @b.handler("price")
        async def price(_request):
            started.set()
            await asyncio.sleep(3_600)

        pending = asyncio.create_task(a.request(b.id, b"", handler="price"))
        await started.wait()
        await a.shutdown()
        with pytest.raises(NodeClosed):
            await pending
        with pytest.raises(NodeClosed):
            await a.request(b.id, b"", handler="price")


async def test_unprintable_exception_is_reported_and_frees_its_slot(pki):
    class Unprintable(PublicError):
        def __str__(self):
            raise ValueError

    def fail(_request):
        raise Unprintable

    async with cluster(pki, "ab") as (a, b):
        b.handler("fail", fail, concurrency=1)
        for _ in range(2):
            with pytest.raises(RemoteError, match="Unprintable"):
                await a.request(b.id, b"", handler="fail")


def test_requests_blocked_on_a_failing_link_report_no_version_error():
    async def scenario():
        async with testing.cluster(2) as net:
            a, b = net
            b.handler("echo", lambda request: request.payload)
            await net.converged()
            net.partition(b)
            calls = [a.request(b.id, bytes(60_000), 50, handler="echo") for _ in range(150)]
            return await asyncio.gather(*calls, return_exceptions=True)

    errors = testing.run_in_virtual_time(scenario())
    assert {type(each) for each in errors} == {LinkError, ReplyLost}


def test_draining_node_rejects_requests_while_waiting_for_seeds():
    async def scenario_with_drain():
        async with testing.cluster(1) as net:
            environ = net.env("late") | {"PLUMTREE_SEEDS": "127.0.0.1:30000"}  # simulated, unused
            async with Node.from_env(environ) as late:
                late.handler("echo", lambda request: request.payload)
                await late.broadcast(b"early")
                draining = asyncio.create_task(late.drain())
                await net[0].join([late.address])
                with pytest.raises(LinkError, match="draining"):
                    await net[0].request(late.id, b"", handler="echo")
                assert not draining.done()
                await draining

    testing.run_in_virtual_time(scenario_with_drain())


async def test_request_from_another_event_loop_is_rejected(pki):
    async with node(pki, "a") as a:
        a.handler("echo", lambda request: request.payload)
        assert await a.request(a.id, b"own loop", 30, handler="echo") == b"own loop"
        with pytest.raises(LocalProtocolError, match="different event loop"):
            await asyncio.to_thread(asyncio.run, a.request(a.id, b"", 30, handler="echo"))


def test_calls_from_the_thread_that_the_loop_has_left_are_rejected(pki):
    a = node(pki, "a")
    a.handler("echo", lambda request: request.payload)
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(a.start())
        loop.run_until_complete(a.request(a.id, b"", 30, handler="echo"))
        is_running = threading.Event()
        loop.call_soon(is_running.set)
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        is_running.wait()
        try:
            with pytest.raises(LocalProtocolError, match="different event loop"):
                asyncio.run(a.request(a.id, b"", 1, handler="echo"))
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(a.shutdown())
