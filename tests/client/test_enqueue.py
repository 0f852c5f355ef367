"""`Queue.enqueue` through each kind of node and client."""

import asyncio
import contextlib
import math
import os

import pytest

from plumtree_quic import (
    AsyncClient,
    Client,
    ConfigError,
    MemoryStore,
    MessageTooLarge,
    NotAllowed,
    NotCovered,
    NotSent,
    Queue,
)
from plumtree_quic.admin import client_sessions, permissions
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.api.queue_jobs import Job
from plumtree_quic.client.transport import connection
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.pubsub.receipt import Receipt
from plumtree_quic.queues.enqueuer import Enqueuer
from tests.rigs import nodes
from tests.rigs.clients import output_of, read, serving
from tests.rigs.failed_jobs import declaring
from tests.rigs.other_user import GROUP
from tests.rigs.waiting import WAIT_S, until

ORDERS = Queue("orders", str, publishers="a", workers="w", copies=1, group="g")
LOCAL = Queue("orders", str, publishers="a", workers="w", keepers=None, group="g")


@pytest.fixture(autouse=True)
def _independent_of_real_time(monkeypatch):
    """Calls wait for keepers as on a new node, and clients wait for their node's own timeout."""
    monkeypatch.setattr("plumtree_quic.queues.enqueuer.MEMBER_LIST_TIMEOUT_S", math.inf)
    monkeypatch.setattr(connection, "_TIMEOUT_GRACE_S", WAIT_S)


@pytest.fixture
def enqueue(publisher):
    """Return an awaitable `Queue.enqueue` for each kind of publisher."""

    async def call(queue, job, **options):
        options.setdefault("timeout", WAIT_S)
        if type(publisher).__name__ == "InThread":
            return await asyncio.to_thread(queue.enqueue, publisher.blocking, job, **options)
        return await queue.enqueue(publisher, job, **options)

    return call


@contextlib.asynccontextmanager
async def keeper_of(pki, publisher):
    keeper = nodes.node(pki, "keeper", store=MemoryStore())
    ORDERS.keep(keeper)
    async with keeper:
        await nodes.joined(publisher, keeper)
        yield keeper


async def test_replay_headers_are_dropped(pki, node, enqueue):
    jobs = node.subscribe("orders", own=True)
    async with keeper_of(pki, node):
        await enqueue(ORDERS, "job", headers={"replay.id": "7", "replay.group": "h", "shop": "a"})
    assert (await read(jobs)).headers == {"shop": "a"}


async def test_node_drops_the_replay_headers_that_an_older_client_sends(pki, node, tmp_path):
    job = Job(ORDERS._route, b"1", None, 0)
    job.headers = {"replay.id": "7", "shop": "a"}
    jobs = node.subscribe("orders", own=True)
    async with keeper_of(pki, node), AsyncClient(tmp_path) as client:
        await client._enqueue(job, WAIT_S)
    assert (await read(jobs)).headers == {"shop": "a"}


async def test_each_outcome_reaches_the_caller(pki, node, enqueue, monkeypatch):
    with pytest.raises(NotSent):
        await enqueue(ORDERS, "no keeper", timeout=0.05)
    assert [each.not_sent for each in ApplicationStatus(node).confirmations()] == [1]
    with pytest.raises(NotAllowed, match="this node is /node/a"):
        await enqueue(Queue("orders", str, publishers="b", workers="w"), "stranger")
    with pytest.raises(MessageTooLarge):
        await enqueue(ORDERS, "x" * node.config.max_message_size)
    with pytest.raises(ConfigError, match="a retry adds its own"):
        await enqueue(ORDERS, "headers", headers={"a": "x" * 1_000})
    early = asyncio.create_task(enqueue(ORDERS, "early", delay=3_600, headers={"tenant": "a"}))
    async with keeper_of(pki, node) as keeper:
        job_id = await early
        assert [each.id for each in await keeper.pending("g")] == [job_id]
        (job,) = await keeper.read_jobs("g", [job_id])
        assert (job.payload, set(job.headers)) == (b'"early"', {"tenant", DUE_HEADER})

        async def time_out(*_arguments, **_options):
            raise NotCovered("nobody has answered", (keeper.id,))

        monkeypatch.setattr(Receipt, "kept_by", time_out)
        with pytest.raises(NotCovered) as caught:
            await enqueue(ORDERS, "unknown")
        assert caught.value.missing == (keeper.id,)


async def test_node_declares_a_queue_without_keepers(node, enqueue):
    job_id = await enqueue(LOCAL, "tea")
    assert [each.id for each in await node.pending("g")] == [job_id]
    await node.cancel_pending("g")


