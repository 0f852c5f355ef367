"""Requests to the handlers of other members, between real nodes."""

import asyncio
import functools
import threading
import time

import pytest

from plumtree_quic import (
    ConfigError,
    HandlerBusy,
    LinkError,
    MessageTooLarge,
    Node,
    NodeClosed,
    NoHandler,
    RemoteError,
    ReplyLost,
    TimedOut,
    testing,
)
from tests.rigs import inside
from tests.rigs.nodes import cluster, node, running
from tests.rigs.waiting import until


async def test_a_handler_gets_the_request_and_its_reply_comes_back(pki):
    seen = []

    async with cluster(pki, "ab") as (a, b):

        @b.handler("price")
        async def price(request):
            seen.append(request)
            return b"4.20"

        asked_at = time.monotonic()
        headers = {"currency": "EUR"}
        assert await a.request(b.id, b"coffee", 30, handler="price", headers=headers) == b"4.20"
        (request,) = seen
        assert (request.payload, request.origin, request.handler) == (b"coffee", a.id, "price")
        assert request.headers == headers
        assert asked_at < request.deadline <= time.monotonic() + 30
        assert 0 < request.time_left <= 30


async def test_a_plain_function_answers_in_a_thread(pki):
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


async def test_every_member_knows_the_names_of_handlers(pki):
    """Those from before the start, and those that come later, in few records."""
    a, b = node(pki, "a"), node(pki, "b")
    b.handler("price", bytes)
    async with running(a, b):
        await until(lambda: handlers_of(a, b) == ("price",))
        for name in ("stock", "colour"):
            b.handler(name, bytes)
        await until(lambda: handlers_of(a, b) == ("price", "stock", "colour") == handlers_of(b, b))
        own = next(each for each in a.members() if each.node_id == b.id)
        assert own.incarnation == 1
        assert handlers_of(a, a) == ()


async def test_a_node_asks_its_own_handlers(pki):
    async with cluster(pki, "a") as (a,):
        a.handler("price", lambda request: request.payload)
        assert await a.request(a.id, b"coffee", handler="price") == b"coffee"
        with pytest.raises(NoHandler):
            await a.request(a.id, b"coffee", handler="prize")


async def test_the_error_says_whether_the_handler_has_run(pki):
    async with cluster(pki, "ab") as (a, b):
        begun, never = asyncio.Event(), asyncio.Event()

        async def wait(_request):
            begun.set()
            await never.wait()

        def fail(request):
            raise KeyError("tea")

        b.handler("wait", wait)
        b.handler("fail", fail)
        ask = functools.partial(a.request, b.id, b"?")
        with pytest.raises(NoHandler, match="'nothing' of spiffe://test/node/b"):
            await ask(handler="nothing")
        with pytest.raises(RemoteError, match=r"KeyError: 'tea' \(handler 'fail' of") as failed:
            await ask(handler="fail")
        assert (failed.value.kind, failed.value.text, failed.value.origin) == (
            "KeyError", "'tea'", b.id
        )  # fmt: skip
        with pytest.raises(TimedOut, match="may have run"):
            await ask(0.3, handler="wait")
        begun.clear()
        asking = asyncio.create_task(ask(handler="wait"))
        await begun.wait()
        await b.shutdown()
        with pytest.raises(ReplyLost):
            await asking


