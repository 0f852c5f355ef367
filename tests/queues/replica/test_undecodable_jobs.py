"""With `retry_for`, a job that a worker cannot decode is retried like one that has failed."""

import asyncio
import dataclasses
from typing import Literal

import pytest

from plumtree_quic import Queue
from plumtree_quic.testing import cluster
from tests.rigs.durable import logged
from tests.rigs.instances import stop
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@dataclasses.dataclass
class OldNotice:
    channel: Literal["mail"]


@dataclasses.dataclass
class NewNotice:
    channel: Literal["mail", "sms"]


OLD = Queue("notices", OldNotice, publishers="api", workers="sender", keepers=None)
NEW = Queue("notices", NewNotice, publishers="api", workers="sender", keepers=None)


async def start_worker(net, name, queue, ran, **options):
    async def send(notice):
        ran.append(notice)
        await asyncio.sleep(1)

    node = net.node(f"sender#{name}")
    queue.worker(node, **options)(send)
    await node.start()
    await node.ready(30)
    return node


async def enqueue(net, count):
    api = net.node("api")
    await api.start()
    await asyncio.sleep(3)
    for _ in range(count):
        await NEW.enqueue(api, NewNotice("sms"))
    return api


@virtual
async def test_new_worker_runs_the_jobs_that_an_old_one_cannot_decode():
    ran = []
    async with cluster(0) as net:
        old = await start_worker(net, "old", OLD, ran, retry_for=3_600)
        await start_worker(net, "new", NEW, ran, retry_for=3_600)
        api = await enqueue(net, 20)
        await asyncio.sleep(30)
        assert (len(ran), await api.failed("notices")) == (20, [])
        assert not old.health().reasons


@virtual
async def test_stopping_worker_leaves_such_a_job_to_its_successor():
    ran = []
    async with cluster(0) as net:
        old = await start_worker(net, "old", OLD, ran, retry_for=3_600)
        api = await enqueue(net, 0)
        await NEW.enqueue(api, NewNotice("mail"))
        await NEW.enqueue(api, NewNotice("sms"))
        await stop(old)
        await start_worker(net, "new", NEW, ran, retry_for=3_600)
        await asyncio.sleep(10)
        assert [each.channel for each in ran] == ["mail", "sms"]


@virtual
async def test_job_that_nobody_can_decode_is_listed_at_the_deadline(caplog):
    async with cluster(0) as net:
        old = await start_worker(net, "old", OLD, [], retry_for=300)
        api = await enqueue(net, 0)
        for _ in range(6):
            await NEW.enqueue(api, NewNotice("sms"))
            await asyncio.sleep(15)
        await asyncio.sleep(200)
        assert await api.failed("notices") == []
        assert not old.health().reasons
        assert 1 <= len(logged(caplog, "payload.invalid")) <= 6
        assert not logged(caplog, "subscriber.retry")
        await asyncio.sleep(100)
        assert len(await api.failed("notices")) == 6


@virtual
async def test_retries_do_not_apply_to_such_a_job():
    async with cluster(0) as net:
        await start_worker(net, "old", OLD, [], retries=10)
        api = await enqueue(net, 1)
        await asyncio.sleep(2)
        assert len(await api.failed("notices")) == 1
