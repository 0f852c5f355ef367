"""Startup keeps slow steps off the event loop, and can be interrupted while they run."""

import asyncio
import grp
import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from plumtree_quic import Node, NodeClosed
from plumtree_quic.concurrency.fork import setup_lock
from plumtree_quic.net.engine import selftest
from plumtree_quic.node.lifecycle import NodeRuntime
from plumtree_quic.runtime.state_dir import StateDir
from plumtree_quic.security.certs import DevCa
from tests.rigs.forks import idle_child
from tests.rigs.nodes import SPARE_HOST, node
from tests.rigs.relay import free_port
from tests.rigs.waiting import WAIT_S, until

ROOT = Path(__file__).parents[3]


@pytest.fixture
def observe(tmp_path):
    """A function that starts a node in a new process, and returns the steps that ran in threads.

    It fails if any ran on the loop.
    """
    ca = DevCa.create(tmp_path)
    ca.issue("a")
    ca.revoke()

    def observe(*features, **settings):
        settings = {
            "cert": "a.crt",
            "key": "a.key",
            "ca": "ca.crt",
            "listen": "127.0.0.1:0",
        } | settings
        env = {name: value for name, value in os.environ.items() if "PLUMTREE" not in name}
        env |= {f"PLUMTREE_{name.upper()}": value for name, value in settings.items()}
        env["PYTHONPATH"] = str(ROOT)
        command = [sys.executable, "-m", "tests.rigs.startup_observer", *features]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        steps = json.loads(done.stdout)
        assert steps["on_loop"] == []
        return set(steps["elsewhere"])

    return observe


@pytest.mark.slow
def test_self_tests_run_in_a_thread(observe):
    assert observe() >= {"self_test", "run_self_test"}


@pytest.mark.slow
def test_host_name_and_memory_store_are_prepared_in_a_thread(observe):
    steps = observe(
        "tracer", listen="localhost:0", engine="aioquic", storage__enabled="true", crl="ca.crl"
    )
    assert "resolve localhost" in steps


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_admin_servers_are_imported_in_a_thread(observe, loop):
    steps = observe(
        "lifespan",
        loop,
        state_dir="state",
        http="127.0.0.1:0",
        http_probes="127.0.0.1:0",
        socket_group=grp.getgrgid(os.getegid()).gr_name,
    )
    assert steps >= {"import aiohttp", "import prometheus_client", "open index.html", "getgrnam"}


@pytest.mark.slow
def test_state_directory_is_read_and_written_in_a_thread(observe):
    settings = {"state_dir": "state", "instance": "web", "storage__enabled": "true"}
    steps = observe("map", "group", **settings)
    assert steps >= {"open lock", "import sqlite3", "open epoch.new", "fsync"}
    steps = observe("map", "group", **settings)
    assert steps >= {
        "open epoch",
        "open flags.map",
        "import plumtree_quic.queues.job_store.job_store",
    }


async def test_nodes_that_start_together_run_one_self_test(pki, monkeypatch):
    runs, run = [], selftest.run
    monkeypatch.setattr(selftest, "run", lambda: runs.append(run()))
    selftest.self_test.cache_clear()
    nodes = [node(pki, name) for name in "abcd"]
    await asyncio.gather(*(each.start() for each in nodes))
    await asyncio.gather(*(each.shutdown() for each in nodes))
    assert len(runs) == 1


@pytest.fixture(params=["_prepare", "_restore"])
def paused_step(request, monkeypatch):
    """Pauses a threaded startup step at its end. Returns the events (reached, resume)."""
    reached, resume = threading.Event(), threading.Event()
    step = getattr(NodeRuntime, request.param)

    def pause(*args, **kwargs):
        result = step(*args, **kwargs)
        reached.set()
        assert resume.wait(WAIT_S)
        return result

    monkeypatch.setattr(NodeRuntime, request.param, pause)
    yield reached, resume
    resume.set()


def free_address():
    return f"{SPARE_HOST}:{free_port(SPARE_HOST)}"


