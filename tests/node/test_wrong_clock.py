"""A node started with a clock that is days off joins by itself once the clock is corrected.

The node runs in a separate process under libfaketime.
"""

import asyncio
import contextlib
import os
import sys
import time
from pathlib import Path

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.runtime.state_dir import read_epoch
from tests.rigs import inside
from tests.rigs.nodes import collect, node
from tests.rigs.pki import Pki, utc
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

DATES = {"not_before": utc(days=-10), "not_after": utc(days=10)}
PROGRAM = """
import asyncio, sys
from plumtree_quic import Node, PlumtreeConfig, QuicConfig, StorageConfig

async def main():
    config = PlumtreeConfig.lan(sign=sys.argv[2], storage=StorageConfig(enabled=True))
    quic = QuicConfig("b.crt", "b.key", "ca.crt")
    async with Node(quic, config, listen="127.0.0.1:0", state_dir="state") as node:
        own = node.subscribe(order="fifo", own=True)
        joining = asyncio.create_task(node.join([sys.argv[1]], timeout=None))
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            await node.broadcast(line.strip())
            print((await anext(own)).payload.decode(), flush=True)
        assert node.stats()["errors"] == 0

asyncio.run(main())
"""


class Machine:
    """Runs the program with a clock that the test sets."""

    def __init__(self, folder, sign):
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        if library is None:
            pytest.skip("libfaketime is not installed")
        pki = Pki(**DATES)
        pki.node("b", **DATES).write(folder, "b")
        (folder / "ca.crt").write_bytes(pki.ca_pem)
        self.seed = node(pki, "a", PlumtreeConfig.lan(sign=sign), cert=pki.node("a", **DATES))
        self.folder, self.sign = folder, sign
        self.environ = os.environ | {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(folder / "clock"),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
        }

    def set_clock(self, offset):
        (self.folder / "next").write_text(offset)
        (self.folder / "next").replace(self.folder / "clock")

    @contextlib.asynccontextmanager
    async def running(self, offset):
        self.set_clock(offset)
        self.process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", PROGRAM, self.seed.address, self.sign),
            cwd=self.folder,
            env=self.environ,
            **dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE),
        )
        try:
            yield
            self.process.stdin.close()
            assert await asyncio.wait_for(self.process.wait(), WAIT_S) == 0
        finally:
            if self.process.returncode is None:
                self.process.kill()
            await self.process.wait()

    async def publish(self, line):
        """Broadcast, and check that the node's own ordered subscription gets the message."""
        self.process.stdin.write(line + b"\n")
        assert await asyncio.wait_for(self.process.stdout.readline(), WAIT_S) == line + b"\n"

    async def check_membership(self):
        seed = self.seed
        await until(lambda: seed.peer_count() == 1 and not seed.unsettled())
        [epoch] = [each.epoch for each in seed.members() if each.node_id != seed.id]
        assert abs(epoch / 1000 - time.time()) < 3600
        assert read_epoch(self.folder / "state") == epoch
        ordered = seed.subscribe(order="fifo")
        await self.publish(b"one")
        await self.publish(b"two")
        got = [(each.payload, each.seq) for each in await collect(ordered, 2)]
        assert got == [(b"one", 1), (b"two", 2)]


@pytest.mark.parametrize(("offset", "sign"), [("+3d", "all"), ("-3d", "all"), ("+3d", "off")])
async def test_node_joins_when_its_clock_is_corrected(tmp_path, offset, sign):
    machine = Machine(tmp_path, sign)
    async with machine.seed, machine.running(offset):
        await machine.publish(b"under the wrong clock")
        assert machine.seed.peer_count() == 0
        machine.set_clock("+0")
        await machine.check_membership()
        # Messages from the past expire by themselves, and those from the future are deleted.
        assert offset == "-3d" or machine.seed.stats()["gate_refused"] == 0


async def test_fifo_order_ignores_a_future_epoch_that_an_unsigned_link_has_revealed(tmp_path):
    machine = Machine(tmp_path, "off")
    async with machine.seed, machine.running("+3d"):
        await machine.publish(b"under the wrong clock")
        streams = inside.driver(machine.seed).core.broadcasts.streams.by_key
        await until(lambda: any(each.seen for each in streams.values()))
        machine.set_clock("+0")
        await machine.check_membership()


async def test_node_restarts_with_a_store_and_epoch_file_from_the_future(tmp_path):
    machine = Machine(tmp_path, "all")
    async with machine.seed:
        async with machine.running("+3d"):
            await machine.publish(b"under the wrong clock")
        async with machine.running("+0"):
            await machine.check_membership()
            assert machine.seed.stats()["gate_refused"] == 0
