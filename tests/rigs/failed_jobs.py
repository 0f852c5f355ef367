"""Publishers that declare the group "g", and a replica that fails their jobs."""

import contextlib

from plumtree_quic import GiveUp, OutboxFull, PlumtreeConfig, StorageConfig
from plumtree_quic.admin.control_server import ControlServer
from tests.rigs import inside, nodes
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Worker, publish

MIN_MESSAGES = 1_000


@contextlib.asynccontextmanager
async def declaring(pki, state_dir, *, groups=(), max_messages=100_000, declares=True, **options):
    """Run node "a", which keeps "orders" for the replicas "w", and accepts local clients."""
    config = PlumtreeConfig.lan(storage=StorageConfig(enabled=True, max_messages=max_messages))
    node = nodes.node(pki, config=config, state_dir=state_dir, **options)
    if declares:
        node.keep_for("g", topics="orders", replicas="/node/w")
    async with node:
        control = ControlServer(node, state_dir, groups)
        await control.start()
        try:
            yield node
        finally:
            await control.close()


@contextlib.asynccontextmanager
async def broken_replica(pki, *publishers):
    """Run a replica that gives up on every job, until its `work` is set to None."""

    async def give_up(_worker, _message):
        raise GiveUp("card declined")

    node = nodes.node(pki, "w", seeds=[each.address for each in publishers])
    worker = Worker(node, work=give_up, durable=True)
    async with node:
        await node.ready(WAIT_S)
        yield worker


async def fail_jobs(node, count):
    """Publish jobs to a `broken_replica`, and return their IDs once they are listed as failed."""
    await publish(node, count)
    await until(lambda: [each.failed for each in inside.kept_group_stats(node)] == [count])
    return [job.id for job in await node.failed("g")]


async def fill_outbox(node):
    with contextlib.suppress(OutboxFull):
        while True:
            await node.broadcast_many([b""] * 100, "orders")
