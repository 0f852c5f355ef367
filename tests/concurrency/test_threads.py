"""Thread pools for user functions."""

import subprocess
import sys
import threading

import pytest

from plumtree_quic.concurrency.threads import DaemonThreadPool
from tests.rigs.waiting import WAIT_S

PROGRAM = """
import asyncio, logging, threading
from plumtree_quic import Node, PlumtreeConfig, QuicConfig

logging.basicConfig(format="%(message)s")


async def main():
    quic = QuicConfig("a.crt", "a.key", "ca.crt")
    node, started = Node(quic, PlumtreeConfig(shutdown_timeout=0.4), listen="127.0.0.1:0"), []

    @node.handler("hang")
    def hung_handler(request):
        started.append(request)
        threading.Event().wait()

    @node.subscriber(own=True)
    def hung_subscriber(message):
        started.append(message)
        threading.Event().wait()

    async with node:
        await node.broadcast(b"")
        call = asyncio.create_task(node.request(node.id, b"", handler="hang"))
        while len(started) < 2:
            await asyncio.sleep(0.01)
    call.cancel()
    print("left", flush=True)


asyncio.run(main())
"""


@pytest.mark.slow
def test_hung_functions_are_logged_and_do_not_block_process_exit(pki, files):
    pki.node("a").write(files, "a")
    (files / "ca.crt").write_bytes(pki.ca_pem)
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=files, capture_output=True, text=True, timeout=WAIT_S, check=True,
    )  # fmt: skip
    assert done.stdout == "left\n"
    assert "hung_handler) had not returned" in done.stderr
    assert "hung_subscriber (all topics) had not finished" in done.stderr


def test_threads_start_on_demand_and_are_reused():
    workers, barrier = DaemonThreadPool(2, "test"), threading.Barrier(2)
    assert len({workers.submit(threading.get_ident).result() for _ in range(9)}) == 1
    # The barrier forces both to run concurrently.
    for each in [workers.submit(barrier.wait, WAIT_S) for _ in range(2)]:
        each.result()
    assert workers._thread_count == 2
    workers.shutdown()


def test_shutdown_cancels_queued_jobs():
    workers, proceed = DaemonThreadPool(1, "test"), threading.Event()
    first, second = workers.submit(proceed.wait), workers.submit(print)
    while not first.running():
        pass
    workers.shutdown()
    assert second.cancelled()
    proceed.set()
    assert first.result() is True
    with pytest.raises(RuntimeError, match="is shut down"):
        workers.submit(print)
