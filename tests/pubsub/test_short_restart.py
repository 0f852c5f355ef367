"""After a short restart, a node without a store receives exactly the messages that it missed."""

import asyncio
import time

import pytest

from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect, node
from tests.rigs.waiting import linked, until

one_engine = pytest.mark.parametrize("packet_engine", ["auto"], indirect=True)


def kill(victim):
    """Stop a node without notifying its peers, as kill -9 does."""
    driver = inside.driver(victim)
    driver.closed = True
    driver._socket.close()
    driver._timer.close()
    victim._runtime.state.tasks[0].cancel()


async def leave(member):
    await member.leave()
    await member.shutdown()


async def receive_earlier_messages(publisher, reader, end):
    async with reader.subscribe() as messages:
        for number in range(50):
            await publisher.broadcast(b"before %d" % number)
        await collect(messages, 50)
    # The most recent messages before a stop may be redelivered.
    await asyncio.sleep(2.0 if end is kill else 0.6)


async def check_restart(pki, names, end, order, *, has_earlier_messages):
    async with cluster(pki, names) as others:
        first = node(pki, "b")
        await first.start()
        await first.join([others[0].address])
        await linked([*others, first])
        if has_earlier_messages:
            await receive_earlier_messages(others[-1], first, end)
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


@one_engine
@pytest.mark.parametrize("order", ["fifo", "unordered"])
@pytest.mark.parametrize("end", [leave, kill])
@pytest.mark.parametrize("names", ["a", "ac"])
def test_messages_broadcast_during_a_restart_arrive_once(pki, names, end, order):
    run_in_virtual_time(check_restart(pki, names, end, order, has_earlier_messages=True))


@pytest.mark.slow
@pytest.mark.parametrize(("names", "end"), [("a", leave), ("ac", kill)])
async def test_restarted_node_catches_up_over_real_sockets(pki, names, end):
    # Which earlier messages are redelivered would depend on scheduling.
    await check_restart(pki, names, end, "fifo", has_earlier_messages=False)


def has_baseline(member):
    return inside.core(member).broadcasts.baseline.is_set


async def received_by_new_node(pki, publisher):
    """Return what a node receives if it joins between the messages "before" and "after"."""
    await (await publisher.broadcast(b"before")).covered()
    async with node(pki, "b") as b, b.subscribe() as messages:
        await b.join([publisher.address])
        await asyncio.sleep(10)  # anti-entropy finds anything that the baseline has left out
        await publisher.broadcast(b"after")
        received = []
        while b"after" not in received:
            received.append((await anext(messages)).payload)
        return received


def test_new_node_receives_nothing_from_before_it_joined(pki):
    async def join():
        async with cluster(pki, "ac") as (a, c):
            await until(lambda: has_baseline(a) and has_baseline(c))
            return await received_by_new_node(pki, a)

    assert run_in_virtual_time(join()) == [b"after"]


def test_new_node_receives_the_earlier_messages_of_a_node_that_is_still_joining(pki):
    """A joiner cannot tell whether another one came first, so it skips none of its messages."""

    async def join():
        async with cluster(pki, "ac") as (a, c):
            # The first two nodes of a cluster each wait for an established member. One gives up.
            inside.core(c).broadcasts.baseline.finish(time.monotonic(), [])
            assert not has_baseline(a)
            return await received_by_new_node(pki, a)

    assert run_in_virtual_time(join()) == [b"before", b"after"]