async def test_a_member_without_a_free_place_is_busy(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.rpc.handlers.WAITING_MAX", 0)
    async with cluster(pki, "ab") as (a, b):
        begun, go_on = asyncio.Event(), asyncio.Event()

        @b.handler("price", concurrency=1)
        async def price(_request):
            begun.set()
            await go_on.wait()
            return b"1"

        first = asyncio.create_task(a.request(b.id, b"", handler="price"))
        await begun.wait()
        with pytest.raises(HandlerBusy):
            await a.request(b.id, b"", handler="price")
        go_on.set()
        assert await first == b"1"


async def test_cancelling_a_request_cancels_its_handler(pki):
    async with cluster(pki, "ab") as (a, b):
        begun, cancelled = asyncio.Event(), asyncio.Event()

        @b.handler("price")
        async def price(_request):
            begun.set()
            try:
                await asyncio.sleep(3_600)
            finally:
                cancelled.set()

        asking = asyncio.create_task(a.request(b.id, b"", handler="price"))
        await begun.wait()
        asking.cancel()
        await until(cancelled.is_set)
        assert not inside.requests(a)._pending


async def test_an_older_member_has_no_handler_and_keeps_its_link(pki):
    async with cluster(pki, "ab") as (a, b):
        link = inside.link(a, b.id)
        link.version = (1, 1)
        with pytest.raises(NoHandler, match="older version"):
            await a.request(b.id, b"", handler="price")
        assert inside.link(a, b.id) is link


async def test_many_large_replies_at_once_do_not_end_the_link(pki):
    """Together they are more than a link may have queued."""
    async with cluster(pki, "ab") as (a, b):

        @b.handler("picture")
        async def picture(_request):
            return bytes(65_536)

        requests = [a.request(b.id, bytes(65_536), 60, handler="picture") for _ in range(100)]
        assert {len(each) for each in await asyncio.gather(*requests)} == {65_536}
        assert a.stats()["links_down"] == 0


async def test_wrong_arguments_are_refused_before_anything_leaves(pki):
    async with cluster(pki, "ab") as (a, b):
        for options, said in (
            ({"timeout": 0}, "above 0"),
            ({"timeout": -1}, "up before the call"),
            ({"timeout": 3_601}, "at most 3600"),
            ({"timeout": None}, "at most 3600"),
            ({"handler": "a b"}, "1 to 63"),
            ({"headers": {"A": "b"}}, "write 'a'"),
            ({"handler": "", "headers": {"a": "b"}}, "headers need a handler"),
        ):
            with pytest.raises(ConfigError, match=said):
                await a.request(b.id, b"", **{"handler": "price"} | options)
        with pytest.raises(MessageTooLarge, match="65536"):
            await a.request(b.id, bytes(65_537), handler="price")
        with pytest.raises(LinkError, match="not a known member"):
            await a.request("spiffe://test/node/nobody", b"", handler="price")
        assert b.stats()["requests_refused"] == 0


def test_a_handler_without_parentheses_is_refused(pki):
    with pytest.raises(ConfigError, match="without parentheses"):

        @node(pki, "a").handler
        def price(request):
            return b""


async def test_requests_end_with_their_node(pki):
    async with cluster(pki, "ab") as (a, b):
        begun = asyncio.Event()

        @b.handler("price")
        async def price(_request):
            begun.set()
            await asyncio.sleep(3_600)

        asking = asyncio.create_task(a.request(b.id, b"", handler="price"))
        await begun.wait()
        await a.shutdown()
        with pytest.raises(NodeClosed):
            await asking
        with pytest.raises(NodeClosed):
            await a.request(b.id, b"", handler="price")


async def test_an_exception_without_a_text_is_answered_and_frees_its_place(pki):
    class Mute(Exception):
        def __str__(self):
            raise ValueError

    def fail(_request):
        raise Mute

    async with cluster(pki, "ab") as (a, b):
        b.handler("fail", fail, concurrency=1)
        for _ in range(2):
            with pytest.raises(RemoteError, match="Mute"):
                await a.request(b.id, b"", handler="fail")


def test_requests_that_wait_for_a_link_which_ends_do_not_blame_the_version():
    async def ask_into_a_cut():
        async with testing.cluster(2) as net:
            a, b = net
            b.handler("echo", lambda request: request.payload)
            await net.converged()
            net.partition(b)
            calls = [a.request(b.id, bytes(60_000), 50, handler="echo") for _ in range(150)]
            return await asyncio.gather(*calls, return_exceptions=True)

    errors = testing.run_in_virtual_time(ask_into_a_cut())
    assert {type(each) for each in errors} == {LinkError, ReplyLost}


def test_a_node_that_drains_takes_no_request_while_it_waits_for_its_seeds():
    async def ask_while_it_drains():
        async with testing.cluster(1) as net:
            environ = net.env("late") | {"PLUMTREE_SEEDS": "127.0.0.1:9"}
            async with Node.from_env(environ, join=True) as late:
                late.handler("echo", lambda request: request.payload)
                await late.broadcast(b"early")
                draining = asyncio.create_task(late.drain())
                await net[0].join([late.address])
                with pytest.raises(LinkError, match="draining"):
                    await net[0].request(late.id, b"", handler="echo")
                assert not draining.done()
                await draining

    testing.run_in_virtual_time(ask_while_it_drains())
