"""A local client that is slow, frozen or dead holds nothing that the other clients need."""

import asyncio
import contextlib

import pytest

from plumtree_quic import AsyncClient, MemoryStore, PlumtreeConfig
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
    monkeypatch.setattr(client_sessions, "DISCONNECT_CHECK_INTERVAL_S", 0.05)
    config = PlumtreeConfig.lan(max_message_size=2 * LARGE_FRAME_BYTES)
    async with nodes.node(pki, config=config, store=MemoryStore()) as node:
        server = ControlServer(node, tmp_path)
        await server.start()
        yield node, server._client_listener.memory_budget(permissions._OWNER_PERMISSIONS)
        await server.close()


@contextlib.asynccontextmanager
async def frozen_client(state_dir):
    """Yield a function that sends a call on a connection whose replies are never read."""
    _, writer = await asyncio.open_unix_connection(str(client_socket_path(state_dir)))
    writer.write(pack({"version": 1}))

    def send(number, op, handler, payload, **fields):
        call = {"number": number, "op": op, "handler": handler, "timeout": 600, **fields}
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


@pytest.mark.slow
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


@pytest.mark.parametrize(
    ("other_clients", "count", "payload", "started"),
    [
        (0, client_sessions.MAX_CALLS + 10, b"", client_sessions.MAX_CALLS),
        (0, 20, bytes(LARGE_FRAME_BYTES // 2), 8),
        (0, 20, LARGE, 7),
        (2, 20, LARGE, 1),
    ],
    ids=["call limit", "byte limit", "memory share", "shared memory"],
)
async def test_client_that_dies_while_it_is_not_read_frees_its_name_and_calls(
    served, tmp_path, other_clients, count, payload, started
):
    node, _ = served

    async def stuck(_request):
        await asyncio.Event().wait()

    node.handler("stuck", stuck, concurrency=1_000)
    async with contextlib.AsyncExitStack() as others:
        for _ in range(other_clients):
            send = await others.enter_async_context(frozen_client(tmp_path))
            for number in range(7):
                send(number, "request_any", "stuck", LARGE)
        held = 7 * other_clients
        await until(lambda: node.stats()["handlers_running"] == held)
        async with frozen_client(tmp_path) as send:
            send(count, "subscribe", "", b"", ack="manual", name="job")
            for number in range(count):
                send(number, "request_any", "stuck", payload)
            await until(lambda: node.stats()["handlers_running"] == held + started)
        await until(lambda: node.stats()["handlers_running"] == held)
        async with AsyncClient(tmp_path) as client, client.subscribe(ack="manual", name="job"):
            pass