@pytest.mark.parametrize("instance", [None, "web"])
async def test_canceled_start_releases_the_port_and_can_be_retried(
    pki, tmp_path, paused_step, instance
):
    reached, resume = paused_step
    address = free_address()
    a = node(pki, listen=address, state_dir=tmp_path, instance=instance)
    start = asyncio.create_task(a.start())
    await until(reached.is_set)
    start.cancel()
    await asyncio.sleep(0)
    resume.set()
    with pytest.raises(asyncio.CancelledError):
        await start
    async with a:
        assert a.address == address


async def test_shutdown_during_a_step_ends_the_start(pki, tmp_path, paused_step):
    reached, resume = paused_step
    options = {"listen": free_address(), "state_dir": tmp_path, "instance": "web"}
    a = node(pki, **options)
    start = asyncio.create_task(a.start())
    await until(reached.is_set)
    shutdown = asyncio.create_task(a.shutdown())
    await asyncio.sleep(0)
    resume.set()
    with pytest.raises(NodeClosed, match="during startup"):
        await start
    await shutdown
    async with node(pki, **options) as successor:
        assert successor.address == options["listen"]


async def test_shutdown_while_the_admin_server_is_created_ends_the_lifespan(tmp_path):
    DevCa.create(tmp_path).issue("a")
    files = {"CERT": "a.crt", "KEY": "a.key", "CA": "ca.crt"}
    env = {f"PLUMTREE_{name}": str(tmp_path / file) for name, file in files.items()}
    a = Node.from_env(env | {"PLUMTREE_LISTEN": "127.0.0.1:0"})
    with setup_lock:  # keeps the thread that creates the server from finishing first
        start = asyncio.create_task(a.lifespan(None).__aenter__())
        await asyncio.sleep(0)
        await a.shutdown()
    with pytest.raises(NodeClosed, match="during startup"):
        await start


async def test_handler_and_map_added_during_a_step_work(pki, tmp_path, paused_step):
    reached, resume = paused_step
    a = node(pki, state_dir=tmp_path)
    start = asyncio.create_task(a.start())
    await until(reached.is_set)
    flags = a.shared_map("flags")

    @a.handler("echo")
    async def echo(request):
        return request.payload

    resume.set()
    await start
    try:
        assert "echo" in a.members()[0].handlers
        await flags.ready()
        await flags.put("key", b"value")
    finally:
        await a.shutdown()
    assert (tmp_path / "flags.map").exists()


async def test_child_forked_during_a_step_does_not_keep_the_port(pki, paused_step):
    reached, resume = paused_step
    address = free_address()
    a = node(pki, listen=address, instance="web")
    start = asyncio.create_task(a.start())
    await until(reached.is_set)
    with idle_child():
        resume.set()
        await start
        await a.shutdown()
        async with node(pki, listen=address):
            pass


async def test_fork_waits_while_the_port_is_bound_but_not_recorded(pki, tmp_path, monkeypatch):
    reached, resume = threading.Event(), threading.Event()
    acquire = StateDir.acquire

    def pause(*args):
        reached.set()
        assert resume.wait(WAIT_S)
        return acquire(*args)

    monkeypatch.setattr(StateDir, "acquire", pause)
    a = node(pki, state_dir=tmp_path, instance="web")
    start = asyncio.create_task(a.start())
    await until(reached.is_set)
    could_fork = setup_lock.acquire(blocking=False)
    if could_fork:
        setup_lock.release()
    resume.set()
    await start
    await a.shutdown()
    assert not could_fork


FORK_DURING_SETUP = """
import os, threading
from plumtree_quic.concurrency.fork import setup_lock
import logging  # has a fork hook of its own

is_held, is_forking, steps = threading.Event(), threading.Event(), []
os.register_at_fork(before=is_forking.set)

def set_up():
    with setup_lock:
        is_held.set()
        is_forking.wait()
        logging.getLogger("imported")
        steps.append("done")

threading.Thread(target=set_up).start()
is_held.wait()
if os.fork() == 0:
    thread = threading.Thread(target=lambda: steps.append(setup_lock.acquire(blocking=False)))
    thread.start()
    thread.join()
    print(steps, flush=True)
    os._exit(0)
os.wait()
"""


def test_fork_waits_for_setup_and_leaves_the_lock_free():
    command = [sys.executable, "-c", FORK_DURING_SETUP]
    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=WAIT_S)
    assert output == "['done', True]\n"
