"""Health names a member that keeps holding a publisher back, and a metric has the time lost."""

import asyncio
import contextlib
import time
from random import Random

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.admin.metrics import render
from plumtree_quic.observe.slow_member import SAMPLE_COUNT
from plumtree_quic.testing import cluster
from tests.rigs.downlink import limit_downlink
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig(max_message_size=1 << 20)
BYTES_PER_S = 200_000


@contextlib.asynccontextmanager
async def publishing(node, size=16_000):
    async def publish():
        payload = Random(1).randbytes(size)
        due_at = time.monotonic()
        while True:
            await node.broadcast(payload)
            due_at += size / BYTES_PER_S
            await asyncio.sleep(due_at - time.monotonic())

    task = asyncio.create_task(publish())
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def waited_s(node):
    lines = render(node)[0].decode().splitlines()
    series = "plumtree_broadcast_wait_seconds_total{"
    return sum(float(line.split()[-1]) for line in lines if line.startswith(series))


@pytest.mark.parametrize(("size", "remedy"), [(16_000, "bandwidth"), (200_000, "stop")])
@virtual
async def test_publisher_names_a_member_at_half_speed_until_it_is_dealt_with(size, remedy):
    async with cluster(4, config=CONFIG) as net:
        publisher, *_, slow = net
        async with publishing(publisher, size):
            with limit_downlink(slow.id.name, BYTES_PER_S / 2):
                await asyncio.sleep(40)
                before_s = waited_s(publisher)
                await asyncio.sleep(10)
                assert 9 < waited_s(publisher) - before_s <= 10.01
                (reason,) = publisher.health().reasons
                assert reason.startswith(f"broadcast() kept waiting for {slow.id} in the last")
                assert publisher.stats()["members_left_behind"] == 0
                if remedy == "stop":
                    await slow.leave()
            await asyncio.sleep(1 if remedy == "stop" else SAMPLE_COUNT)
            assert "kept waiting" not in str(publisher.health())


@pytest.mark.parametrize("speed", [0.15, 0.5])
@virtual
async def test_with_a_zone_a_slow_member_costs_one_stall_and_reports_what_it_misses(speed):
    async with cluster(4, config=PlumtreeConfig(zone="main", message_cache_ttl=20)) as net:
        publisher, _, fast, slow = net
        # A cache would keep the unread messages of a subscription that can resume.
        async with fast.subscribe(when_full="drop_oldest") as at_fast, slow.subscribe() as at_slow:
            async with publishing(publisher):
                await asyncio.sleep(3)
                with limit_downlink(slow.id.name, speed * BYTES_PER_S):
                    await asyncio.sleep(70)
                await asyncio.sleep(5)
            await asyncio.sleep(45)
            assert 5 <= waited_s(publisher) < 8
            assert slow.stats()["tree_ids_missed"] >= at_fast.pending - at_slow.pending > 0


@pytest.mark.parametrize("speeds", [[1], [1, 1], [1, 1.05, 1.1]], ids=str)
@virtual
async def test_bulk_publisher_among_equally_fast_members_stays_healthy(speeds):
    async with cluster(1 + len(speeds), config=CONFIG) as net:
        publisher, *others = net
        net.delay(0.05, publisher)
        await asyncio.sleep(3)  # the first send window depends on the round-trip time
        with contextlib.ExitStack() as limits:
            for node, speed in zip(others, speeds, strict=True):
                limits.enter_context(limit_downlink(node.id.name, speed * BYTES_PER_S / 2))
            async with publishing(publisher):
                for _ in range(35):
                    await asyncio.sleep(1)
                    assert publisher.health().reasons == ()
                assert waited_s(publisher) > 28


@virtual
async def test_crashed_member_is_not_named():
    async with cluster(4, config=CONFIG) as net, publishing(net[0]):
        await asyncio.sleep(5)
        net.crash(net[3])
        for _ in range(30):
            await asyncio.sleep(1)
            assert "kept waiting" not in str(net[0].health())
