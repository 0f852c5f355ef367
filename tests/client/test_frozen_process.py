"""Liveness checks against real nodes. transport/test_frozen_node.py covers the timing."""

import logging

import pytest

from plumtree_quic import AsyncClient
from tests.rigs.clients import answers_ping_and_probe, output_of, serving
from tests.rigs.site import Site

# The forked child subscribes on the only node, suspends it, and then makes a second node visible.
FAILOVER = """
import logging, os, signal, subprocess, sys, threading
from plumtree_quic import Client
from plumtree_quic.client.protocol import liveness
from plumtree_quic.client.transport import client_io

logging.disable()
os.chdir(sys.argv[1])
command = [sys.executable, "-m", "plumtree_quic", "node", "--listen", "127.0.0.1:0"]
command += ["--state-dir", "run/b", "--cert", "b.crt", "--key", "b.key", "--ca", "ca.crt"]
node = subprocess.Popen(command, **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL))
try:
    client = Client("run", timeout=30)
    client.members()
    if (child := os.fork()) == 0:
        try:
            signal.alarm(25)
            liveness._STEPS = tuple((0.05, step) for _, step in liveness._STEPS)
            client_io.PING_AFTER_S = 0.05
            gaps = threading.Semaphore(0)
            client.subscriber("news", print, on_gap=gaps.release)
            gaps.acquire()  # a subscriber starts with a gap
            os.kill(node.pid, signal.SIGSTOP)
            os.symlink("../spare", "run/a")
            while not gaps.acquire(timeout=0.5):
                os.kill(node.pid, signal.SIGSTOP)  # resuming the whole test run resumes it too
            print("moved", flush=True)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
finally:
    node.kill()
    node.wait()
"""


@pytest.mark.slow
async def test_subscriber_in_a_forked_child_leaves_a_suspended_node(pki, tmp_path):
    Site(tmp_path, "b")
    async with serving(pki, tmp_path / "spare"):
        assert await output_of(FAILOVER, tmp_path) == "moved"


async def test_node_answers_pings_and_probes_without_a_warning(node, tmp_path, caplog):
    async with AsyncClient(tmp_path) as client:
        await client.members()
        caplog.clear()
        await answers_ping_and_probe(client)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
