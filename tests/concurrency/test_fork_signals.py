"""A forked child handles its own signals, from its first instruction on."""

import json
import signal
import subprocess
import sys

import pytest

from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow

# The first hook runs in the child before all of the library's, so it stands for a signal that is
# sent just after the fork. Signals that are sent later wait for the child to say that it is ready.
PRELUDE = """
import asyncio, json, os, signal, subprocess, sys, threading, time, warnings

warnings.simplefilter("ignore", DeprecationWarning)  # forking with threads
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
early, results = [], {}
os.register_at_fork(after_in_child=lambda: early and os.kill(os.getpid(), early[0]))

from plumtree_quic import BlockingNode, Client, Node, QuicConfig

quic = QuicConfig("a.crt", "a.key", "ca.crt")


def signal_child(signum, is_early):
    early[:] = [signum] * is_early
    read_fd, write_fd = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.write(write_fd, b"!")
            for _ in range(0 if is_early else 2_000):
                time.sleep(0.01)
                # Runs pending handlers. Python may not, after a fork in a thread.
                signal.pthread_sigmask(signal.SIG_BLOCK, ())
        except KeyboardInterrupt:
            os._exit(-signal.SIGINT % 256)
        except SystemExit as request:
            os._exit(request.code)
        os._exit(0)
    early.clear()
    os.close(write_fd)
    os.read(read_fd, 1)
    if not is_early:
        os.kill(pid, signum)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) % 256


def signal_children(where, *names):
    for name in names:
        results[f"{where} {name}"] = [signal_child(signal.Signals[name], each) for each in (1, 0)]
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
"""

SERVICE = """
if sys.argv[1] == "uvloop":
    import uvloop

    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(11))
node = Node(quic, listen="127.0.0.1:0")
NAMES = "SIGTERM", "SIGINT", "SIGHUP", "SIGUSR1", "SIGUSR2"


@node.handler("convert")
def convert(request):
    signal_children("thread", *NAMES)
    return b""


async def main():
    for signum in (signal.SIGHUP, signal.SIGUSR1):
        asyncio.get_running_loop().add_signal_handler(signum, results.update, {"parent": signum})
    signal.signal(signal.SIGUSR2, lambda *_: sys.exit(12))
    signal_children("loop", *NAMES)
    await node.request(node.id, b"", 50, handler="convert")
    script = "import signal; exit(len(signal.pthread_sigmask(signal.SIG_BLOCK, ())))"
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", script, preexec_fn=int)
    assert await process.wait() == 0
    await asyncio.sleep(0.01)
    print(json.dumps(results))
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.Event().wait()


node.run(main)
"""

BLOCKING = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(13))
with BlockingNode(quic, listen="127.0.0.1:0") as node:
    signal_children("node", "SIGTERM", "SIGINT")
    node.broadcast(b"")
print(json.dumps(results))
"""

CLIENT = """
import logging

logging.disable()
masks, run = [], threading.Thread.run
threading.Thread.run = lambda self: (masks.append(signal.pthread_sigmask(0, ())), run(self))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(13))
client = Client("state")
client.subscriber("orders", print)
signal_children("client", "SIGTERM", "SIGINT")
client.close()
assert len(masks) > 2 and not any(masks), masks
print(json.dumps(results))
"""

COMMAND = """
from plumtree_quic.cli.shutdown import SignalHandler
from plumtree_quic.cli.signals import exit_on_signals


async def serve():
    handler.watch_signals(None, stop := asyncio.Event())
    signal_children("command", "SIGTERM", "SIGINT", "SIGHUP")
    await asyncio.sleep(0.01)
    assert not stop.is_set()


exit_on_signals(is_service=True)
with SignalHandler() as handler:
    asyncio.run(serve())
print(json.dumps(results))
"""

OWN_LOOP = """
async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    handler = signal.getsignal(signal.SIGTERM)
    async with Node(quic, listen="127.0.0.1:0"):
        if (pid := os.fork()) == 0:
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
            os._exit((signal.getsignal(signal.SIGTERM), mask) != (handler, {signal.SIGINT}))
    print(json.dumps([os.waitpid(pid, 0)[1], *signal.pthread_sigmask(signal.SIG_BLOCK, ())]))


asyncio.run(main())
"""


@pytest.fixture
def run(pki, files):
    pki.node("a").write(files, "a")
    (files / "ca.crt").write_bytes(pki.ca_pem)

    def run(script, *arguments):
        command = [sys.executable, "-c", PRELUDE + script, *arguments]
        result = subprocess.run(
            command, cwd=files, capture_output=True, text=True, timeout=WAIT_S, check=False
        )
        assert (result.returncode, result.stderr) == (0, "")
        return json.loads(result.stdout)

    return run


def statuses(*places, **exit_codes):
    """Return the expected results. An exit code of None means that the signal ends the child."""
    return {
        f"{place} {name}": [code or -signal.Signals[name] % 256] * 2
        for place in places
        for name, code in exit_codes.items()
    }


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_children_of_a_service_get_the_handlers_from_before_its_loop(run, loop):
    codes = {"SIGTERM": None, "SIGINT": None, "SIGHUP": None, "SIGUSR1": 11, "SIGUSR2": 12}
    assert run(SERVICE, loop) == statuses("loop", "thread", **codes)


def test_children_of_a_blocking_node_lose_no_signal(run):
    assert run(BLOCKING) == statuses("node", SIGTERM=13, SIGINT=None)


def test_children_of_a_client_lose_no_signal_and_its_threads_block_none(run):
    assert run(CLIENT) == statuses("client", SIGTERM=13, SIGINT=None)


def test_children_of_the_node_command_get_the_default_handlers(run):
    assert run(COMMAND) == statuses("command", SIGTERM=None, SIGINT=None, SIGHUP=None)


def test_handlers_and_mask_of_an_application_that_owns_the_loop_are_unchanged(run):
    assert run(OWN_LOOP) == [0, signal.SIGINT]
