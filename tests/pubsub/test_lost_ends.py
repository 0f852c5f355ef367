"""The lost end of a stream is reported like a gap, if a peer has told the node of it."""

import asyncio
import contextlib
import itertools
from random import Random

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, StorageConfig
from plumtree_quic.messages.broadcast import (
    Announcement,
    CoverageQuery,
    Digest,
    DigestEntry,
    Gossip,
    Graft,
    IHave,
)
from plumtree_quic.proto.broadcast.streams import CLOCK_SKEW_S
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.downlink import limit_downlink
from tests.rigs.instances import Disk
from tests.rigs.private import filter_frames, payloads, quiet_config, take_all, virtual
from tests.rigs.workers import Losses

pytestmark = pytest.mark.slow

TTL_S = 5
RETENTION_S = 30
CONFIG = quiet_config(
    message_cache_ttl=TTL_S, storage=StorageConfig(retention=RETENTION_S), max_message_size=1 << 20
)
# Long enough for the peers to evict a message, and for three scans.
SETTLED_S = 5 * TTL_S
# Long enough for a node to forget a publisher that has left.
FORGOTTEN_S = RETENTION_S + 6 * CLOCK_SKEW_S
NAMES_MESSAGES = (CoverageQuery, Digest, Gossip, IHave)


class Reader(Losses):
    """Subscribes to "data", and records what it receives and is told."""

    def __init__(self, net, **options):
        super().__init__()
        self.received = []
        self.gap_count = 0
        self.node = net.node("reader", delegate=self, **options)
        self.node.subscriber("data", self._on_message, on_gap=self._on_gap)

    async def _on_message(self, message):
        self.received.append(message.payload)

    async def _on_gap(self):
        self.gap_count += 1


@contextlib.asynccontextmanager
async def reading(net, **options):
    reader = Reader(net, **options)
    async with reader.node:
        await reader.node.ready()
        await asyncio.sleep(2)
        reader.gap_count = 0
        yield reader


@contextlib.contextmanager
def without_bundles(node):
    restore = filter_frames(node, lambda _, frame: not hasattr(frame, "bundle"))
    yield
    restore()


async def publish(node, count, wait_s=1.0):
    for _ in range(count):
        await node.broadcast(b"x", "data")
    await asyncio.sleep(wait_s)


def stream_of(node):
    return inside.core(node).broadcasts.streams.local.key


def announce(liar, victim, stream, first, last):
    inside.send(liar, victim.id, IHave((Announcement(*stream, first, last, 1),)))
    inside.send(liar, victim.id, Digest((DigestEntry(*stream, ((first, last),)),), round=1))


@pytest.mark.parametrize("others", [2, 0], ids=["announced", "only queried"])
@virtual
async def test_slow_reader_is_told_of_every_message_of_a_burst_that_it_lost(others):
    config = PlumtreeConfig.lan(storage=StorageConfig(retention=RETENTION_S))
    async with cluster(max(others, 1), config=config) as net, reading(net) as reader:
        if not others:
            await net[0].leave()
            await net[0].shutdown()
        with limit_downlink("reader", 10_000):
            async with net.node("job") as job:
                for index in range(60 if others else 15):
                    await job.broadcast(Random(index).randbytes(16_000), "data")
            await asyncio.sleep(150)
        lost_count = index + 1 - len(reader.received)
        assert 0 < lost_count <= reader.counts["tree_ids_missed"]
        assert reader.gap_count


@pytest.mark.parametrize("received_count", [0, 2])
@pytest.mark.parametrize("has_store", [False, True])
@virtual
async def test_end_is_reported_even_if_nothing_of_its_stream_arrived(received_count, has_store):
    store = MemoryStore() if has_store else None
    async with cluster(2, config=CONFIG) as net, reading(net, store=store) as reader:
        async with net.node("job") as job:
            await publish(job, received_count)
            with without_bundles(reader.node):
                await publish(job, 3)
                await job.leave()
                await job.shutdown()
                await asyncio.sleep(TTL_S)
        await asyncio.sleep(3 * SETTLED_S)
        assert (reader.counts, reader.gap_count) == ({"tree_ids_missed": 3}, 1)
        assert reader.node.stats()["tree_ids_missed"] == 3


