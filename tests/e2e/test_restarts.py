"""Graceful restarts of real processes lose no requests and repeat no work."""

import asyncio
import collections
import contextlib
import itertools
import sys

import pytest

from plumtree_quic import MemberState, Node, PlumtreeConfig, QuicConfig
from tests.rigs.marks import sweep
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

REQUESTS_PER_RESTART = 1_500
BACKLOG, WORK_S = 50, 0.02

SERVICE = """
import asyncio, os, sys
from plumtree_quic import Node

node = Node.from_env()
journal = open(sys.argv[1], "ab", buffering=0)

@node.handler("work")
async def work(request):
    journal.write(request.payload + b"\\n")
    await asyncio.sleep(0.002)
    return request.payload

if "PLUMTREE_STORAGE__ENABLED" in os.environ:
    @node.subscriber("orders", ack="manual", name="jobs")
    async def bill(message):
        await asyncio.sleep({work_s})
        journal.write(message.payload + b"\\n")
        await message.ack()

node.run()
"""


class Services:
    """Service processes that join a node in this process and log their work to one journal."""

    def __init__(self, files, node):
        self.files, self.node, self.running = files, node, {}
        self.journal = files / "journal"

    async def start(self, name, **settings):
        env = {"CERT": f"{name}.crt", "KEY": f"{name}.key", "CA": "ca.crt", "STATE_DIR": name}
        env |= {"LISTEN": "127.0.0.1:0", "SEEDS": self.node.address, "PRESET": "lan", **settings}
        self.running[name] = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", SERVICE.format(work_s=WORK_S), self.journal),
            cwd=self.files,
            env={f"PLUMTREE_{key}": value for key, value in env.items()},
            stderr=asyncio.subprocess.PIPE,
        )
        await until(lambda: self.state_of(name) is MemberState.ALIVE)

    def state_of(self, name):
        return next((each.state for each in self.node.members() if each.node_id.name == name), None)

    async def stop(self, name):
        process = self.running[name]
        process.terminate()
        _, logged = await asyncio.wait_for(process.communicate(), WAIT_S)
        assert process.returncode == 0, logged
        assert self.state_of(name) is MemberState.LEFT

    def processed(self):
        return collections.Counter(map(int, self.journal.read_bytes().split()))


@pytest.fixture
async def services(files):
    quic = QuicConfig(files / "a.crt", files / "a.key", files / "ca.crt")
    async with Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as node:
        started = Services(files, node)
        try:
            yield started
        finally:
            for process in started.running.values():
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.communicate()


@pytest.mark.parametrize("restart_count", sweep([2, 6], ci=[2]))
async def test_rolling_restarts_fail_no_request_and_run_no_handler_twice(services, restart_count):
    numbers, restarts, replied = itertools.count(), 0, 0

    async def send_requests():
        nonlocal replied
        while restarts < restart_count or replied < restart_count * REQUESTS_PER_RESTART:
            payload = b"%d" % next(numbers)
            assert await services.node.request_any(payload, handler="work") == payload
            replied += 1

    for name in "bc":
        await services.start(name)
    async with asyncio.TaskGroup() as group:
        for _ in range(32):
            group.create_task(send_requests())
        for name in "bc" * (restart_count // 2):
            # Spread the restarts evenly over the requests.
            due = (restarts + 0.5) * REQUESTS_PER_RESTART
            await until(lambda due=due: replied >= due)
            await services.stop(name)
            await services.start(name)
            restarts += 1
    print(f"{replied} requests across {restarts} restarts")
    assert services.processed() == dict.fromkeys(range(replied), 1)


@pytest.mark.parametrize("restart_count", sweep([2, 6], ci=[2]))
async def test_subscriber_with_a_backlog_processes_each_message_once(services, restart_count):
    sent = 0

    async def publish(count):
        nonlocal sent
        await services.node.broadcast_many([b"%d" % (sent + n) for n in range(count)], "orders")
        sent += count

    await services.start("b", STORAGE__ENABLED="true")
    for _ in range(restart_count):
        before = sent
        await publish(BACKLOG)
        await until(lambda before=before: before in services.processed())
        stopping = asyncio.create_task(services.stop("b"))
        # These arrive during or after the shutdown.
        while not stopping.done():
            await publish(1)
            await asyncio.sleep(0.25)
        await stopping
        await services.start("b", STORAGE__ENABLED="true")
    await until(lambda: len(services.processed()) == sent)
    await services.stop("b")
    print(f"{sent} messages across {restart_count} restarts")
    assert services.processed() == dict.fromkeys(range(sent), 1)
