"""Publishers and default groups with limits so small that a short burst fills them."""

import asyncio
import contextlib
from collections import Counter

from plumtree_quic import PlumtreeConfig, StorageConfig
from plumtree_quic.testing import cluster
from tests.rigs.durable import number_of
from tests.rigs.workers import Losses, Worker

OUTBOX_JOBS = 45
BACKLOG_JOBS = 20


def small_config(outbox_jobs=OUTBOX_JOBS, outbox_bytes=16 << 20, **settings):
    storage = StorageConfig(max_messages=outbox_jobs, max_bytes=4 * outbox_bytes)
    # A longer TTL would let the cache stand in for the outbox.
    defaults = {"group_max_messages": BACKLOG_JOBS, "message_cache_ttl": 5}
    return PlumtreeConfig.lan(**defaults | settings, storage=storage)


def keeper_of(node):
    return node._runtime.queues.job_store


def outbox_jobs(node):
    """Return the number of jobs in a node's outbox that are not declared."""
    keeper = keeper_of(node)
    return keeper.indexer.outbox.pools.count if keeper else 0


def outbox_bytes(node):
    return node.stats().get("outbox_undeclared_bytes", 0)


def waited_s(node):
    return node.stats()["broadcast_wait_groups_ms"] / 1000


def job(number, size=0):
    return (b"%d " % number).ljust(size)


async def burst(publisher, numbers, topic="orders", *, size=0, interval_s=0.01, **options):
    """Publish jobs one by one. The pauses give each its own bundle."""
    for number in numbers:
        await publisher.broadcast(job(number, size), topic, **options)
        await asyncio.sleep(interval_s)


class Services:
    """`done` has the numbers of each group's finished jobs, and `losses` those of all nodes."""

    def __init__(self, net):
        self.net, self.done, self.losses, self.nodes = net, {}, Counter(), []

    def node(self, name, **options):
        delegate = Losses()
        delegate.counts = self.losses
        self.nodes.append(self.net.node(name, delegate=delegate, **options))
        return self.nodes[-1]

    async def start(self, name="web", **options):
        node = self.node(name, **options)
        await node.start()
        return node

    async def worker(self, name="billing#1", topic="orders", call_s=1.0, *, then=None, **options):
        """Start a worker of the group that is named after its identity.

        `then` is awaited with the node and the message, as part of the job.
        """
        group = name.partition("#")[0]
        done = self.done.setdefault(group, [])

        async def work(worker, message):
            await asyncio.sleep(call_s)
            if then is not None:
                await then(worker.node, message)
            done.append(number_of(message))

        worker = Worker(self.node(name), topic, work=work, group=group, **options)
        await worker.node.start()
        await asyncio.sleep(5)
        return worker

    async def finish(self, group, count, timeout_s=1_000):
        """Return a group's finished jobs once there are `count`, and losses have been reported."""
        for _ in range(timeout_s):
            if len(self.done[group]) < count:
                await asyncio.sleep(1)
        await asyncio.sleep(15)
        return self.done[group]


@contextlib.asynccontextmanager
async def services(policy=None, **settings):
    async with cluster(0, config=small_config(**settings), policy=policy) as net:
        running = Services(net)
        try:
            yield running
        finally:
            for node in running.nodes:  # a graceful stop would wait for the unfinished jobs
                if node._runtime.state.loop is not None:
                    net.crash(node)