@virtual
async def test_reports_stop_although_an_idle_publisher_keeps_probing_the_member_that_it_left():
    config = PlumtreeConfig.lan(message_cache_ttl=TTL_S)
    async with cluster(2, config=config) as net, reading(net) as reader:
        await publish(net[0], 1)
        with without_bundles(reader.node):
            while not net[0].stats()["members_behind"]:
                await net[0].broadcast(Random(1).randbytes(60_000), "data")
                await asyncio.sleep(0.05)
            await asyncio.sleep(2 * SETTLED_S)
        counts = dict(reader.counts)
        await asyncio.sleep(SETTLED_S)
        assert reader.counts == counts
        assert counts["tree_ids_missed"] >= net[0].stats()["messages_accepted"] - 1


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize(("wait_s", "is_lost"), [(2.5, False), (TTL_S + 0.5, True)])
@virtual
async def test_stopping_node_reports_an_end_that_has_expired(has_store, wait_s, is_lost):
    store = MemoryStore() if has_store else None
    async with cluster(1, config=CONFIG) as net, reading(net, store=store) as reader:
        await publish(net[0], 1)
        announce(net[0], reader.node, stream_of(net[0]), 2, 4)
        await asyncio.sleep(wait_s)
        assert reader.counts == {}
    assert reader.counts == ({"tree_ids_missed": 3} if is_lost else {})


@pytest.mark.parametrize("downtime_s", [0, 2 * TTL_S])
@virtual
async def test_store_remembers_a_missing_end_until_it_arrives_or_is_reported(downtime_s):
    store = Disk()
    async with cluster(1, config=CONFIG) as net:
        async with reading(net, store=store) as reader, net.node("job") as job:
            await publish(job, 1)
            filter_frames(reader.node, lambda _, frame: not hasattr(frame, "bundle"))
            await publish(job, 3, 0.1)
            announce(net[0], reader.node, stream_of(job), 2, 4)
            await asyncio.sleep(0.1)
            net.crash(job)
            await reader.node.shutdown()
        assert reader.counts == {}
        await asyncio.sleep(downtime_s)
        results = []
        for _ in range(2):
            async with reading(net, store=store) as reader:
                await asyncio.sleep(SETTLED_S)
            results.append((len(reader.received), reader.counts["tree_ids_missed"]))
        assert results == [(0, 3) if downtime_s else (3, 0), (0, 0)]
        assert not any(name.startswith("gap end") for name in store.recover_outbox()[1])


@pytest.mark.parametrize("is_end", [False, True])
@virtual
async def test_loss_is_reported_although_its_publisher_restarts_faster_than_the_scans(is_end):
    async with cluster(1, config=quiet_config(message_cache_ttl=60)) as net, reading(net) as reader:
        for run in range(10):
            async with net.node("job") as job:
                await publish(job, 1, 0.1)
                if run == 0:
                    lost = stream_of(job), 2
                    filter_frames(
                        reader.node,
                        lambda _, frame, lost=lost: (
                            not (each := getattr(frame, "bundle", None))
                            or ((each.origin, each.epoch), each.first) != lost
                        ),
                    )
                await publish(job, 1, 1)
                await publish(job, not is_end, 0.1)
        await asyncio.sleep(2)
        assert reader.counts["tree_ids_missed"] == 1


@pytest.mark.parametrize("has_store", [False, True])
@virtual
async def test_joins_and_restarts_during_traffic_raise_no_alarm(has_store):
    async def run_jobs():
        while True:
            async with net.node(f"job#{next(numbers)}") as job:
                await publish(job, 5, 1)
            await publish(net[0], 1, 0.2)

    numbers = itertools.count()
    store = MemoryStore() if has_store else None
    async with cluster(2, config=CONFIG) as net:
        traffic = asyncio.create_task(run_jobs())
        for downtime_s, uptime_s in [(2 * TTL_S, 0.1), (0.5, 3), (2, 1)]:
            await asyncio.sleep(downtime_s)
            async with reading(net, store=store) as reader:
                await asyncio.sleep(uptime_s)
            assert reader.counts == {}
        async with reading(net, store=store) as reader:
            traffic.cancel()
            await asyncio.gather(traffic, return_exceptions=True)
            await asyncio.sleep(2 * RETENTION_S)
            assert (reader.counts, reader.node.stats()["tree_ids_missed"]) == ({}, 0)


@pytest.mark.parametrize("has_restarted", [False, True])
@virtual
async def test_history_that_only_an_archive_remembers_raises_no_alarm(has_restarted):
    archive = MemoryStore(retention_s=86_400)
    async with cluster(1, config=CONFIG) as net:
        async with net.node("archive", store=archive), net.node("job") as job:
            await publish(job, 1)
            for _ in range(100):
                await publish(job, 1, 0.01)
        await asyncio.sleep(400)  # until the seed has forgotten the job
        if has_restarted:
            async with reading(net):
                pass
        async with reading(net) as reader, net.node("archive", store=archive):
            await asyncio.sleep(3 * RETENTION_S)
            assert reader.node.stats()["gate_refused"] > 0
        assert reader.counts == {}


