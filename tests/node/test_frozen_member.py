"""A frozen member delays no coverage query, key, map or group of the others. Uses virtual time.

To its peers, a member that is partitioned off looks like one that is frozen.
"""

import asyncio

import pytest

from plumtree_quic import MemoryStore
from plumtree_quic.maps.comparisons import REQUEST_TIMEOUT_S
from plumtree_quic.proto.flow.coverage import MAX_OPEN_QUERIES
from plumtree_quic.proto.flow.shared_queries import QUERY_TIMEOUT_S
from plumtree_quic.queues.protocol.job_store.offer_planner import CALL_TIMEOUT_S
from plumtree_quic.testing import cluster
from tests.rigs.private import policy_text, virtual


@virtual
async def test_coverage_queries_that_wait_for_a_frozen_member_leave_room_for_others():
    async with cluster(3) as net:
        busy, other, frozen = net
        net.partition(frozen)
        receipt = await busy.broadcast(b"")
        waiting = [asyncio.create_task(receipt.covered()) for _ in range(MAX_OPEN_QUERIES)]
        await asyncio.sleep(0.1)
        receipt = await other.broadcast(b"")
        assert (await receipt.covered(1, timeout=1)).missing == (frozen.id,)
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)


@pytest.mark.parametrize("enough", [1, 2, 0.5])
@virtual
async def test_frozen_member_does_not_delay_coverage_that_the_others_provide(enough):
    async with cluster(4) as net:
        net.partition(net[3])
        receipt = await net[0].broadcast(b"")
        async with asyncio.timeout(QUERY_TIMEOUT_S / 4):
            assert (await receipt.covered(enough)).missing == (net[3].id,)


@virtual
async def test_coverage_waits_for_a_slow_member_only_if_it_is_needed():
    async with cluster(3) as net:
        net.delay(0.3, net[2])
        receipt = await net[0].broadcast(b"")
        assert (await receipt.covered(1)).missing == (net[2].id,)
        assert (await receipt.covered(2, timeout=1)).count == 2
        assert (await receipt.covered(timeout=1)).count == 2


@virtual
async def test_frozen_reader_and_publisher_delay_no_other_key(tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text("abc"))
    async with cluster(3, policy=policy) as net:
        publisher, reader, frozen = net
        async with reader.subscribe("pay.eu") as messages:
            await frozen.broadcast(b"", "pay.us")
            await asyncio.sleep(0.001)
            net.partition(frozen)
            await publisher.broadcast(b"secret", "pay.eu")
            assert (await asyncio.wait_for(anext(messages), 1)).payload == b"secret"


@virtual
async def test_frozen_writer_delays_no_map_change_and_a_new_copy_by_one_timeout():
    async with cluster(4) as net:
        first, second, _ = (each.shared_map("flags") for each in net[:3])
        await net.converged()
        net.partition(net[2])
        await first.put("banner", b"sale")
        await asyncio.sleep(0.5)
        assert second.get("banner") == b"sale"
        late = net[3].shared_map("flags")
        await late.ready(REQUEST_TIMEOUT_S + 1)
        assert late.get("banner") == b"sale"


@pytest.mark.slow
@virtual
async def test_frozen_replica_delays_its_keeper_by_one_timeout_and_no_other_group():
    async with cluster(1) as net, net.node("web", store=MemoryStore()) as web:
        replicas = [net.node(name) for name in ("billing#1", "billing#2", "mail#1")]
        for node, group in zip(replicas, ("billing", "billing", "mail"), strict=True):
            node.subscriber(group, lambda _message: None, group=group, durable=True)
        async with replicas[0], replicas[1], replicas[2]:
            for frozen in replicas[:2]:  # the keeper calls one of them
                await net.converged()
                with net.partition(frozen):
                    bill = await web.broadcast(b"", "billing")
                    mail = await web.broadcast(b"", "mail")
                    await mail.accepted_by("mail", 1)
                    await bill.accepted_by("billing", CALL_TIMEOUT_S + 1)
