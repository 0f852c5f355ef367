"""RPC failover while a member shuts down, and discovery of new handlers."""

import asyncio
import collections
import itertools
import time

import pytest

from plumtree_quic import LinkError, NoHandler
from plumtree_quic.rpc.routing import NO_HANDLER_WAIT_S
from plumtree_quic.testing import cluster
from tests.rigs.lifecycle import in_virtual_time, pair, start


@pytest.mark.slow
@pytest.mark.parametrize(("delay_s", "loss"), [(0.01, 0.05), (0.0, 0.0), (0.05, 0.0)])
@in_virtual_time
async def test_rolling_restarts_fail_no_request(delay_s, loss):
    runs, numbers, is_done = collections.Counter(), itertools.count(), False

    async def work(request):
        runs[request.payload] += 1
        await asyncio.sleep(0.05)
        return request.payload

    async def send_requests():
        while not is_done:
            payload = b"%d" % next(numbers)
            assert await net[0].request_any(payload, handler="work") == payload

    async with cluster(1) as net:
        servers = {name: await start(net, name, work=work) for name in ("one", "two")}
        net.delay(delay_s)
        net.lose(loss)
        for name in ("one", "two") * 3:
            is_done = False
            async with asyncio.TaskGroup() as group:
                for _ in range(20):
                    group.create_task(send_requests())
                await asyncio.sleep(0.3)
                await servers[name].leave()
                await servers[name].shutdown()
                await asyncio.sleep(0.3)
                is_done = True
            servers[name] = await start(net, name, work=work)
    assert list(runs.values()) == [1] * next(numbers)


@pytest.mark.parametrize("after_s", [0.0, 0.05, 0.1, 0.15, 0.19])
@in_virtual_time
async def test_request_in_flight_to_a_closing_server_is_known_not_to_run(after_s):
    async with pair() as (net, office, shop):
        shop.handler("work", lambda _: b"")
        net.delay(0.2)
        closing = asyncio.create_task(shop.shutdown())
        await asyncio.sleep(after_s)
        with pytest.raises(LinkError, match="did not run"):
            await office.request(shop.id, b"", handler="work")
        await closing


@in_virtual_time
async def test_requests_still_queued_at_the_shutdown_deadline_fail_over():
    async def slow(_):
        await asyncio.sleep(2.2)
        return b"slow"

    async with pair() as (net, office, shop):
        shop.handler("work", slow, concurrency=1)
        calls = [office.request_any(b"", handler="work", timeout=30) for _ in range(8)]
        replies = asyncio.gather(*calls)
        await asyncio.sleep(0.5)
        await start(net, "spare", work=lambda _: b"spare")
        await shop.leave()
        await shop.shutdown()
        assert set(await replies) == {b"slow", b"spare"}


@in_virtual_time
async def test_callers_avoid_a_draining_member():
    async with pair() as (net, office, shop):
        shop.handler("work", lambda _: b"shop")
        await start(net, "spare", work=lambda _: b"spare")
        await shop.drain()
        shop.handler("late", lambda _: b"")
        for _ in range(20):
            assert await office.request_any(b"", handler="work") == b"spare"
        with pytest.raises(LinkError, match="draining"):
            await office.request(shop.id, b"", handler="work")
        await net.converged()
        assert shop.stats()["requests_refused"] == 0
        assert office.members(identity=shop.id)[0].handlers == ()


@in_virtual_time
async def test_request_to_a_departed_member_fails_immediately():
    async with pair() as (_, office, shop):
        await shop.leave()
        await shop.shutdown()
        await asyncio.sleep(1)
        started_at = time.monotonic()
        for call in (
            office.request(shop.id, b"", handler="work"),
            office.request(shop.id, b""),
            office.send(shop.id, b""),
        ):
            with pytest.raises(LinkError, match="has left"):
                await call
        assert time.monotonic() - started_at < 0.01


@in_virtual_time
async def test_request_any_finds_a_handler_that_was_just_registered():
    async with cluster(5) as net:
        net.delay(0.02)
        for number, server in enumerate(net[1:]):
            server.handler(f"work{number}", lambda _: b"done")
            assert await net[0].request_any(b"", handler=f"work{number}") == b"done"


@pytest.mark.parametrize(("timeout", "expected_s"), [(10, NO_HANDLER_WAIT_S), (0.3, 0.3)])
@in_virtual_time
async def test_request_any_reports_a_missing_handler_within_its_timeout(timeout, expected_s):
    async with cluster(2) as net:
        started_at = time.monotonic()
        with pytest.raises(NoHandler):
            await net[0].request_any(b"", handler="work", timeout=timeout)
        assert expected_s - 0.1 <= time.monotonic() - started_at <= expected_s
