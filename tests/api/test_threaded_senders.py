"""Queues and typed senders, called outside the event loop of their `Node` or `AsyncClient`."""

import asyncio
import math
from unittest import mock

import httpx2
import pytest
from fastapi import BackgroundTasks, FastAPI

from plumtree_quic import (
    AsyncClient,
    LocalProtocolError,
    Node,
    NodeClosed,
    NotCovered,
    NotSent,
    Queue,
)
from plumtree_quic.concurrency.loop_thread import LoopThread, wait_for
from plumtree_quic.queues.enqueuer import Enqueuer
from plumtree_quic.testing import cluster
from plumtree_quic.typed import TypedHandler, TypedTopic
from tests.rigs import nodes
from tests.rigs.clients import output_of, read, serving
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S

MAILS = Queue("mails", int, publishers="a", workers="mailer", keepers=None)
PRICES = TypedTopic("prices", int)
DOUBLE = TypedHandler("double", int, int)
SENDERS = pytest.mark.parametrize("send", [MAILS.enqueue, PRICES.publish, DOUBLE.call])


@pytest.fixture
async def node(pki, tmp_path):
    mailer = nodes.node(pki, "mailer")
    mailer.handler("double", lambda request: b"%d" % (2 * int(request.payload)))
    MAILS.worker(mailer)(lambda _user: None)
    async with mailer, serving(pki, tmp_path) as node:
        await nodes.joined(node, mailer)
        yield node


