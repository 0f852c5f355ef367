"""Failed jobs and a full outbox, as clients, `BlockingNode` and the commands see them."""

import asyncio
import io
import json
import os
import socket
from types import SimpleNamespace

import pytest

from plumtree_quic import (
    AsyncClient,
    Client,
    ConfigError,
    FailedMessage,
    MemoryStore,
    MessageId,
    MessageTooLarge,
    NodeId,
    NotAllowed,
    NotCovered,
    OutboxFull,
    PlumtreeError,
    StoreError,
)
from plumtree_quic.admin import control_client, permissions
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.cli import main
from plumtree_quic.instance_dirs import MARKER_FILE
from tests.rigs import inside
from tests.rigs.failed_jobs import MIN_MESSAGES, broken_replica, declaring, fail_jobs
from tests.rigs.other_user import GROUP
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import publish


@pytest.fixture
def command(tmp_path, capsys):
    async def command(name, *words, state_dir=tmp_path):
        arguments = [name, "--state-dir", str(state_dir), *map(str, words)]
        return await asyncio.to_thread(main.run, arguments), *capsys.readouterr()

    return command


@pytest.fixture
async def client(tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        yield client


async def failed_ids(source):
    return [job.id for job in await source.failed("g")]


@pytest.mark.slow
async def test_client_selects_no_job_of_a_publisher_with_the_same_name(pki, tmp_path, client):
    async with declaring(pki, tmp_path) as node, broken_replica(pki, node):
        (job_id,) = await fail_jobs(node, 1)
        twin = MessageId(NodeId(node.id.replace("/node/", "/eu/")), job_id.epoch, job_id.seq)
        for change in (client.retry_failed, client.discard_failed):
            with pytest.raises(ConfigError, match="is not a failed job"):
                await change("g", [twin])
        assert await failed_ids(client) == [job_id]


@pytest.mark.slow
async def test_client_lists_retries_and_discards(pki, tmp_path, client):
    async with declaring(pki, tmp_path) as node, broken_replica(pki, node) as worker:
        ids = await fail_jobs(node, 5)
        worker.work = None
        assert await client.failed("g") == [FailedMessage(each, "orders") for each in ids]
        assert await client.failed("g", limit=1) == [FailedMessage(ids[0], "orders")]
        for group, bad_ids in (
            ("h", None),
            ("g", [ids[0], "a/1/1"]),
            ("g", str(ids[0])),
            ("g", [7]),
        ):
            with pytest.raises(ConfigError):
                await client.discard_failed(group, bad_ids)
        with pytest.raises(ConfigError, match="limit"):
            await client.failed("g", limit="all")
        assert await client.discard_failed("g", []) == 0
        assert await client.discard_failed("g", iter([ids[0], str(ids[2])])) == 2
        assert await client.retry_failed("g", [ids[3]]) == 1
        assert await failed_ids(client) == [ids[1], ids[4]]
        assert await client.retry_failed("g") == 2
        await until(lambda: sorted(worker.handled) == [b"001", b"003", b"004"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Client", "BlockingNode"])
async def test_blocking_calls(pki, tmp_path, kind):
    async with declaring(pki, tmp_path) as node, broken_replica(pki, node) as worker:
        ids = await fail_jobs(node, 3)
        worker.work = None
        with Client(tmp_path, timeout=WAIT_S) as client:
            caller = client if kind == "Client" else node.blocking
            assert [job.id for job in await asyncio.to_thread(caller.failed, "g")] == ids
            assert await asyncio.to_thread(caller.retry_failed, "g", ids[1:2]) == 1
            assert await asyncio.to_thread(caller.discard_failed, "g") == 2
        await until(lambda: worker.handled == [b"001"])
        await asyncio.to_thread(node.blocking.keep_for, "h", topics="news", replicas="/node/w")
        assert await node.failed("h") == []


async def test_outbox_full_means_that_nothing_was_sent(pki, tmp_path, client, command):
    async with declaring(pki, tmp_path, max_messages=2 * MIN_MESSAGES) as node:
        with pytest.raises(StoreError, match=r"^\d+ of 5000 messages were sent") as raised:
            await client.broadcast_many([b""] * 5_000, "orders")
        assert not isinstance(raised.value, OutboxFull)
        sent = node.stats()["messages_accepted"]
        with pytest.raises(OutboxFull):
            await client.broadcast_many([b""] * 5_000, "orders")
        assert node.stats()["messages_accepted"] == sent
        await client.broadcast(b"", "news")


@pytest.mark.slow
@pytest.mark.parametrize("instance", [None, "auto"])
async def test_long_lists_cross_the_sockets(pki, tmp_path, client, monkeypatch, instance):
    state_dir = tmp_path if instance is None else tmp_path / "7947"
    async with declaring(pki, state_dir, instance=instance) as node:
        jobs = [FailedMessage(MessageId(node.id, 1, seq), "orders") for seq in range(1, 200_000, 2)]

        async def failed(_group, limit):
            return jobs

        async def discard(_group, ids):
            assert ids == [f"{node.id}/1/{job.id.seq}" for job in jobs]
            return len(ids)

        monkeypatch.setattr(node, "failed", failed)
        monkeypatch.setattr(node, "discard_failed", discard)
        assert await client.failed("g") == jobs
        assert await client.discard_failed("g", [job.id for job in jobs]) == len(jobs)
        with pytest.raises(MessageTooLarge, match="too many IDs"):
            await client.discard_failed("g", [f"{'a' * 2_000}/{each}/1" for each in range(3_000)])


@pytest.mark.slow
async def test_request_without_a_selection_changes_nothing(pki, tmp_path):
    async with declaring(pki, tmp_path) as node, broken_replica(pki, node):
        ids = await fail_jobs(node, 1)
        selections = [({}, b""), ({"all": "yes"}, b""), ({"all": True}, b"{}")]
        selections += [({}, payload) for payload in (b"null", b"[]", b'{"a/1": "12"}', b"\xff")]
        for fields, payload in selections:
            request = {"op": "discard_failed", "group": "g", "bytes": len(payload), **fields}
            with pytest.raises(ConfigError):
                await asyncio.to_thread(send_request, socket_path(tmp_path), request, payload)
        assert await failed_ids(node) == ids


@pytest.mark.slow
@pytest.mark.threat("local-user")
@pytest.mark.parametrize("granted", ["publish,subscribe,request,operate", "publish,operate"])
async def test_guest_cannot_retry_or_discard(pki, tmp_path, client, command, monkeypatch, granted):
    """A user with `operate` tries to retry, discard and forget declared work. All of it stays."""
    user = permissions.PeerUser(os.geteuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: user)
    async with (
        declaring(pki, tmp_path, groups=[f"{GROUP}={granted}"]) as node,
        broken_replica(pki, node) as worker,
    ):
        ids = await fail_jobs(node, 2)
        await worker.stop()
        for change in (client.retry_failed, client.discard_failed):
            with pytest.raises(NotAllowed, match="only for the node's own user"):
                await change("g")
        for words in (("failed", "g", "--discard", "--all"), ("forget-group", "g")):
            code, output, errors = await command(*words)
            assert (code, output) == (1, "")
            assert "own user" in errors or "'subscribe' permission" in errors
        if "subscribe" in granted:
            assert await failed_ids(client) == ids
        else:
            with pytest.raises(NotAllowed, match="'subscribe' permission"):
                await client.failed("g")
        assert await failed_ids(node) == ids


@pytest.mark.slow
async def test_command_lists_retries_and_discards(pki, tmp_path, command, monkeypatch):
    async with declaring(pki, tmp_path) as node, broken_replica(pki, node) as worker:
        ids = await fail_jobs(node, 4)
        worker.work = None
        now = (await node.failed("g"))[0].published_at + 3 * 86_400
        monkeypatch.setattr("plumtree_quic.cli.jobs.time", SimpleNamespace(time=lambda: now))
        lines = [f"{each} [orders] age 3.0 days\n" for each in ids]
        summary = "failed jobs of group 'g' listed: 4\n"
        assert await command("failed", "g") == (0, "".join(lines), summary)
        _, output, _ = await command("failed", "g", "--json", "--limit", 1)
        job = {"id": str(ids[0]), "topic": "orders", "state_dir": str(tmp_path), "age_s": 259_200}
        assert json.loads(output) == job
        for words in (("h",), ("g", "--discard", ids[0], "a/1/1")):
            assert (await command("failed", *words))[:2] == (1, "")
        output = "failed jobs of group 'g' discarded: 1\n"
        assert await command("failed", "g", "--discard", ids[0]) == (0, output, "")
        for piped, count in (("", 0), (lines[1], 1)):
            monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(piped.encode())))
            _, output, _ = await command("failed", "g", "--discard", "--json", "-")
            assert json.loads(output) == {"discarded": count}
        assert await command("failed", "g", "--retry", "--all", "--json") == (
            0,
            '{"retried": 2}\n',
            "",
        )
        await until(lambda: sorted(worker.handled) == [b"002", b"003"])


async def test_command_rejects_bad_usage_before_it_looks_for_a_node(command):
    for words in (
        (),
        ("two words",),
        ("g", "--retry"),
        ("g", "--all"),
        ("g", "a/1/1"),
        ("g", "--retry", "--discard", "--all"),
        ("g", "--discard", "--all", "a/1/1"),
        ("g", "--discard", "--all", "--limit", 1),
        ("g", "--retry", "\x1b[2J"),
        ("g", "--limit", 0),
    ):
        code, output, errors = await command("failed", *words)
        assert (code, output) == (2, "")
        assert errors.removesuffix("\n").isprintable()
    code, _, errors = await command("failed", "g")
    assert (code, "no node is listening" in errors) == (1, True)


@pytest.mark.slow
async def test_all_instances_of_a_state_directory_are_covered(
    pki, tmp_path, client, command, monkeypatch
):
    async with (
        declaring(pki, tmp_path, instance="one") as first,
        declaring(pki, tmp_path, instance="two") as second,
        declaring(pki, tmp_path, instance="undeclared", declares=False),
        broken_replica(pki, first, second) as worker,
    ):
        ids = await fail_jobs(first, 3) + await fail_jobs(second, 3)
        worker.work = None
        assert await failed_ids(client) == ids
        assert len(await client.failed("g", limit=4)) == 4
        async with AsyncClient(tmp_path / "worker-2", timeout=WAIT_S) as narrow:
            assert await failed_ids(narrow) == ids[3:]
        _, output, errors = await command("failed", "g")
        assert [line.split()[0] for line in output.splitlines()] == list(map(str, ids))
        assert f"listed in {tmp_path / 'worker-2'}: 3" in errors
        for group, bad_ids in (("h", None), ("g", [ids[0], ids[3], "a/1/1"])):
            with pytest.raises(ConfigError):
                await client.discard_failed(group, bad_ids)
        assert await client.discard_failed("g", [ids[0], ids[3]]) == 2

        # With a frozen instance, clients change nothing, and the command does what it can.
        (tmp_path / "stuck").mkdir()
        connect = control_client._connect

        def connect_unless_stuck(path, *arguments):
            if path.parent.name == "stuck":
                raise control_client.NodeUnresponsive("it is suspended")
            return connect(path, *arguments)

        with socket.socket(socket.AF_UNIX) as stale, monkeypatch.context() as patch:
            patch.chdir(tmp_path)
            stale.bind("stuck/admin.sock")
            patch.setattr(control_client, "_connect", connect_unless_stuck)
            with pytest.raises(PlumtreeError, match="stuck: it is suspended"):
                await client.discard_failed("g")
            code, output, errors = await command("failed", "g", "--retry", ids[1], ids[4])
            assert (code, output) == (1, "failed jobs of group 'g' retried: 2\n")
            assert "stuck: it is suspended" in errors
        # Now it has crashed, with work that no other instance has adopted yet.
        (tmp_path / "stuck" / MARKER_FILE).touch()
        code, _, errors = await command("failed", "g")
        assert (code, "stuck is not running, so its jobs are left out" in errors) == (0, True)
        assert await client.retry_failed("g") == 2
        await until(lambda: sorted(worker.handled) == [b"001", b"001", b"002", b"002"])
        await worker.stop()
        await until(lambda: not inside.kept_group_stats(first)[0].replicas)
        code, _, errors = await command("forget-group", "g")
        assert (code, "worker-2 was not changed" in errors) == (0, True)


@pytest.mark.slow
async def test_forget_group_says_what_it_discards(pki, tmp_path, command):
    async with declaring(pki, tmp_path) as node:
        async with broken_replica(pki, node):
            await fail_jobs(node, 2)
        await publish(node, 3)
        await until(
            lambda: (
                [(each.replicas, each.pending) for each in inside.kept_group_stats(node)]
                == [(0, 3)]
            )
        )
        summary = "forgot group 'g'; pending messages given up: 3; failed jobs discarded: 2\n"
        assert await command("forget-group", "g") == (0, summary, "")


async def test_guest_cannot_forget_a_corrupt_declaration(pki, tmp_path, command, monkeypatch):
    user = permissions.PeerUser(os.geteuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: user)
    options = {"store": (store := MemoryStore()), "groups": [f"{GROUP}=operate"]}
    with pytest.raises(NotCovered):
        async with declaring(pki, tmp_path, **options) as node:
            await publish(node, 5)
    store.put_outbox_value("declared g", b"")
    async with declaring(pki, tmp_path, declares=False, **options):
        code, _, errors = await command("forget-group", "g")
        assert (code, "own user" in errors) == (1, True)
