"""Local clients and commands of this version with released nodes, and the other way round."""

import asyncio
import sys

import pytest

from plumtree_quic import AsyncClient, ConfigError
from plumtree_quic.cli import main
from tests.compat.conftest import between, since
from tests.rigs.clients import answers_ping_and_probe, serving
from tests.rigs.site import Site
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow

CLIENT = """
from plumtree_quic import Client

with Client(".") as client:
    print(client.broadcast_many([bytes(40_000)] * 2, "orders").covered().count)
"""


@between("0.2.0", "0.3.0")
async def test_released_node_is_called_too_old_and_keeps_the_connection(released, tmp_path, capsys):
    Site(tmp_path, "a")
    flags = ["--listen", "127.0.0.1:0", "--state-dir", "."]
    flags += ["--cert", "a.crt", "--key", "a.key", "--ca", "ca.crt"]
    command = [sys.executable, "-m", "plumtree_quic", "node", *flags]
    process = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, env=released)
    try:
        async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
            receipt = await client.broadcast(b"tea", "orders")
            with pytest.raises(ConfigError, match="too old for accepted_by; upgrade it"):
                await receipt.accepted_by("billing")
            await answers_ping_and_probe(client)
            assert (await receipt.covered()).count == 0  # only the same connection can ask this
        words = ["forget-group", "--state-dir", str(tmp_path), "billing"]
        assert await asyncio.to_thread(main.run, words) == 1
        assert "too old for this command" in capsys.readouterr().err
    finally:
        process.kill()
        await process.wait()


@since("0.2.0")
async def test_released_client_publishes_and_waits_for_coverage(released, pki, tmp_path):
    async with serving(pki, tmp_path):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", CLIENT, cwd=tmp_path, env=released, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await asyncio.wait_for(process.communicate(), WAIT_S)
    assert (process.returncode, output) == (0, b"0\n")
