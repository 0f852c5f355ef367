"""The `timeout` of a subscriber."""

import asyncio
import contextlib
import datetime
import functools
import math
import time

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, GiveUp, MemoryStore
from plumtree_quic.api.time_limit import CLEANUP_TIMEOUT_S, with_timeout
from plumtree_quic.concurrency.user_code import name_of
from plumtree_quic.testing import cluster, fake_nodes
from plumtree_quic.typed import TypedTopic
from tests.rigs.private import take_all, virtual
from tests.rigs.workers import Losses


async def hang(message=None):
    await asyncio.Event().wait()


async def swallow(message):
    with contextlib.suppress(asyncio.CancelledError):
        await hang()


async def fail_in_cleanup(message):
    await swallow(message)
    raise ConnectionError


async def hang_in_cleanup(message):
    await swallow(message)
    await hang()


async def hang_in_task_group(message):
    async with asyncio.TaskGroup() as group:
        group.create_task(hang())


async def hang_within_own_timeout(message):
    async with asyncio.timeout(100):
        await hang()


async def give_up_in_cleanup(message):
    await swallow(message)
    raise GiveUp


async def exceed_own_timeout(message):
    async with asyncio.timeout(1):
        await hang()


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"concurrency": 2, "key": lambda _: ""}, {"group": "g", "key": lambda _: ""}],
    ids=["serial", "keyed", "group"],
)
@pytest.mark.parametrize(
    ("work", "durations", "error"),
    [
        (hang, [3, 3], "TimedOut"),
        (swallow, [3, 3], "TimedOut"),
        (fail_in_cleanup, [3, 3], "TimedOut"),
        (hang_in_cleanup, [3 + CLEANUP_TIMEOUT_S] * 2, "TimedOut"),
        (hang_in_task_group, [3, 3], "TimedOut"),
        (hang_within_own_timeout, [3, 3], "TimedOut"),
        (give_up_in_cleanup, [3], "GiveUp"),
        (exceed_own_timeout, [1, 1], "TimeoutError"),
    ],
)
@virtual
async def test_each_attempt_is_canceled_before_the_next_message_runs(
    work, durations, error, options
):
    calls = []

    async def handle(message):
        started_at = time.monotonic()
        try:
            await (work(message) if message.payload == b"bad" else asyncio.sleep(2))
        finally:
            calls.append((message.payload, round(time.monotonic() - started_at)))

    async with cluster(2) as net:
        web, node = net
        letters = web.subscribe("failed")
        node.subscriber("orders", handle, timeout=3, retries=1, dead_letter="failed", **options)
        await net.converged()
        await web.broadcast_many([b"bad", b"good", b"good"], "orders")
        (letter,) = await take_all(letters, 30.0)
        assert letter.headers["dead-letter.error"] == error
        assert calls == [(b"bad", each) for each in durations] + [(b"good", 2)] * 2
        assert node.health().reasons == ()


@virtual
async def test_message_that_times_out_stays_unacknowledged(caplog):
    async with cluster(1) as net:
        store, delegate = MemoryStore(), Losses()
        async with net.node("w", store=store, delegate=delegate) as node:
            node.subscriber("orders", hang, timeout=1, ack="manual", name="jobs", own=True)
            await node.broadcast(b"tea", "orders")
            await asyncio.sleep(2.0)
            assert "within its timeout of 1 s" in caplog.text
            assert "in hang" in caplog.text
        async with net.node("w", store=store) as node:
            (message,) = await take_all(
                node.subscribe("orders", ack="manual", name="jobs", own=True)
            )
        assert (message.payload, delegate.counts) == (b"tea", {})


@pytest.mark.parametrize(
    ("work", "timeout", "reason"),
    [
        (hang, 2, "messages_failed"),
        (hang, 60, "messages_abandoned"),
        (hang_in_cleanup, 8, "messages_abandoned"),
    ],
)
@virtual
async def test_shutdown_and_timeout_report_a_call_once(work, timeout, reason):
    async with cluster(0) as net:
        delegate = Losses()
        async with net.node("w", delegate=delegate) as node:
            node.subscriber("orders", work, timeout=timeout, own=True)
            await node.broadcast(b"", "orders")
            (subscriber,) = node._runtime.subscribers._subscribers
        assert (delegate.counts, subscriber.is_busy) == ({reason: 1}, False)


@virtual
async def test_call_that_times_out_while_its_replica_leaves_goes_to_another():
    handled = []

    async def handle(message):
        handled.append(message.payload)

    async with cluster(1) as net, net.node("w#2") as second:
        async with net.node("w#1") as first:
            first.subscriber("orders", hang, group="g", durable=False, timeout=7)
            await net.converged()
            await net[0].broadcast(b"tea", "orders")
            await asyncio.sleep(0.5)
            second.subscriber("orders", handle, group="g", durable=False)
            await asyncio.sleep(3.0)
        await net.converged()
        assert handled == [b"tea"]


@pytest.fixture(params=[lambda _: fake_nodes(1)[0], AsyncClient, Client])
async def owner(request, tmp_path):
    return request.param(tmp_path)


@pytest.mark.parametrize(
    "timeout", [0, -1, math.nan, True, "5", [5], datetime.timedelta(seconds=5)], ids=repr
)
async def test_invalid_timeout_is_rejected(owner, timeout):
    with pytest.raises(ConfigError, match="timeout"):
        owner.subscriber("orders", hang, timeout=timeout)


@pytest.mark.parametrize("topic", ["orders", TypedTopic("orders", int)], ids=["plain", "typed"])
async def test_def_cannot_have_a_timeout(owner, topic):
    with pytest.raises(ConfigError, match="requires an `async def`"):
        owner.subscriber(topic, timeout=5)(lambda value: None)


async def test_infinity_means_no_timeout():
    (node,), handled = fake_nodes(1), []
    node.subscriber("orders", handled.append, timeout=math.inf, own=True)
    await node.broadcast(b"", "orders")
    assert len(handled) == 1


def test_spans_keep_the_name_of_the_function():
    assert name_of(with_timeout(functools.partial(hang), 1.0)) == name_of(hang)
