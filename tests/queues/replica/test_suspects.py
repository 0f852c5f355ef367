"""The search for a poison message delays other jobs by two minutes at most, and still succeeds."""

import asyncio
import itertools
import time

import pytest

from plumtree_quic import MemoryStore
from plumtree_quic.messages.groups import Mark, Suspicion
from plumtree_quic.queues.protocol.replica.isolation import MAX_PAUSE_S
from plumtree_quic.testing import cluster
from tests.rigs.marks import group_kinds, matrix
from tests.rigs.private import payloads, quiet_config, take_all, virtual
from tests.rigs.workers import Worker

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("group_kind")]

MAX_DELAY_S = 120


class Plant:
    """Replicas of two groups. A job's payload is "NAME SECONDS", and "poison" ends in a crash.

    Attributes:
        waits: the seconds from the publication of each job to its first call.
    """

    def __init__(self, net, **options):
        self.net = net
        self.publisher = net[0]
        self.options = {"concurrency": 20, "dead_letter": "failed"} | options
        self.letters = net[0].subscribe("failed")
        self.handled = []
        self.published_at = {}
        self.waits = {}
        self.crashed = []
        self.names = itertools.count()

    async def add(self):
        node = self.net.node(f"w#{next(self.names)}")
        options = {"work": self._work, "handled": self.handled} | self.options
        worker = Worker(node, "orders", group="bill", **options)
        Worker(node, "mails", group="mail", **options)
        await node.start()
        await node.ready(120)
        return worker

    async def _work(self, worker, message):
        name, seconds = message.payload.split()
        self.waits.setdefault(name, time.monotonic() - self.published_at[name])
        await asyncio.sleep(float(seconds))
        if name == b"poison" and worker.node not in self.crashed:
            self.crash(worker)
        if worker.node in self.crashed:
            await asyncio.Event().wait()

    def crash(self, worker):
        self.crashed.append(worker.node)
        self.net.crash(worker.node)

    async def publish(self, name, seconds, topic="orders"):
        self.published_at[name.encode()] = time.monotonic()
        await self.publisher.broadcast(f"{name} {seconds}".encode(), topic)

    async def publish_suspects(self, worker, jobs):
        """Publish jobs that a replica regards as suspects as soon as they arrive."""
        backlog = worker.group.replica.backlog
        add = backlog.add

        def add_suspects(parcel, now):
            backlog.mark(Mark(parcel.stream, None, Suspicion.SUSPECT), parcel.first, parcel.last)
            return add(parcel, now)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(backlog), "add", lambda _, *arguments: add_suspects(*arguments))
            for name, seconds in jobs.items():
                await self.publish(name, seconds)
            await asyncio.sleep(1)


@matrix(
    topic=["orders", "mails"],
    suspects=[(15, 20), (2, 1_000)],
    group_kind=["plain", "default"],
    ci=[
        ("orders", (15, 20), "plain"),
        ("mails", (15, 20), "default"),
        ("orders", (2, 1_000), "default"),
        ("mails", (2, 1_000), "plain"),
    ],
    indirect=["group_kind"],
)
@virtual
async def test_suspects_delay_other_jobs_within_the_limit(suspects, topic):
    count, seconds = suspects
    async with cluster(1, config=quiet_config()) as net:
        plant = Plant(net, concurrency=4)
        worker = await plant.add()
        await plant.publish_suspects(worker, {f"suspect{n}": seconds for n in range(count)})
        for number in range(60):
            await plant.publish(f"job{number}", 0.5, topic)
            await asyncio.sleep(5)
        await asyncio.sleep(MAX_DELAY_S)
        assert max(plant.waits[b"job%d" % number] for number in range(60)) < MAX_DELAY_S
        assert len(plant.waits) == 60 + count


@virtual
async def test_job_waits_for_one_pause_however_many_suspects_are_queued_before_it():
    async with cluster(1, config=quiet_config()) as net:
        plant = Plant(net)
        worker = await plant.add()
        for number in range(10):
            await plant.publish_suspects(worker, {f"suspect{number}": 20})
            await plant.publish(f"job{number}", 20)
            await asyncio.sleep(0.1)
        await asyncio.sleep(MAX_DELAY_S - 15)
        assert all(b"job%d" % number in plant.waits for number in range(10))


