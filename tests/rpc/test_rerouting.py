"""`request_any` moves a queued request to a member that has a free slot. Virtual time."""

import asyncio
import contextlib
from collections import Counter
from random import Random

import pytest

from plumtree_quic import NodeClosed, PlumtreeConfig, PlumtreeError, RemoteError
from plumtree_quic.messages.direct import DirectKind
from plumtree_quic.rpc import rerouting
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.testing import cluster, run_in_virtual_time

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan(max_message_size=1 << 20)


class Shop:
    """Two callers and some servers. A request's payload starts with its duration."""

    def __init__(self, net):
        self.net = net
        self.caller, self.other, *self.servers = net
        self.runs = Counter()
        self.tasks = []

    async def work(self, request):
        self.runs[request.headers.get("id")] += 1
        await asyncio.sleep(float(request.payload.split()[0]))
        return b""

    async def occupy(self, server, seconds):
        call = self.other.request(server.id, b"%f" % seconds, 3_600, handler="work")
        self.tasks.append(asyncio.create_task(call))
        await asyncio.sleep(0.3)

    async def ask(self, seconds=0.1, padding=b"", **options):
        """Return the member that replied, and how long the request waited."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        payload = b"%f " % seconds + padding
        reply = await self.caller.request_any_reply(payload, handler="work", **options)
        return reply.origin, loop.time() - started_at - seconds


def with_shop(test, servers=2, concurrency=1):
    async def main():
        async with cluster(2 + servers, config=CONFIG) as net:
            shop = Shop(net)
            for server in shop.servers:
                server.handler("work", shop.work, concurrency=concurrency)
            await net.converged()
            await test(shop)
            for task in shop.tasks:
                task.cancel()
            await asyncio.gather(*shop.tasks, return_exceptions=True)

    run_in_virtual_time(main(), seed=1)


@pytest.fixture
def watches(monkeypatch):
    """The targets of the WATCH frames that were sent."""
    targets = []
    send = RpcTransport.send

    def record(self, target, kind, payload):
        if kind is DirectKind.WATCH:
            targets.append(target)
        return send(self, target, kind, payload)

    monkeypatch.setattr(RpcTransport, "send", record)
    return targets


@pytest.mark.parametrize("padding", [b"", bytes(200_000)], ids=["small", "large"])
def test_request_finds_the_only_member_that_another_caller_leaves_free(padding):
    async def test(shop):
        *busy, free = shop.servers
        for server in busy:
            await shop.occupy(server, 600)
        for _ in range(10):
            origin, waited_s = await shop.ask(padding=padding)
            assert origin == free.id
            assert waited_s < 0.2
        assert sum(server.stats()["requests_moved"] for server in busy)
        for server in shop.servers:  # a move is not a failure
            assert not any(server._runtime.rpc.handlers.stats_by_name()["work"].failed.values())

    with_shop(test, servers=5)


@pytest.mark.parametrize("first_free", [0, 1])
def test_queued_requests_all_move_to_the_member_that_becomes_free(first_free):
    async def test(shop):
        free = shop.servers[first_free]
        await shop.occupy(shop.servers[1 - first_free], 600)
        await shop.occupy(free, 2.5)
        replies = await asyncio.gather(*(shop.ask(0.2) for _ in range(12)))
        assert {origin for origin, _ in replies} == {free.id}
        assert max(waited_s for _, waited_s in replies) < 2.2 + 12 * 0.2

    with_shop(test)


@pytest.mark.parametrize("is_draining", [False, True])
def test_queued_requests_move_to_a_member_that_joins(is_draining):
    async def test(shop):
        await shop.occupy(shop.servers[0], 600)
        calls = asyncio.gather(*(shop.ask(1) for _ in range(5)))
        await asyncio.sleep(0.1)
        if is_draining:
            shop.tasks.append(asyncio.create_task(shop.servers[0].drain()))
        await asyncio.sleep(2.5)
        async with shop.net.node("new") as new:
            new.handler("work", shop.work)
            assert {origin for origin, _ in await calls} == {new.id}

    with_shop(test, servers=1)


def test_more_members_than_watches_are_all_considered(monkeypatch):
    monkeypatch.setattr(rerouting, "MAX_WATCHES", 2)

    async def test(shop):
        *busy, free = shop.servers
        for server in busy:
            await shop.occupy(server, 600)
        for _ in range(3):
            assert (await shop.ask(timeout=60))[0] == free.id

    with_shop(test, servers=5)


def test_request_stays_among_the_members_that_its_caller_allows():
    async def test(shop):
        busy, _ = shop.servers
        await shop.occupy(busy, 3)
        limited = asyncio.create_task(shop.ask(among=[busy.id]))
        direct = asyncio.create_task(shop.caller.request(busy.id, b"0", handler="work"))
        await asyncio.gather(*(shop.ask() for _ in range(10)))
        assert not limited.done()
        assert not direct.done()
        assert (await limited)[0] == busy.id
        await direct

    with_shop(test)


def test_request_moves_to_the_callers_own_handler_only_if_allowed():
    async def test(shop):
        shop.caller.handler("work", shop.work)
        await shop.occupy(shop.servers[0], 3)
        replies = await asyncio.gather(shop.ask(), *(shop.ask(own=True) for _ in range(6)))
        assert [origin for origin, _ in replies] == [shop.servers[0].id] + [shop.caller.id] * 6

    with_shop(test, servers=1)


def test_member_that_keeps_raising_does_not_empty_a_short_queue():
    async def test(shop):
        async with shop.net.node("broken") as broken:
            broken.handler("work", lambda _: 1 / 0)
            await shop.net.converged()
            for _ in range(10):
                with contextlib.suppress(PlumtreeError):
                    await shop.ask(0.02)
            await asyncio.gather(*(shop.ask(0.02) for _ in range(10)))

    with_shop(test, servers=1)


def test_one_timeout_and_one_exception_do_not_make_a_member_unhealthy():
    async def test(shop):
        busy, free = shop.servers
        for payload, error in ((b"5", TimeoutError), (b"not a number", RemoteError)):
            with pytest.raises(error):
                await shop.caller.request_any(payload, handler="work", among=[free.id], timeout=0.1)
        await shop.occupy(busy, 600)
        assert (await shop.ask(timeout=0.5))[0] == free.id

    with_shop(test)


def test_large_request_is_not_uploaded_again_to_save_a_shorter_wait():
    async def test(shop):
        with shop.net.delay(0.1, shop.caller):
            for server in shop.servers:
                await shop.caller.request(server.id, b"0", handler="work")
            await asyncio.gather(*(shop.ask(0.1, bytes(300_000)) for _ in range(5)))
        assert [server.stats()["requests_moved"] for server in shop.servers] == [0, 0]

    with_shop(test)


def test_draining_member_offers_no_slots():
    async def test(shop):
        busy, draining = shop.servers
        await shop.occupy(draining, 2)
        await shop.occupy(busy, 4)
        calls = asyncio.gather(*(shop.ask() for _ in range(6)))
        await asyncio.sleep(0.5)
        queued = busy.stats()["handlers_waiting"]
        await draining.leave()
        assert Counter(origin for origin, _ in await calls)[busy.id] == queued > 0
        assert busy.stats()["requests_moved"] == 0

    with_shop(test)


def test_handler_runs_at_most_once_while_moves_race_with_starts():
    async def test(shop):
        rng = Random(1)

        async def ask(number):
            await asyncio.sleep(rng.uniform(0, 8))
            caller = rng.choice([shop.caller, shop.other])
            payload = b"%f" % rng.expovariate(20)
            await caller.request_any(payload, handler="work", headers={"id": str(number)})

        with shop.net.delay(0.02, shop.caller):
            await asyncio.gather(*map(ask, range(400)))
        assert shop.runs == Counter(map(str, range(400)))
        assert sum(server.stats()["requests_moved"] for server in shop.servers) > 20

    with_shop(test, servers=3)


def test_members_are_watched_only_while_a_request_is_queued(watches):
    async def test(shop):
        await shop.ask(5)
        assert not watches
        await asyncio.gather(*(shop.ask(2) for _ in range(4)))
        assert 0 < len(watches) < 12
        await asyncio.sleep(1.5)
        watches.clear()
        await asyncio.sleep(10)
        assert not watches

    with_shop(test)


def test_stopping_caller_leaves_no_watch_behind():
    async def test(shop):
        for server in shop.servers:
            await shop.occupy(server, 600)
        call = asyncio.create_task(shop.ask())
        await asyncio.sleep(0.1)

        def watching():
            return [task for task in asyncio.all_tasks() if "Rerouter" in repr(task.get_coro())]

        assert watching()
        await shop.caller.shutdown()
        with pytest.raises((NodeClosed, TimeoutError)):
            await call
        assert not watching()

    with_shop(test)
