"""`ready()` returns when the member list is complete, and never waits for it forever."""

import asyncio
import time

import pytest

from plumtree_quic import PlumtreeConfig, testing
from plumtree_quic.driver.member_sync import STALL_TIMEOUT_S
from plumtree_quic.messages.membership import BucketHashes, MemberEntries
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.marks import rest_slow
from tests.rigs.nodes import node


async def seconds_until_ready(joiner):
    started_at = time.monotonic()
    await joiner.ready()
    return time.monotonic() - started_at


@pytest.mark.parametrize("count", rest_slow([1, 3, 20], quick=2))
def test_members_and_their_handlers_are_known_when_ready_returns(count):
    async def join():
        async with testing.cluster(count, config=PlumtreeConfig()) as net:
            net[-1].handler("pay", bytes)
            await net.converged()
            joiner = net.node("joiner")
            net.delay(0.02, joiner)
            await joiner.start()
            assert await seconds_until_ready(joiner) < 1.0
            assert len(joiner.members()) == count + 1
            assert [each.handlers for each in joiner.members()].count(("pay",)) == 1

    run_in_virtual_time(join())


def test_ready_waits_for_a_slower_seed_if_the_first_has_no_members(pki):
    async def join():
        async with testing.cluster(3) as net, node(pki, "empty") as empty:
            seed = inside.driver(net[0]).endpoint
            world = asyncio.get_running_loop().world
            complete = world._complete_handshake
            world._complete_handshake = lambda *args: (
                world.clock.after(0.1, complete, *args)
                if args[1].endpoint is seed
                else complete(*args)
            )
            async with node(pki, "joiner", seeds=[empty.address, net[0].address]) as joiner:
                await joiner.ready()
                assert len(joiner.members()) == 5

    run_in_virtual_time(join())


@pytest.mark.parametrize("fault", ["crash", "leave", "no member list"])
def test_ready_returns_if_the_seed_fails_during_the_sync(fault):
    async def join():
        async with testing.cluster(1) as net:
            if fault == "no member list":
                seed = inside.driver(net[0])
                seed._send = lambda effect, send=seed._send: (
                    isinstance(effect.message, BucketHashes | MemberEntries) or send(effect)
                )
            joiner = net.node("joiner")
            net.delay(0.05, joiner)
            await joiner.start()
            await joiner.wait_for_peers(1)
            assert joiner.readiness() == ("the member list is still being fetched",)
            if fault == "crash":
                net.crash(net[0])
            elif fault == "leave":
                await net[0].shutdown()
            assert await seconds_until_ready(joiner) <= STALL_TIMEOUT_S + 0.1

    run_in_virtual_time(join())


@pytest.mark.slow
def test_members_stay_ready_while_others_join():
    async def join():
        async with testing.cluster(2) as net:
            members, joiners = list(net), [net.node(name) for name in "xyz"]
            await asyncio.gather(*(each.ready() for each in members))
            await asyncio.gather(*(each.start() for each in joiners))
            for _ in range(200):
                assert [each.readiness() for each in members] == [(), ()]
                await asyncio.sleep(0.0005)

    run_in_virtual_time(join())


def test_node_is_ready_when_join_returns(pki):
    async def join():
        async with testing.cluster(3) as net, node(pki, "joiner") as joiner:
            assert await joiner.join([net[0].address, "127.0.0.1:30000"]) == 1
            assert (joiner.readiness(), len(joiner.members())) == ((), 4)

    run_in_virtual_time(join())
