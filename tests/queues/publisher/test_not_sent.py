"""A publisher reports the jobs that `enqueue` has not sent."""

import asyncio
import contextlib
import logging

import attrs
import pytest
from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic import (
    HealthStatus,
    MemoryStore,
    NotCovered,
    NotSent,
    PlumtreeConfig,
    Queue,
)
from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status_application import application_lines
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.observe.calls import OTHER
from plumtree_quic.observe.confirmations import MAX_GROUP_NAMES
from plumtree_quic.testing import cluster
from tests.rigs.durable import problems
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

CHARGES = Queue("charges", str, publishers="api", workers="billing")
MAILS = Queue("mails", str, publishers="api", workers="billing", copies=1)
LOCAL = Queue("charges", str, publishers="api", workers="billing", keepers=None)


class Keepers:
    """Keepers that retain their stores across restarts."""

    def __init__(self, net, count):
        self._net = net
        self._stores = [MemoryStore() for _ in range(count)]
        self._nodes = {}

    async def start(self, *numbers):
        for number in numbers:
            keeper = self._net.node(f"keeper#{number}", store=self._stores[number])
            CHARGES.keep(keeper)
            MAILS.keep(keeper)
            await keeper.start()
            self._nodes[number] = keeper

    async def stop(self, *numbers):
        nodes = [self._nodes.pop(number) for number in numbers]
        await asyncio.gather(*(each.leave() for each in nodes))
        await asyncio.gather(*(each.shutdown() for each in nodes))
        await asyncio.sleep(1)


@contextlib.asynccontextmanager
async def shop(keeper_count=3):
    """Yield the keepers and a publisher that is past its startup."""
    async with cluster(0) as net:
        keepers = Keepers(net, keeper_count)
        await keepers.start(*range(keeper_count))
        async with net.node("api") as api:
            await asyncio.sleep(11)
            yield keepers, api


async def send(api, seconds, queue=CHARGES):
    """Enqueue a job every second, and return how many were not sent."""
    count = 0
    for _ in range(seconds):
        try:
            await queue.enqueue(api, "job")
        except NotSent:
            count += 1
        await asyncio.sleep(1)
    return count


async def start_worker(net):
    worker = net.node("billing")

    @LOCAL.worker(worker)
    async def run(_job: str) -> None:
        pass

    await worker.start()
    return worker


def metrics(node, group="charges"):
    """Return a group's jobs that were not sent, and whether it is failing."""
    values = {
        sample.name: sample.value
        for family in text_string_to_metric_families(render(node)[0].decode())
        for sample in family.samples
        if sample.labels == {"group": group}
    }
    return values["plumtree_enqueue_not_sent_total"], values["plumtree_kept_by_failing"]


def levels(caplog):
    records = (each for each in caplog.records if getattr(each, "event", "") == "queue.not_sent")
    return [each.levelname for each in records]


@virtual
async def test_outage_shows_everywhere_and_ends_without_another_job(caplog):
    caplog.set_level(logging.INFO, "plumtree_quic")
    async with shop() as (keepers, api):
        await send(api, 2)
        assert metrics(api) == (0, 0)
        await keepers.stop(1, 2)
        assert await send(api, 82) == 82
        assert await send(api, 1, MAILS) == 0

        assert (metrics(api), metrics(api, "mails")) == ((82, 1), (0, 0))
        assert (
            "group 'charges' had jobs that were not sent, most recently 2 s ago: it needs 2 "
            "running instances of /node/keeper, but this node sees 1; start them"
        ) in api.health().reasons
        assert (api.health().status, api.readiness()) == (HealthStatus.DEGRADED, ())
        lines = [each.plain for each in application_lines(reports.status(api))]
        assert "jobs for group charges: confirmed 2, unconfirmed 0, not sent 82" in lines
        rows = ApplicationRecorder(api, 0.0).view(1.0)["confirmations"]
        assert [(row["name"], row["not_sent"]) for row in rows] == [("charges", 82), ("mails", 0)]
        assert levels(caplog) == ["INFO", "WARNING"]

        await keepers.start(1)
        await asyncio.sleep(2)
        assert metrics(api) == (82, 0)
        assert "not sent" not in problems(api)


