"""A restarted node receives the messages that it missed. These tests run in virtual time."""

import asyncio
import contextlib
import time
from collections import defaultdict

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, testing
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside

pytestmark = pytest.mark.slow


async def leave(member):
    await member.leave()
    await member.shutdown()


# Not yet detected; declared dead; dead with its links closed.
@pytest.mark.parametrize("downtime_s", [4, 12, 25])
def test_killed_node_catches_up_after_a_short_downtime(downtime_s):
    async def kill_and_restart():
        payloads = []
        async with testing.cluster(3) as net:
            publisher, killed, _ = net
            await asyncio.sleep(3)
            net.crash(killed)
            await publisher.broadcast(b"first")
            await asyncio.sleep(downtime_s)
            await publisher.broadcast(b"last")
            successor = net.node(killed.id.rpartition("/")[2])
            successor.subscriber(None, lambda message: payloads.append(message.payload))
            async with successor:
                await asyncio.sleep(10)
        assert payloads == [b"first", b"last"]

    run_in_virtual_time(kill_and_restart())


@pytest.mark.parametrize("downtime_s", [0.3, 12], ids=["not yet detected", "declared dead"])
def test_killed_node_catches_up_when_rejoining_through_a_non_neighbor(downtime_s):
    async def kill_and_restart():
        payloads = []
        sparse = PlumtreeConfig.lan(eager_fanout=2, lazy_fanout=1, max_peers=3)
        async with testing.cluster(8, config=sparse) as net:
            await asyncio.sleep(3)
            publisher, killed = net[0], net[7]
            linked = {peer.node_id for peer in killed.peers()}
            non_neighbors = [each for each in net if each.id not in linked and each is not killed]
            net.crash(killed)
            await publisher.broadcast(b"first")
            await asyncio.sleep(downtime_s)
            await publisher.broadcast(b"last")
            successor = net.node(killed.id.rpartition("/")[2])
            inside.set_seeds(successor, non_neighbors[0].address)
            # Different neighbors may repair the two messages, so only FIFO guarantees their order.
            successor.subscriber(None, lambda each: payloads.append(each.payload), order="fifo")
            async with successor:
                await asyncio.sleep(5)
        assert payloads == [b"first", b"last"]

    run_in_virtual_time(kill_and_restart())


def test_killed_nodes_catch_up_when_rejoining_through_each_other():
    async def kill_and_restart():
        payloads = defaultdict(list)
        async with testing.cluster(20) as net:
            await asyncio.sleep(5)
            publisher, killed = net[0], net[1:9]
            for each in killed:
                net.crash(each)
            await publisher.broadcast(b"first")
            await asyncio.sleep(12)
            await publisher.broadcast(b"last")
            async with contextlib.AsyncExitStack() as returned:
                for each in killed:
                    successor = net.node(each.id.rpartition("/")[2])
                    got = payloads[each.id]
                    successor.subscriber(None, lambda message, got=got: got.append(message.payload))
                    await returned.enter_async_context(successor)
                    await asyncio.sleep(1)
                await asyncio.sleep(5)
        assert [sorted(payloads[each.id]) for each in killed] == [[b"first", b"last"]] * 8

    run_in_virtual_time(kill_and_restart())


@pytest.mark.parametrize("quiet_s", [1.3, 4, 11.7])  # since the killed node's last frame
def test_restarted_node_receives_messages_sent_just_after_its_crash(quiet_s):
    async def kill_and_restart():
        payloads, sent = [], []
        async with testing.cluster(3) as net:
            *others, killed = net
            for each in others:
                await each.broadcast(b"before")
            await asyncio.sleep(quiet_s)
            net.crash(killed)
            for number in range(8):
                await asyncio.sleep(0.4)
                sent.append(b"%d" % number)
                await others[number % 2].broadcast(sent[-1])
            successor = net.node(killed.id.rpartition("/")[2])
            successor.subscriber(None, lambda message: payloads.append(message.payload))
            async with successor:
                await asyncio.sleep(10)
        assert sorted(payloads) == sent

    run_in_virtual_time(kill_and_restart())


@pytest.mark.parametrize("count", [5, 500])
def test_rolling_restart_of_two_nodes_is_lossless_if_each_converges(count):
    async def roll():
        payloads = []
        async with testing.cluster(2) as net:
            first, second = net
            await asyncio.sleep(1)
            await second.leave()
            await second.shutdown()
            for number in range(count):
                await first.broadcast(b"%d" % number)
            successor = net.node(second.id.rpartition("/")[2])
            successor.subscriber(None, lambda message: payloads.append(message.payload))
            async with successor:
                while successor.unsettled():
                    await asyncio.sleep(0.05)
                await first.leave()
                await first.shutdown()
        assert len(payloads) == count

    run_in_virtual_time(roll())


