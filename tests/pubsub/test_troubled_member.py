"""A troubled member, combined with shutdown, private topics and large messages. Virtual time."""

import asyncio
import time
from random import Random

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.sim.network import LinkEnd
from plumtree_quic.testing import cluster
from tests.rigs.private import policy_text, take_all, virtual

pytestmark = pytest.mark.slow

RATE = 32


async def publish(node, topic, seconds, rate=RATE, size=32_000):
    """Publish at a fixed rate, and return how far the publisher fell behind at most."""
    payload = Random(1).randbytes(size)
    started_at = time.monotonic()
    behind_s = 0.0
    for index in range(1, seconds * rate + 1):
        due_at = started_at + index / rate
        await asyncio.sleep(due_at - time.monotonic())
        await node.broadcast(payload, topic)
        behind_s = max(behind_s, time.monotonic() - due_at)
    return behind_s


def slow_down(node, monkeypatch):
    """Limit the three links to `node`, so that together they carry a quarter of the traffic."""
    bandwidths = {node.id: RATE * 32_000 / 12}
    monkeypatch.setattr(LinkEnd, "bandwidth", property(lambda end: bandwidths.get(end.peer)))


@pytest.mark.parametrize("topic", ["prices", "pay.eu"])
@pytest.mark.parametrize("outage_s", [3, 10])
@virtual
async def test_member_catches_up_if_the_publisher_shuts_down_meanwhile(tmp_path, topic, outage_s):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text("abcd"))
    async with cluster(4, config=PlumtreeConfig(), policy=policy) as net:
        publisher, *_, troubled = net
        messages = troubled.subscribe(topic)
        # Another topic, so that the member does not have the key yet.
        await publish(publisher, "warm-up", 4)
        asyncio.get_running_loop().call_later(outage_s, net.partition(troubled).heal)
        behind_s = await publish(publisher, topic, 2)
        started_at = time.monotonic()
        await publisher.leave()
        await publisher.shutdown()
        assert time.monotonic() - started_at < min(outage_s, 5)
        assert len(await take_all(messages, 20)) == 2 * RATE
        assert behind_s < 0.01


@pytest.mark.parametrize("readers", ["abcd", "d"])
@virtual
async def test_slow_reader_gets_a_key_that_is_behind_its_backlog(tmp_path, monkeypatch, readers):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text(readers))
    async with cluster(4, config=PlumtreeConfig(), policy=policy) as net:
        publisher, *_, troubled = net
        messages = troubled.subscribe("pay.*")
        await publish(publisher, "warm-up", 4)
        slow_down(troubled, monkeypatch)
        started_at = time.monotonic()
        await publish(publisher, "pay.eu", 3)
        await publisher.broadcast(b"last", "pay.us")
        await publisher.leave()
        await publisher.shutdown()
        # 3 s to publish, and at most 5 s to flush and 2.5 s to announce the leave.
        assert time.monotonic() - started_at < 11
        assert len(await take_all(messages, 40)) == 3 * RATE + 1


@pytest.mark.parametrize(("shutdown_timeout", "min_fraction"), [(10, 0.8), (60, 1)])
@virtual
async def test_shutdown_waits_for_a_slow_member_because_the_others_may_leave_next(
    monkeypatch, shutdown_timeout, min_fraction
):
    """The default timeout is too short for the whole backlog, but the wait still saves messages."""
    async with cluster(4, config=PlumtreeConfig(shutdown_timeout=shutdown_timeout)) as net:
        publisher, *others, troubled = net
        messages = troubled.subscribe("prices")
        await publish(publisher, "warm-up", 4)
        slow_down(troubled, monkeypatch)
        await publish(publisher, "prices", 3)
        for node in (publisher, *others):
            await node.leave()
            await node.shutdown()
        assert len(await take_all(messages)) >= min_fraction * 3 * RATE


@virtual
async def test_publisher_keeps_its_rate_while_a_member_loses_packets():
    async with cluster(4, config=PlumtreeConfig()) as net:
        publisher, *_, troubled = net
        messages = troubled.subscribe("prices")
        await publish(publisher, "warm-up", 4)
        with net.lose(0.6, troubled):
            assert await publish(publisher, "prices", 2) < 0.01
        assert await publish(publisher, "prices", 3) < 0.01
        assert len(await take_all(messages, 10)) == 5 * RATE


@virtual
async def test_silent_member_delays_large_messages_by_one_timeout():
    async with cluster(4, config=PlumtreeConfig(max_message_size=1 << 20)) as net:
        publisher, *_, troubled = net
        messages = troubled.subscribe("files")
        await publish(publisher, "warm-up", 4, rate=4, size=100_000)
        with net.partition(troubled):
            assert await publish(publisher, "files", 4, rate=4, size=100_000) < 0.6
        assert len(await take_all(messages, 10)) == 16


@virtual
async def test_publisher_keeps_its_rate_while_half_of_the_cluster_is_down():
    async with cluster(4, config=PlumtreeConfig()) as net:
        publisher, reader, *others = net
        messages = reader.subscribe("prices")
        await publish(publisher, "warm-up", 4)
        for node in others:
            net.crash(node)
        assert await publish(publisher, "prices", 10) < 0.05
        assert len(await take_all(messages, 0.05)) == 10 * RATE


@virtual
async def test_burst_on_a_healthy_link_does_not_wait_for_the_next_batch_of_ihaves():
    async with cluster(4, config=PlumtreeConfig()) as net:
        publisher, *readers = net
        subscriptions = [reader.subscribe("burst") for reader in readers]
        await publish(publisher, "warm-up", 4)
        for _ in range(15):
            await publisher.broadcast(Random(1).randbytes(32_000), "burst")
        await asyncio.sleep(0.02)
        assert publisher.stats()["congested"] > 0
        assert [each.pending for each in subscriptions] == [15] * 3