@pytest.mark.parametrize("keeper_count", [2, 3])
@virtual
async def test_rolling_restart_of_the_keepers_is_quiet(keeper_count, caplog):
    async with shop(keeper_count) as (keepers, api):
        count = 0
        for number in range(keeper_count):
            await keepers.stop(number)
            count += await send(api, 20)
            assert metrics(api) == (count, 0)
            await keepers.start(number)
            await asyncio.sleep(15)  # no confirmed job separates the two restarts
        assert count == (40 if keeper_count == 2 else 0)
        assert "WARNING" not in levels(caplog)


@virtual
async def test_restart_of_all_keepers_and_a_stopping_publisher_are_quiet(caplog):
    async with shop() as (keepers, api):
        await keepers.stop(0, 1, 2)
        assert await send(api, 20) == 20
        await keepers.start(0, 1, 2)
        await asyncio.sleep(15)
        await api.drain()
        assert await send(api, 40) == 40
        assert metrics(api) == (20, 0)
        assert "WARNING" not in levels(caplog)


@virtual
async def test_full_outbox_of_a_queue_without_keepers_counts_until_a_job_is_confirmed():
    config = PlumtreeConfig.lan()
    config = attrs.evolve(config, storage=attrs.evolve(config.storage, max_messages=20))
    async with cluster(0, config=config) as net, net.node("api") as api:
        with pytest.raises(NotSent):  # noqa: PT012
            for _ in range(2_000):
                await LOCAL.enqueue(api, "job")
        assert await send(api, 35, LOCAL) == 35
        assert metrics(api) == (36, 1)
        assert "not sent, most recently 1 s ago: the outbox has no room" in problems(api)
        await start_worker(net)
        await asyncio.sleep(30)
        await LOCAL.enqueue(api, "job")
        assert metrics(api) == (36, 0)


@virtual
async def test_finished_jobs_take_no_room_on_a_publisher_without_a_store():
    config = PlumtreeConfig.lan()
    config = attrs.evolve(config, storage=attrs.evolve(config.storage, max_messages=20))
    async with cluster(0, config=config) as net, net.node("api") as api:
        await start_worker(net)
        await net.converged()
        assert await send(api, 60, LOCAL) == 0


@virtual
async def test_queue_without_keepers_counts_its_other_outcomes_too():
    async with cluster(0) as net, net.node("api") as api:
        worker = await start_worker(net)
        await net.converged()
        await LOCAL.enqueue(api, "job")
        with net.partition(worker), pytest.raises(NotCovered):
            await LOCAL.enqueue(api, "job", timeout=1)
        (stats,) = ApplicationStatus(api).confirmations()
        assert (stats.confirmed, stats.unconfirmed, stats.not_sent) == (1, 1, 0)


@virtual
async def test_invented_queues_are_bounded_and_expire(caplog):
    caplog.set_level(logging.INFO, "plumtree_quic")
    async with shop(keeper_count=0) as (_, api):
        for _ in range(2):
            for number in range(MAX_GROUP_NAMES + 50):
                queue = Queue(f"q{number}", str, publishers="api", workers="billing")
                with pytest.raises(NotSent):
                    await queue.enqueue(api, "job")
            await asyncio.sleep(31)
        *named, other = ApplicationStatus(api).confirmations()
        assert (len(named), other.name, other.not_sent) == (MAX_GROUP_NAMES, OTHER, 100)
        assert len(levels(caplog)) == 2 * (MAX_GROUP_NAMES + 1)
        assert problems(api)
        await asyncio.sleep(300)
        assert problems(api) == ""
