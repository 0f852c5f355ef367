"""A graceful leave first hands over every message that only the leaving node has."""

import asyncio

import pytest

from plumtree_quic import MemberState
from tests.rigs import inside
from tests.rigs.nodes import behind_relay, cluster, joined, node, running
from tests.rigs.relay import Faults, Relay
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("names", ["abc", "ab"])
async def test_messages_accepted_during_a_partition_survive_leave(pki, names):
    async with (
        Relay(seed=1) as relay,
        running(*behind_relay(relay, pki, names)) as (sender, *others),
    ):
        subscriptions = [each.subscribe() for each in others]
        await sender.broadcast(b"first")
        await until(lambda: all(each.pending for each in subscriptions))

        relay.part(names[0], names[1:])
        accepted, last = 1, 0
        while last < 4:
            await sender.broadcast(bytes(1_000))
            accepted += 1
            # Once all links are full, further messages are only announced.
            last += sender.stats()["congested"] >= len(others)
        drained = asyncio.create_task(sender.drain())
        await asyncio.sleep(0.1)
        relay.heal()
        assert await drained
        await sender.leave()
        await sender.shutdown()
        await until(lambda: all(each.pending == accepted for each in subscriptions))


async def test_messages_queued_on_a_broken_link_survive_leave(pki):
    async with Relay(seed=1) as relay, running(*behind_relay(relay, pki, "ab")) as (sender, other):
        subscription = other.subscribe()
        await sender.broadcast(b"first")
        await until(lambda: subscription.pending)
        # Acknowledgments keep arriving while most of the data is still queued.
        relay.faults = Faults(delay_s=0.05, loss=0.1)
        await asyncio.gather(*(sender.broadcast(bytes(3_000)) for _ in range(200)))
        await until(lambda: subscription.pending > 20)
        link = inside.link(other, sender.id)
        link.close(0x17, "test", asyncio.get_running_loop().time())
        inside.turn(other)
        # If the close frame is lost, the new link comes up before this one is known to be down.
        await until(lambda: sender.stats()["links_down"])
        relay.faults = Faults()
        assert await sender.drain()
        await sender.leave()
        await sender.shutdown()
        await until(lambda: subscription.pending == 201)


async def test_more_messages_than_fit_in_one_coverage_query_survive_leave(pki):
    async with Relay(seed=1) as relay, running(*behind_relay(relay, pki, "ab")) as (sender, other):
        subscription = other.subscribe()
        await sender.broadcast(b"first")
        await until(lambda: subscription.pending)
        relay.part("a", "b")
        accepted = 1 + 5_000
        while not sender.stats()["congested"]:
            await sender.broadcast(bytes(1_000))
            accepted += 1
        await asyncio.gather(*(sender.broadcast(b"x") for _ in range(5_000)))
        drained = asyncio.create_task(sender.drain())
        await asyncio.sleep(0.1)
        relay.heal()
        assert await drained
        await sender.leave()
        await sender.shutdown()
        await until(lambda: subscription.pending == accepted)
        assert [each.state for each in other.members() if each.node_id == sender.id] == [
            MemberState.LEFT
        ]


async def test_drain_does_not_wait_for_a_member_restarted_without_history(pki):
    async with cluster(pki, "ab") as (sender, other):
        await asyncio.gather(*(sender.broadcast(bytes(60_000)) for _ in range(20)))
        await other.shutdown()  # like a crash, since it does not leave
        async with node(pki, "b") as other:
            await joined(sender, other)
            assert await sender.drain()
