"""A new node gets the messages of publishers that started while it waited for its first link.

The nodes come from `net.node`, because those that `cluster` starts skip their first sync.
"""

import asyncio
import time
from random import Random

import attrs
import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, SyncConfig
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs import workers
from tests.rigs.clock_skew import skew_clocks
from tests.rigs.instances import Disk
from tests.rigs.marks import matrix, sweep
from tests.rigs.private import policy_text, virtual
from tests.rigs.virtual_time import START_TIME
from tests.rigs.workers import Losses, Worker

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig(max_message_size=1 << 20)
# Long enough for a loss to be reported.
SETTLED_S = 3 * CONFIG.message_cache_ttl


class Reader(Losses):
    """A node that records the payloads that it receives, and its losses."""

    def __init__(self, net, name="reader", *, order=None, **options):
        super().__init__()
        self.received = []
        self.node = net.node(name, delegate=self, **options)
        ordering = {} if order is None else {"order": order}
        self.node.subscriber("**", self._on_message, **ordering)

    async def _on_message(self, message):
        self.received.append(message.payload)


async def publish(node, count, first=0, topic="orders"):
    payloads = [b"%03d" % number for number in range(first, first + count)]
    for payload in payloads:
        await node.broadcast(payload, topic)
        await asyncio.sleep(0.01)
    return payloads


async def start(node):
    await node.start()
    return node


@pytest.mark.parametrize(
    ("config", "order", "make_store", "topic"),
    [
        (CONFIG, None, lambda: None, "orders"),
        (CONFIG, "fifo", lambda: None, "orders"),
        (CONFIG, "fifo", MemoryStore, "orders"),
        (CONFIG, "fifo", lambda: None, "pay.eu"),
        (attrs.evolve(CONFIG, sync=SyncConfig(enabled=False)), None, lambda: None, "orders"),
    ],
    ids=["plain", "fifo", "stores", "private", "no periodic sync"],
)
@virtual
async def test_lone_service_gets_what_a_job_published_before_their_link(
    tmp_path, config, order, make_store, topic
):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text(["reader"]))
    async with cluster(0, config=config, policy=policy) as net:
        reader = Reader(net, order=order, store=make_store())
        await reader.node.start()
        await asyncio.sleep(2)
        job = net.node("job", store=make_store())
        with net.partition("job"):
            await job.start()
            sent = await publish(job, 20, topic=topic)
            large = bytes(100_000)
            await job.broadcast(large, topic)
            await asyncio.sleep(1)
        await asyncio.sleep(20)
        assert (reader.received if order else sorted(reader.received, key=len)) == [*sent, large]
        await asyncio.sleep(SETTLED_S)
        assert not reader.counts


@virtual
async def test_job_that_leaves_as_soon_as_it_has_a_link_hands_over_its_messages(caplog):
    async with cluster(0, config=CONFIG) as net:
        reader = Reader(net)
        await reader.node.start()
        await asyncio.sleep(2)
        job = net.node("job")
        partition = net.partition("job")
        async with job:
            sent = await publish(job, 400)
            partition.heal()
            await job.wait_for_peers(1)
        await asyncio.sleep(1)
        assert sorted(reader.received) == sent
    assert "reached no other member" not in caplog.text


@virtual
async def test_messages_that_expired_before_the_link_count_if_later_ones_arrive():
    async with cluster(0, config=CONFIG) as net:
        reader = Reader(net)
        await reader.node.start()
        await asyncio.sleep(2)
        job = net.node("job")
        with net.partition("job"):
            await job.start()
            await publish(job, 10)
            await asyncio.sleep(CONFIG.message_cache_ttl + 10)
            sent = await publish(job, 5, first=10)
        await asyncio.sleep(SETTLED_S + 60)
        assert (sorted(reader.received), reader.counts) == (sent, {"tree_ids_missed": 10})


# --- wrong clocks ---------------------------------------------------------------------------------


