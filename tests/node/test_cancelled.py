"""Cancelling a lifecycle call at any await leaks nothing, and a new node can take its place."""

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
from tests.rigs.waiting import SPARE_HOST

STORED = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))

pytestmark = pytest.mark.linux


def resources(folder):
    """Return this process's open files in `folder`, its tasks and its threads."""
    files = [os.readlink(each.path) for each in os.scandir("/proc/self/fd") if os.path.islink(each)]
    tasks = {each.get_name() for each in asyncio.all_tasks()}
    threads = {each.name for each in threading.enumerate()}
    return [each for each in files if each.startswith(str(folder))], tasks, threads


class Host:
    """Creates successive nodes with the same name, address and `state_dir`."""

    def __init__(self, pki, folder, seeds=()):
        self.folder, self.seeds = folder, seeds
        self.listen = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
        self._pki = pki

    def make(self):
        return node(
            self._pki, "a", STORED, listen=self.listen, state_dir=self.folder / "state" / "a"
        )

    async def started(self):
        instance = self.make()
        await instance.start()
        if self.seeds:
            await instance.join(self.seeds)
        return instance


@pytest.fixture
async def host(pki, tmp_path):
    """A host whose seed is a running node."""
    async with node(pki, "b") as b:
        yield Host(pki, tmp_path, [b.address])


async def start(host):
    async def start_and_stop():
        await instance.start()
        await instance.shutdown()

    instance = host.make()
    return start_and_stop()


async def join(host):
    """Also shut the node down, since a cancelled join leaves it running."""

    async def join_and_stop():
        try:
            await instance.join(host.seeds)
        finally:
            await instance.shutdown()

    instance = host.make()
    await instance.start()
    return join_and_stop()


async def leave(host):
    instance = await host.started()
    await instance.broadcast(b"for b")
    return instance.__aexit__(None, None, None)


async def shutdown(host):
    return (await host.started()).shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("call", [start, shutdown, join, leave])
async def test_call_cancelled_at_any_await_leaks_nothing(host, call):
    await (await host.started()).shutdown()  # Warm up: some threads and files are permanent.
    before = resources(host.folder)
    for number in itertools.count(1):
        was_cancelled = await cancel_at(number, await call(host))
        if not was_cancelled:
            break
        assert resources(host.folder) == before, f"cancelled at await {number}"
    assert number > 1


async def test_failed_start_leaks_nothing_and_can_be_retried(pki, tmp_path):
    host = Host(pki, tmp_path)
    await (await host.started()).shutdown()
    before = resources(tmp_path)
    async with node(pki, "b", listen=host.listen):
        instance = host.make()
        during = resources(tmp_path)
        with pytest.raises(LinkError):
            await instance.start()
        assert resources(tmp_path) == during
    await instance.start()
    await instance.shutdown()
    assert resources(tmp_path) == before


async def test_shutdown_during_startup_aborts_the_start(pki, tmp_path):
    host = Host(pki, tmp_path)
    await (await host.started()).shutdown()
    before = resources(tmp_path)
    instance = host.make()
    starting = asyncio.create_task(instance.start())
    await asyncio.sleep(0)
    with pytest.raises(LocalProtocolError, match="starting"):
        await instance.start()
    await instance.shutdown()
    with pytest.raises(NodeClosed):
        await starting
    assert resources(tmp_path) == before
    assert await instance.wait_closed() is None


async def test_store_opens_and_closes_while_the_default_executor_is_busy(pki, tmp_path):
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
