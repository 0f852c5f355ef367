"""`Receipt.covered()` at any rate: calls share queries, and one call cannot fail another."""

import asyncio
import time
from collections import Counter

import pytest

from plumtree_quic import NodeClosed, NotCovered, PlumtreeConfig
from plumtree_quic.messages.broadcast import Chunk, CoverageQuery, Gossip, Repair
from plumtree_quic.testing import cluster
from tests.rigs.private import filter_frames, virtual
from tests.rigs.topology import allow_if


def record_queries(node):
    """Return a list of the (time, frame) of each query that `node` receives."""
    queries = []

    def record(_peer, frame):
        if type(frame) is CoverageQuery:
            queries.append((time.monotonic(), frame))
        return True

    filter_frames(node, record)
    return queries


def withhold(node, seqs):
    """Keep these messages from `node`. Return a function that undoes this."""

    def accept(_peer, frame):
        return not (isinstance(frame, Gossip | Chunk | Repair) and frame.bundle.first in seqs)

    return filter_frames(node, accept)


async def confirm(node, *arguments, **options):
    """Publish a message, and return how long it took to confirm it."""
    started_at = time.monotonic()
    await (await node.broadcast(b"order")).covered(*arguments, **options)
    return time.monotonic() - started_at


async def confirm_steadily(node, per_s, seconds, *arguments):
    calls = []
    for _ in range(int(per_s * seconds)):
        calls.append(asyncio.create_task(confirm(node, *arguments)))
        await asyncio.sleep(1 / per_s)
    return await asyncio.gather(*calls)


async def publish_apart(node, count):
    """Return the receipts of messages that each have their own bundle."""
    receipts = []
    for _ in range(count):
        receipts.append(await node.broadcast(b"order"))
        await asyncio.sleep(0.001)
    return receipts


@virtual
async def test_concurrent_calls_share_one_query():
    async with cluster(2) as (shop, other):
        await confirm(shop)
        await asyncio.sleep(1)
        queries = record_queries(other)
        assert max(await asyncio.gather(*(confirm(shop) for _ in range(1_000)))) < 0.001
        assert [(frame.seq, frame.last) for _, frame in queries] == [(2, 1_001)]


@pytest.mark.slow
@virtual
async def test_loop_of_calls_waits_only_for_the_network():
    async with cluster(3) as net:
        await confirm(net[0])
        with net.delay(0.001):
            assert max([await confirm(net[0]) for _ in range(600)][100:]) < 0.005
        assert not any(each.stats()["frames_throttled"] for each in net)


@pytest.mark.slow
@virtual
async def test_loop_on_one_receipt_is_paced_instead_of_refused():
    async with cluster(2) as (shop, other):
        receipt = await shop.broadcast(b"order")
        await receipt.covered()
        queries = record_queries(other)
        for _ in range(6_000):
            await receipt.covered(timeout=0.01)
        assert not any(frame.all_links for _, frame in queries)
        assert not other.stats()["frames_throttled"]


@pytest.mark.slow
@virtual
async def test_relayed_calls_of_several_publishers_fit_the_readers_quota():
    async with cluster(0) as net:
        # The publishers have no link to the reader.
        allow_if(net, lambda *names: "relay" in names)
        nodes = [net.node(name) for name in ("relay", "a", "b", "c", "reader")]
        _relay, *publishers, _reader = nodes
        for each in nodes:
            await each.start()
            await asyncio.sleep(1)
        await asyncio.gather(*map(confirm, publishers))
        await asyncio.sleep(1)
        waits = await asyncio.gather(*(confirm_steadily(each, 100, 4) for each in publishers))
        assert max(map(max, waits)) < 0.005
        assert not any(each.stats()["frames_throttled"] for each in nodes)


@pytest.mark.slow
@pytest.mark.parametrize(
    "lacking", [range(1, 120), range(90, 201), range(77, 78)], ids=["oldest", "newest", "one"]
)
@virtual
async def test_call_succeeds_although_a_member_lacks_other_messages_of_its_query(lacking):
    async with cluster(2) as net:
        shop, other = net
        undo = withhold(other, lacking)
        receipts = await publish_apart(shop, 200)
        calls = [each.covered(timeout=3) for each in receipts]
        results = await asyncio.gather(*calls, return_exceptions=True)
        undo()
    failed = [seq for seq, result in enumerate(results, 1) if isinstance(result, NotCovered)]
    assert failed == list(lacking)


@virtual
async def test_large_message_does_not_fail_the_calls_around_it():
    async with cluster(2, config=PlumtreeConfig.lan(max_message_size=1 << 20)) as (shop, other):
        undo = withhold(other, {3})
        receipts = [await shop.broadcast(bytes(size)) for size in (1, 200_000, 1)]
        calls = [each.covered(timeout=1) for each in receipts]
        results = await asyncio.gather(*calls, return_exceptions=True)
        undo()
    assert [isinstance(each, NotCovered) for each in results] == [False, True, False]


@pytest.mark.slow
@virtual
async def test_retries_are_shared_and_succeed_once_a_silent_member_is_back():
    async with cluster(3) as net:
        shop, healthy, silent = net
        await confirm(shop)
        queries = record_queries(healthy)
        with net.partition(silent):
            calls = asyncio.create_task(confirm_steadily(shop, 500, 1))
            await asyncio.sleep(2.5)
        assert max(await calls) < 5
    counts = Counter({frame.round: frame.all_links for _, frame in queries}.values())
    assert counts[False] < 80
    assert 0 < counts[True] < 80


@pytest.mark.slow
@virtual
async def test_calls_for_one_member_do_not_wait_for_a_silent_one():
    async with cluster(3) as net:
        await confirm(net[0])
        with net.partition(net[2]):
            assert max(await confirm_steadily(net[0], 300, 2, 1)) < 0.35


@virtual
async def test_call_ends_as_soon_as_the_missing_member_has_left():
    async with cluster(3) as (shop, _healthy, leaving):
        filter_frames(leaving, lambda _, frame: type(frame) is not CoverageQuery)
        call = asyncio.create_task((await shop.broadcast(b"order")).covered(timeout=60))
        await asyncio.sleep(0.5)
        leave = asyncio.create_task(leaving.leave())
        async for event in shop.events():
            if event.kind == "on_member_left":
                break
        await asyncio.sleep(0.001)
        assert call.result().count == 1
        await leave


@virtual
async def test_canceled_call_leaves_its_query_to_the_others():
    async with cluster(2) as net:
        await confirm(net[0])
        with net.delay(0.1):
            first, second = (asyncio.create_task(confirm(net[0])) for _ in range(2))
            await asyncio.sleep(0.05)
            first.cancel()
            assert await second < 0.3


@virtual
async def test_shutdown_ends_a_waiting_call():
    async with cluster(1) as (shop,):
        call = asyncio.create_task(confirm(shop, 1, timeout=600))
        await asyncio.sleep(5)
        await shop.shutdown()
        with pytest.raises(NodeClosed):
            await asyncio.wait_for(call, 0.001)
