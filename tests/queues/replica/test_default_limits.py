"""Default groups where their publisher's outbox cannot help: it must not make things worse."""

import asyncio
from collections import Counter

import pytest

from plumtree_quic import PlumtreeConfig, StorageConfig
from plumtree_quic.ids import member_key
from plumtree_quic.testing import cluster
from tests.rigs.marks import matrix
from tests.rigs.private import virtual
from tests.rigs.workers import Losses, one_key, publish, sleeps, start


class NoDirectPath:
    """Drops the packets between the publisher and the workers."""

    def path(self, source, target):
        return (1.0, 0.0) if {source[0], target[0]} == {"p", "w"} else (0.0, 0.0)


def one_of_seven_keys(message):
    return str(message.seq % 7)


async def start_publisher(net, config=None):
    delegate = Losses()
    node = net.node("p", delegate=delegate, config=config)
    await node.start()
    await asyncio.sleep(5)
    return node, delegate.counts


@pytest.mark.slow
@virtual
async def test_group_behind_a_relay_works_like_a_plain_one(caplog):
    async with cluster(0) as net:
        faults, cut = net._harness.faults, NoDirectPath()
        faults._active = (*faults._active, cut)
        await net.node("hub").start()
        handled = []
        worker = await start(net, "w#1", handled=handled)
        web, losses = await start_publisher(net)
        payloads = await publish(web, 5)
        await asyncio.sleep(60)
        assert not [each for each in web.health().reasons if "group" in each]
        assert "cannot connect to any replica of group 'g'" in caplog.text
        assert not worker.group.is_kept_by_publisher(
            (member_key(web.id), web._runtime.state.driver().epoch)
        )
        await worker.stop()
        await start(net, "w#2", handled=handled)
        faults.remove(cut)
        await asyncio.sleep(90)
        await web.__aexit__(None, None, None)
        assert (sorted(handled), +losses) == (payloads, {})


@pytest.mark.slow
@matrix(count=[98, 110], key=[None, one_of_seven_keys], ci=[(98, None), (110, one_of_seven_keys)])
@virtual
async def test_jobs_that_fit_in_the_backlog_and_outbox_run_without_a_wait(count, key):
    """The only worker publishes them, so it evicts instead of waiting."""
    config = PlumtreeConfig.lan(group_max_messages=100, storage=StorageConfig(max_messages=30))
    async with cluster(0, config=config) as net:
        worker = await start(net, "w", work=sleeps(0.5), key=key)
        for number in range(count):
            await publish(worker.node, 1, first=number)
            await asyncio.sleep(0.005)
        # From here on, jobs arrive about as fast as they finish.
        for number in range(count, count + 100):
            await asyncio.sleep(0.55)
            await publish(worker.node, 1, first=number)
        await asyncio.sleep(90)
        assert (Counter(worker.handled).most_common(1)[0][1], +worker.losses) == (1, {})
        assert len(worker.handled) == count + 100


@pytest.mark.slow
@virtual
async def test_one_hung_key_makes_its_publisher_wait_only_once():
    async def hang_on_bad(worker, message):
        if message.payload == b"bad":
            await asyncio.Event().wait()

    async def publish_elsewhere(node):
        while True:
            await node.broadcast(b"other", "orders")
            await asyncio.sleep(2)

    config = PlumtreeConfig.lan(storage=StorageConfig(max_messages=20))
    async with cluster(1, config=config) as net:
        options = {"key": lambda message: message.payload, "concurrency": 5}
        worker = await start(net, "w", work=hang_on_bad, **options)
        web, _ = await start_publisher(net)
        other = asyncio.create_task(publish_elsewhere(net[0]))
        wait_count = 0
        for payload in [b"bad"] * 25 + [b"good", b"bad"] * 50:
            call = asyncio.ensure_future(web.broadcast(payload, "orders", timeout=40))
            wait_count += not (await asyncio.wait([call], timeout=1))[0]
            await call
            await asyncio.sleep(0.3)
        other.cancel()
        assert (wait_count, worker.handled.count(b"good")) == (1, 50)
        net.crash(worker.node)


@pytest.mark.parametrize("worker_count", [1, 2])
@pytest.mark.parametrize("key", [None, one_key])
@pytest.mark.slow
@virtual
async def test_bundles_with_more_jobs_than_the_backlog_run_whole(worker_count, key):
    async with cluster(0, config=PlumtreeConfig.lan(group_max_messages=20)) as net:
        handled = []
        options = {"handled": handled, "work": sleeps(0.01), "key": key}
        workers = [await start(net, f"w#{each}", **options) for each in range(worker_count)]
        web, losses = await start_publisher(net)
        payloads = []
        for first in (0, 70, 140):
            payloads += await publish(web, 70, first=first)
            await asyncio.sleep(0.05)
        await asyncio.sleep(20)
        assert (handled if key else sorted(handled)) == payloads
        assert not any([losses, *(each.losses for each in workers)])
