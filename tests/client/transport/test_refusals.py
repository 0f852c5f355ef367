"""What a client reports when a node is running but does not accept it."""

import asyncio
import socket

import pytest

from plumtree_quic import AsyncClient, Client, LinkError
from plumtree_quic.admin import client_sessions
from plumtree_quic.client.protocol.frames import client_socket_path
from tests.rigs.clients import serving
from tests.rigs.waiting import until


async def error_of(client):
    with pytest.raises(LinkError, match="nothing was sent") as raised:
        await (
            client.members()
            if isinstance(client, AsyncClient)
            else asyncio.to_thread(client.members)
        )
    return str(raised.value)


async def refusal_of(client):
    """Return the client's error, once the node has had time to respond within one timeout."""
    for _ in range(100):
        if "did not accept" in (error := await error_of(client)):
            break
    return error


@pytest.fixture(params=[AsyncClient, Client])
async def client(request, tmp_path):
    client = request.param(tmp_path, timeout=0.1)
    yield client
    await (client.close() if isinstance(client, AsyncClient) else asyncio.to_thread(client.close))


async def test_error_names_the_limit_until_the_node_stops(pki, tmp_path, client, monkeypatch):
    monkeypatch.setattr(client_sessions, "MAX_CLIENTS", 1)
    async with serving(pki, tmp_path), AsyncClient(tmp_path) as first:
        await first.members()
        error = await refusal_of(client)
        assert "limit of 1 clients" in error
        assert "start one" not in error
    assert "start one" in await error_of(client)
    with socket.socket(socket.AF_UNIX) as stale:  # as left by a node that was killed
        stale.bind(str(client_socket_path(tmp_path)))
    assert "start one" in await error_of(client)


@pytest.mark.usefixtures("node")
async def test_refused_client_takes_the_next_free_connection(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(client_sessions, "MAX_CLIENTS", 1)
    async with AsyncClient(tmp_path) as first, AsyncClient(tmp_path) as second:
        await first.members()
        waiting = asyncio.ensure_future(second.members())
        await until(lambda: "refused a connection" in caplog.text)
        await first.close()
        await waiting


async def test_node_that_only_disconnects_is_not_reported_as_absent(tmp_path, client):
    path = client_socket_path(tmp_path)
    async with await asyncio.start_unix_server(lambda _, writer: writer.close(), path):
        error = await refusal_of(client)
    assert "the node's log" in error
    assert "start one" not in error
