"""`kept_by` on the receipts of the clients and of `BlockingNode`, compared with a `Node`."""

import asyncio
import contextlib
import os

import pytest

from plumtree_quic import (
    AsyncClient,
    ConfigError,
    LocalProtocolError,
    MemoryStore,
    NotAllowed,
    NotCovered,
)
from plumtree_quic.admin import client_sessions, permissions
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.transport import connection
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.pubsub.receipt import Receipt
from tests.rigs import nodes
from tests.rigs.clients import output_of, serving
from tests.rigs.failed_jobs import declaring
from tests.rigs.other_user import GROUP
from tests.rigs.waiting import WAIT_S, until

KEEPERS = "/node/keeper"


@contextlib.asynccontextmanager
async def keepers_of(pki, publisher, count=2):
    """Run keepers of the group "g", which confirm the publisher's jobs on the topic "orders"."""
    async with contextlib.AsyncExitStack() as stack:
        keepers = []
        for number in range(count):
            keeper = nodes.node(pki, "keeper", instance=f"k{number}", store=MemoryStore())
            keeper.keep_for("g", topics="orders", replicas="/node/w", publishers="/node/a")
            keepers.append(await stack.enter_async_context(keeper))
        await nodes.joined(publisher, *keepers)
        yield keepers


def pending(keeper):
    (group,) = ApplicationStatus(keeper).kept_groups()
    return group.pending


@pytest.mark.slow
async def test_keepers_confirm_a_job_or_say_why_not(pki, node, publisher):
    async with keepers_of(pki, node) as keepers:
        receipt = await publisher.broadcast(b"tea", "orders")
        assert await receipt.kept_by(KEEPERS, group="g", timeout=WAIT_S) is None
        assert [pending(each) for each in keepers] == [1, 1]
        await receipt.kept_by(KEEPERS, group="g", copies=1, timeout=None)
        with pytest.raises(NotCovered, match="may still run"):
            await receipt.kept_by(KEEPERS, group="g", copies=3, timeout=0.05)

        with pytest.raises(NotCovered, match="may still run") as caught:
            await receipt.kept_by(KEEPERS, group="other", copies=1, timeout=WAIT_S)
        assert sorted(caught.value.missing) == [each.id for each in keepers]
        assert all(each.id.rpartition("/")[2] in str(caught.value) for each in keepers)
        counts = {
            each.name: (each.confirmed, each.unconfirmed)
            for each in ApplicationStatus(node).confirmations()
        }
        assert counts["g"][0] == 2
        assert counts["other"] == (0, 1)


async def test_invalid_arguments_are_rejected(publisher):
    receipt = await publisher.broadcast(b"tea", "orders")
    for keepers in ("", "keeper", "/node/*", "/node/keeper#1", [KEEPERS], None, b"/a", object()):
        with pytest.raises(ConfigError, match="keepers"):
            await receipt.kept_by(keepers, group="g")
    for group in ("", "two words", "g" * 100_000, None, 7, b"g"):
        with pytest.raises(ConfigError, match="group"):
            await receipt.kept_by(KEEPERS, group=group)
    for copies in (0, -1, 1.5, True, "2", None):
        with pytest.raises(ConfigError, match="copies"):
            await receipt.kept_by(KEEPERS, group="g", copies=copies)
    for timeout in ("soon", -1, True, float("nan")):
        with pytest.raises(ConfigError, match="timeout"):
            await receipt.kept_by(KEEPERS, group="g", timeout=timeout)
    await publisher.broadcast(b"still connected")


@pytest.mark.slow
async def test_split_broadcast_many_is_kept_only_as_a_whole(pki, node, tmp_path, monkeypatch):
    async with AsyncClient(tmp_path) as client, keepers_of(pki, node) as keepers:
        # Each payload takes one call, and the calls of the two topics alternate.
        receipt, _ = await asyncio.gather(
            client.broadcast_many([bytes(40_000)] * 3, "orders"),
            client.broadcast_many([bytes(40_000)] * 3, "news"),
        )
        asked = []
        kept_by = Receipt.kept_by

        async def refuse_the_last(part, **arguments):
            asked.append(part.id)
            if len(asked) == 3:
                raise NotCovered("the outbox is full", (keepers[0].id,))
            await kept_by(part, **arguments)

        await receipt.kept_by(KEEPERS, group="g", timeout=WAIT_S)
        assert [pending(each) for each in keepers] == [3, 3]
        monkeypatch.setattr(Receipt, "kept_by", refuse_the_last)
        with pytest.raises(NotCovered, match="the outbox is full") as caught:
            await receipt.kept_by(KEEPERS, group="g", timeout=WAIT_S)
        assert (len(set(asked)), caught.value.missing) == (3, (keepers[0].id,))


