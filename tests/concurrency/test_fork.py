"""A forked child cannot use its parent's node, and holds none of its resources."""

import asyncio
import copy
import inspect
import os
import pickle
import socket

import pytest

from plumtree_quic import (
    Delegate,
    LocalProtocolError,
    MemoryStore,
    Node,
    PlumtreeConfig,
    SqliteStore,
    wire,
)
from tests.node.test_arguments import options
from tests.rigs.forks import fork, idle_child, in_child
from tests.rigs.nodes import cluster, running
from tests.rigs.waiting import WAIT_S

HINT = "start a new node after fork"


def outcome(call):
    """Describe the outcome of a call. It needs no event loop, since it should fail immediately."""
    try:
        result = call()
        if inspect.iscoroutine(result):
            result.send(None)
    except LocalProtocolError as error:
        return str(error)
    except StopIteration:
        return "it returned"
    return f"it returned {result!r:.60}"


async def test_every_use_of_a_node_in_a_child_fails_with_a_hint(pki, tmp_path):
    async with Node(**options(pki, store=SqliteStore(tmp_path / "a.db"))) as node:
        subscription = node.subscribe(own=True)
        ordered = node.subscribe(order="fifo")
        acked = node.subscribe(own=True, ack="manual", name="jobs")
        receipt = await node.broadcast(b"one")
        message = await asyncio.wait_for(anext(acked), WAIT_S)
        events = node.events()
        names = [name for name in dir(Node) if name[0] != "_" and name not in vars(object)]
        static = {"from_env", "from_settings"}
        calls = {name: lambda name=name: getattr(node, name) for name in names} | {
            "async with": node.__aenter__,
            "anext": subscription.__anext__,
            "pending": lambda: subscription.pending,
            "ordered anext": ordered.__anext__,
            "covered": receipt.covered,
            "ack": message.ack,
            "events": lambda: anext(events).send(None),
        }

        def check():
            outcomes = {name: outcome(call) for name, call in calls.items() if name not in static}
            return {name: each for name, each in outcomes.items() if HINT not in each}

        assert in_child(check) == "{}"
        assert (await anext(subscription)).payload == b"one"
        await message.ack()


async def test_node_restarts_on_its_port_and_store_while_a_child_lives(pki, tmp_path):
    node = Node(**options(pki, store=SqliteStore(tmp_path / "a.db")))
    await node.start()
    address = node.address
    await node.broadcast(b"one")
    with idle_child():
        await node.broadcast(b"two")
        await node.shutdown()
        store = SqliteStore(tmp_path / "a.db")
        async with Node(**options(pki, listen=address, store=store)) as again:
            old = again.subscribe(own=True, since=0)
            got = [(await asyncio.wait_for(anext(old), WAIT_S)).payload for _ in range(2)]
            assert got == [b"one", b"two"]


async def test_child_cannot_open_a_store_that_was_open_at_the_fork(pki, tmp_path):
    def reopen():
        SqliteStore(tmp_path / "a.db").open(wire.parse_bundle, 0)

    async with Node(**options(pki, store=SqliteStore(tmp_path / "a.db"))):
        assert "start this process with `spawn`" in in_child(reopen)
    assert in_child(reopen) == "None"


async def test_node_keeps_working_after_its_children_exit(pki):
    async with running(Node(**options(pki)), Node(**options(pki, "b"))) as (a, b):
        subscription = b.subscribe()
        for number in range(3):
            in_child(lambda: None)
            await a.broadcast(b"%d" % number)
            assert (await asyncio.wait_for(anext(subscription), WAIT_S)).payload == b"%d" % number


async def test_child_discards_the_parents_large_request_without_an_error(pki):
    is_called = asyncio.Event()
    may_reply = asyncio.Event()

    async def reply_later(_request):
        is_called.set()
        await may_reply.wait()
        return b"done"

    payload = bytes(2 * wire.MAX_PAYLOAD_BYTES)
    config = PlumtreeConfig.lan(max_message_size=len(payload))
    async with cluster(pki, "ab", config) as (a, b):
        b.handler("slow", reply_later)
        request = asyncio.create_task(a.request(b.id, payload, handler="slow"))
        await asyncio.wait_for(is_called.wait(), WAIT_S)
        # The interpreter closes every pending coroutine when the child exits.
        assert in_child(request.get_coro().close) == "None"
        may_reply.set()
        assert await request == b"done"


async def test_child_keeps_its_exit_code_when_it_leaves_the_parents_block(pki):
    parent = os.getpid()

    async def run():
        async with Node(**options(pki)) as node, node.subscribe():
            child = fork()
            if child == 0:
                raise SystemExit(3)
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    try:
        code = await run()
    except BaseException as error:
        if os.getpid() != parent:
            os._exit(getattr(error, "code", 99))
        raise
    assert code == 3


async def test_unstarted_node_can_start_in_a_child(pki):
    node = Node(**options(pki, delegate=Delegate()))

    async def run():
        async with node:
            return await node.broadcast(b"from a worker")

    assert in_child(lambda: asyncio.run(run())).startswith("Receipt(")
    async with node:
        pass


async def test_messages_can_be_pickled_but_node_objects_cannot(pki):
    async with Node(**options(pki, store=MemoryStore())) as node:
        subscription = node.subscribe(own=True, ack="manual", name="jobs")
        receipt = await node.broadcast(b"one")
        message = await asyncio.wait_for(anext(subscription), WAIT_S)
        sent = pickle.loads(pickle.dumps(message))
        assert sent == message
        with pytest.raises(LocalProtocolError, match="acknowledge it in the process that"):
            sent.ack()
        await copy.copy(message).ack()
        for thing in (node, subscription, receipt):
            with pytest.raises(LocalProtocolError, match="cannot be sent to another process"):
                pickle.dumps(thing)


def test_application_sockets_stay_open_in_a_child(tmp_path):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        in_child(lambda: theirs.send(b"hello"))
        assert ours.recv(5) == b"hello"
