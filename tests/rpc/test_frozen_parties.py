"""A slow, frozen or dead member delays no request of another. These tests use virtual time.

To its peers, a member that is partitioned off looks like one that is frozen.
"""

import asyncio
import contextlib

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.rpc.handlers import DEFAULT_CONCURRENCY, MAX_WAITING
from plumtree_quic.testing import cluster, run_in_virtual_time

pytestmark = pytest.mark.slow

MIB = 1 << 20
CONFIG = PlumtreeConfig.lan(max_message_size=MIB)
# Less than any timeout that would free a resource.
PROMPT_S = 1.0
FAULTS = {
    "frozen": lambda net, member: net.partition(member),
    "dead": lambda net, member: net.crash(member),
    "slow": lambda net, member: net.delay(0.4, member),
}
each_fault = pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)


@contextlib.asynccontextmanager
async def background():
    """Yield a function that starts requests, which are canceled on exit."""
    tasks = []

    def start(count, caller, target, payload, handler):
        for _ in range(count):
            request = caller.request(target.id, payload, handler=handler, timeout=60)
            tasks.append(asyncio.create_task(request))
        return tasks[-count:]

    try:
        yield start
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def gated(gate, reply):
    async def handler(_request):
        await gate.wait()
        return reply

    return handler


async def size_of(request):
    return b"%d" % len(request.payload)


@each_fault
@pytest.mark.parametrize(
    ("count", "reply_bytes"),
    [(150, 60_000), (150, MIB), (MAX_WAITING + DEFAULT_CONCURRENCY + 50, 60_000)],
    ids=["replies", "large replies", "full queue"],
)
def test_callers_that_do_not_read_leave_the_handler_to_others(fault, count, reply_bytes):
    async def main():
        async with cluster(4, config=CONFIG) as net, background() as start:
            server, healthy, *callers = net
            gate = asyncio.Event()
            server.handler("page", gated(gate, bytes(reply_bytes)))
            for caller in callers:
                start(count, caller, server, b"", "page")
            await asyncio.sleep(0.5)
            for caller in callers:
                fault(net, caller)
            gate.set()
            await asyncio.sleep(0.1)
            reply = await healthy.request(server.id, b"", handler="page", timeout=PROMPT_S)
            assert len(reply) == reply_bytes

    run_in_virtual_time(main())


def test_caller_that_resumes_gets_every_reply():
    async def main():
        async with cluster(2) as net, background() as start:
            server, caller = net
            gate = asyncio.Event()
            server.handler("page", gated(gate, bytes(30_000)))
            requests = start(300, caller, server, b"", "page")
            await asyncio.sleep(0.5)
            with net.partition(caller):
                gate.set()
                await asyncio.sleep(1)
                assert server.stats()["handlers_running"] == 0
                assert server.stats()["handlers_waiting"] > 150
            assert await asyncio.gather(*requests) == [bytes(30_000)] * 300

    run_in_virtual_time(main())


@each_fault
def test_queued_requests_of_one_caller_take_turns_with_others(fault):
    async def slow(_request):
        await asyncio.sleep(0.2)
        return b"done"

    async def main():
        async with cluster(3) as net, background() as start:
            server, healthy, caller = net
            server.handler("slow", slow, concurrency=2)
            start(MAX_WAITING + 50, caller, server, b"", "slow")
            await asyncio.sleep(0.1)
            fault(net, caller)
            assert await healthy.request(server.id, b"", handler="slow", timeout=PROMPT_S)

    run_in_virtual_time(main())


@each_fault
def test_unfinished_large_requests_leave_memory_for_other_callers(fault):
    async def main():
        async with cluster(4, config=CONFIG) as net, background() as start:
            server, healthy, *callers = net
            server.handler("size", size_of)
            for caller in callers:
                start(20, caller, server, bytes(MIB), "size")
            await asyncio.sleep(0.005)
            for caller in callers:
                fault(net, caller)
            assert server.stats()["pieces_held_bytes"] >= 4 * MIB
            assert await healthy.request(server.id, bytes(MIB), handler="size", timeout=PROMPT_S)

    run_in_virtual_time(main())


def test_large_requests_for_a_stuck_handler_leave_memory_for_other_callers():
    async def main():
        async with cluster(4, config=CONFIG) as net, background() as start:
            server, healthy, *callers = net
            server.handler("stuck", gated(asyncio.Event(), b""), concurrency=1)
            server.handler("size", size_of)
            for caller in callers:
                start(5, caller, server, bytes(MIB), "stuck")
            await asyncio.sleep(2)
            assert await healthy.request(server.id, bytes(MIB), handler="size", timeout=PROMPT_S)

    run_in_virtual_time(main())


@each_fault
def test_unfinished_large_replies_leave_memory_for_other_servers(fault):
    async def main():
        async with cluster(4, config=CONFIG) as net, background() as start:
            caller, healthy, *servers = net
            gate = asyncio.Event()
            gate.set()
            for server in (healthy, *servers):
                server.handler("page", gated(gate, bytes(MIB)))
            for server in servers:
                start(20, caller, server, b"", "page")
            await asyncio.sleep(0.005)
            for server in servers:
                fault(net, server)
            assert caller.stats()["pieces_held_bytes"] >= 4 * MIB
            assert await caller.request(healthy.id, b"", handler="page", timeout=PROMPT_S)

    run_in_virtual_time(main())


@each_fault
def test_full_link_delays_no_request_to_another_member(fault):
    async def main():
        async with cluster(3) as net, background() as start:
            caller, healthy, server = net
            for each in (healthy, server):
                each.handler("size", size_of)
            fault(net, server)
            start(200, caller, server, bytes(60_000), "size")
            await asyncio.sleep(0.1)
            assert await caller.request(healthy.id, b"", handler="size", timeout=PROMPT_S)

    run_in_virtual_time(main())