@group_kinds("durable")
@virtual
async def test_keeper_blames_a_suspect_only_if_it_ran_alone():
    async with cluster(1, config=quiet_config()) as net:
        plant = Plant(net)
        plant.publisher = net.node("web", store=MemoryStore(retention_s=3_600))
        await plant.publisher.start()
        for _ in range(2):
            worker = await plant.add()
            if not plant.crashed:
                await plant.publish("suspect", 1_000)
            await asyncio.sleep(5)
            plant.crash(worker)
            await asyncio.sleep(60)  # until it is declared failed
        worker = await plant.add()
        await asyncio.sleep(5)
        await plant.publish("other", 1_000, "mails")
        await asyncio.sleep(MAX_PAUSE_S + 5)
        assert 0.9 * MAX_PAUSE_S < plant.waits[b"other"] < MAX_DELAY_S
        plant.crash(worker)
        await plant.add()
        assert await take_all(plant.letters, 5) == []


@matrix(
    company=["none", "earlier", "later", "later and finished"],
    topic=["orders", "mails"],
    group_kind=["plain", "default"],
    ci=[
        ("none", "orders", "plain"),
        ("earlier", "mails", "plain"),
        ("earlier", "orders", "default"),
        ("later", "orders", "plain"),
        ("later", "mails", "default"),
        ("later and finished", "mails", "plain"),
    ],
    indirect=["group_kind"],
)
@virtual
async def test_suspect_is_announced_as_alone_only_while_it_is(company, topic):
    async with cluster(1, config=quiet_config()) as net:
        plant = Plant(net)
        worker = await plant.add()
        if company == "earlier":
            await plant.publish("other", 1_000, topic)
            await asyncio.sleep(1)
        await plant.publish_suspects(worker, {"suspect": 1_000})
        if company.startswith("later"):
            await plant.publish("other", 1 if "finished" in company else 1_000, topic)
        await asyncio.sleep(MAX_DELAY_S)
        assert len(plant.waits) == 1 + (company != "none")
        await plant.add()
        plant.crash(worker)
        letters = await take_all(plant.letters, 60)
        is_alone = company in ("none", "later and finished")
        assert payloads(letters) == ([b"suspect 1000"] if is_alone else [])


@matrix(
    concurrency=[1, 20],
    group_kind=["plain", "default"],
    ci=[(1, "plain"), (20, "default")],
    indirect=["group_kind"],
)
@virtual
async def test_poison_that_outlasts_a_pause_is_found_among_long_jobs(concurrency):
    async with cluster(1, config=quiet_config()) as net:
        plant = Plant(net, concurrency=concurrency)
        await plant.add()
        await plant.add()
        await plant.publish("poison", 1.5 * MAX_PAUSE_S)
        for number in range(3):
            await plant.publish(f"long{number}", 2 * MAX_PAUSE_S)
        replaced_count = 0
        for number in range(150):
            await plant.publish(f"job{number}", 0.1, "mails")
            await asyncio.sleep(20)
            if len(plant.crashed) > replaced_count:
                replaced_count += 1
                await plant.add()
            if plant.letters.pending:
                break
        assert payloads(await take_all(plant.letters)) == [b"poison 150.0"]
        assert len(plant.crashed) <= 5


@group_kinds("plain", soak=["default"])
@virtual
async def test_poison_that_outlasts_a_pause_is_found_under_steady_load():
    async with cluster(1, config=quiet_config()) as net:
        plant = Plant(net)
        workers = [await plant.add(), await plant.add()]
        await plant.publish("poison", 1.3 * MAX_PAUSE_S)
        for number in range(400):
            await plant.publish(f"job{number}", 45)
            await asyncio.sleep(3)
            if plant.letters.pending or len(plant.crashed) > 4:
                break
            if len(workers) - len(plant.crashed) < 2:
                workers.append(await plant.add())
        assert payloads(await take_all(plant.letters)) == [b"poison 130.0"]
