"""`AdminServer` starts the socket and HTTP servers that the settings ask for."""

import asyncio
import contextlib

import pytest

from plumtree_quic import ConfigError, Node
from plumtree_quic.admin import control_client
from plumtree_quic.admin.server import AdminServer
from plumtree_quic.config import Settings
from plumtree_quic.security.certs import DevCa
from tests.rigs.forks import idle_child
from tests.rigs.http import http_request
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S


@pytest.fixture
def read(tmp_path):
    """Read settings from environment variables, as a service does."""
    DevCa.create(tmp_path).issue("a")
    files = {"CERT": "a.crt", "KEY": "a.key", "CA": "ca.crt"}

    def read(**more):
        own = {name: str(tmp_path / file) for name, file in files.items()}
        variables = {"LISTEN": "127.0.0.1:0", **own, **more}
        return Settings.read({f"PLUMTREE_{name}": value for name, value in variables.items()})

    return read


async def test_embedded_node_serves_probes_the_page_and_commands(read, tmp_path):
    any_port = "127.0.0.1:0"
    settings = read(
        HTTP=any_port, HTTP_PROBES=any_port, HTTP_NAMES="a.example", STATE_DIR=str(tmp_path)
    )
    node = Node.from_settings(settings)
    async with AdminServer(node, settings) as admin, node:
        await admin.start()
        page, probes = (each.address for each in admin.http)
        assert (await http_request(probes, "/readyz", hosts=["a.example"])).json()["ready"] is True
        assert (await http_request(probes, "/status")).status == 404
        assert (await http_request(page, "/status")).json()["node_id"] == node.id
        status = await asyncio.to_thread(
            control_client.send_request, control_client.socket_path(tmp_path), {"op": "status"}
        )
        assert status["node_id"] == node.id


async def test_leave_returns_only_after_the_server_has_closed(read, tmp_path):
    settings = read(HTTP_PROBES="127.0.0.1:0", STATE_DIR=str(tmp_path))
    node, path = Node.from_settings(settings), control_client.socket_path(tmp_path)
    async with AdminServer(node, settings) as admin:
        async with node:
            await admin.start()
            leaving = asyncio.create_task(asyncio.to_thread(control_client.leave, path))
            await admin.leave_asked.wait()
        assert (await http_request(admin.http[0].address, "/readyz")).status == 503
        assert not leaving.done()
    assert await leaving
    assert not path.exists()


async def test_forked_child_holds_no_connection_or_address(read, tmp_path):
    settings = read(HTTP_PROBES="127.0.0.1:0", STATE_DIR=str(tmp_path))
    node, path = Node.from_settings(settings), control_client.socket_path(tmp_path)
    async with AdminServer(node, settings) as admin, node:
        await admin.start()
        address = admin.http[0].address
        leaving = asyncio.create_task(asyncio.to_thread(control_client.leave, path))
        await admin.leave_asked.wait()
        with idle_child():
            await node.shutdown()
            await admin.close()
            assert await asyncio.wait_for(leaving, WAIT_S)
            settings = read(HTTP_PROBES=address, STATE_DIR=str(tmp_path))
            again = Node.from_settings(settings)
            async with again, AdminServer(again, settings) as other:
                await other.start()


async def test_leave_is_signaled_when_the_node_stops_by_itself(read):
    settings = read()
    node = Node.from_settings(settings)
    async with AdminServer(node, settings) as admin, node:
        await admin.start()
        await node.shutdown()
        await asyncio.wait_for(admin.leave_asked.wait(), WAIT_S)


async def test_nothing_is_served_by_default(read):
    settings = read()
    node = Node.from_settings(settings)
    async with AdminServer(node, settings) as admin, node:
        await admin.start()
        assert (admin.control, admin.http) == (None, [])
        assert not admin.leave_asked.is_set()


async def test_invalid_address_is_reported_before_the_node_starts(read):
    settings = read(HTTP_PROBES="9464")
    with pytest.raises(ConfigError, match="PLUMTREE_HTTP_PROBES: '9464' is not host:port"):
        AdminServer(Node.from_settings(settings), settings)


async def test_workers_with_the_same_settings_get_their_own_socket_and_ports(read, tmp_path):
    state, port = tmp_path / "state", free_port(SPARE_HOST)
    settings = read(
        LISTEN=f"{SPARE_HOST}:{port}",
        INSTANCE="auto",
        HTTP=f"{SPARE_HOST}:{port}",
        HTTP_PROBES=f"{SPARE_HOST}:{port}",
        STATE_DIR=str(state),
    )
    nodes = [Node.from_settings(settings) for _ in range(2)]
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(AdminServer(each, settings)) for each in nodes]
        for node, admin in zip(nodes, servers, strict=True):
            await stack.enter_async_context(node)
            await admin.start()
            response = (await http_request(admin.http[0].address, "/status")).json()
            assert response["node_id"] == node.id
        first, second = nodes
        assert first.address == f"{SPARE_HOST}:{port}"
        own = second.address.rpartition(":")[2]
        for node, directory in ((first, state), (second, state / own)):
            path = control_client.socket_path(directory)
            response = await asyncio.to_thread(control_client.send_request, path, {"op": "status"})
            assert response["node_id"] == node.id
        assert len({each.address for admin in servers for each in admin.http}) == 4
    assert not list(state.rglob("*.sock"))
