"""`Node.describe`, `Member.data`, and the events and commands that show them."""

import asyncio
import json

import pytest

from plumtree_quic import ConfigError, NodeClosed
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.cli.main import run
from tests.rigs.nodes import cluster, node
from tests.rigs.waiting import WAIT_S, until


def data_of(node, member):
    (found,) = [each for each in node.members() if each.node_id == member.id]
    return found.data


async def test_member_data_appears_in_members_and_in_an_event(pki):
    async with cluster(pki, "ab") as (a, b):
        events = b.events()
        reading = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        await a.describe(version="1.4", weight=2.5)
        async with asyncio.timeout(WAIT_S):
            event = await reading
            while event.kind != "on_member_updated":
                event = await anext(events)
        assert event.node_id == a.id
        assert event.detail == {"data": {"version": "1.4", "weight": 2.5}}
        assert data_of(a, a) == data_of(b, a) == {"version": "1.4", "weight": 2.5}
        assert data_of(a, b) == {}
        await events.aclose()


async def test_non_json_data_is_rejected_and_changes_nothing(pki):
    async with node(pki, "a") as a:
        await a.describe(self="a")
        with pytest.raises(ConfigError, match="'role'"):
            await a.describe(role=b"primary", version="1.4")
        await until(lambda: data_of(a, a) == {"self": "a"})
    with pytest.raises(NodeClosed):
        await a.describe(role="primary")


async def test_describe_command_sets_data_that_members_command_shows(pki, tmp_path, capsys):
    async with node(pki, "a") as a:
        server = ControlServer(a, tmp_path)
        await server.start()

        async def command(*arguments):
            code = await asyncio.to_thread(run, (*arguments, f"--state-dir={tmp_path}"))
            return code, capsys.readouterr().out

        assert "data" not in (await command("members"))[1]
        assert await command("describe", "version=1.4", "note=a\x1b=b") == (0, "")
        await until(lambda: data_of(a, a))
        code, printed = await command("members")
        assert code == 0
        assert "version=1.4, note=a\\x1b=b" in printed
        printed = (await command("members", "--json"))[1]
        (member,) = json.loads(printed)["members"]
        assert member["data"] == {"version": "1.4", "note": "a\x1b=b"}
        assert (await command("describe", "version"))[0] == 2
        assert (await command("describe", "=1.4"))[0] == 2
        assert (await command("describe", "version=" + "x" * 600))[0] == 1
        await server.close()


async def test_data_set_before_start_is_known_on_join(pki):
    b = node(pki, "b")
    await b.describe(role="primary")
    async with node(pki, "a") as a, b:
        await b.join([a.address])
        await until(lambda: a.peer_count() == 1)
        assert data_of(a, b) == {"role": "primary"}


async def test_restart_clears_member_data(pki):
    async with node(pki, "a") as a:
        async with node(pki, "b", seeds=[a.address]) as b:
            await b.describe(role="primary")
            await until(lambda: a.peer_count() == 1 and data_of(a, b))
        async with node(pki, "b", seeds=[a.address]) as b:
            await until(lambda: a.peer_count() == 1 and not data_of(a, b))
