"""`request_any` and `request_all`: finding the members that serve a handler."""

import asyncio
import contextlib

import pytest

from plumtree_quic import (
    ConfigError,
    HandlerBusy,
    LinkError,
    MessageTooLarge,
    NodeClosed,
    NoHandler,
    RemoteError,
    TimedOut,
    testing,
)
from tests.rigs import inside
from tests.rigs.lifecycle import in_virtual_time, start
from tests.rigs.nodes import cluster, node, running
from tests.rigs.waiting import until


@contextlib.asynccontextmanager
async def shops(pki, names, functions):
    """Start a cluster where the members in `functions` serve "price" and have advertised it."""
    nodes = {name: node(pki, name) for name in names}
    for name, function in functions.items():
        nodes[name].handler("price", function)
    async with running(*nodes.values()):
        for each in nodes.values():
            await until(lambda each=each: len(servers(each)) == len(functions))
        yield nodes.values()


def servers(caller):
    return [each.node_id for each in caller.members() if "price" in each.handlers]


def reply_with(name, seen):
    async def price(_request):
        seen.append(name)
        return name.encode()

    return price


async def test_request_any_finds_a_member_with_the_handler(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.rpc.routing.NO_HANDLER_WAIT_S", 0.05)
    async with shops(pki, "abc", {"c": reply_with("c", [])}) as (a, b, c):
        assert await a.request_any(b"coffee", handler="price") == b"c"
        with pytest.raises(NoHandler, match="no live member has a handler 'price'"):
            await c.request_any(b"coffee", handler="price")
        assert await c.request_any(b"coffee", handler="price", own=True) == b"c"
        with pytest.raises(NoHandler, match="none of these"):
            await a.request_any(b"coffee", handler="price", among=[b.id])
        members = a.members(identity=c.id)
        assert await a.request_any(b"coffee", handler="price", among=members) == b"c"


async def test_own_handler_is_callable_right_after_registration(pki):
    async with shops(pki, "a", {}) as (a,):
        a.handler("price", reply_with("a", []))
        assert await a.request_any(b"coffee", handler="price", own=True) == b"a"
        a.handler("size", reply_with("a", []))
        replies = a.request_all(b"coffee", handler="size", own=True)
        assert [each.origin async for each in replies] == [a.id]


@in_virtual_time
async def test_requests_are_spread_over_the_members():
    seen = []
    async with testing.cluster(1) as net:
        for name in "bc":
            await start(net, name, price=reply_with(name, seen))
        await asyncio.gather(*(net[0].request_any(b"", handler="price") for _ in range(200)))
    assert len(seen) == 200
    assert min(seen.count("b"), seen.count("c")) > 20


async def test_failover_happens_only_if_the_handler_did_not_run(pki):
    seen = []

    def fail(_request):
        seen.append("failed")
        raise ValueError

    async with shops(pki, "abc", {"b": fail, "c": fail}) as (a, b, c):
        with pytest.raises(RemoteError):
            await a.request_any(b"", handler="price")
        assert seen == ["failed"]

        inside.handlers(b).reject_waiting()
        for _ in range(10):
            with pytest.raises(RemoteError) as error:
                await a.request_any(b"", handler="price")
            assert error.value.origin == c.id


@in_virtual_time
async def test_request_any_retries_while_all_members_are_busy(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.rpc.handlers.MAX_WAITING", 0)
    proceed, started = asyncio.Event(), asyncio.Event()

    async def price(_request):
        started.set()
        await proceed.wait()
        return b"1"

    a, b = node(pki, "a"), node(pki, "b")
    b.handler("price", price, concurrency=1)
    async with running(a, b):
        await until(lambda: servers(a))
        first = asyncio.create_task(a.request_any(b"", handler="price"))
        await started.wait()
        with pytest.raises(HandlerBusy):
            await a.request_any(b"", handler="price", timeout=0.3)
        second = asyncio.create_task(a.request_any(b"", handler="price"))
        await until(lambda: b.stats()["requests_refused"] > 3)
        proceed.set()
        assert await first == await second == b"1"


async def test_joining_node_waits_until_it_knows_a_server(pki):
    async with (
        shops(pki, "ab", {"a": reply_with("a", [])}) as (_, b),
        node(pki, "c", seeds=[b.address]) as c,
    ):
        assert await c.request_any(b"", handler="price") == b"a"


@pytest.mark.slow
@pytest.mark.parametrize("joins", ["automatically", "manually"])
async def test_new_node_can_call_all_members_not_only_its_seed(pki, joins):
    functions = {name: reply_with(name, []) for name in "abcdef"}
    async with shops(pki, "abcdef", functions) as (seed, *_, last):
        manual, automatic = ([seed.address], []) if joins == "manually" else ([], [seed.address])
        for target in ("all", "one"):
            async with node(pki, "g", seeds=automatic) as newcomer:
                if manual:
                    await newcomer.join(manual)
                if target == "all":
                    replies = [each async for each in newcomer.request_all(b"", handler="price")]
                    assert sorted(each.payload for each in replies) == sorted(
                        name.encode() for name in "abcdef"
                    )
                else:
                    assert await newcomer.request(last.id, b"", handler="price") == b"f"


async def test_request_all_ignores_the_cached_server_list(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.rpc.routing.CACHE_TTL_S", 3600.0)
    async with shops(pki, "ab", {"b": reply_with("b", [])}) as (a, _):
        assert await a.request_any(b"", handler="price") == b"b"
        async with node(pki, "c", seeds=[a.address]) as c:
            c.handler("price", reply_with("c", []))
            await until(lambda: len(servers(a)) == 2)
            replies = [each async for each in a.request_all(b"", handler="price")]
            assert {each.payload for each in replies} == {b"b", b"c"}


@pytest.mark.slow
@in_virtual_time
async def test_request_all_reports_each_members_reply_or_error(pki):
    async def silent(_request):
        await asyncio.sleep(3_600)

    def fail(_request):
        raise ValueError

    functions = {"b": reply_with("b", []), "c": silent, "d": fail}
    async with shops(pki, "abcd", functions) as (a, b, c, d):
        replies = [each async for each in a.request_all(b"", handler="price", timeout=2)]
        found = {each.origin: type(each.error) for each in replies}
        assert found == {b.id: type(None), c.id: TimedOut, d.id: RemoteError}
        assert replies[-1].origin == c.id
        for each in replies:
            if each.error is None:
                assert each.payload == b"b"
            else:
                with pytest.raises(type(each.error)):
                    print(each.payload)

        among = [a.id, b.id, "spiffe://test/node/nobody"]
        replies = [each async for each in a.request_all(b"", handler="price", among=among)]
        found = {each.origin: type(each.error) for each in replies}
        assert found == {a.id: NoHandler, b.id: type(None), among[2]: LinkError}


async def test_closing_the_replies_early_cancels_the_other_requests(pki):
    cancelled = []

    async def silent(_request):
        try:
            await asyncio.sleep(3_600)
        finally:
            cancelled.append(True)

    async with shops(pki, "abc", {"b": reply_with("b", []), "c": silent}) as (a, _, c):
        async with contextlib.aclosing(a.request_all(b"", handler="price")) as replies:
            assert (await anext(replies)).payload == b"b"
            await until(lambda: c.stats()["handlers_running"])
        await until(lambda: cancelled)


async def test_request_all_validates_its_arguments_eagerly(pki):
    async with cluster(pki, "a") as (a,):
        for among in ("spiffe://test/node/a", 5, ["a"], [None], a.members()[0]):
            with pytest.raises(ConfigError, match="among"):
                a.request_all(b"", handler="price", among=among)
        with pytest.raises(ConfigError, match="1 to 63"):
            a.request_all(b"", handler="")
        with pytest.raises(MessageTooLarge):
            a.request_all(bytes(65_537), handler="price")
    with pytest.raises(NodeClosed):
        a.request_all(b"", handler="price")
