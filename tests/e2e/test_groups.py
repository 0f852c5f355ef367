"""A queue group of real processes, at up to 500 messages a second."""

import asyncio
import contextlib
import itertools
import signal
import time

import pytest

from tests.rigs import clients
from tests.rigs.site import Site
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow
RATE = 500
# Messages that are published together share a signature, which saves most of the test's CPU time.
BURST = 10
# The publisher pauses above this backlog, so that replicas that are short of CPU still catch up.
MAX_BACKLOG = 2 * RATE
REPLICA = """
import asyncio, os, sys
from plumtree_quic import Node, PlumtreeConfig, QuicConfig

folder, instance, seed = sys.argv[1:]
quic = QuicConfig(f"{folder}/worker.crt", f"{folder}/worker.key", f"{folder}/ca.crt")
node = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", seeds=[seed], instance=instance)
log = os.open(f"{folder}/handled", os.O_WRONLY | os.O_APPEND)

@node.subscriber("orders", group="billing", concurrency=10)
async def bill(message):
    await asyncio.sleep(0.002)
    os.write(log, message.payload + b"\\n")

async def main():
    await node.ready()
    print(flush=True)
    await asyncio.Event().wait()

node.run(main)
"""


class Shop:
    def __init__(self, folder, publisher):
        self._folder, self._publisher = folder, publisher
        self._numbers, self.processes, self._sent = itertools.count(), [], 0

    async def start(self):
        arguments = (self._folder, next(self._numbers), self._publisher.address)
        self.processes.append(process := await clients.run(REPLICA, *arguments))
        async with asyncio.timeout(WAIT_S):
            assert await process.stdout.readline(), await process.stderr.read()

    def _handled(self):
        return (self._folder / "handled").read_bytes().split()

    @contextlib.asynccontextmanager
    async def traffic(self):
        async def publish():
            while not stop.is_set():
                if self._sent - len(self._handled()) < MAX_BACKLOG:
                    payloads = [b"%d" % (self._sent + offset) for offset in range(BURST)]
                    await self._publisher.broadcast_many(payloads, "orders")
                    self._sent += BURST
                await asyncio.sleep(BURST / RATE)

        stop = asyncio.Event()
        task = asyncio.create_task(publish())
        try:
            await asyncio.sleep(1.0)
            yield
            await asyncio.sleep(1.0)
        finally:
            stop.set()
            await task

    async def lost_and_twice(self):
        """Wait for all messages, stop the replicas, and count."""
        deadline = time.monotonic() + WAIT_S
        while len(set(self._handled())) < self._sent and time.monotonic() < deadline:
            await asyncio.sleep(0.2)
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.wait()
        handled = self._handled()
        return self._sent - len(set(handled)), len(handled) - len(set(handled))


@pytest.fixture
async def shop(tmp_path):
    (tmp_path / "handled").touch()
    async with Site(tmp_path, "api", "worker").node("api") as publisher:
        shop = Shop(tmp_path, publisher)
        try:
            await asyncio.gather(*(shop.start() for _ in range(3)))
            yield shop
        finally:
            for process in shop.processes:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.communicate()


async def test_rolling_update_handles_each_message_once(shop):
    async with shop.traffic():
        for old in list(shop.processes):
            await shop.start()
            old.terminate()
            assert await old.wait() == 0
    assert await shop.lost_and_twice() == (0, 0)


async def test_kill_loses_nothing(shop):
    async with shop.traffic():
        shop.processes[0].kill()
    assert (await shop.lost_and_twice())[0] == 0


async def test_stopped_and_resumed_replica_loses_nothing(shop):
    async with shop.traffic():
        shop.processes[0].send_signal(signal.SIGSTOP)
        await asyncio.sleep(4.0)
        shop.processes[0].send_signal(signal.SIGCONT)
    assert (await shop.lost_and_twice())[0] == 0
