"""A keeper offers its messages in large pages over a long path."""

import asyncio

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs.durable import Shop
from tests.rigs.marks import matrix
from tests.rigs.private import policy_text, virtual


async def recover(net, count, padding, topic="orders", call_s=0.0):
    """Publish while the group has no replica, and then start one at the end of a long path."""
    shop = Shop(net, topic, call_s=call_s)
    await shop.open()
    await shop.add(1)
    await shop.publish(1, interval_s=1)
    await shop.stop()
    await shop.publish(count, padding=padding)
    await asyncio.sleep(5)
    net.delay(0.05)
    await shop.add(1)
    return shop


@pytest.mark.slow
@matrix(topic=["orders", "pay.private"], count=[2, 200], ci=[("orders", 200), ("pay.private", 2)])
@virtual
async def test_recovery_does_not_take_a_round_trip_for_each_frame(count, topic, tmp_path):
    (policy := tmp_path / "policy.toml").write_text(policy_text(["billing"]))
    async with cluster(
        1, config=PlumtreeConfig.lan(max_message_size=4 << 20), policy=policy
    ) as net:
        shop = await recover(net, count, 6_000_000 // count, topic)
        await asyncio.sleep(7)  # small pages need 18 s
        assert (shop.missing, shop.repeats, shop.is_ordered, +shop.losses) == ([], 0, True, {})


@virtual
async def test_large_page_does_not_overflow_a_small_backlog():
    async with cluster(1, config=PlumtreeConfig.lan(group_max_bytes=150_000)) as net:
        shop = await recover(net, 100, 10_000, call_s=0.2)
        await asyncio.sleep(30)
        assert (shop.missing, shop.repeats, shop.is_ordered, +shop.losses) == ([], 0, True, {})


@pytest.mark.slow
@virtual
async def test_message_that_exceeds_the_backlog_is_reported_and_does_not_block_later_ones():
    config = PlumtreeConfig.lan(max_message_size=4 << 20, group_max_bytes=500_000)
    async with cluster(1, config=config) as net:
        shop = await recover(net, 1, 3_000_000)
        await shop.publish(5)
        await asyncio.sleep(30)
        assert shop.missing == [1]
        assert shop.losses["group_dropped_overflow"] == 1
