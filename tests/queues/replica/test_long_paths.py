"""A replica that joins over a long path gets the backlog in large pages."""

import asyncio
import random
import time

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages.direct import Piece
from plumtree_quic.queues.replica.group import REPORT_TIMEOUT_S
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.durable import Shop
from tests.rigs.marks import matrix
from tests.rigs.private import filter_frames, policy_text, virtual

pytestmark = pytest.mark.slow

LARGE = PlumtreeConfig.lan(max_message_size=4 << 20)


async def build_backlog(net, count, size, topic="orders", **options):
    """Return a shop with one replica, whose calls wait for the returned event."""
    shop = Shop(net, topic, durable=False, call_s=0, **options)
    gate = asyncio.Event()
    shop.before_call = lambda *_: gate.wait()
    web = await shop.open()
    await shop.add(1)
    rng = random.Random(0)  # incompressible
    shop.sent = count
    for number in range(count):
        await web.broadcast(b"%d " % number + rng.randbytes(size), topic)
        await asyncio.sleep(0.01)
    await asyncio.sleep(5)
    return shop, gate


async def assert_all_handled(shop, gate):
    gate.set()
    await asyncio.sleep(10)
    assert (shop.missing, shop.repeats, shop.is_ordered, +shop.losses) == ([], 0, True, {})


@matrix(topic=["orders", "pay.private"], count=[2, 200], ci=[("orders", 2), ("pay.private", 200)])
@virtual
async def test_backlog_does_not_take_a_round_trip_for_each_frame(count, topic, tmp_path):
    (policy := tmp_path / "policy.toml").write_text(policy_text(["billing"]))
    async with cluster(1, config=LARGE, policy=policy) as net:
        shop, gate = await build_backlog(net, count, 6_000_000 // count, topic)
        net.delay(0.05)
        began_at = time.monotonic()
        await shop.add(1)
        assert time.monotonic() - began_at < 10  # small pages need 18 s
        await assert_all_handled(shop, gate)


@virtual
async def test_replica_that_leaves_hands_over_its_backlog_before_the_deadline():
    async with cluster(1, config=LARGE) as net:
        shop, gate = await build_backlog(net, 150, 30_000)
        net.delay(0.05)
        (old,) = shop.replicas
        joining = asyncio.create_task(shop.add(1))
        await asyncio.sleep(2)
        await shop.stop(old)
        await joining
        await assert_all_handled(shop, gate)


@virtual
async def test_pages_shrink_when_the_path_becomes_slow():
    async with cluster(1) as net:
        shop, gate = await build_backlog(net, 100, 30_000)
        net.delay(0.05)
        joining = asyncio.create_task(shop.add(1))
        await asyncio.sleep(2.5)
        world = asyncio.get_running_loop().world
        world.conditions = attrs.evolve(world.conditions, bandwidth=80_000)
        world.apply_faults()
        await asyncio.wait_for(joining, 60)
        await assert_all_handled(shop, gate)


@virtual
async def test_page_that_times_out_frees_its_memory_and_is_sent_in_small_ones():
    async with cluster(1) as net:
        shop, gate = await build_backlog(net, 30, 30_000)
        net.delay(0.05)
        joining = asyncio.create_task(shop.add(1))
        await asyncio.sleep(0.1)
        node = shop.replicas[1].node
        filter_frames(node, lambda _, frame: not isinstance(frame, Piece))
        receiver = inside.driver(node).piece_receiver
        while not receiver.reserved_bytes():
            await asyncio.sleep(0.1)
        await asyncio.sleep(REPORT_TIMEOUT_S + 0.1)
        assert not receiver.reserved_bytes()
        await asyncio.wait_for(joining, 5)
        await assert_all_handled(shop, gate)


@virtual
async def test_crash_during_a_slow_page_repeats_little_work():
    async with cluster(1) as net:
        options = {"key": None, "order": "unordered", "concurrency": 100}
        shop, _ = await build_backlog(net, 30, 30_000, **options)
        shop.before_call = None  # only the calls for the backlog keep waiting
        net.delay(0.05)
        joining = asyncio.create_task(shop.add(1))
        await asyncio.sleep(0.1)
        old, new = shop.replicas
        filter_frames(new.node, lambda _, frame: not isinstance(frame, Piece))
        while not inside.driver(new.node).piece_receiver.reserved_bytes():
            await asyncio.sleep(0.1)
        await shop.publish(60, interval_s=0.05)
        assert len(shop.calls) > 20
        shop.crash(old)
        await joining
        await asyncio.sleep(10)
        assert shop.calls.count(shop.sent - 1)
        assert shop.repeats <= 4  # 0.2 s of messages
