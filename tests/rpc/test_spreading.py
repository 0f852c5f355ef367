"""How `request_any` spreads requests over real nodes, in virtual time."""

import asyncio
import contextlib
from collections import Counter
from functools import partial
from itertools import cycle

import attrs
import pytest

from plumtree_quic import RemoteError
from plumtree_quic.testing import cluster, run_in_virtual_time

pytestmark = pytest.mark.slow

SLOW_S = 1.5


async def render(delay_s, request):
    if request.payload == b"invalid":
        raise ValueError("no such page")
    await asyncio.sleep(SLOW_S if request.payload == b"miss" else delay_s)
    return b"page"


@contextlib.asynccontextmanager
async def renderers(count, *, concurrency=1, delays_s=()):
    """Start a caller and `count` servers. The first servers take `delays_s` for each request."""
    async with cluster(1 + count) as net:
        for index, server in enumerate(net[1:]):
            delay_s = delays_s[index] if index < len(delays_s) else 0
            server.handler("render", partial(render, delay_s), concurrency=concurrency)
        await net.converged()
        yield net


async def call(net, payload, count=1, interval_s=0.0):
    """Start `count` requests without waiting for replies. Count the replies of each member."""

    async def request(delay_s):
        await asyncio.sleep(delay_s)
        return await net[0].request_any_reply(payload, handler="render", timeout=60)

    replies = await asyncio.gather(*(request(index * interval_s) for index in range(count)))
    return Counter(reply.origin.name for reply in replies)


async def call_in_turn(net, count):
    return sum([await call(net, b"hit") for _ in range(count)], Counter())


@pytest.mark.parametrize("servers", [2, 4])
@pytest.mark.parametrize("at_once", [1, 16])
def test_simultaneous_cache_misses_are_spread(servers, at_once):
    async def main():
        async with renderers(servers) as net:
            for _ in range(20):
                await call(net, b"hit", at_once)
            return await call(net, b"miss", 8)

    assert max(run_in_virtual_time(main()).values()) <= 5


@pytest.mark.parametrize("hits_before", [0, 20])
@pytest.mark.parametrize("misses", [[1], [1, 1], [1, 1, 1], [8]], ids=str)
def test_earlier_cache_misses_do_not_leave_a_member_idle(hits_before, misses):
    async def main():
        async with renderers(2) as net:
            await call_in_turn(net, hits_before)
            for count in misses:
                await call(net, b"miss", count)
            await call_in_turn(net, 20)
            return await call(net, b"miss", 8)

    assert max(run_in_virtual_time(main()).values()) <= 5


def test_invalid_request_does_not_leave_a_member_idle():
    async def main():
        async with renderers(2) as net:
            await call_in_turn(net, 20)
            with pytest.raises(RemoteError):
                await call(net, b"invalid")
            return await call(net, b"miss", 8)

    assert max(run_in_virtual_time(main()).values()) <= 5


def test_member_that_keeps_raising_is_avoided_after_two_requests():
    async def main():
        async with renderers(1) as net, net.node("c") as broken:

            @broken.handler("render")
            async def fail(request):
                raise OSError("disk full")

            await net.converged()
            errors = 0
            for _ in range(100):
                try:
                    await call(net, b"hit")
                except RemoteError:
                    errors += 1
            return errors

    assert run_in_virtual_time(main()) == 2


@pytest.mark.parametrize("callers", [1, 8, 40])
def test_member_that_raises_now_and_then_is_avoided(callers):
    async def main():
        async with renderers(2, concurrency=50, delays_s=(0.002,) * 2) as net, net.node("d") as bad:
            payloads = cycle([b"hit"] * 4 + [b"invalid"])

            @bad.handler("render", concurrency=50)
            async def render_or_fail(request):
                return await render(0.002, attrs.evolve(request, payload=next(payloads)))

            await net.converged()
            errors = []

            async def keep_calling():
                for _ in range(600 // callers):
                    try:
                        await call(net, b"hit")
                    except RemoteError as error:
                        errors.append(error)

            await asyncio.gather(*(keep_calling() for _ in range(callers)))
            return len(errors)

    assert run_in_virtual_time(main()) <= 10  # an equal share would be 40


def test_cache_misses_of_others_do_not_excuse_a_slow_member():
    async def main():
        async with renderers(3, delays_s=(10 * SLOW_S,)) as net:
            replies = Counter()
            for _ in range(5):
                replies += await call_in_turn(net, 10)
                replies += await call(net, b"miss")
            return replies["b"]

    assert run_in_virtual_time(main()) == 2


def test_new_member_does_not_get_all_cache_misses():
    async def main():
        async with renderers(2) as net, net.node("d") as new:
            await call(net, b"miss", 8)
            new.handler("render", partial(render, 0), concurrency=1)
            await net.converged()
            await call_in_turn(net, 2)
            return await call(net, b"miss", 8)

    assert max(run_in_virtual_time(main()).values()) <= 4


def test_member_that_becomes_slow_is_avoided_after_two_replies():
    async def main():
        async with renderers(1) as net, net.node("c") as slow:
            delay_s = 0

            @slow.handler("render")
            async def render_with_delay(request):
                return await render(delay_s, request)

            await net.converged()
            await call_in_turn(net, 20)
            delay_s = 0.5
            with net.delay(0.001, "b"):
                assert (await call_in_turn(net, 100))["c"] == 2

    run_in_virtual_time(main())


def test_nearby_member_is_preferred_until_it_falls_silent():
    async def main():
        async with renderers(2) as net:
            with net.delay(0.05, "c"):
                await net[0].request(net[2].id, b"hit", handler="render")
                assert (await call_in_turn(net, 50))["b"] >= 49
                assert (await call(net, b"hit", 8))["b"] == 8
                assert (await call(net, b"miss", 8, interval_s=0.1))["b"] <= 5

    run_in_virtual_time(main())


def test_idle_time_does_not_count_as_silence():
    async def main():
        async with renderers(2) as net:
            with net.delay(0.05, "c"):
                await net[0].request(net[2].id, b"hit", handler="render")
                await call_in_turn(net, 10)
                await asyncio.sleep(2)
                assert await call(net, b"hit", 4) == {"b": 4}

    run_in_virtual_time(main())


def test_slow_member_is_avoided():
    async def main():
        async with renderers(3, concurrency=100, delays_s=[0.5]) as net:
            await call_in_turn(net, 20)
            assert (await call(net, b"hit", 200, interval_s=0.001))["b"] == 0

    run_in_virtual_time(main())


def test_crashed_member_is_avoided_before_it_is_detected():
    async def main():
        async with renderers(2, delays_s=[0, 0.05]) as net:
            await call_in_turn(net, 20)
            net.crash("b")
            requests = []
            for _ in range(20):
                request = net[0].request_any(b"hit", handler="render", timeout=3)
                requests.append(asyncio.create_task(request))
                await asyncio.sleep(0.1)
            replies = await asyncio.gather(*requests, return_exceptions=True)
            assert replies.count(b"page") >= 18

    run_in_virtual_time(main())
