"""Runs nodes that accept local clients, and client programs in subprocesses."""

import asyncio
import contextlib
import socket
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from unittest import mock

from plumtree_quic.admin.control_server import ControlServer
from tests.rigs import nodes
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Losses, Worker


@contextlib.asynccontextmanager
async def serving(pki, state_dir, name="a", **options):
    """Run a node that accepts local clients in `state_dir`."""
    async with nodes.node(pki, name, **options) as node:
        control = ControlServer(node, state_dir)
        await control.start()
        try:
            yield node
        finally:
            await control.close()


@contextlib.asynccontextmanager
async def serving_a_stuck_handler(pki, state_dir):
    """Like `serving`, with a handler "work" that has no free slot, and sheds what it queues."""
    async with serving(pki, state_dir) as node:
        node.handler("work", lambda _: asyncio.Event().wait(), concurrency=1)
        stuck = asyncio.create_task(node.request(node.id, b"", 3_600, handler="work"))
        await until(lambda: node.stats()["handlers_running"])
        try:
            with mock.patch("plumtree_quic.rpc.scheduler.longest_wait_s", return_value=0):
                yield node
        finally:
            stuck.cancel()


@contextlib.contextmanager
def serving_in_thread(pki, state_dir, **options):
    """Like `serving`, for a test without an event loop. It is much cheaper than a node process."""
    stop = Future()

    async def serve():
        async with serving(pki, state_dir, **options):
            await asyncio.wrap_future(stop)

    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(asyncio.run, serve())
        try:
            yield
        finally:
            stop.set_result(None)
            served.result()


@contextlib.asynccontextmanager
async def replica_of(pki, publisher, rejected=()):
    """Run node "w", a replica of the durable group "g" on the topic "orders"."""
    node = nodes.node(pki, "w", delegate=Losses(rejected), seeds=[publisher.address])
    worker = Worker(node, durable=True)
    async with node:
        await node.ready(WAIT_S)
        yield worker


async def read(messages):
    async with asyncio.timeout(WAIT_S):
        return await anext(messages)


async def run(script, *arguments):
    """Start `script` in a Python subprocess."""
    pipe = asyncio.subprocess.PIPE
    return await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, *map(str, arguments), stdin=pipe, stdout=pipe, stderr=pipe
    )


async def output_of(script, *arguments):
    """Run `script`, assert that it succeeds with an empty stderr, and return its stdout."""
    process = await run(script, *arguments)
    try:
        async with asyncio.timeout(WAIT_S):
            out, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert (process.returncode, errors.decode()) == (0, ""), errors.decode()
    return out.decode().strip()


async def answers_ping_and_probe(client):
    """Wait until the node of a connected `AsyncClient` has answered both liveness checks."""
    io = client._connection.io
    (session,) = io.sockets
    session.ping()
    await client.members()  # held until the ping is answered
    io._start_probe(session)
    with socket.socket(fileno=io._probes.pop(session).detach()) as probe:
        probe.setblocking(False)
        async with asyncio.timeout(WAIT_S):
            assert await asyncio.get_running_loop().sock_recv(probe, 1) == b""
