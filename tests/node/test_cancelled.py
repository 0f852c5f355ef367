"""Whichever await of a node's life is cancelled, nothing stays open; a new node starts there."""

import asyncio
import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from plumtree_quic import LinkError, LocalProtocolError, NodeClosed, PlumtreeConfig, StorageConfig
from tests.rigs.cancelling import cancel_at
from tests.rigs.nodes import node
from tests.rigs.relay import free_port
from tests.rigs.waiting import ASIDE

STORED = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))

pytestmark = pytest.mark.linux


def held(folder):
    """What this process has open in `folder`, its tasks and its threads."""
    files = [os.readlink(each.path) for each in os.scandir("/proc/self/fd") if os.path.islink(each)]
    tasks = {each.get_name() for each in asyncio.all_tasks()}
    threads = {each.name for each in threading.enumerate()}
    return [each for each in files if each.startswith(str(folder))], tasks, threads


class Host:
    """Nodes of one name that follow one another at one address, with one `state_dir`."""

    def __init__(self, pki, folder, seeds=()):
        self.folder, self.seeds = folder, seeds
        self.listen = f"{ASIDE}:{free_port(ASIDE)}"
        self._pki = pki

    def make(self):
        return node(
            self._pki, "a", STORED, listen=self.listen, state_dir=self.folder / "state" / "a"
        )

    async def started(self):
        made = self.make()
        await made.start()
        if self.seeds:
            await made.join(self.seeds)
        return made


@pytest.fixture
async def host(pki, tmp_path):
    """It has another member to talk to."""
    async with node(pki, "b") as b:
        yield Host(pki, tmp_path, [b.address])


async def start(host):
    async def start_and_end():
        await made.start()
        await made.shutdown()

    made = host.make()
    return start_and_end()


async def join(host):
    """Behind it the node is ended, or it would still be there."""

    async def join_and_end():
        try:
            await made.join(host.seeds)
        finally:
            await made.shutdown()

    made = host.make()
    await made.start()
    return join_and_end()


async def leave(host):
    made = await host.started()
    await made.broadcast(b"for b")
    return made.__aexit__(None, None, None)


async def shutdown(host):
    return (await host.started()).shutdown()


@pytest.mark.parametrize("call", [start, join, leave, shutdown])
async def test_a_call_that_is_cancelled_at_any_await_leaves_nothing_open(host, call):
    await (await host.started()).shutdown()  # threads and files that stay for good are there now
    before = held(host.folder)
    for number in itertools.count(1):
        was_cancelled = await cancel_at(number, await call(host))
        if not was_cancelled:
            break
        assert held(host.folder) == before, f"cancelled at await {number}"
    assert number > 1


async def test_a_start_that_fails_leaves_nothing_open_and_may_be_tried_again(pki, tmp_path):
    host = Host(pki, tmp_path)
    await (await host.started()).shutdown()
    before = held(tmp_path)
    async with node(pki, "b", listen=host.listen):
        made = host.make()
        during = held(tmp_path)
        with pytest.raises(LinkError):
            await made.start()
        assert held(tmp_path) == during
    await made.start()
    await made.shutdown()
    assert held(tmp_path) == before


async def test_who_is_shut_down_while_it_starts_does_not_run(pki, tmp_path):
    host = Host(pki, tmp_path)
    await (await host.started()).shutdown()
    before = held(tmp_path)
    made = host.make()
    starting = asyncio.create_task(made.start())
    await asyncio.sleep(0)
    with pytest.raises(LocalProtocolError, match="starting"):
        await made.start()
    await made.shutdown()
    with pytest.raises(NodeClosed):
        await starting
    assert held(tmp_path) == before
    assert await made.wait_closed() is None


async def test_the_applications_threads_may_all_be_busy(pki, tmp_path):
    """The node opens and closes its store all the same."""
    busy = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(threads)
        working = loop.run_in_executor(None, busy.wait)
        try:
            await (await Host(pki, tmp_path).started()).shutdown()
        finally:
            busy.set()
        await working
