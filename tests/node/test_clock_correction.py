"""A node replaces a future epoch after a clock step, unless other members have accepted it.

The nodes use real packet engines in virtual time. test_wrong_clock.py changes a process's clock.
"""

import asyncio
import contextlib
import itertools
import time

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.driver.clocks import Clocks
from plumtree_quic.driver.driver import Driver, Machine, make_driver
from tests.rigs import virtual_time
from tests.rigs.memory_network import Network
from tests.rigs.nodes import node

pytestmark = pytest.mark.slow

OFFSET_S = 3 * 86_400


def use_clock(network, get_offset_s):
    """Give the next node that starts a wall clock with this offset."""
    loop = asyncio.get_running_loop()
    started_at = time.time() - loop.time()

    def wall():
        return started_at + loop.time() + get_offset_s()

    class OffsetDriver(Driver):
        def set_identity(self, instance, epoch, *arguments):
            super().set_identity(instance, int(1000 * wall()), *arguments)

    machine = Machine(
        open_socket=network.bind,
        clocks=Clocks(loop.time, wall, None),
        wall_ms=lambda: int(1000 * wall()),
    )
    make_driver.set(lambda *args, **kwargs: OffsetDriver(*args, **kwargs | {"machine": machine}))


async def joins_in_time(pki, wrong_readings):
    """The clock is corrected once the joining node has read it `wrong_readings` times."""
    config = PlumtreeConfig.lan(sign="off")  # so that links come up in spite of the clock
    offsets = itertools.repeat(OFFSET_S)
    network = Network(1)
    use_clock(network, lambda: 0)
    async with node(pki, "a", config) as seed:
        use_clock(network, lambda: next(offsets, 0))
        async with node(pki, "b", config) as joiner:
            offsets = itertools.repeat(OFFSET_S, wrong_readings)
            joining = asyncio.create_task(joiner.join([seed.address], timeout=None))
            for _ in range(100):
                await asyncio.sleep(0.1)
                if has_joined := seed.peer_count() == len(seed.peers()) == 1:
                    break
            joining.cancel()
            return has_joined


def test_node_joins_whenever_its_clock_is_corrected(pki):
    for count in range(24):
        assert virtual_time.run(joins_in_time(pki, count)), count


async def check_steps_of_all_clocks(pki):
    config = PlumtreeConfig.lan(sign="off")
    network = Network(1)
    offset_s = 0
    async with contextlib.AsyncExitStack() as stack:

        async def start(name, seed=None):
            use_clock(network, lambda: offset_s)
            started = await stack.enter_async_context(node(pki, name, config))
            if seed is not None:
                await started.join([seed.address], timeout=10)
            return started

        first = await start("a")
        await start("b", first)
        offset_s = OFFSET_S
        await asyncio.sleep(10)
        from_the_future = await start("c", first)
        offset_s = 0
        await asyncio.sleep(10)
        await start("d", from_the_future)
        await asyncio.sleep(5)
        assert from_the_future.peer_count() == first.peer_count() == 3


def test_node_keeps_a_future_epoch_that_members_accepted_before_all_clocks_stepped(pki):
    """With a lower epoch, it would take its own earlier record for a duplicate and stop."""
    virtual_time.run(check_steps_of_all_clocks(pki))
