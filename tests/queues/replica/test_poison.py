"""A message that kills replicas is given up, and no other message is."""

import asyncio
import itertools
from operator import attrgetter

import pytest

from plumtree_quic.messages.groups import Mark, Suspicion
from plumtree_quic.queues.protocol.replica.isolation import DRAIN_S
from plumtree_quic.testing import cluster
from tests.rigs.marks import group_kinds, matrix
from tests.rigs.private import take_all, virtual
from tests.rigs.workers import Worker, publish, sleeps, start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("group_kind")]


@matrix(
    dead_letter=[None, "failed"],
    group_kind=["plain", "default"],
    ci=[(None, "default"), ("failed", "plain")],
    indirect=["group_kind"],
)
@virtual
async def test_only_the_message_that_ran_alone_is_given_up(dead_letter, caplog):
    keeps_its_name = dead_letter is None
    async with cluster(2) as net:
        handled, workers, dead, crashed = [], [], set(), asyncio.Queue()
        letters, numbers = net[0].subscribe("failed"), itertools.count()

        async def work(worker, message):
            await asyncio.sleep(0.5 if message.payload == b"007" else 1.0)
            if message.payload == b"007":
                net.crash(worker.node)
                dead.add(worker)
                crashed.put_nowait(worker.node.id.name)
            if worker in dead:
                await asyncio.Event().wait()  # nothing finishes in a process that has crashed

        async def add(name=None):
            options = {"concurrency": 30, "handled": handled, "dead_letter": dead_letter}
            workers.append(await start(net, name or f"w#{next(numbers)}", work=work, **options))

        for _ in range(3):
            await add()
        sent = await publish(net[0], 30)
        for _ in range(3):
            name = await asyncio.wait_for(crashed.get(), 100.0)
            await asyncio.sleep(0.5)
            await add(name if keeps_its_name else None)
        received = await take_all(letters, 100.0)
        assert crashed.empty()
        assert sorted(set(handled)) == sent[:7] + sent[8:]
        assert sum(each.losses["group_dropped_poison"] for each in workers) == 1
        (record,) = (
            each for each in caplog.records if getattr(each, "event", "") == "group.poison"
        )
        poison = next(m for each in workers for m in each.started if m.payload == b"007")
        assert str(poison.id) in record.getMessage()
        assert [(each.payload, each.headers["dead-letter.error"]) for each in received] == (
            [(b"007", "ReplicaFailed")] if dead_letter else []
        )


@group_kinds("plain", soak=["default"])
@virtual
async def test_partitions_before_a_crash_do_not_count_as_failures():
    async with cluster(3) as net:
        handled = []
        options = {"concurrency": 5, "handled": handled, "work": sleeps(40.0)}
        stays, crashes = await start(net, "w#1", **options), await start(net, "w#2", **options)
        sent = await publish(net[0], 80)
        for _ in range(2):
            await asyncio.sleep(1.0)
            with net.partition(crashes.node):
                await asyncio.sleep(35.0)
            await asyncio.sleep(60.0)
        backlog = stays.group.replica.backlog
        assert backlog.entries
        assert not any(map(backlog.suspicion_of, backlog.entries))
        stays.work = None
        net.crash(crashes.node)
        await asyncio.sleep(100.0)
        assert (sorted(set(handled)), stays.losses["group_dropped_poison"]) == (sent, 0)


@group_kinds("plain", "default", "durable")
@virtual
async def test_poison_of_one_group_spares_the_messages_of_another():
    async with cluster(2) as net:
        billed, mailed, dead, crashed = [], [], set(), asyncio.Queue()
        letters = net[0].subscribe("failed.*")

        async def work(worker, message):
            is_poison = worker.handled is billed and message.payload == b"007"
            await asyncio.sleep(0.3 if is_poison else 1.0)
            if is_poison and worker.node not in dead:
                net.crash(worker.node)
                dead.add(worker.node)
                crashed.put_nowait(worker.node.id.name)
            if worker.node in dead:
                await asyncio.Event().wait()

        async def add(name):
            node = net.node(name)
            # The default key contains the publisher's start time, so the owners would vary.
            options = {
                "work": work,
                "concurrency": 10,
                "key": attrgetter("payload"),
            }
            Worker(node, group="bill", handled=billed, dead_letter="failed.bill", **options)
            Worker(node, group="mail", handled=mailed, dead_letter="failed.mail", **options)
            await node.start()

        for number in range(3):
            await add(f"w#{number}")
        await asyncio.sleep(5.0)
        sent = await publish(net[0], 20)
        for _ in range(3):
            name = await asyncio.wait_for(crashed.get(), 60.0)
            await asyncio.sleep(0.5)
            await add(name)
        received = sorted((each.topic, each.payload) for each in await take_all(letters, 60.0))
        assert received == [("failed.bill", b"007")]
        assert (set(billed), set(mailed)) == (set(sent) - {b"007"}, set(sent))


async def publish_suspect(net, worker):
    """Publish two orders, and let the first finish once the second is marked as a suspect."""
    await publish(net[0], 2)
    await asyncio.sleep(0.1)
    backlog = worker.group.replica.backlog
    *_, entry = backlog.entries
    backlog.mark(Mark(entry.stream, None, Suspicion.SUSPECT), entry.seq, entry.seq)
    worker.gate.set()
    worker.gate.clear()
    await asyncio.sleep(2.0)


@matrix(
    are_calls_stuck=[False, True],
    group_kind=["plain", "default"],
    ci=[(False, "default"), (True, "plain")],
    indirect=["group_kind"],
)
@virtual
async def test_suspect_and_other_groups_wait_for_each_other_within_a_limit(are_calls_stuck, caplog):
    async def wait_for(worker):
        if not are_calls_stuck:
            worker.gate.set()
        await asyncio.sleep(DRAIN_S if are_calls_stuck else 2.0)

    async with cluster(1) as net:
        bill = await start(net, "w", is_open=False)
        mail = Worker(bill.node, "mails", group="mail", is_open=False, concurrency=2)
        await bill.node.ready()
        await publish(net[0], 1, "mails")
        await publish_suspect(net, bill)
        await publish(net[0], 1, "mails")
        await asyncio.sleep(2.0)
        assert (len(bill.started), len(mail.started)) == (1, 1)
        await wait_for(mail)
        assert (len(bill.started), len(mail.started)) == (2, 1)
        await wait_for(bill)
        assert (len(bill.started), len(mail.started)) == (2, 2)
        assert f"runs message {bill.started[1].id} alone" in caplog.text
        bill.gate.set()
        mail.gate.set()


@virtual
async def test_groups_of_a_stopping_node_do_not_wait_for_each_other(group_kind):
    async with cluster(1) as net:
        bill = await start(net, "w", is_open=False)
        mail = Worker(bill.node, "mails", group="mail")
        Worker(bill.node, "exports", group="export", is_open=False)
        await bill.node.ready()
        await publish(net[0], 1, "exports")
        await publish_suspect(net, bill)
        sent = await publish(net[0], 5, "mails")
        bill.gate.set()
        await bill.stop()
        assert (len(bill.handled), mail.handled) == (2, sent)
        assert bill.losses == ({"group_dropped_abandoned": 1} if group_kind == "plain" else {})