async def test_lost_connection_says_that_the_job_may_still_run(pki, tmp_path):
    text = "has stopped or is disconnected. The job may still run"
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with serving(pki, tmp_path):
            receipt = await client.broadcast(b"tea", "orders")
            waiting = asyncio.create_task(receipt.kept_by(KEEPERS, group="g", timeout=None))
            await client.members()
        with pytest.raises(NotCovered, match=text):
            await waiting
        async with serving(pki, tmp_path):
            # This call has the same number as the first, on another connection.
            await client.broadcast(b"coffee", "orders")
            with pytest.raises(NotCovered, match=text):
                await receipt.kept_by(KEEPERS, group="g")


async def test_stalled_node_says_that_the_job_may_still_run(pki, tmp_path, monkeypatch):
    monkeypatch.setattr(client_sessions, "MAX_CALLS", 16)
    monkeypatch.setattr(Receipt, "kept_by", lambda *_, **__: asyncio.Event().wait())
    async with serving(pki, tmp_path), AsyncClient(tmp_path) as client:
        receipt = await client.broadcast(b"tea", "orders")
        monkeypatch.setattr(connection, "_TIMEOUT_GRACE_S", 0.01)
        # The first calls reach the node, and the others time out in the client's queue.
        waits = [receipt.kept_by(KEEPERS, group="g", timeout=0) for _ in range(50)]
        for error in await asyncio.gather(*waits, return_exceptions=True):
            assert (type(error), error.missing) == (NotCovered, ())
            assert "busy or stalled. The job may still run" in str(error)


@pytest.mark.slow
async def test_leaving_node_still_answers(pki, tmp_path):
    async with nodes.node(pki) as node, keepers_of(pki, node), AsyncClient(tmp_path) as client:
        control = ControlServer(node, tmp_path)
        await control.start()
        try:
            receipt = await client.broadcast(b"tea", "orders")
            control.leave_asked.set()
            await receipt.kept_by(KEEPERS, group="g", timeout=WAIT_S)
        finally:
            await control.close()


async def test_malformed_calls_fail_and_keep_the_connection(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        receipt = await client.broadcast(b"tea", "orders")
        valid = {"op": "kept_by", "publishes": [1], "keepers": KEEPERS, "group": "g", "timeout": 0}
        ((session, _),) = receipt._call_ids.items()

        async def error_of(**fields):
            call = session.start(valid | fields)
            await until(lambda: call.is_done)
            return type(call.error)

        for name in ("publishes", "keepers", "group", "copies", "timeout"):
            for value in ([], "", True):
                assert await error_of(**{name: value}) is ConfigError
        assert await error_of(publishes=[1, 999]) is LocalProtocolError
        assert await error_of() is NotCovered


@pytest.mark.parametrize(
    ("granted", "error"),
    [("publish", LocalProtocolError), ("subscribe,request,operate", NotAllowed)],
)
async def test_guest_needs_the_publish_permission(pki, tmp_path, monkeypatch, granted, error):
    user = permissions.PeerUser(os.geteuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: user)
    async with (
        declaring(pki, tmp_path, groups=[f"{GROUP}={granted}"]),
        AsyncClient(tmp_path) as client,
    ):
        # A guest that may make this call is told that it has no such broadcast.
        fields = {"op": "kept_by", "publishes": [9], "keepers": KEEPERS, "group": "g"}
        with pytest.raises(error, match=r"'publish' permission|too old") as caught:
            await client._connection.call(fields, b"", WAIT_S)
        assert type(caught.value) is error


@pytest.mark.slow
async def test_blocking_client_does_not_import_asyncio(node, tmp_path):
    script = f"""
import sys
from plumtree_quic import Client, NotCovered

try:
    Client(sys.argv[1]).broadcast(b"tea", "orders").kept_by({KEEPERS!r}, group="g", timeout=0)
except NotCovered:
    print("asyncio" in sys.modules)
"""
    assert await output_of(script, tmp_path) == "False"