@pytest.mark.parametrize("pause_s", [0, 0.2])
@pytest.mark.parametrize("count", [1, 500])
def test_leave_waits_for_a_member_that_has_just_restarted(count, pause_s):
    """In a rollout that waits only for readiness, no other node has the missed messages."""

    async def roll():
        payloads = []
        async with testing.cluster(2) as net:
            first, second = net
            await asyncio.sleep(1)
            await leave(second)
            for number in range(count):
                await first.broadcast(b"%d" % number)
            await asyncio.sleep(3)
            successor = net.node(second.id.name)
            successor.subscriber(None, lambda message: payloads.append(message.payload))
            async with successor:
                await successor.ready()
                await asyncio.sleep(pause_s)
                await leave(first)
                await asyncio.sleep(5)
        return len(payloads)

    assert run_in_virtual_time(roll()) == count


def test_confirmed_messages_are_queried_again_for_a_peer_that_has_restarted():
    async def restart():
        async with testing.cluster(2) as net:
            first, second = net
            await first.broadcast(b"confirmed")
            await asyncio.sleep(5)
            await leave(second)
            async with net.node(second.id.name) as successor:
                await successor.ready()
                query, _ = inside.core(first).tracker.query_all(0.5, time.monotonic())
                return query.is_done

    assert run_in_virtual_time(restart()) is False


@pytest.mark.parametrize("is_restarted", [True, False])
def test_converged_node_has_all_missed_messages(is_restarted):
    """With a store, after either a restart or a partition."""

    async def miss():
        store, payloads = MemoryStore(), [b"%d" % number for number in range(8_000)]
        async with testing.cluster(2) as net:
            net.delay(0.2)
            async with net.node("c", store=store) as absent:
                await net.converged()
                if not is_restarted:
                    await asyncio.sleep(600)
                    with net.partition(absent):
                        while absent.peer_count():
                            await asyncio.sleep(1)
                        await net[0].broadcast_many(payloads)
                    return await delivered_when_converged(absent)
            await net[0].broadcast_many(payloads)
            async with net.node("c", store=store) as absent:
                return await delivered_when_converged(absent)

    async def delivered_when_converged(node):
        while not node.peer_count() or node.unsettled():
            await asyncio.sleep(0.01)
        return node.stats()["messages_delivered"]

    assert run_in_virtual_time(miss()) == 8_000


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize("downtime_s", [1, 15])
def test_messages_that_arrive_during_a_slow_shutdown_are_delivered_after_it(has_store, downtime_s):
    async def restart():
        payloads, store = [], MemoryStore() if has_store else None

        async def read(message):
            await asyncio.sleep(5.0 if message.payload == b"slow" else 0.0)
            payloads.append(message.payload)

        async with testing.cluster(2) as net:
            old = net.node("reader", store=store)
            old.subscriber("events", read)
            await old.start()
            await net.converged()
            await net[0].broadcast(b"earlier", "events")
            await asyncio.sleep(1)
            await net[0].broadcast(b"slow", "events")
            await asyncio.sleep(1)
            leaving = asyncio.create_task(leave(old))
            for number in range(5):
                await asyncio.sleep(0.5)
                await net[0].broadcast(b"%d" % number, "events")
            await leaving
            await asyncio.sleep(downtime_s)
            new = net.node("reader", store=store)
            new.subscriber("events", read)
            async with new:
                await asyncio.sleep(10)
        assert payloads == [b"earlier", b"slow", b"0", b"1", b"2", b"3", b"4"]

    run_in_virtual_time(restart())


@pytest.mark.parametrize("has_store", [False, True])
def test_large_message_in_transit_during_a_shutdown_is_delivered_after_it(has_store):
    async def restart():
        sizes, store = [], MemoryStore() if has_store else None

        async def start(net):
            node = net.node("reader", store=store)
            node.subscriber("events", lambda message: sizes.append(len(message.payload)))
            await node.start()
            return node

        async with testing.cluster(2, config=PlumtreeConfig(max_message_size=4 << 20)) as net:
            old = await start(net)
            await net.converged()
            net.delay(0.05)
            await asyncio.sleep(3)
            publishing = asyncio.create_task(net[0].broadcast(bytes(4 << 20), "events"))
            await asyncio.sleep(1)
            assert old.stats()["chunks_held"] == 1
            await leave(old)
            assert sizes == []
            await start(net)
            await publishing
            await asyncio.sleep(10)
        assert sizes == [4 << 20]

    run_in_virtual_time(restart())


@pytest.mark.parametrize("partition_s", [1.0, 12.0], ids=["suspected", "declared dead"])
def test_subscriber_that_leaves_during_a_partition_catches_up_after_the_restart(partition_s):
    async def restart():
        payloads = set()

        async def read(message):
            is_slow = message.payload == b"slow" and not payloads
            await asyncio.sleep(partition_s + 5.5 if is_slow else 0.0)
            payloads.add(message.payload)

        async def start(net):
            node = net.node("reader")
            node.subscriber("events", read)
            await node.start()
            return node

        async with testing.cluster(4) as net:
            old = await start(net)
            await net.converged()
            await asyncio.sleep(1)
            await net[0].broadcast(b"slow", "events")
            await asyncio.sleep(0.1)
            with net.partition(old):
                await net[0].broadcast(b"missed", "events")
                await asyncio.sleep(partition_s)
                leaving = asyncio.create_task(leave(old))
                await asyncio.sleep(3.5)
            await leaving
            await start(net)
            await asyncio.sleep(10)
        assert payloads == {b"slow", b"missed"}

    run_in_virtual_time(restart())
