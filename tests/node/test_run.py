"""`Node.run` and `Node.lifespan`: a service from startup to exit."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading

import pytest

from plumtree_quic import LocalProtocolError, NodeClosed, PlumtreeConfig, ReplyLost
from tests.rigs.nodes import node
from tests.rigs.waiting import WAIT_S, until

PROGRAM = """
import asyncio
from plumtree_quic import Node, PlumtreeConfig, QuicConfig

quic = QuicConfig("a.crt", "a.key", "ca.crt")
node = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", seeds=["{seed}"])


@node.subscriber("end.*", own=True)
def show(message):
    print(message.topic, flush=True)


@node.handler("work")
async def work(request):
    print("working", flush=True)
    await asyncio.sleep(3_600)


node.run()
print("left", flush=True)
"""


@contextlib.asynccontextmanager
async def service(pki, files, config=None):
    """Yield a node, and a process that runs PROGRAM and has joined it."""
    async with node(pki, "b", config) as b:
        pki.node("a").write(files, "a")
        (files / "ca.crt").write_bytes(pki.ca_pem)
        process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM.format(seed=b.address)],
            cwd=files, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip
        try:
            await b.wait_for_peers(1, timeout=WAIT_S)
            yield b, process
        finally:
            process.kill()
            process.communicate()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_service_leaves_the_cluster_on_a_signal(pki, files, number):
    async with service(pki, files) as (b, process):
        await b.broadcast(b"", topic="end.soon")
        assert await asyncio.to_thread(process.stdout.readline) == "end.soon\n"
        process.send_signal(number)
        assert await asyncio.to_thread(process.communicate) == ("left\n", "")
        assert process.returncode == 0
        # It left gracefully. Otherwise it would be suspected, and then declared dead.
        await until(lambda: not b.peer_count())
        assert b.stats()["swim_members_failed"] == 0


@pytest.mark.slow
async def test_request_to_a_killed_process_fails_before_its_deadline(pki, files):
    config = PlumtreeConfig(probe_interval=0.1, probe_timeout=0.1, suspicion_timeout=0.5)
    async with service(pki, files, config) as (b, process):
        (server,) = (each.node_id for each in b.members() if each.node_id != b.id)
        call = asyncio.create_task(b.request(server, b"", 2 * WAIT_S, handler="work"))
        assert await asyncio.to_thread(process.stdout.readline) == "working\n"
        process.kill()
        with pytest.raises(ReplyLost, match="its handler may have run"):
            await asyncio.wait_for(call, WAIT_S)


@pytest.mark.slow
async def test_service_exits_with_the_identity_conflict_that_stopped_it(pki, files):
    async with service(pki, files) as (b, process), node(pki, "a", seeds=[b.address]):
        output, errors = await asyncio.to_thread(process.communicate)
        assert (output, process.returncode) == ("", 1)
        assert "IdentityConflict: another process is running as" in errors


async def test_run_fails_inside_an_event_loop_or_outside_the_main_thread(pki):
    with pytest.raises(LocalProtocolError, match="from a running event loop"):
        node(pki, "a").run()
    found = []

    def run():
        try:
            node(pki, "a").run()
        except LocalProtocolError as error:
            found.append(str(error))

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    assert "main thread" in found[0]


async def test_node_runs_for_the_duration_of_the_lifespan(pki):
    a = node(pki, "a")
    async with a.lifespan(object()) as state:
        assert state is None
        assert a.address
    with pytest.raises(NodeClosed):
        _ = a.address
