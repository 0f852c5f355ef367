"""Programs whose requests wait for a handler's slot keep working."""

import asyncio

import pytest

from plumtree_quic import HandlerBusy, TimedOut
from plumtree_quic.testing import cluster, run_in_virtual_time


async def stalled_database(caller, server):
    loop = asyncio.get_running_loop()
    recovers_at = loop.time() + 7

    @server.handler("query")
    async def query(request):
        return await asyncio.sleep(max(0.01, recovers_at - loop.time()), b"found")

    calls = []
    for _ in range(400):
        calls.append(asyncio.create_task(caller.request(server.id, b"", 10, handler="query")))
        await asyncio.sleep(0.02)
    assert set(await asyncio.gather(*calls)) == {b"found"}


async def timeout_in_a_queue(caller, server):
    @server.handler("report", concurrency=1)
    async def report(request):
        return await asyncio.sleep(4, b"done")

    calls = [caller.request_any(b"", handler="report") for _ in range(5)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    for kind in (TimeoutError, TimedOut):
        assert sum(isinstance(each, kind) for each in outcomes) == 3, outcomes


async def retry_when_busy(caller, server):
    started = []

    @server.handler("export", concurrency=1)
    async def export(request):
        started.append(request)
        return await asyncio.sleep(6, b"done")

    async def call():
        while True:
            try:
                return await caller.request_any(b"", handler="export", timeout=10)
            except HandlerBusy:
                await asyncio.sleep(1)

    for _ in range(5):
        await call()
    for _ in range(5):
        await asyncio.gather(call(), call())
    assert len(started) == 15


async def cold_start(caller, server):
    loop = asyncio.get_running_loop()
    warm_at = loop.time() + 6

    @server.handler("classify")
    async def classify(request):
        return await asyncio.sleep(max(0.01, warm_at - loop.time()), b"done")

    calls = [caller.request_any(b"", handler="classify") for _ in range(300)]
    assert await asyncio.gather(*calls) == [b"done"] * 300


async def fallback_within_the_timeout(caller, server):
    server.handler("exact", lambda _: asyncio.sleep(6, b"exact"), concurrency=1)
    server.handler("rough", lambda _: asyncio.sleep(1, b"rough"))

    async def call():
        async with asyncio.timeout(10):
            try:
                return await caller.request_any(b"", handler="exact")
            except HandlerBusy:
                return await caller.request_any(b"", handler="rough")

    for _ in range(3):
        await call()
    assert sorted(await asyncio.gather(call(), call())) == [b"exact", b"rough"]


async def move_to_a_new_member(caller, slow, new):
    slow.handler("work", lambda _: asyncio.sleep(6, b"slow"), concurrency=8)

    def ask_slow(count):
        return asyncio.gather(
            *(caller.request(slow.id, b"", 30, handler="work") for _ in range(count))
        )

    async def scale_out():
        await asyncio.sleep(3)
        new.handler("work", lambda _: asyncio.sleep(0.5, b"new"))

    first = ask_slow(3)
    await asyncio.sleep(3)
    backlog = ask_slow(14)
    await asyncio.sleep(0.05)
    request = caller.request_any(b"", handler="work", timeout=8)
    reply, *_ = await asyncio.gather(request, scale_out(), first, backlog)
    assert reply == b"new"


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        stalled_database,
        timeout_in_a_queue,
        retry_when_busy,
        cold_start,
        fallback_within_the_timeout,
        move_to_a_new_member,
    ],
)
def test_program_still_works(program):
    async def main():
        async with cluster(program.__code__.co_argcount) as net:
            await program(*net)

    run_in_virtual_time(main(), seed=1)