async def running_publisher(net, age_s):
    """Start a publisher and a relay, and return the publisher and its messages after `age_s`."""
    await start(net.node("relay"))
    publisher = await start(net.node("publisher"))
    await publisher.ready()
    sent = await publish(publisher, 10)
    await asyncio.sleep(age_s)
    return publisher, sent


@pytest.mark.parametrize("skew_s", [-50, 0, 50])
@virtual
async def test_new_node_that_links_at_once_gets_no_history(skew_s):
    with skew_clocks({"publisher": skew_s}):
        async with cluster(0, config=CONFIG) as net:
            publisher, _ = await running_publisher(net, 10)
            reader = Reader(net)
            await reader.node.start()
            await asyncio.sleep(2)
            sent = await publish(publisher, 10, first=10)
            await asyncio.sleep(SETTLED_S)
            assert (reader.received, reader.counts) == (sent, {})


@pytest.mark.parametrize(
    ("skew_s", "starts_after_s", "links_after_s", "is_delivered"),
    [
        (50, 60, 70, True),
        (50, 2, 8, False),  # ahead by more than the wait
        (-50, 60, 70, True),
        (-50, 40, 50, False),  # behind by more than the time between the starts
        (50, -10, 25, True),  # history, which is younger than the clock's error
        (0, -10, 25, False),
    ],
)
@virtual
async def test_late_link_allows_for_a_wrong_clock_within_limits(
    skew_s, starts_after_s, links_after_s, is_delivered
):
    async def run_publisher():
        await asyncio.sleep(max(0, starts_after_s))
        return await running_publisher(net, 0)

    with skew_clocks({"publisher": skew_s}):
        async with cluster(0, config=CONFIG) as net:
            task = asyncio.create_task(run_publisher())
            await asyncio.sleep(max(0, -starts_after_s))
            reader = Reader(net)
            with net.partition("reader"):
                await reader.node.start()
                await asyncio.sleep(links_after_s)
            publisher, early = await task
            await reader.node.join([publisher.address])
            await asyncio.sleep(2)
            late = await publish(publisher, 10, first=10)
            await asyncio.sleep(SETTLED_S)
            assert (sorted(reader.received), reader.counts) == (early * is_delivered + late, {})


@pytest.mark.parametrize("skew_s", [-50, 50])
@pytest.mark.parametrize("wait_s", [0, 25])
@virtual
async def test_restarted_node_gets_each_message_once(skew_s, wait_s):
    with skew_clocks({"publisher": skew_s}):
        async with cluster(0, config=CONFIG) as net:
            first = Reader(net)
            await first.node.start()
            await asyncio.sleep(1)
            publisher, sent = await running_publisher(net, 10)
            await first.node.leave()
            await first.node.shutdown()
            sent += await publish(publisher, 10, first=10)
            second = Reader(net)
            with net.partition("reader"):
                await second.node.start()
                await asyncio.sleep(wait_s)
            await asyncio.sleep(SETTLED_S)
            assert (sorted(first.received + second.received), second.counts) == (sent, {})


@matrix(
    group_kind=["plain", "default"],
    skew_s=[-50, 0, 50],
    wait_s=[0, 25],
    ci=[
        ("plain", -50, 25),
        ("plain", 0, 25),
        ("plain", 50, 0),
        ("plain", 50, 25),
        ("default", 50, 25),
    ],
    indirect=["group_kind"],
)
@pytest.mark.usefixtures("group_kind")
@virtual
async def test_new_replica_repeats_no_job(skew_s, wait_s):
    with skew_clocks({"publisher": skew_s}):
        async with cluster(0, config=CONFIG) as net:
            handled = []
            first = Worker(net.node("worker#1"), handled=handled)
            await first.node.start()
            await asyncio.sleep(1)
            publisher, sent = await running_publisher(net, 10)
            losses = Losses()
            second = Worker(net.node("worker#2", delegate=losses), handled=handled)
            with net.partition("worker#2"):
                await second.node.start()
                await asyncio.sleep(wait_s)
            await asyncio.sleep(30)
            sent += await workers.publish(publisher, 20, first=10)
            await asyncio.sleep(30)
            assert second.started
            assert (sorted(handled), losses.counts) == (sent, {})


