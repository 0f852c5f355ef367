"""Nodes that only wait wake up rarely, and still resume promptly.

test_idle.py covers the driver's timer, which is not counted here. With it and the periodic check,
any running node fires 2 to 3 timers a second. An admin server adds 1.5, plus 1 for each client.
"""

import asyncio
import time
from itertools import pairwise
from types import SimpleNamespace

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.driver.driver import Driver
from plumtree_quic.queues.protocol.job_store.offer_planner import MAX_REFUSED_PAUSE_S
from plumtree_quic.queues.protocol.replica import witnesses
from plumtree_quic.queues.replica.parcels import Parcels
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_keepers import private  # noqa: F401
from tests.rigs import inside
from tests.rigs.durable import Shop
from tests.rigs.private import drop_keys, virtual
from tests.rigs.workers import Worker, publish, start

pytestmark = pytest.mark.slow

TOPICS = ["orders", "pay.*"]
# Long enough for every poll to reach its longest interval.
SETTLE_S = 8
MEASURE_S = 10
UNCOUNTED_MODULES = ("plumtree_quic.sim.", "plumtree_quic.testing.", Driver.__module__)


async def hang(*_):
    await asyncio.Event().wait()


async def fail(*_):
    raise RuntimeError("a bug")


async def add_node(net, name, **options):
    node = net.node(name, **options)
    await node.start()
    await node.ready()
    return node


async def open_shop(net, replica_count, **options):
    shop = Shop(net, TOPICS, **options)
    await shop.open()
    await shop.add(replica_count)
    return shop


async def offer_without_keys(net):
    """Make a keeper offer jobs to a replica that gets no keys, until `restore` is called."""
    shop = await open_shop(net, 1)
    await shop.stop()
    receipt = await shop.publish(5, topic="pay.new")
    node = await add_node(net, "billing#new")
    restore = drop_keys(node)
    worker = Worker(node, TOPICS, **shop.options)
    return SimpleNamespace(shop=shop, receipt=receipt, worker=worker, restore=restore)


# Each of these sets up a state, and returns the calls that wait in it, if any.


async def alone(net):
    pass


async def subscribers_and_map(net):
    node = await add_node(net, "billing", store=MemoryStore())
    node.subscriber("pay.new", hang, order="fifo")
    node.subscriber("orders", hang, ack="manual", name="reader")
    await node.shared_map("prices").put("tea", b"")
    await publish(net[0], 5, "pay.new")
    await publish(net[0], 5, "orders")


async def fifo_order_without_a_key(net):
    node = await add_node(net, "billing")
    drop_keys(node)
    node.subscriber("**", hang, order="fifo")
    await publish(net[0], 5, "pay.new")
    await asyncio.sleep(1)
    await publish(net[0], 5, "orders")


async def queued_requests(net):
    node = await add_node(net, "b")
    node.handler("work", hang, concurrency=1)
    await net.converged()
    return [net[0].request_any(b"", handler="work", timeout=300) for _ in range(20)]


async def too_few_members_for_coverage(net):
    receipt = await net[0].broadcast(b"")
    return [receipt.covered(1, timeout=300)]


async def unreachable_seed(net):
    net.partition("a")
    node = net.node("b")
    Worker(node)
    node.shared_map("prices")
    await node.start()


async def group_between_retries(net, durable=None):
    await start(net, "billing", work=fail, durable=durable, retries=50)
    await publish(net[0], 20)


async def plain_group_between_retries(net):
    await group_between_retries(net, durable=False)


async def finished_jobs(net):
    shop = await open_shop(net, 1)
    await shop.publish(5, topic="orders")


async def no_replica(net):
    shop = await open_shop(net, 0)
    shop.web.keep_for("g", topics="orders", replicas="/node/billing")
    await shop.publish(5, topic="orders")


async def full_backlog(net):
    shop = await open_shop(net, 0, call_s=1_000)
    shop.web.keep_for("g", topics="orders", replicas="/node/billing")
    await shop.add(1, node_options={"config": PlumtreeConfig.lan(group_max_messages=20)})
    await shop.publish(60, topic="orders")


async def long_jobs_after_a_crash(net):
    shop = await open_shop(net, 1, call_s=1_000)
    await shop.publish(20, topic="orders", interval_s=0.05)
    shop.crash()
    await shop.add(1)