async def test_client_without_a_node_has_not_sent_the_job(tmp_path):
    async with AsyncClient(tmp_path) as client:
        with pytest.raises(NotSent, match="cannot reach a node"):
            await ORDERS.enqueue(client, "tea", timeout=0.01)
    with Client(tmp_path) as client, pytest.raises(NotSent, match="cannot reach a node"):
        ORDERS.enqueue(client, "tea", timeout=0.01)


async def test_client_cannot_be_a_worker_or_a_keeper(tmp_path):
    with Client(tmp_path) as client:
        for role in (ORDERS.worker, ORDERS.keep):
            with pytest.raises(ConfigError, match="a Node or BlockingNode"):
                role(client)


async def test_lost_connection_leaves_the_outcome_unknown(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with serving(pki, tmp_path):
            await client.members()
            call = asyncio.create_task(ORDERS.enqueue(client, "tea", timeout=None))
            await asyncio.sleep(0)
            await client.members()
        with pytest.raises(NotCovered, match="may have been sent"):
            await call


async def test_only_the_calls_that_reached_a_stalled_node_are_unknown(pki, tmp_path, monkeypatch):
    started = []

    async def stall(_enqueuer, job, *_arguments, **_options):
        started.append(job.payload)
        await asyncio.Event().wait()

    monkeypatch.setattr(client_sessions, "MAX_CALLS", 16)
    monkeypatch.setattr(Enqueuer, "enqueue", stall)
    async with serving(pki, tmp_path), AsyncClient(tmp_path) as client:
        await client.members()
        monkeypatch.setattr(connection, "_TIMEOUT_GRACE_S", 0.01)
        calls = [asyncio.create_task(ORDERS.enqueue(client, "a", timeout=None)) for _ in range(7)]
        await until(lambda: len(started) == 7)
        with pytest.raises(NotCovered, match="may have been sent"):
            await ORDERS.enqueue(client, "b", timeout=0)
        calls.append(asyncio.create_task(ORDERS.enqueue(client, "a", timeout=None)))
        await until(lambda: started.count(b'"a"') == 8)
        with pytest.raises(NotSent, match="busy or not responding"):
            await ORDERS.enqueue(client, "c", timeout=0)
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await client.members()
    assert b'"c"' not in started


async def test_unsent_job_moves_from_a_leaving_node_to_its_successor(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with nodes.node(pki) as node:
            control = ControlServer(node, tmp_path)
            await control.start()
            await client.members()
            call = asyncio.create_task(ORDERS.enqueue(client, "tea", timeout=None))
            await until(lambda: node._runtime.enqueuer()._queues)
            control.leave_asked.set()
        await until(lambda: any(each.is_leaving for each in client._connection.io.sockets))
        await control.close()
        async with serving(pki, tmp_path) as node, keeper_of(pki, node) as keeper:
            job_id = await call
            assert [each.id for each in await keeper.pending("g")] == [job_id]


async def test_malformed_calls_fail_and_keep_the_connection(node, tmp_path):
    valid = {"op": "enqueue", "topic": "orders", "publishers": ["a"], "workers": "w"}
    valid |= {"keepers": "keeper"}
    async with AsyncClient(tmp_path) as client:
        await client.members()
        call = client._connection.call
        for name in ("topic", "group", "publishers", "workers", "keepers", "copies", "due"):
            for value in ([], "", True):
                with pytest.raises(ConfigError):
                    await call(valid | {name: value}, b"", WAIT_S)
        for change in ({"due": 10**14}, {"due": 10**400}, {"headers": {DUE_HEADER: "1"}}):
            with pytest.raises(ConfigError):
                await call(valid | change, b"", WAIT_S)
    assert node.stats()["messages_accepted"] == 0


@pytest.mark.parametrize(
    ("granted", "declares", "text"),
    [
        ("publish", True, ""),
        ("publish", False, "only the node's own user may declare"),
        ("subscribe,request,operate", True, "'publish' permission"),
    ],
)
async def test_guest_may_enqueue_but_not_declare(
    pki, tmp_path, monkeypatch, granted, declares, text
):
    user = permissions.PeerUser(os.geteuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: user)
    async with (
        declaring(pki, tmp_path, groups=[f"{GROUP}={granted}"], declares=declares) as node,
        AsyncClient(tmp_path) as client,
    ):
        with pytest.raises(NotAllowed, match=text) if text else contextlib.nullcontext():
            await LOCAL.enqueue(client, "tea", timeout=WAIT_S)
        assert node.stats()["messages_accepted"] == (not text)


@pytest.mark.slow
async def test_blocking_client_does_not_import_asyncio(node, tmp_path):
    script = """
import sys
from plumtree_quic import Client, Queue

queue = Queue("orders", str, publishers="a", workers="w", keepers=None)
queue.enqueue(Client(sys.argv[1]), "tea", timeout=60)
print("asyncio" in sys.modules)
"""
    assert (await output_of(script, tmp_path)).strip() == "False"
    await node.cancel_pending("orders")
