"""What `Queue.enqueue` makes of a job, its headers and its delay."""

import asyncio
import datetime
import math

import pytest

from plumtree_quic import GiveUp, Message, Queue
from plumtree_quic.testing import cluster
from tests.rigs.private import virtual


class Recorder:
    """Stands in for a node, and returns the job that it would send."""

    def _enqueue(self, job, timeout_s):
        return job


def job_of(kind, value, **options):
    return Queue("jobs", kind, publishers="a", workers="w").enqueue(Recorder(), value, **options)


@pytest.mark.parametrize("delay", [-1, -math.inf, datetime.timedelta(days=-30)])
def test_negative_delay_means_now(delay):
    assert job_of(int, 1, delay=delay).due_ms == 0


def test_only_the_replay_headers_are_dropped():
    others = {"replay": "a", "replayed.by": "b", "my.replay.id": "c", "dead-letter.id": "d"}
    headers = others | {"replay.id": "7", "replay.count": "1", "replay.group": "g"}
    assert job_of(int, 1, headers=headers).headers == others
    assert "replay.id" in headers


@virtual
async def test_follow_up_of_a_retried_job_has_its_own_idempotency_key():
    queue = Queue("steps", int, publishers="a", workers="a", keepers=None)
    seen = []
    async with cluster(0) as net:
        node = net.node("a")

        @queue.worker(node)
        async def step(number: int, message: Message) -> None:
            seen.append(message.headers)
            if len(seen) == 1:
                raise GiveUp("the database is down")
            if number:
                await queue.enqueue(node, number - 1, headers=message.headers)

        await node.start()
        first_id = await queue.enqueue(node, 1, headers={"shop": "a"})
        await asyncio.sleep(5)
        assert await node.retry_failed("steps") == 1
        await asyncio.sleep(5)
    _, retry, follow_up = seen
    assert retry["replay.id"] == str(first_id)
    assert follow_up == {"shop": "a"}
