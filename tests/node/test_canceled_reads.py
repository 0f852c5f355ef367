"""A canceled read ends neither `events()` nor `request_all`, but closing or dropping them does."""

import asyncio
import contextlib
import gc

import pytest

from plumtree_quic import AsyncClient, NodeClosed
from plumtree_quic.testing import cluster
from tests.rigs.clients import serving
from tests.rigs.private import virtual
from tests.rigs.waiting import until


class Gate:
    """A handler that replies once it is opened, and records how its calls end."""

    def __init__(self):
        self.opened = asyncio.Event()
        self.calls = 0
        self.cancels = 0

    async def __call__(self, _):
        self.calls += 1
        try:
            await self.opened.wait()
        except asyncio.CancelledError:
            self.cancels += 1
            raise
        return b"done"


async def time_out(iterator):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(iterator), 0.01)


@virtual
async def test_events_outlast_timed_out_reads():
    async with cluster(1) as net:
        events = net[0].events()
        await time_out(events)
        async with net.node("late") as late:
            await late.ready()
        await net[0].shutdown()
        kinds = [event.kind async for event in events]
        assert kinds.index("on_member_joined") < kinds.index("on_member_left")


@virtual
async def test_closing_events_ends_a_waiting_read():
    async with cluster(1) as net:
        events = net[0].events()
        read = asyncio.ensure_future(anext(events, None))
        await asyncio.sleep(1)
        await events.aclose()
        async with net.node("late") as late:
            await late.ready()
        assert await read is None
        assert await anext(events, None) is None


@pytest.mark.slow
@virtual
async def test_readers_that_nothing_refers_to_survive_garbage_collection():
    seen = []
    gate = Gate()

    async def read(items):
        seen.append(await anext(items))

    async with cluster(1) as net:
        (node,) = net
        node.handler("work", gate)
        asyncio.create_task(read(node.events()))  # noqa: RUF006
        asyncio.create_task(read(node.request_all(b"", handler="work", own=True)))  # noqa: RUF006
        await asyncio.sleep(1)
        gc.collect()
        gate.opened.set()
        async with net.node("late") as late:
            await late.ready()
        assert sorted(type(each).__name__ for each in seen) == ["ClusterEvent", "Reply"]


@pytest.fixture(params=["node", "client"])
async def caller_and_gate(request, pki, tmp_path):
    """Yield a function that calls `request_all`, and the handler that it reaches."""
    gate = Gate()
    async with serving(pki, tmp_path) as node, AsyncClient(tmp_path) as client:
        node.handler("work", gate)
        caller = node if request.param == "node" else client
        yield lambda: caller.request_all(b"", handler="work", among=[node.id], timeout=600), gate


async def test_request_all_outlasts_timed_out_reads(caller_and_gate):
    request_all, gate = caller_and_gate
    replies = request_all()
    while not gate.calls:
        await time_out(replies)
    await time_out(replies)
    gate.opened.set()
    assert [reply.payload async for reply in replies] == [b"done"]
    assert (gate.calls, gate.cancels) == (1, 0)


async def test_closing_request_all_cancels_its_requests(caller_and_gate):
    request_all, gate = caller_and_gate
    async with contextlib.aclosing(request_all()) as replies:
        while not gate.calls:
            await time_out(replies)
    await until(lambda: gate.cancels)
    assert await anext(replies, None) is None


async def test_canceled_loop_cancels_its_requests_while_the_error_is_still_held(caller_and_gate):
    request_all, gate = caller_and_gate

    async def read():
        async for _ in request_all():
            pass

    gc.disable()
    try:
        task = asyncio.create_task(read())
        await until(lambda: gate.calls)
        task.cancel()
        with pytest.raises(asyncio.CancelledError) as held:
            await task
        await until(lambda: gate.cancels)
        assert held.value.__traceback__
    finally:
        gc.enable()


async def test_reply_can_be_read_without_keeping_the_iterator(caller_and_gate):
    request_all, gate = caller_and_gate
    gate.opened.set()
    assert (await anext(request_all())).payload == b"done"


@virtual
async def test_request_all_raises_once_if_its_node_stops():
    async with cluster(2) as net:
        net[1].handler("work", Gate())
        replies = net[0].request_all(b"", handler="work", among=[net[1].id])
        await time_out(replies)
        await net[0].shutdown()
        with pytest.raises(NodeClosed):
            await anext(replies)
        assert await anext(replies, None) is None