async def acceptance_without_a_key(net):
    state = await offer_without_keys(net)
    return [state.receipt.accepted_by("g", 300)]


async def joined_replica_beside_one_without_a_key(net):
    shop = await open_shop(net, 1)
    drop_keys(shop.replicas[0].node)
    await shop.publish(5, topic="pay.new")
    await shop.add(1)


# Timers per second in the whole cluster, apart from each node's periodic check. A replica needs 1
# to 1.5, a keeper with pending jobs 4, and a condition that no event reports 2.
MAX_TIMERS = {
    alone: 0.5,
    subscribers_and_map: 1,
    fifo_order_without_a_key: 3,
    queued_requests: 2,
    too_few_members_for_coverage: 3,
    unreachable_seed: 5,
    plain_group_between_retries: 2,
    group_between_retries: 6.5,
    finished_jobs: 2,
    no_replica: 0.5,
    full_backlog: 6.5,
    long_jobs_after_a_crash: 6.5,
    acceptance_without_a_key: 11,
    joined_replica_beside_one_without_a_key: 14,
}


@pytest.mark.parametrize("state", MAX_TIMERS, ids=lambda state: state.__name__)
@virtual
async def test_waiting_nodes_fire_few_timers(state, private, monkeypatch):  # noqa: F811
    fired = []

    def run(handle):
        module = getattr(handle._callback, "__module__", "")
        if not module.startswith(UNCOUNTED_MODULES):
            fired.append(handle._callback)
        asyncio.Handle._run(handle)

    async with cluster(1, policy=private) as net:
        calls = [asyncio.ensure_future(each) for each in await state(net) or ()]
        await asyncio.sleep(SETTLE_S)
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.TimerHandle, "_run", run)
            await asyncio.sleep(MEASURE_S)
        assert all([call.cancel() for call in calls])  # noqa: C419
        names = [name for name, node in net._harness.nodes.items() if node._runtime.state.is_live()]
        for name in names:
            net.crash(name)
    assert -0.5 < len(fired) / MEASURE_S - len(names) <= MAX_TIMERS[state]


@virtual
async def test_refused_jobs_are_offered_rarely_and_soon_after_the_key(private, monkeypatch):  # noqa: F811
    offers, receive = [], Parcels.receive

    def count(self, sender, bundles, *arguments, **options):
        offers.append(bundles)
        return receive(self, sender, bundles, *arguments, **options)

    async with cluster(1, policy=private) as net:
        state = await offer_without_keys(net)
        await asyncio.sleep(12)
        monkeypatch.setattr(Parcels, "receive", count)
        await asyncio.sleep(5 * MAX_REFUSED_PAUSE_S)
        assert 4 <= len(offers) <= 5
        state.restore()
        key_client = inside.delivery(state.worker.node).key_client
        arrived = asyncio.Event()
        on_settled = key_client.on_settled
        key_client.on_settled = lambda *arguments: (on_settled(*arguments), arrived.set())
        await arrived.wait()
        await asyncio.sleep(MAX_REFUSED_PAUSE_S + 0.6)
        assert len(state.worker.handled) == 5


@pytest.mark.parametrize(("call_s", "max_pause_s"), [(0.1, 0.02), (0.6, 0.3)])
@virtual
async def test_keeper_stays_a_witness_and_barely_delays_taken_over_jobs(
    call_s, max_pause_s, monkeypatch
):
    monkeypatch.setattr(witnesses, "ACTIVE_S", 0.3)
    monkeypatch.setattr(witnesses, "MAX_WAIT_S", 0.5)
    started_at = []

    async def before_call(worker, message):
        started_at.append(time.monotonic())
        assert message.redelivered
        assert len(worker.group.replica.witnesses) == 1

    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000, concurrency=1)
        await shop.open()
        await shop.add(1)
        await shop.publish(16, interval_s=0.05)
        shop.crash()
        await net.converged(120)  # the keeper marks the jobs once the replica is declared failed
        shop.call_s, shop.before_call = call_s, before_call
        await shop.add(1)
        await net.converged(120)
    assert shop.missing == []
    assert max(b - a for a, b in pairwise(started_at)) < call_s + max_pause_s
