"""Pending jobs, as clients, `BlockingNode` and the commands see them."""

import asyncio
import base64
import io
import json
import os
import time
from itertools import batched
from types import SimpleNamespace

import pytest

from plumtree_quic import (
    AsyncClient,
    Client,
    ConfigError,
    JobInfo,
    MessageTooLarge,
    NotAllowed,
    NotCovered,
)
from plumtree_quic.admin import permissions
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.cli import main
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.queues.job_store import cancellation, jobs
from tests.rigs import nodes
from tests.rigs.failed_jobs import broken_replica, declaring, fail_jobs
from tests.rigs.other_user import GROUP
from tests.rigs.private import policy_text
from tests.rigs.waiting import WAIT_S
from tests.rigs.workers import publish

pytestmark = pytest.mark.slow

HOSTILE = b"\x1b[2J\xff\x00\r\nfake/1/1 \xe2\x80\xae\xc2\x9b"


@pytest.fixture
def command(tmp_path, capsys):
    async def command(name, *words):
        arguments = [name, "--state-dir", str(tmp_path), *map(str, words)]
        return await asyncio.to_thread(main.run, arguments), *capsys.readouterr()

    return command


@pytest.fixture
async def client(tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        yield client


def stdin(data):
    return io.TextIOWrapper(io.BytesIO(data), "utf-8", "surrogateescape", newline="\n")


async def pending_ids(source):
    return [job.id for job in await source.pending("g")]


def contents(messages):
    return [(each.id, each.topic, each.payload, each.headers, each.trace) for each in messages]


async def test_client_lists_reads_and_cancels(pki, tmp_path, client):
    async with declaring(pki, tmp_path) as node:
        trace = f"00-{'a' * 32}-{'b' * 16}-01"
        await client.broadcast(HOSTILE, "orders", headers={"order": "é"}, trace=trace)
        await publish(node, 249)
        ids = await pending_ids(client)
        assert (len(ids), ids) == (250, await pending_ids(node))
        assert await client.pending("g", limit=1) == [JobInfo(ids[0], "orders")]
        read = contents(await client.read_jobs("g", iter([*ids, ids[0], "gone/1/1"])))
        assert read == contents(await node.read_jobs("g", ids))
        assert read[0][2:] == (HOSTILE, {"order": "é"}, trace)
        for group, bad_ids in (("h", []), ("g", str(ids[0])), ("g", [ids[0], "a/1"]), ("g", [7])):
            for method in (client.read_jobs, client.cancel_pending):
                with pytest.raises(ConfigError):
                    await method(group, bad_ids)
        with pytest.raises(ConfigError):
            await client.read_jobs("g", None)
        assert await client.cancel_pending("g", []) == 0
        assert await client.cancel_pending("g", [ids[0], str(ids[2]), "gone/1/1"]) == 2
        assert await pending_ids(node) == [ids[1], *ids[3:]]
        assert await client.cancel_pending("g") == 248


async def test_due_times_reach_clients_and_the_command(pki, tmp_path, client, command, monkeypatch):
    async with declaring(pki, tmp_path) as node:
        times = [int(time.time()) + offset_s for offset_s in (18_000, 3_600)]
        for due_at in times:
            await node.broadcast(b"", "orders", headers={DUE_HEADER: f"{due_at}000"})
        await publish(node, 1)
        assert [job.due_at for job in await client.pending("g")] == [*times, None]
        later = SimpleNamespace(time=lambda: time.time() + 10_800)
        monkeypatch.setattr("plumtree_quic.cli.jobs.time", later)
        lines = (await command("pending", "g"))[1].splitlines()
        assert [line.partition(" due ")[2] for line in lines] == [
            "in 2.0 hours",
            "2.0 hours ago",
            "",
        ]
        rows = map(json.loads, (await command("pending", "g", "--json"))[1].splitlines())
        assert [round(row.get("due_in_s", 0) / 3_600) for row in rows] == [2, -2, 0]


@pytest.mark.parametrize("kind", ["Client", "BlockingNode"])
async def test_blocking_calls(pki, tmp_path, kind):
    async with declaring(pki, tmp_path) as node:
        payloads = await publish(node, 3)
        with Client(tmp_path, timeout=WAIT_S) as client:
            caller = client if kind == "Client" else node.blocking
            ids = [job.id for job in await asyncio.to_thread(caller.pending, "g")]
            read = await asyncio.to_thread(caller.read_jobs, "g", ids)
            assert [job.payload for job in read] == payloads
            assert await asyncio.to_thread(caller.cancel_pending, "g", ids[1:]) == 2
        assert await pending_ids(node) == ids[:1]


async def test_request_without_a_selection_cancels_nothing(pki, tmp_path):
    async with declaring(pki, tmp_path) as node:
        await publish(node, 1)
        for fields, payload in (
            ({}, b""),
            ({"all": 1}, b""),
            ({"all": True}, b"{}"),
            ({}, b"null"),
        ):
            request = {"op": "cancel_pending", "group": "g", "bytes": len(payload), **fields}
            with pytest.raises(ConfigError):
                await asyncio.to_thread(send_request, socket_path(tmp_path), request, payload)
        assert len(await node.pending("g")) == 1


@pytest.mark.threat("local-user")
@pytest.mark.parametrize("granted", ["publish,subscribe,request,operate", "publish,operate"])
async def test_guest_cannot_read_or_cancel(pki, tmp_path, client, command, monkeypatch, granted):
    """A user with every permission asks for a job's payload, and cancels it. Both are denied."""
    user = permissions.PeerUser(os.geteuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: user)
    async with declaring(pki, tmp_path, groups=[f"{GROUP}={granted}"]) as node:
        await publish(node, 2)
        ids = await pending_ids(node)
        for method in (client.read_jobs, client.cancel_pending):
            with pytest.raises(NotAllowed, match="only for the node's own user"):
                await method("g", ids)
        for words in (("--payloads",), ("--cancel", "--all")):
            code, output, errors = await command("pending", "g", *words)
            assert (code, output) == (1, "")
            assert "own user" in errors or "'subscribe' permission" in errors
        if "subscribe" in granted:
            assert await pending_ids(client) == ids
        else:
            with pytest.raises(NotAllowed, match="'subscribe' permission"):
                await client.pending("g")
        assert await pending_ids(node) == ids


async def test_command_prints_each_payload_as_one_line_of_text(pki, tmp_path, command):
    async with declaring(pki, tmp_path) as node:
        async with broken_replica(pki, node):
            await fail_jobs(node, 1)
        _, output, _ = await command("failed", "g", "--payloads")
        assert output.endswith(" headers {} payload 000\n")
        receipt = await node.broadcast(HOSTILE, "orders", headers={"order": "é"})
        code, output, errors = await command("pending", "g", "--payloads")
        assert (code, errors) == (0, "pending jobs of group 'g' listed: 1\n")
        assert output.startswith(f"{receipt.id} [orders] age ")
        assert output.endswith(
            r' headers {"order": "é"} payload \x1b[2J\xff\x00\r\nfake/1/1 \u202e\x9b' "\n"
        )
        row = json.loads((await command("pending", "g", "--payloads", "--json"))[1])
        assert (base64.b64decode(row["payload"]), row["headers"]) == (HOSTILE, {"order": "é"})


async def test_command_cancels(pki, tmp_path, command, monkeypatch):
    async with declaring(pki, tmp_path) as node:
        await publish(node, 150)
        ids = await pending_ids(node)
        lines = (await command("pending", "g", "--payloads"))[1].splitlines()
        assert [(each.split()[0], int(each.split()[-1])) for each in lines] == [
            (str(each), number) for number, each in enumerate(ids)
        ]
        assert len((await command("pending", "g", "--limit", 2))[1].splitlines()) == 2
        assert (await command("pending", "h"))[:2] == (1, "")
        assert (await command("pending", "g", "--cancel", ids[0], "a/1"))[:2] == (2, "")
        output = "pending jobs of group 'g' canceled: 1\n"
        note = "IDs that were skipped, because they are neither pending nor failed: 1\n"
        assert await command("pending", "g", "--cancel", ids[0], "gone/1/1") == (0, output, note)
        for piped, count in (("", 0), (lines[1], 1)):
            monkeypatch.setattr("sys.stdin", stdin(piped.encode()))
            _, output, _ = await command("pending", "g", "--cancel", "--json", "-")
            assert json.loads(output) == {"canceled": count}
        assert "canceled 2" in (await command("status"))[1]
        assert (await command("pending", "g", "--cancel", "--all"))[1].endswith(": 148\n")


async def test_command_reads_lists_as_editors_save_them(pki, tmp_path, command, monkeypatch):
    async def cancel(data):
        monkeypatch.setattr("sys.stdin", stdin(data))
        return await command("pending", "g", "--cancel", "-")

    async with declaring(pki, tmp_path) as node:
        await publish(node, 7)
        ids = await pending_ids(node)
        for data, problem in (
            (f"{ids[0]}\n".encode("utf-16"), "save it as UTF-8"),
            (f"{ids[0]}\n".encode("utf-16-le"), "is not a message ID"),
            (f"{ids[0]}\n2:{ids[1]}\n".encode(), f"'2:{ids[1]}' is not a message ID"),
        ):
            code, output, errors = await cancel(data)
            assert (code, output, problem in errors) == (2, "", True)
        assert await pending_ids(node) == ids
        for (first, second), end in zip(
            batched(ids[:6], 2, strict=True), ("\n", "\r\n", "\r"), strict=True
        ):
            text = f"{first} [orders] é{end}{end}  {second}\t{end}"
            assert await cancel(text.encode("utf-8-sig")) == (
                0,
                "pending jobs of group 'g' canceled: 2\n",
                "",
            )
        assert await pending_ids(node) == ids[6:]


@pytest.mark.parametrize(
    "words", [("pending", "--cancel"), ("failed", "--retry"), ("failed", "--discard")], ids=str
)
async def test_command_refuses_a_line_with_several_ids(pki, tmp_path, command, monkeypatch, words):
    async def change(text):
        monkeypatch.setattr("sys.stdin", stdin(text.encode()))
        return await command(words[0], "g", words[1], "-")

    async with declaring(pki, tmp_path) as node:
        async with broken_replica(pki, node):
            first, second, third = await fail_jobs(node, 3)
        joined = " ".join((await command("failed", "g", "--payloads"))[1].splitlines())
        for line in (f"{first} {second}", f"{first}\tand,{second}", f"{first} [{second}]", joined):
            code, output, errors = await change(f"{third}\n{line}\n")
            assert (code, output, "line 2 of stdin has more IDs" in errors) == (2, "", True)
        assert len(await node.failed("g")) == 3
        mention = f'{first} [orders] age 3 s headers {{"replay.id": "{third}"}} payload {third}'
        assert (await change(f"{mention}\n{second} since 2026/10/15\n"))[0] == 0
        assert [job.id for job in await node.failed("g")] == [third]


async def test_keeper_names_the_unseen_ids_to_every_caller(
    pki, tmp_path, client, command, monkeypatch
):
    monkeypatch.setattr(cancellation, "TIMEOUT_S", 0.2)
    async with declaring(pki, tmp_path, declares=False) as keeper:
        keeper.keep_for("g", topics="orders", replicas="/node/w", publishers="/node/web")
        async with nodes.node(pki, "web", seeds=[keeper.address]) as web:
            await web.ready(WAIT_S)
            receipts = [await web.broadcast(b"", "orders") for _ in range(4)]
            for receipt in receipts:
                await receipt.kept_by("/node/a", group="g", copies=1, timeout=WAIT_S)
        ids = [each.id for each in receipts]
        unseen = f"web/{ids[0].epoch}/9"
        with pytest.raises(NotCovered, match=unseen):
            await client.cancel_pending("g", [ids[0], unseen])
        with Client(tmp_path, timeout=WAIT_S) as blocking:
            for caller, job_id in ((blocking, ids[1]), (keeper.blocking, ids[2])):
                with pytest.raises(NotCovered, match=unseen):
                    await asyncio.to_thread(caller.cancel_pending, "g", [unseen, job_id])
        code, output, errors = await command("pending", "g", "--cancel", "--json", ids[3], unseen)
        assert (code, output, unseen in errors, "1 by this call" in errors) == (1, "", True, True)
        assert await keeper.pending("g") == []


async def test_clients_and_command_cancel_failed_jobs_by_id(pki, tmp_path, client, command):
    async with declaring(pki, tmp_path) as node:
        async with broken_replica(pki, node):
            await fail_jobs(node, 4)
        ids = [job.id for job in await node.failed("g")]
        assert await client.cancel_pending("g") == 0
        with pytest.raises(ConfigError, match="is not a message ID"):
            await client.cancel_pending("g", [ids[3], f"1:{ids[0]}"])
        assert await client.cancel_pending("g", ids[:1]) == 1
        with Client(tmp_path, timeout=WAIT_S) as blocking:
            assert await asyncio.to_thread(blocking.cancel_pending, "g", ids[:2]) == 1
        output = "pending jobs of group 'g' canceled: 1\n"
        assert await command("pending", "g", "--cancel", ids[2]) == (0, output, "")
        assert [job.id for job in await node.failed("g")] == ids[3:]


async def test_command_rejects_bad_usage_before_it_looks_for_a_node(command):
    for words in (
        ("pending", "two words"),
        ("pending", "g", "--cancel"),
        ("pending", "g", "--all"),
        ("pending", "g", "a/1/1"),
        ("pending", "g", "--cancel", "--all", "a/1/1"),
        ("pending", "g", "--cancel", "--all", "--limit", 1),
        ("pending", "g", "--cancel", "--all", "--payloads"),
        ("pending", "g", "--cancel", "\x1b[2J"),
        ("failed", "g", "--retry", "--all", "--payloads"),
    ):
        code, output, errors = await command(*words)
        assert (code, output) == (2, "")
        assert errors.removesuffix("\n").isprintable()


async def test_command_reports_the_jobs_that_it_cannot_show(pki, tmp_path, command, monkeypatch):
    (policy := tmp_path / "policy.toml").write_text(policy_text("w"))
    monkeypatch.setattr(jobs, "MAX_READ_BYTES", 1)  # so it must read them one by one
    async with declaring(pki, tmp_path, declares=False, policy=policy) as node:
        node.keep_for("g", topics=["orders", "pay.eu"], replicas="/node/w")
        for topic in ("orders", "orders", "pay.eu", "orders"):
            last = await node.broadcast(b"secret" if topic == "pay.eu" else b"tea", topic)
        read_jobs = node.read_jobs

        async def finish_one_and_read(group, ids):
            await node.cancel_pending(group, [last.id])
            return await read_jobs(group, ids)

        monkeypatch.setattr(node, "read_jobs", finish_one_and_read)
        code, output, errors = await command("pending", "g", "--payloads")
        first, second, private, finished = output.splitlines()
        assert (first.endswith("payload tea"), second.endswith("payload tea")) == (True, True)
        assert "not shown: this node cannot read job" in private
        assert finished.endswith("not shown: it has finished meanwhile")
        assert (code, "secret" in output, "cannot be read: 1;" in errors) == (1, False, True)


@pytest.mark.parametrize("instance", [None, "auto"])
async def test_replies_are_limited(pki, tmp_path, client, monkeypatch, instance):
    async with declaring(pki, tmp_path, instance=instance) as node:
        await publish(node, 50)
        monkeypatch.setattr("plumtree_quic.admin.jobs.MAX_REPLY_BYTES", 1_000)
        for call in (client.pending("g"), client.read_jobs("g", await pending_ids(node))):
            with pytest.raises(MessageTooLarge, match="fewer jobs"):
                await call
        assert len(await client.pending("g", limit=2)) == 2


async def test_all_instances_of_a_state_directory_are_covered(
    pki, tmp_path, client, command, monkeypatch
):
    async with (
        declaring(pki, tmp_path, instance="one") as first,
        declaring(pki, tmp_path, instance="two") as second,
        declaring(pki, tmp_path, instance="undeclared", declares=False),
    ):
        payloads = await publish(first, 3) + await publish(second, 3, first=3)
        ids = await pending_ids(client)
        assert ids == await pending_ids(first) + await pending_ids(second)
        assert [job.payload for job in await client.read_jobs("g", ids)] == payloads
        output = (await command("pending", "g", "--payloads"))[1]
        assert [line.split()[-1].encode() for line in output.splitlines()] == payloads
        assert await client.cancel_pending("g", [ids[0], ids[3]]) == 2
        assert (await command("pending", "g", "--cancel", ids[1], ids[4]))[1].endswith(": 2\n")
        assert await pending_ids(client) == [ids[2], ids[5]]

        async def not_covered(*_):
            raise NotCovered("they may still run", (first.id,))

        monkeypatch.setattr(second, "cancel_pending", not_covered)
        with pytest.raises(NotCovered, match=r"worker-2: they may still run.*: 1") as raised:
            await client.cancel_pending("g")
        assert raised.value.missing == (first.id,)
        code, _, errors = await command("pending", "g", "--cancel", "--all")
        assert (code, "may still run" in errors) == (1, True)
