"""A node without a store that restarts gets what was broadcast while it was away, and no more."""

import asyncio
import contextlib
import time
from collections import defaultdict

import pytest

from plumtree_quic import MemoryStore, testing
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect, node
from tests.rigs.waiting import linked, until


def kill(victim):
    """End a node as kill -9 does: without a word to anybody."""
    driver = inside.driver(victim)
    driver.closed = True
    driver._socket.close()
    driver._timer.close()
    victim._lifecycle.tasks[0].cancel()


async def leave(member):
    await member.leave()
    await member.shutdown()


async def silence():
    """Between the last message and the end: what had just come may come again."""
    await asyncio.sleep(0.5)


@pytest.mark.parametrize("order", ["unordered", "fifo"])
@pytest.mark.parametrize("end", [leave, kill])
@pytest.mark.parametrize("names", ["a", "ac"], ids=["of two", "of three"])
async def test_what_is_broadcast_during_a_restart_arrives_once(pki, names, end, order):
    async with cluster(pki, names) as others:
        first = node(pki, "b")
        await first.start()
        await first.join([others[0].address])
        await linked([*others, first])
        async with first.subscribe() as messages:
            for number in range(50):
                await others[-1].broadcast(b"before %d" % number)
            await collect(messages, 50)
        await silence()
        if (ending := end(first)) is not None:
            await ending
        missed = [b"meanwhile %d" % number for number in range(2_000)]
        for payload in missed:
            await others[-1].broadcast(payload)
        async with node(pki, "b") as second, second.subscribe(order=order) as messages:
            await second.join([others[0].address])
            got = [each.payload for each in await collect(messages, len(missed))]
            await others[-1].broadcast(b"after")
            got += [each.payload for each in await collect(messages, 1)]
            assert sorted(got) == sorted([*missed, b"after"])
            if order == "fifo":
                assert got == [*missed, b"after"]


async def test_a_node_that_was_never_there_gets_nothing_from_before_its_time(pki):
    async with cluster(pki, "ac") as (a, _):
        await a.broadcast(b"before")
        async with node(pki, "b") as b, b.subscribe() as messages:
            await b.join([a.address])
            await until(lambda: inside.core(b).broadcasts.baseline.is_set)
            await a.broadcast(b"after")
            assert [each.payload for each in await collect(messages, 1)] == [b"after"]


@pytest.mark.parametrize("away_s", [4, 12, 25])  # not noticed yet; dead; its links are closed, too
def test_a_killed_node_that_returns_in_time_gets_what_it_has_missed(away_s):
    async def kill_and_restart():
        payloads = []
        async with testing.cluster(3) as net:
            publisher, killed, _ = net
            await asyncio.sleep(3)
            net.crash(killed)
            await publisher.broadcast(b"first")
            await asyncio.sleep(away_s)
            await publisher.broadcast(b"last")
            successor = net.node(killed.id.rpartition("/")[2])
            successor.subscriber(None, lambda message: payloads.append(message.payload))
            async with successor:
                await asyncio.sleep(10)
        assert payloads == [b"first", b"last"]

    run_in_virtual_time(kill_and_restart())


@pytest.mark.parametrize("away_s", [0.3, 12])  # not noticed yet; dead
def test_a_killed_node_lacks_nothing_if_it_returns_through_a_member_that_had_no_link_to_it(away_s):
    async def kill_and_restart():
        payloads = []
        async with testing.cluster(20) as net:
            await asyncio.sleep(3)
            publisher, killed = net[0], net[7]
            linked = {peer.node_id for peer in killed.peers()}
            strangers = [each for each in net if each.id not in linked and each is not killed]
            net.crash(killed)
            await publisher.broadcast(b"first")
            await asyncio.sleep(away_s)
            await publisher.broadcast(b"last")
            successor = net.node(killed.id.rpartition("/")[2])
            inside.set_seeds(successor, strangers[0].address)
            successor.subscriber(None, lambda message: payloads.append(message.payload))
            async with successor:
                await asyncio.sleep(5)
        assert payloads == [b"first", b"last"]

    run_in_virtual_time(kill_and_restart())


def test_many_that_return_one_after_the_other_lack_nothing_though_the_first_let_the_others_in():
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


@pytest.mark.parametrize("quiet_s", [1.3, 4, 11.7])  # since the killed node was heard
def test_a_restarted_node_lacks_nothing_that_others_sent_right_after_it_was_killed(quiet_s):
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
def test_a_cluster_of_two_loses_nothing_when_each_waits_for_the_other_to_converge(count):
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
def test_a_node_that_leaves_waits_for_a_member_that_has_just_restarted(count, pause_s):
    """A rollout that waits for readiness alone: nobody else has what the member has missed."""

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


def test_a_node_beside_one_of_version_1_1_does_not_ask_for_what_was_confirmed():
    """Such a node would not answer, and each `leave` of a rolling update would take seconds."""

    async def restart():
        async with testing.cluster(2) as net:
            first, second = net
            await first.broadcast(b"confirmed")
            await asyncio.sleep(5)
            await leave(second)
            async with net.node(second.id.name) as successor:
                await successor.ready()
                published, is_over = inside.core(first).tracker, []
                for is_quick in (True, False):
                    published.flow.is_v1_2 = is_quick
                    is_over.append(published.query_all(0.5, time.monotonic())[0].is_done)
        return is_over

    assert run_in_virtual_time(restart()) == [False, True]


@pytest.mark.parametrize("is_restarted", [True, False])
def test_a_node_that_has_converged_has_what_it_missed(is_restarted):
    """With a store, and after a cut, too."""

    async def miss():
        store, payloads = MemoryStore(), [b"%d" % number for number in range(8_000)]
        async with testing.cluster(2) as net:
            net.delay(0.2)
            async with net.node("c", store=store) as away:
                await net.converged()
                if not is_restarted:
                    await asyncio.sleep(600)
                    with net.partition(away):
                        while away.peer_count():
                            await asyncio.sleep(1)
                        await net[0].broadcast_many(payloads)
                    return await delivered_when_converged(away)
            await net[0].broadcast_many(payloads)
            async with net.node("c", store=store) as away:
                return await delivered_when_converged(away)

    async def delivered_when_converged(node):
        while not node.peer_count() or node.unsettled():
            await asyncio.sleep(0.01)
        return node.stats()["messages_delivered"]

    assert run_in_virtual_time(miss()) == 8_000
