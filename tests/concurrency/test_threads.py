"""Threads for functions of the application."""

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
    node, begun = Node(quic, PlumtreeConfig(shutdown_timeout=0.4), listen="127.0.0.1:0"), []

    @node.handler("hang")
    def answers_never(request):
        begun.append(request)
        threading.Event().wait()

    @node.subscriber(own=True)
    def ends_never(message):
        begun.append(message)
        threading.Event().wait()

    async with node:
        await node.broadcast(b"")
        asking = asyncio.create_task(node.request(node.id, b"", handler="hang"))
        while len(begun) < 2:
            await asyncio.sleep(0.01)
    asking.cancel()
    print("left", flush=True)


asyncio.run(main())
"""


def test_functions_that_never_return_are_named_and_do_not_keep_the_process(pki, files):
    pki.node("a").write(files, "a")
    (files / "ca.crt").write_bytes(pki.ca_pem)
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=files, capture_output=True, text=True, timeout=WAIT_S, check=True,
    )  # fmt: skip
    assert done.stdout == "left\n"
    assert "answers_never) had not returned" in done.stderr
    assert "ends_never (all topics) had not finished" in done.stderr


def test_threads_start_when_they_are_needed_and_are_used_again():
    workers, together = DaemonThreadPool(2, "test"), threading.Barrier(2)
    assert len({workers.submit(threading.get_ident).result() for _ in range(9)}) == 1
    # Both have to run at once.
    for each in [workers.submit(together.wait, WAIT_S) for _ in range(2)]:
        each.result()
    assert workers._threads == 2
    workers.shutdown()


def test_what_has_not_begun_at_the_end_is_cancelled():
    workers, go_on = DaemonThreadPool(1, "test"), threading.Event()
    first, second = workers.submit(go_on.wait), workers.submit(print)
    while not first.running():
        pass
    workers.shutdown()
    assert second.cancelled()
    go_on.set()
    assert first.result() is True
    with pytest.raises(RuntimeError, match="have ended"):
        workers.submit(print)
