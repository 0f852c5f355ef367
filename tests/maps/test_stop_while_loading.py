"""A node that stops, or joins late, while its application code waits for a map."""

import asyncio

import pytest

from plumtree_quic import LinkError, MemoryStore, NodeClosed, PlumtreeConfig
from tests.maps.test_startup import events, make_node, recorder, without_writer
from tests.rigs.map_fleet import fleet_of
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@virtual
async def test_drain_rejects_queued_requests_instead_of_running_them_afterwards():
    async with without_writer() as (fleet, peer):
        (node, flags), seen = make_node(fleet, "r1"), []
        node.handler("quote", recorder(flags, seen))
        await node.start()
        await asyncio.sleep(1.0)
        direct = asyncio.create_task(peer.request(node.id, b"", handler="quote", timeout=30.0))
        await asyncio.sleep(0.5)
        assert await node.drain()
        peer.shared_map("flags")
        with pytest.raises(LinkError, match="did not run"):
            await direct
        await flags.ready()
        assert seen == []


@virtual
async def test_node_that_left_during_the_wait_stays_out():
    async with without_writer() as (fleet, peer):
        (node, flags), seen = make_node(fleet, "r1"), []
        node.handler("quote", recorder(flags, seen))
        node.subscriber("orders", recorder(flags, seen), group="g", durable=False)
        await node.start()
        await asyncio.sleep(1.0)
        await node.leave()
        for _ in range(30):
            await asyncio.sleep(0.5)
            assert node.id not in [each.node_id for each in peer.members() if each.state == "alive"]


@pytest.mark.parametrize("has_store", [True, False])
@virtual
async def test_next_process_gets_the_messages_that_were_queued(has_store, caplog):
    async with without_writer() as (fleet, peer):
        seen = []
        store = MemoryStore() if has_store else None
        config = PlumtreeConfig.lan(shutdown_timeout=2.0)
        payloads = [b"1", b"2", b"3"] if has_store else [b"1", b"2"]
        for payload in payloads:
            node = fleet.net.node("r1", config=config, policy=fleet.policy, store=store)
            node.subscriber("orders", recorder(node.shared_map("flags"), seen))
            async with node:
                await asyncio.sleep(2.0)
                await peer.broadcast(payload, "orders")
                await asyncio.sleep(2.0)
                if payload == payloads[-1]:
                    peer.shared_map("flags")
                    await node.ready()
        assert seen == [(payload, 0) for payload in payloads]
        assert "they are left for the next process" in caplog.text
        assert "loss" not in [getattr(record, "event", "") for record in caplog.records]


@virtual
async def test_saved_copy_catches_up_right_after_a_late_join():
    async with fleet_of("w1", "r1") as fleet:
        await fleet.maps["w1"].put("key", b"old")
        await asyncio.sleep(15.0)
        await fleet.crash("r1")
        await fleet.maps["w1"].put("key", b"new")
        await asyncio.sleep(200.0)
        fault = fleet.net.partition("r1")
        shared = await fleet.start("r1")
        await asyncio.sleep(50.0)
        assert shared == {"key": b"old"}
        fault.heal()
        while not fleet.nodes["r1"].peers():
            await asyncio.sleep(0.1)
        assert await fleet.agree({"key": b"new"}) < 3.0


@virtual
async def test_end_of_the_wait_does_not_start_subscribers_during_shutdown(caplog):
    async with without_writer() as (fleet, peer):
        (node, flags), seen = make_node(fleet, "r1"), []
        node.subscriber("orders", recorder(flags, seen))
        await node.start()
        await asyncio.sleep(2.0)
        await peer.broadcast(b"1", "orders")
        await asyncio.sleep(6.0)
        await node.leave()
        await node.shutdown()
        assert "subscriber.error" not in events(caplog)
        await peer.shared_map("flags").ready()
        node, flags = make_node(fleet, "r1")
        node.subscriber("orders", recorder(flags, seen))
        await node.start()
        await asyncio.sleep(10.0)
        assert seen == [(b"1", 0)]


@virtual
async def test_wait_of_a_drained_node_still_ends():
    async with without_writer() as (fleet, peer):
        (node, _), seen = make_node(fleet, "r1"), []
        node.subscriber("orders", recorder({}, seen))
        await node.start()
        await asyncio.sleep(2.0)
        await node.drain()
        await peer.broadcast(b"1", "orders")
        await asyncio.sleep(10.0)
        assert seen == [(b"1", 0)]


@virtual
async def test_waiting_replica_reports_the_messages_that_a_later_one_lacks():
    async with without_writer() as (fleet, peer):
        (node, flags), seen = make_node(fleet, "r1#waiting"), []
        node.subscriber("orders", recorder(flags, seen), group="g", durable=False)
        await node.start()
        await asyncio.sleep(1.0)
        await peer.broadcast_many([b"early"] * 20, "orders")
        await asyncio.sleep(1.0)
        async with fleet.net.node("r1#later") as later:
            later.subscriber("orders", recorder({}, seen), group="g", durable=False)
            await asyncio.sleep(3.0)
            await node.leave()
        assert (seen, node.stats()["group_dropped_abandoned"]) == ([], 20)


@virtual
async def test_waiting_replica_reports_nothing_after_one_active_replica_replaced_another():
    async with without_writer() as (fleet, peer), fleet.net.node("r1#old") as old:
        (node, flags), seen = make_node(fleet, "r1#waiting"), []
        node.subscriber("orders", recorder(flags, seen), group="g", durable=False)
        old.subscriber("orders", recorder({}, seen), group="g", durable=False)
        await old.ready()
        await node.start()
        await asyncio.sleep(1.0)
        await peer.broadcast(b"1", "orders")
        async with fleet.net.node("r1#new") as new:
            new.subscriber("orders", recorder({}, seen), group="g", durable=False)
            await asyncio.sleep(2.0)
            await old.leave()
            await asyncio.sleep(1.0)
            await node.leave()
        assert (seen, node.stats()["group_dropped_abandoned"]) == ([(b"1", 0)], 0)


@virtual
async def test_leaving_during_the_wait_fails_lifespan():
    async with without_writer() as (fleet, _):
        node, _ = make_node(fleet, "r1")
        serving = asyncio.create_task(node.lifespan(None).__aenter__())
        await asyncio.sleep(1.0)
        await node.leave()
        with pytest.raises(NodeClosed, match="before its shared maps had loaded"):
            await asyncio.wait_for(serving, 30.0)
