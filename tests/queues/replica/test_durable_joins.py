"""Replicas that join a durable group while some messages are incomplete or cannot be read."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.queues.protocol.replica.barriers import BARRIER_TIMEOUT_S
from plumtree_quic.testing import cluster
from tests.rigs.durable import Shop
from tests.rigs.private import drop_keys, filter_frames, policy_text, virtual

LARGE = PlumtreeConfig.lan(max_message_size=1 << 20)


@pytest.fixture
def private(tmp_path):
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing"]))
    return path


@pytest.mark.slow
@pytest.mark.parametrize("order", ["unordered", "fifo"])
@virtual
async def test_working_replica_that_lacks_a_key_does_not_hold_up_a_new_one(order, private):
    async with cluster(1, policy=private) as net:
        shop = Shop(net, ["orders", "pay.*"], order=order)
        await shop.open()
        (old,) = await shop.add(1)
        restore_keys = drop_keys(old.node)
        await shop.publish(1, topic="pay.new", node=net[0])
        await asyncio.wait_for(shop.add(1), 15)
        await shop.publish(20, topic="orders")
        restore_keys()
        await asyncio.sleep(12)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@pytest.mark.slow
@virtual
async def test_key_that_is_lost_with_its_publisher_does_not_hold_up_a_new_replica(private):
    async with cluster(1, policy=private) as net:
        shop = Shop(net, ["orders", "pay.*"])
        web = await shop.open(store=None)
        (old,) = await shop.add(1)
        drop_keys(old.node)
        await shop.publish(1, topic="pay.new")
        await shop.publish(3, topic="orders", interval_s=0.2)  # FIFO order holds these back
        net.crash(web)
        await shop.open(store=None)
        await shop.publish(3, topic="orders")
        await asyncio.wait_for(shop.add(1), 15)
        await shop.stop(old)
        await asyncio.sleep(2 * BARRIER_TIMEOUT_S)  # the old replica has passed on web's barrier
        assert (shop.missing, shop.repeats) == ([0], 0)
        assert shop.losses["sealed_unreadable"] >= 1


def drop_later_chunks(node):
    """Keep large messages incomplete at `node`. Return a function that undoes this."""
    return filter_frames(
        node, lambda _, frame: not getattr(getattr(frame, "bundle", None), "chunk_index", 0)
    )


@virtual
async def test_chunks_that_are_lost_with_their_publisher_do_not_hold_up_a_new_replica():
    async with cluster(1, config=LARGE) as net:
        shop = Shop(net)
        web = await shop.open()
        (old,) = await shop.add(1)
        await shop.publish(1, interval_s=2)
        drop_later_chunks(old.node)
        await shop.publish(1, padding=200_000)
        await shop.publish(3, interval_s=0.05)  # FIFO order holds these back
        net.crash(web)
        await asyncio.sleep(15)
        await asyncio.wait_for(shop.add(1), 15)
        await shop.stop(old)
        await asyncio.sleep(5)
        assert 1 in shop.missing
        assert shop.losses["group_dropped_abandoned"] == len(shop.missing)


@pytest.mark.slow
@virtual
async def test_new_replica_gets_a_large_message_that_completes_after_it_is_ready():
    async with cluster(1, config=LARGE) as net:
        shop = Shop(net)
        web = await shop.open()
        (old,) = await shop.add(1)
        await shop.publish(1, interval_s=1)
        web._runtime.queues.job_store.close()  # or it would deliver the message itself
        restore_chunks = drop_later_chunks(old.node)
        await shop.publish(1, padding=200_000, interval_s=0.5)
        await asyncio.wait_for(shop.add(1), 15)
        restore_chunks()
        await asyncio.sleep(15)
        assert shop.calls == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("has_keeper", [True, False])
@virtual
async def test_declined_message_is_lost_only_if_it_has_no_keeper(has_keeper):
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        web = await shop.open()
        (holder,) = await shop.add(1)
        await shop.publish(1)
        await shop.add(1, node_options={"rejected": [b"0"]})
        if not has_keeper:
            net.crash(web)
            await asyncio.sleep(20)
        shop.crash(holder)
        await asyncio.sleep(20)
        shop.call_s = 0.0
        await shop.add(1)
        await asyncio.sleep(12)
        outcome = (shop.calls, shop.losses["group_dropped_declined"])
        assert outcome == (([0], 0) if has_keeper else ([], 1))


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.0, 0.5, 1.0, 1.5])
@virtual
async def test_message_that_every_replica_has_declined_keeps_its_place_at_a_new_one(delay_s):
    async with cluster(1) as net:
        shop = Shop(net, key=lambda _: "same", order="unordered")
        await shop.open()
        await shop.add(1, node_options={"rejected": [b"0"]})
        await shop.publish(1, interval_s=3 + delay_s)
        await shop.add(1)
        await shop.publish(1, interval_s=10)
        assert shop.calls == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("is_keeper_late", [False, True])
@virtual
async def test_declined_message_is_lost_if_it_is_older_than_the_named_keeper(is_keeper_late):
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000, keepers="/node/archive")
        archive = net.node("archive", store=MemoryStore())
        web = await shop.open()
        (holder,) = await shop.add(1)
        if not is_keeper_late:
            await archive.start()
            await archive.ready()
        await shop.publish(1, interval_s=1)
        await shop.add(1, node_options={"rejected": [b"0"]})
        if is_keeper_late:
            await archive.start()
        net.crash(web)
        await asyncio.sleep(20)
        shop.crash(holder)
        await asyncio.sleep(20)
        shop.call_s = 0.0
        await shop.add(1)
        await asyncio.sleep(12)
        outcome = (shop.calls, shop.losses["group_dropped_declined"])
        assert outcome == (([], 1) if is_keeper_late else ([0], 0))


@pytest.mark.slow
@pytest.mark.parametrize("drained", [0, 1])
@virtual
async def test_new_keeper_that_meets_a_draining_replica_holds_up_no_job(drained):
    async with cluster(1) as net:
        shop = Shop(net)
        replicas = await shop.add(2)
        await replicas[drained].node.drain()
        await shop.open(store=None)
        await shop.publish(20, interval_s=0.1)
        await asyncio.sleep(1)
        assert shop.missing == []
