"""A local client that is slow or frozen holds no memory that the other clients need."""

import asyncio
import contextlib

import pytest

from plumtree_quic import AsyncClient, PlumtreeConfig
from plumtree_quic.admin import client_quota, client_sessions, permissions
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.protocol.frames import LARGE_FRAME_BYTES, client_socket_path, pack
from tests.rigs import nodes
from tests.rigs.waiting import WAIT_S, until

LARGE = bytes(LARGE_FRAME_BYTES + 1)
BUDGET_BYTES = 8 * 2 * LARGE_FRAME_BYTES


@pytest.fixture
async def served(pki, tmp_path, monkeypatch):
    """A node that serves clients, and their memory budget."""
    monkeypatch.setattr(client_quota, "_MIN_FRAME_BYTES", 1)
    monkeypatch.setattr(client_sessions, "upload_timeout", lambda _size: None)
    config = PlumtreeConfig.lan(max_message_size=2 * LARGE_FRAME_BYTES)
    async with nodes.node(pki, config=config) as node:
        server = ControlServer(node, tmp_path)
        await server.start()
        yield node, server._client_listener.memory_budget(permissions._OWNER_PERMISSIONS)
        await server.close()


@contextlib.asynccontextmanager
async def frozen_client(state_dir):
    """Yield a function that sends a call on a connection whose replies are never read."""
    _, writer = await asyncio.open_unix_connection(str(client_socket_path(state_dir)))
    writer.write(pack({"version": 1}))

    def send(number, op, handler, payload):
        call = {"number": number, "op": op, "handler": handler, "timeout": 600}
        writer.write(pack(call, payload))

    try:
        yield send
    finally:
        writer.transport.abort()


@pytest.mark.parametrize("op", ["request_any", "request_all"])
@pytest.mark.parametrize("reply", [b"ok", None], ids=["reply", "error"])
async def test_finished_large_call_frees_its_memory_before_its_reply_is_read(
    served, tmp_path, op, reply
):
    node, budget = served
    calls = []

    @node.handler("fill")
    async def fill(_request):
        return bytes(2 * LARGE_FRAME_BYTES)

    @node.handler("work")
    async def work(_request):
        calls.append(budget._available_bytes)
        return reply

    async with frozen_client(tmp_path) as send:
        send(1, "request_any", "fill", b"")
        await until(lambda: node.stats()["requests_answered"])
        for number in range(2, 6):
            send(number, op, "work", LARGE)
        await until(lambda: len(calls) == 4 and budget._available_bytes == BUDGET_BYTES)
        assert max(calls) < BUDGET_BYTES


async def test_slow_large_calls_of_one_client_leave_memory_for_others(served, tmp_path):
    node, budget = served
    gate = asyncio.Event()

    @node.handler("slow")
    async def slow(_request):
        await gate.wait()
        return b""

    async with frozen_client(tmp_path) as send, AsyncClient(tmp_path) as other:
        for number in range(20):
            send(number, "request_any", "slow", LARGE)
        await until(lambda: node.stats()["handlers_running"] >= 7)
        for _ in range(10):
            await other.broadcast(LARGE, timeout=WAIT_S)
        assert node.stats()["handlers_running"] == 7  # an eighth would exceed half of the budget
        gate.set()
        await until(lambda: node.stats()["requests_answered"] == 20)
    await until(lambda: budget._available_bytes == BUDGET_BYTES)