@pytest.fixture(params=["Node", "AsyncClient"])
async def sender(request, node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        yield node if request.param == "Node" else client


async def test_background_tasks_and_def_routes_send_their_jobs_and_messages(node, sender):
    (mailer,) = (each.node_id for each in node.members() if each.node_id != node.id)
    app = FastAPI()

    @app.post("/later")
    async def later(tasks: BackgroundTasks):
        tasks.add_task(MAILS.enqueue, sender, 1)
        tasks.add_task(PRICES.publish, sender, 2)

    @app.post("/now")
    def now():
        job_id = MAILS.enqueue(sender, 3)
        receipt = PRICES.publish(sender, 4, headers={"shop": "7"})
        replies = [DOUBLE.call(sender, 5), DOUBLE.call(sender, 6, to=mailer)]
        return [str(job_id), str(receipt.id), replies]

    subscription = node.subscribe(["mails", "prices"], own=True)
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as http:
        await http.post("http://localhost/later")
        result = (await http.post("http://localhost/now")).json()
    messages = [await read(subscription) for _ in range(4)]
    assert [each.payload for each in messages] == [b"1", b"2", b"3", b"4"]
    assert result == [str(messages[2].id), str(messages[3].id), [10, 12]]
    assert messages[3].headers == {"shop": "7"}


async def test_receipt_of_a_blocking_call_blocks_too(sender):
    def publish():
        PRICES.publish(sender, 1).covered(2, timeout=0.01)

    with pytest.raises(NotCovered):
        await asyncio.to_thread(publish)


@virtual
async def test_def_worker_enqueues_a_follow_up_job():
    signups = Queue("signups", int, publishers="api", workers="a", keepers=None)
    async with cluster(0) as net, net.node("api") as api, net.node("a") as a:
        async with net.node("mailer") as mailer:
            sent = []
            MAILS.worker(mailer)(lambda user: sent.append(user))

            @signups.worker(a)
            def welcome(user):
                MAILS.enqueue(a, user)

            await net.converged()
            await signups.enqueue(api, 7)
            await asyncio.sleep(10)
        assert sent == [7]


@SENDERS
async def test_caller_on_another_loop_is_refused(sender, send):
    async def call():
        send(sender, 1)

    with pytest.raises(LocalProtocolError, match="different event loop"):
        await asyncio.to_thread(asyncio.run, call())


async def test_closed_client_moves_to_another_loop(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        pass

    async def call():
        try:
            return await DOUBLE.call(client, 1)
        finally:
            await client.close()

    assert await asyncio.to_thread(asyncio.run, call()) == 2


async def test_client_without_a_running_loop_returns_a_coroutine(node, tmp_path):
    def call_twice():
        client = AsyncClient(tmp_path)
        with asyncio.Runner() as runner:
            replies = [runner.run(DOUBLE.call(client, value)) for value in (1, 2)]
            runner.run(client.close())
        return replies

    assert await asyncio.to_thread(call_twice) == [2, 4]


@SENDERS
def test_node_that_has_not_started_returns_a_coroutine(pki, send):
    coroutine = send(nodes.node(pki, "a"), 1)
    with pytest.raises((NotSent, NodeClosed), match="not running"):
        asyncio.run(coroutine)


@SENDERS
async def test_call_from_a_thread_raises_if_its_sender_has_no_loop_yet(pki, send, tmp_path):
    with pytest.raises((NotSent, NodeClosed), match="not running"):
        await asyncio.to_thread(send, nodes.node(pki, "a"), 1)
    with pytest.raises(LocalProtocolError, match="lifespan"):
        await asyncio.to_thread(send, AsyncClient(tmp_path), 1)


RUN = """
from plumtree_quic import Node, QuicConfig
from plumtree_quic.security.certs import DevCa
from plumtree_quic.typed import TypedTopic
import os, sys

os.chdir(sys.argv[1])
DevCa.create(".").issue("a")
node = Node(QuicConfig("a.crt", "a.key", "ca.crt"), listen="127.0.0.1:0")
node.subscriber("prices", lambda message: print(message.payload.decode()), own=True)
node.run(TypedTopic("prices", int).publish(node, 7))
"""
FORK = """
import asyncio, os, sys, warnings
from plumtree_quic import AsyncClient
from plumtree_quic.concurrency.loop_thread import LoopThread, wait_for
from plumtree_quic.typed import TypedHandler

warnings.simplefilter("ignore")
client = AsyncClient(sys.argv[1])
wait_for(LoopThread().loop, client.health())
if not os.fork():
    print(asyncio.run(TypedHandler("double", int, int).call(client, 4)), flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
async def test_run_accepts_the_result_of_publish(tmp_path):
    assert await output_of(RUN, tmp_path) == "7"


@pytest.mark.slow
async def test_forked_child_does_not_block_on_its_parents_loop(node, tmp_path):
    assert await output_of(FORK, tmp_path) == "8"


@pytest.mark.parametrize(
    ("send", "error"),
    [(MAILS.enqueue, NotSent), (PRICES.publish, NodeClosed), (DOUBLE.call, NodeClosed)],
)
async def test_call_from_a_thread_raises_once_the_node_has_stopped(node, send, error):
    await node.shutdown()
    with pytest.raises(error):
        await asyncio.to_thread(send, node, 1)


async def test_shutdown_ends_a_call_that_waits_for_keepers(node, monkeypatch):
    monkeypatch.setattr("plumtree_quic.queues.enqueuer.MEMBER_LIST_TIMEOUT_S", math.inf)
    queue = Queue("orders", int, publishers="a", workers="w")
    has_begun = asyncio.Event()
    enqueue = Enqueuer.enqueue

    async def announce(*arguments, **options):
        has_begun.set()
        return await enqueue(*arguments, **options)

    monkeypatch.setattr(Enqueuer, "enqueue", announce)
    call = asyncio.create_task(asyncio.to_thread(queue.enqueue, node, 1, timeout=None))
    await asyncio.wait_for(has_begun.wait(), WAIT_S)
    await node.shutdown()
    with pytest.raises(NotSent):
        await call


async def test_job_is_in_doubt_if_the_clients_loop_stops_during_the_call(
    node, tmp_path, monkeypatch
):
    has_arrived = asyncio.Event()

    async def hang(*_arguments, **_options):
        has_arrived.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Enqueuer, "enqueue", hang)
    client = AsyncClient(tmp_path)
    thread = LoopThread()
    await asyncio.to_thread(wait_for, thread.loop, client.health())
    call = asyncio.create_task(asyncio.to_thread(MAILS.enqueue, client, 1, timeout=None))
    try:
        await asyncio.wait_for(has_arrived.wait(), WAIT_S)
    finally:
        await asyncio.to_thread(thread.stop)
    with pytest.raises(NotCovered):
        await call


@pytest.mark.parametrize("spec", [None, Node])
def test_mock_gets_the_call_itself(spec):
    fake = mock.Mock(spec=spec, broadcast=mock.Mock())
    PRICES.publish(fake, 1)
    fake.broadcast.assert_called_once_with(b"1", "prices")
