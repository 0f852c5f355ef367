"""Local clients and commands of this version with released nodes, and the other way round."""

import asyncio
import contextlib
import sys

import pytest

from plumtree_quic import AsyncClient, ConfigError
from plumtree_quic.cli import main
from plumtree_quic.client.protocol.session import Session
from plumtree_quic.client.transport import connection
from tests.compat.conftest import between, since
from tests.rigs.clients import answers_ping_and_probe, serving
from tests.rigs.failed_jobs import MIN_MESSAGES, declaring, fill_outbox
from tests.rigs.site import Site
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

CLIENT = """
from plumtree_quic import Client

with Client(".") as client:
    print(client.broadcast_many([bytes(40_000)] * 2, "orders").covered().count)
"""
REJECTED_CLIENT = """
from plumtree_quic import Client

try:
    Client(".").broadcast(b"", "orders")
except Exception as error:
    print(type(error).__name__, "outbox" in str(error))
"""
FAILING_CLIENT = """
import threading
from plumtree_quic import Client

def fail(message):
    called.release()
    raise ConnectionError("the database is down")

called = threading.Semaphore(0)
with Client(".") as client:
    client.subscriber("orders", fail, own=True)
    client.broadcast_many([b""] * 2, "orders")
    print(called.acquire() and called.acquire())
"""


@contextlib.asynccontextmanager
async def released_node(released, folder):
    Site(folder, "a")
    flags = ["--listen", "127.0.0.1:0", "--state-dir", "."]
    flags += ["--cert", "a.crt", "--key", "a.key", "--ca", "ca.crt"]
    command = [sys.executable, "-m", "plumtree_quic", "node", *flags]
    process = await asyncio.create_subprocess_exec(*command, cwd=folder, env=released)
    try:
        yield
    finally:
        process.kill()
        await process.wait()


@between("0.2.0", "0.3.0")
async def test_released_node_is_called_too_old_and_keeps_the_connection(released, tmp_path, capsys):
    async with released_node(released, tmp_path):
        async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
            receipt = await client.broadcast(b"tea", "orders")
            with pytest.raises(ConfigError, match="too old for accepted_by; upgrade it"):
                await receipt.accepted_by("billing")
            await answers_ping_and_probe(client)
            assert (await receipt.covered()).count == 0  # only the same connection can ask this
        words = ["forget-group", "--state-dir", str(tmp_path), "billing"]
        assert await asyncio.to_thread(main.run, words) == 1
        assert "too old for this command" in capsys.readouterr().err


@between("0.2.0", "0.7.0", ci=[])
async def test_released_node_is_too_old_for_kept_by(released, tmp_path):
    async with released_node(released, tmp_path), AsyncClient(tmp_path, timeout=WAIT_S) as client:
        receipt = await client.broadcast(b"tea", "orders")
        with pytest.raises(ConfigError, match="too old for kept_by; upgrade it"):
            await receipt.kept_by("/node/keeper", group="billing")
        assert (await receipt.covered()).count == 0  # only the same connection can ask this


@between("0.2.0", "0.4.0", ci=["0.2.0"])
async def test_released_node_is_too_old_for_failed_jobs(released, tmp_path, capsys):
    many_ids = [f"a/1/{seq}" for seq in range(100_000)]
    async with released_node(released, tmp_path), AsyncClient(tmp_path, timeout=WAIT_S) as client:
        with pytest.raises(ConfigError, match="too old for failed; upgrade it"):
            await client.failed("billing")
        with pytest.raises(ConfigError, match="too old for retry_failed; upgrade it"):
            await client.retry_failed("billing", many_ids)
        words = ["failed", "--state-dir", str(tmp_path), "billing", "--discard", "--all"]
        assert await asyncio.to_thread(main.run, words) == 1
        assert "too old for this command" in capsys.readouterr().err


@between("0.2.0", "0.4.0")
async def test_released_client_sees_a_full_outbox_as_a_store_error(released, pki, tmp_path):
    async with declaring(pki, tmp_path, max_messages=MIN_MESSAGES) as node:
        await fill_outbox(node)
        assert await run_client(REJECTED_CLIENT, released, tmp_path) == b"StoreError True\n"


@between("0.2.0", "0.4.0", ci=["0.2.0"])
async def test_losses_are_not_reported_until_the_node_is_upgraded(
    released, pki, tmp_path, monkeypatch
):
    ops = set()
    failed = []
    start = Session.start

    def record(session, fields, *payload):
        ops.add(fields["op"])
        return start(session, fields, *payload)

    def fail(message):
        failed.append(message)
        raise ConnectionError("the database is down")

    monkeypatch.setattr(Session, "start", record)
    monkeypatch.setattr(connection, "REPORT_INTERVAL_S", 0.02)
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with released_node(released, tmp_path):
            await client.members()
            client.subscriber("orders", fail, own=True)
            await until(lambda: "subscribe" in ops)
            await client.broadcast_many([b""] * 2, "orders")
            await until(lambda: client._connection.reporter._unsent["messages_failed"] == 2)
            assert (len(failed), "report" in ops) == (2, False)
        async with serving(pki, tmp_path) as node:
            await until(lambda: node.stats()["messages_failed"] == 2)


@since("0.3.0", ci=["0.3.0", "0.4.0", "0.5.0"])
async def test_released_client_whose_subscriber_fails_keeps_working(released, pki, tmp_path):
    async with serving(pki, tmp_path):
        assert await run_client(FAILING_CLIENT, released, tmp_path) == b"True\n"


@since("0.2.0", ci=["0.2.0", "0.3.0", "0.4.0", "0.5.0"])
async def test_released_client_publishes_and_waits_for_coverage(released, pki, tmp_path):
    async with serving(pki, tmp_path):
        assert await run_client(CLIENT, released, tmp_path) == b"0\n"


async def run_client(code, environ, folder):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, cwd=folder, env=environ, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await asyncio.wait_for(process.communicate(), WAIT_S)
    assert process.returncode == 0
    return output
