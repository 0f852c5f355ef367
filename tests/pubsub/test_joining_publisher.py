"""A node that is joining obeys backpressure, so that it cannot leave with a backlog unsent."""

import asyncio
import time
from random import Random

import pytest

from plumtree_quic import NodeClosed, PlumtreeConfig, TimedOut
from plumtree_quic.node.join import SEED_WAIT_S
from plumtree_quic.proto.flow.window import INITIAL_BYTES
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.downlink import limit_downlink
from tests.rigs.durable import logged
from tests.rigs.lifecycle import fails_unsent
from tests.rigs.private import payloads, policy_text, take_all, virtual

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig()
SIZE = 16_000
PAYLOADS = [Random(index).randbytes(SIZE) for index in range(250)]


async def one_by_one(node, topic, **options):
    for payload in PAYLOADS:
        await node.broadcast(payload, topic, **options)


async def with_timeout(node, topic):
    await one_by_one(node, topic, timeout=30)


async def in_one_call(node, topic, **options):
    await node.broadcast_many(PAYLOADS, topic, **options)


async def concurrently(node, topic, **options):
    await asyncio.gather(*(node.broadcast(payload, topic, **options) for payload in PAYLOADS))


async def after_the_join(node, topic):
    await node.ready()
    await one_by_one(node, topic)


@pytest.mark.parametrize(
    ("publish", "topic"),
    [
        (one_by_one, "data"),
        (one_by_one, "pay.eu"),
        (with_timeout, "data"),
        (in_one_call, "data"),
        (concurrently, "data"),
        (after_the_join, "data"),
    ],
)
@virtual
async def test_short_lived_publisher_waits_for_a_slow_member(tmp_path, caplog, publish, topic):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text("ab"))
    async with cluster(3, config=CONFIG, policy=policy) as net:
        subscriptions = [node.subscribe(topic, order="fifo") for node in net[:2]]
        with limit_downlink("b", 200_000):
            job = net.node("job", policy=policy)
            net.delay(0.01, "job")
            async with job:
                await publish(job, topic)
            for subscription in subscriptions:
                assert payloads(await take_all(subscription, 10)) == PAYLOADS
    assert logged(caplog, "node.unsent") == []


@pytest.mark.parametrize(("member_count", "timeout_s"), [(2, 0), (3, 0), (6, 0), (3, None)])
@virtual
async def test_leaving_node_flushes_its_buffer_to_the_members_that_keep_up(
    caplog, member_count, timeout_s
):
    async with cluster(member_count, config=CONFIG) as net:
        subscription = net[0].subscribe("data", order="fifo")
        with limit_downlink("b", 100_000):
            job = net.node("job")
            net.delay(0.01, "job")
            if timeout_s is None:  # the seed responds late
                asyncio.get_running_loop().call_later(2, net.delay(0.6, "job").heal)
            async with job:
                await one_by_one(job, "data", timeout=timeout_s)
                await job.ready()
            assert payloads(await take_all(subscription, 5)) == PAYLOADS
    assert "reached no other member" not in caplog.text


@virtual
async def test_flow_control_covers_the_members_that_a_node_discovers_as_it_joins():
    async with cluster(2, config=CONFIG) as net, net.node("job") as job:
        await job.wait_for_peers(2)
        receivers = inside.publisher(job).flow.receivers
        await asyncio.sleep(0.001)
        assert len(receivers.refresh_required(inside.now(job))) == 2
        await asyncio.sleep(5)
        async with net.node("newcomer"):
            await job.wait_for_peers(3)
            assert len(receivers.refresh_required(inside.now(job))) == 2


@pytest.mark.parametrize("publish", [one_by_one, in_one_call, concurrently])
@pytest.mark.parametrize("timeout_s", [0, 0.1, 30, None])
@virtual
async def test_calls_are_buffered_until_a_seed_answers(publish, timeout_s):
    async with cluster(1, config=CONFIG) as net:
        subscription = net[0].subscribe("data", order="fifo")
        job = net.node("job")
        partition = net.partition("job")
        async with job:
            await publish(job, "data", timeout=timeout_s)
            assert job.stats()["messages_accepted"] == 0
            partition.heal()
            assert payloads(await take_all(subscription, 10)) == PAYLOADS


@virtual
async def test_only_a_call_beyond_the_first_window_waits_for_unresponsive_seeds():
    async with cluster(1, config=CONFIG) as net:
        job = net.node("job")
        net.partition("job")
        async with fails_unsent(), job:
            started_at = time.monotonic()
            await job.broadcast_many(PAYLOADS[: INITIAL_BYTES // SIZE], "data")
            assert time.monotonic() - started_at < 0.01
            await one_by_one(job, "data")
            waited_s = job.stats()["broadcast_wait_seeds_ms"] / 1000
            assert waited_s == pytest.approx(SEED_WAIT_S, abs=0.1)


@virtual
async def test_node_without_seeds_does_not_wait_for_a_join():
    async with cluster(1, config=CONFIG) as (node,):
        await one_by_one(node, "data")
        assert node.stats()["broadcast_wait_seeds_ms"] == 0


@virtual
async def test_timeout_fails_only_a_call_that_was_not_buffered():
    async with cluster(2, config=CONFIG) as net:
        subscription = net[0].subscribe("data", order="fifo")
        with limit_downlink("b", 200_000):
            job = net.node("job")
            net.delay(0.01, "job")
            async with job:
                await in_one_call(job, "data", timeout=1)
                with pytest.raises(TimedOut, match="buffer stayed full; nothing was sent"):
                    await job.broadcast(b"rejected", "data", timeout=0.1)
                assert payloads(await take_all(subscription, 60)) == PAYLOADS


@pytest.mark.parametrize("has_seed", [False, True])
@virtual
async def test_waiting_call_fails_if_the_node_stops_first(caplog, has_seed):
    async with cluster(2, config=CONFIG) as net:
        job = net.node("job")
        net.delay(0.01, "job")
        if not has_seed:
            net.partition("job")
        with limit_downlink("b", 200_000):
            await job.start()
            call = asyncio.create_task(in_one_call(job, "data"))
            await asyncio.sleep(1)
            await job.shutdown()
            with pytest.raises(NodeClosed):
                await call
    assert logged(caplog, "node.unsent")
