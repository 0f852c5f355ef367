"""A durable queue group of real processes, at up to 500 messages a second on a private topic."""

import asyncio
import contextlib
import itertools
import signal
import sys
import time
from math import inf
from pathlib import Path

import pytest

from tests.e2e import durable_worker
from tests.e2e.durable_worker import TOPIC
from tests.rigs.marks import sweep
from tests.rigs.site import ALLOW_ALL, Site
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
# The publisher pauses above a backlog of this many seconds' messages. Otherwise replicas that get
# too little CPU for the full rate would never catch up.
MAX_BACKLOG_S = 4
# Each poll reads all records, so polling faster would take CPU from the processes under test.
POLL_INTERVAL_S = 0.25
POLICY = f"""
private_topics = ["{TOPIC}"]

{ALLOW_ALL}
[[allow]]
identities = ["/node/billing"]
may = ["read"]
topics = ["{TOPIC}"]
"""


class Shop:
    """One publisher with a store, and replicas without one. No other node holds a message."""

    def __init__(self, folder, replica_count, rate):
        self._folder = folder
        self._replica_count = replica_count
        self._rate = rate
        self._numbers = itertools.count()
        self._processes = []
        self._seed = None
        self._is_publishing = False
        self.publisher = None
        self.replicas = []

    async def _start(self, role, *arguments):
        name = f"{role}{next(self._numbers)}"
        command = ("-m", durable_worker.__name__, role, self._folder, name, *arguments)
        pipe = asyncio.subprocess.PIPE
        with (self._folder / f"{name}.log").open("w") as log:
            process = await asyncio.create_subprocess_exec(
                sys.executable, *command, stdin=pipe, stdout=pipe, stderr=log, cwd=ROOT
            )
        self._processes.append(process)
        return process

    async def _read_line(self, process):
        async with asyncio.timeout(WAIT_S):
            line = await process.stdout.readline()
        assert line, self.logs()
        return line.decode().strip()

    async def start_publisher(self):
        self.publisher = await self._start("publisher", str(self._rate))
        self._is_publishing = False
        self._seed = await self._read_line(self.publisher)

    async def set_publishing(self, is_publishing):
        if is_publishing != self._is_publishing:
            self._is_publishing = is_publishing
            self.publisher.stdin.write(b"\n")
            if not is_publishing:
                await self._read_line(self.publisher)

    async def start_replicas(self):
        self.replicas = [
            await self._start("replica", self._seed) for _ in range(self._replica_count)
        ]

    async def wait_until_ready(self):
        for each in self.replicas:
            await self._read_line(each)

    async def kill(self, *processes):
        for each in processes:
            assert each.returncode is None, self.logs()
            each.kill()
        for each in processes:
            assert await each.wait() == -signal.SIGKILL

    async def close(self):
        for each in self._processes:
            with contextlib.suppress(ProcessLookupError):
                each.kill()
            await each.communicate()

    def _records(self, pattern):
        # The last element is empty, or a line that is still being written.
        files = self._folder.glob(pattern)
        return [line for each in files for line in each.read_bytes().split(b"\n")[:-1]]

    def accepted(self):
        return set(self._records("*.accepted"))

    def calls(self):
        return self._records("*.handled")

    def lost(self):
        return self.accepted().difference(self.calls())

    def logs(self):
        return "".join(f"{each.name}:\n{each.read_text()}" for each in self._folder.glob("*.log"))

    async def until(self, condition, max_backlog_s=MAX_BACKLOG_S):
        """Wait for `condition`, and publish while the backlog is below `max_backlog_s`."""
        deadline = time.monotonic() + WAIT_S
        while not condition():
            await self.set_publishing(len(self.lost()) < max_backlog_s * self._rate)
            assert time.monotonic() < deadline, f"{len(self.lost())} unhandled\n{self.logs()}"
            await asyncio.sleep(POLL_INTERVAL_S)

    async def accept_more(self):
        """Wait until the publisher has accepted another second's worth of messages."""
        target = len(self.accepted()) + self._rate
        await self.until(lambda: len(self.accepted()) >= target, max_backlog_s=inf)

    async def handle_some(self):
        before = len(self.calls())
        await self.until(lambda: len(self.calls()) > before)

    async def handle_new(self):
        """Wait until the replicas have handled a second's worth of new messages."""
        old = self.accepted()
        await self.until(lambda: len(set(self.calls()) - old) >= self._rate)


@pytest.fixture
async def shop(tmp_path, replica_count, rate):
    Site(tmp_path, "web", "billing").policy.write_text(POLICY)
    shop = Shop(tmp_path, replica_count, rate)
    try:
        yield shop
    finally:
        await shop.close()


@pytest.mark.parametrize(
    ("outages", "replica_count", "rate"),
    sweep([(3, 2, 50), (3, 3, 500), (5, 3, 500)], ci=[(3, 2, 50)]),
)
async def test_no_accepted_message_is_lost_when_all_replicas_and_the_publisher_are_killed(
    shop, outages
):
    await shop.start_publisher()
    await shop.start_replicas()
    await shop.wait_until_ready()
    await shop.handle_new()

    for outage in range(outages):
        await shop.kill(*shop.replicas)
        await shop.accept_more()
        if outage == outages // 2:
            # No process is left, so the backlog, its keys and the position must come from disk.
            await shop.kill(shop.publisher)
            await shop.start_publisher()
            await shop.accept_more()
        await shop.start_replicas()
        # Kills alternate between replicas that have caught up and ones that have just begun.
        await shop.handle_some()
        if outage % 2 == 0:
            await shop.handle_new()

    await shop.set_publishing(False)
    await shop.until(lambda: not shop.lost(), max_backlog_s=0)
    await shop.kill(shop.publisher, *shop.replicas)

    accepted = shop.accepted()
    calls = shop.calls()
    repeats = len(calls) - len(set(calls))
    print(f"{len(accepted):,} accepted, none lost, {repeats:,} repeated calls")
    assert "Traceback" not in shop.logs(), shop.logs()