async def run_job(net):
    async with net.node("job") as job:
        await job.ready()
        for _ in range(20):
            await job.broadcast_many([b"x"] * 20, "data")
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("has_restarted", [False, True])
@virtual
async def test_returning_publisher_raises_no_alarm_for_its_earlier_runs(has_restarted):
    disk = Disk(retention_s=RETENTION_S) if has_restarted else None
    async with cluster(0, config=CONFIG) as net, contextlib.AsyncExitStack() as stack:
        await net.node("archive", store=MemoryStore(retention_s=86_400)).start()
        reader = await stack.enter_async_context(reading(net, store=disk))
        for _ in range(3):
            await run_job(net)
        await asyncio.sleep(FORGOTTEN_S)
        assert len(reader.received) == 1_200
        if has_restarted:
            await stack.aclose()
            reader = await stack.enter_async_context(reading(net, store=disk))
        reader.received.clear()
        await run_job(net)
        await asyncio.sleep(FORGOTTEN_S)
        assert (len(reader.received), reader.counts) == (400, {})


@virtual
async def test_run_that_was_wholly_missed_raises_an_alarm_even_after_a_later_one():
    async with cluster(1, config=CONFIG) as net, reading(net) as reader:
        archive = net.node("archive", store=MemoryStore(retention_s=86_400))
        await archive.start()
        restore = filter_frames(reader.node, lambda _, frame: type(frame) not in NAMES_MESSAGES)
        await run_job(net)
        await asyncio.sleep(SETTLED_S)
        restore()
        restore = filter_frames(reader.node, lambda _, frame: type(frame) is not Digest)
        await run_job(net)
        await asyncio.sleep(FORGOTTEN_S)
        assert (len(reader.received), reader.counts) == (400, {})
        restore()
        await run_job(net)
        await asyncio.sleep(FORGOTTEN_S)
        assert reader.counts["tree_ids_missed"] > 0


@virtual
async def test_abandoned_large_message_is_no_lost_end():
    async with cluster(2, config=CONFIG) as net, reading(net) as reader:
        async with net.node("job") as job:
            await job.ready()
            await publish(job, 1)
            sending = asyncio.create_task(job.broadcast(Random(1).randbytes(1 << 20), "data"))
            while job.stats()["chunks_sent"] < 3:
                await asyncio.sleep(0)
            inside.publisher(job).abandon_large()
            await asyncio.gather(sending, return_exceptions=True)
        await asyncio.sleep(SETTLED_S)
        assert (reader.received, reader.counts) == ([b"x"], {})


@pytest.mark.parametrize("kept", [[], [b"good"]], ids=["whole", "partial"])
@virtual
async def test_rejected_bundle_is_no_lost_end(kept):
    async with cluster(2, config=CONFIG) as net, reading(net) as reader:
        reader.rejected = [b"bad"]
        await publish(net[0], 1)
        await net[0].broadcast_many([*kept, b"bad"], "data")
        await asyncio.sleep(SETTLED_S)
        assert (reader.received, reader.counts) == ([b"x", *kept], {"tree_refused": 1})


@pytest.mark.parametrize("is_end", [False, True])
@virtual
async def test_false_announcement_hides_no_later_loss_even_after_a_restart(is_end):
    store = MemoryStore()
    async with cluster(2, config=CONFIG) as net:
        publisher, liar = net
        async with reading(net, store=store) as reader:
            ordered = reader.node.subscribe("data", order="fifo")
            await publish(publisher, 1)
            announce(liar, reader.node, stream_of(publisher), 2, 1_000)
            await asyncio.sleep(SETTLED_S)
            assert reader.counts == {"tree_ids_missed": 999}
            await publisher.broadcast(b"next", "data")
            assert payloads(await take_all(ordered, 0.05)) == [b"x", b"next"]
            ordered.close()
            with without_bundles(reader.node):
                await publish(publisher, 2, 2 * TTL_S)
            await publish(publisher, not is_end, SETTLED_S)
            assert reader.counts == {"tree_ids_missed": 999 + 2}
            await publish(publisher, 1, SETTLED_S)
        await publish(publisher, 3, 2 * TTL_S)
        async with reading(net, store=store) as reader:
            await publish(publisher, 1, SETTLED_S)
            assert reader.counts == {"tree_ids_missed": 3}


@pytest.mark.parametrize("is_end", [False, True])
@virtual
async def test_neighbor_that_keeps_announcing_lost_messages_only_delays_their_report(is_end):
    async with cluster(2, config=CONFIG) as net, reading(net) as reader:
        publisher, liar = net
        await publish(publisher, 1)
        with without_bundles(reader.node):
            await publish(publisher, 3, TTL_S + 1)
        await publish(publisher, not is_end, 0)
        filter_frames(liar, lambda _, frame: type(frame) is not Graft)  # it ignores grafts
        for _ in range(5 * int(RETENTION_S + CLOCK_SKEW_S + 3 * TTL_S)):
            announce(liar, reader.node, stream_of(publisher), 2, 4)
            await asyncio.sleep(0.2)
        assert reader.counts == {"tree_ids_missed": 3}
