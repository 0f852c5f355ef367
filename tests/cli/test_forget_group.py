"""`plumtree-quic forget-group`, and `forget_group` of a `BlockingNode`."""

import asyncio
import json
import os

import pytest

from plumtree_quic import AsyncClient, ConfigError, NotCovered, PlumtreeError
from plumtree_quic.admin import permissions
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli import main
from tests.rigs import inside, nodes
from tests.rigs.clients import replica_of, serving
from tests.rigs.other_user import GROUP
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import publish

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(pki, tmp_path):
    async with serving(pki, tmp_path) as node:
        yield node


@pytest.fixture
def forget(tmp_path, capsys):
    async def forget(*words, state_dir=tmp_path):
        command = ["forget-group", "--state-dir", str(state_dir), *words]
        return await asyncio.to_thread(main.run, command), *capsys.readouterr()

    return forget


def kept(node):
    return [(group.name, group.replicas, group.pending) for group in inside.kept_group_stats(node)]


async def meet_group(node):
    await (await node.broadcast(b"handled", "orders")).accepted_by("g", WAIT_S)
    await until(lambda: kept(node) == [("g", 1, 0)])


async def retire_group(pki, node, pending):
    """Leave `node` with this many messages for the group "g", which has no replica."""
    async with replica_of(pki, node):
        await meet_group(node)
    await publish(node, pending)
    await until(lambda: kept(node) == [("g", 0, pending)])


async def test_command_reports_the_messages_that_it_gave_up(pki, node, forget):
    await retire_group(pki, node, 1_200)
    assert await forget("g") == (0, "forgot group 'g'; pending messages given up: 1,200\n", "")
    assert (kept(node), node.stats()["kept_abandoned"]) == ([], 1_200)
    code, output, errors = await forget("g")
    assert (code, output) == (1, "")
    assert errors.startswith("error: ")
    assert "'g'" in errors


async def test_json_output(pki, node, forget):
    await retire_group(pki, node, 3)
    code, output, _ = await forget("g", "--json")
    assert (code, json.loads(output)) == (0, {"abandoned": 3})


async def test_group_with_a_replica_is_not_forgotten(pki, node, forget):
    async with replica_of(pki, node):
        await meet_group(node)
        code, output, errors = await forget("g")
        assert (code, output, kept(node)) == (1, "", [("g", 1, 0)])
        assert "replica" in errors


async def test_bad_input(node, forget, tmp_path):
    for words in ((), ("g", "h"), ("",), ("two words",), ("g" * 200_000,), ("\x1b[2J",)):
        code, output, errors = await forget(*words)
        assert (code, output) == (2, "")
        assert errors.removesuffix("\n").isprintable()
    code, _, errors = await forget("g", state_dir=tmp_path / "elsewhere")
    assert code == 1
    assert "no node is listening" in errors
    for fields in ({}, {"group": None}, {"group": 7}, {"group": ["g"]}):
        request = {"op": "forget_group", **fields}
        with pytest.raises(PlumtreeError, match=r"must be|keeps no"):
            await asyncio.to_thread(send_request, socket_path(tmp_path), request)


@pytest.mark.threat("local-user")
async def test_only_an_operator_can_forget_a_group(pki, tmp_path, forget, monkeypatch):
    """A user without `operate` tries to forget a durable group. The node keeps its messages."""
    user = permissions.PeerUser(os.geteuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: user)
    async with nodes.node(pki) as node:
        await retire_group(pki, node, 3)
        control = ControlServer(node, tmp_path / "users", [str(GROUP)])
        await control.start()
        try:
            code, _, errors = await forget("g", state_dir=tmp_path / "users")
            async with AsyncClient(tmp_path / "users") as client:
                with pytest.raises(NotCovered):
                    await (await client.broadcast(b"", "news")).accepted_by("g", 0)
        finally:
            await control.close()
        assert (code, kept(node)) == (1, [("g", 0, 3)])
        assert "requires the 'operate' permission" in errors
        control = ControlServer(node, tmp_path / "operators", [f"{GROUP}=operate"])
        await control.start()
        try:
            assert (await forget("g", state_dir=tmp_path / "operators"))[0] == 0
        finally:
            await control.close()


async def test_blocking_node_forgets_a_group(pki, node):
    await retire_group(pki, node, 3)
    assert await asyncio.to_thread(node.blocking.forget_group, "g") == 3
    with pytest.raises(ConfigError, match="'g'"):
        await asyncio.to_thread(node.blocking.forget_group, "g")