@pytest.mark.parametrize("has_other_replica", [False, True])
@pytest.mark.usefixtures("group_kind")
@virtual
async def test_jobs_from_before_a_replicas_first_link_run_once(has_other_replica):
    async with cluster(0, config=CONFIG) as net:
        handled = []
        late = Worker(net.node("worker#1"), handled=handled)
        with net.partition("worker#1"):
            await late.node.start()
            if has_other_replica:
                await Worker(net.node("worker#2"), handled=handled).node.start()
            await asyncio.sleep(1)
            _, sent = await running_publisher(net, 10)
        await asyncio.sleep(60)
        assert sorted(handled) == sent


@pytest.mark.parametrize("publisher_leaves", [False, True])
@virtual
async def test_late_replica_repeats_no_declared_job_of_one_that_has_left(publisher_leaves):
    async with cluster(1, config=CONFIG) as net:
        handled = []
        first = Worker(net.node("worker#1"), handled=handled, durable=True)
        await first.node.start()
        await first.node.ready()
        late = Worker(net.node("worker#2"), handled=handled, durable=True)
        with net.partition("worker#2"):
            await late.node.start()
            await asyncio.sleep(1)
            publisher = net.node("publisher", store=Disk())
            publisher.keep_for("g", topics="orders", replicas="/node/worker")
            await publisher.start()
            await publisher.ready()
            sent = await publish(publisher, 10)
            await asyncio.sleep(5)
            await first.stop()
            if publisher_leaves:
                await publisher.leave()
                await publisher.shutdown()
        await asyncio.sleep(60)
        assert sorted(handled) == sent


# --- random clusters ------------------------------------------------------------------------------


async def start_from_nothing(seed):
    """Run nodes that publish at once, and check what each receives against a ledger."""
    rng = Random(seed)
    config = rng.choice([CONFIG, PlumtreeConfig.lan()])
    readers = []
    started_at = {}
    ledger = []  # (payload, publisher)

    async def publish_at_once(reader, count, pause_s):
        for number in range(count):
            payload = f"{reader.node.id.name} {number}".encode()
            await reader.node.broadcast(payload)
            ledger.append((payload, reader))
            await asyncio.sleep(pause_s)

    async with cluster(0, config=config) as net, asyncio.TaskGroup() as tasks:
        net.delay(rng.choice([0.0005, 0.005, 0.05]))
        for index in range(1 + seed % 6):
            reader = Reader(net, f"n{index}", order=rng.choice([None, "fifo"]))
            partition = net.partition(reader.node)
            asyncio.get_running_loop().call_later(rng.choice([0, 1, 3.4, 4, 8]), partition.heal)
            await reader.node.start()
            started_at[reader] = time.monotonic()
            readers.append(reader)
            tasks.create_task(
                publish_at_once(reader, rng.choice([1, 20, 60]), rng.choice([0, 0.02, 0.2]))
            )
            await asyncio.sleep(rng.choice([0.002, 0.2, 0.6, 2]))
        await asyncio.sleep(3 * config.message_cache_ttl)
    for reader in readers:
        owed = {payload for payload, by in ledger if started_at[by] > started_at[reader]}
        allowed = {payload for payload, by in ledger if by is not reader}
        assert owed <= set(reader.received) <= allowed, reader.node.id
        assert len(reader.received) == len(set(reader.received)), reader.node.id
        # Skipped history can cause a gap: see "FIFO order" in docs/failure-modes.md.
        has_skipped = not allowed.issubset(reader.received)
        excused = {"order_gaps", "order_late"} if has_skipped else set()
        assert set(reader.counts) <= excused, reader.node.id


@pytest.mark.parametrize("seed", sweep(range(300), ci=range(12)))
def test_every_node_gets_all_messages_of_the_nodes_that_start_after_it(seed):
    run_in_virtual_time(start_from_nothing(seed), seed=seed, start_time=START_TIME)
