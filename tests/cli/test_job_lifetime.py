"""Exit statuses, `forget-group`, clients and `BlockingNode` with default groups, in real time."""

import contextlib
import signal
import sys
import time

import pytest

from plumtree_quic import BlockingNode, Client, NotCovered, PlumtreeConfig, QuicConfig
from plumtree_quic.cli import main
from tests.rigs.terminals import identity, local_peer, started, terminal
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow

STRANDED = "jobs that no worker or keeper has taken: 1 of group 'billing'"
PROGRAM = """
import asyncio, contextlib, sys
from plumtree_quic import Node, QuicConfig

_, cert, _, key, _, ca, seed, ending = sys.argv[1:]
node = Node(QuicConfig(cert, key, ca), listen="127.0.0.1:0", seeds=[seed])

@contextlib.asynccontextmanager
async def lifespan():
    yield
    if ending == "lifespan":
        raise KeyError("mine")

async def main():
    await node.ready()
    await (await node.broadcast(b"job", "charges")).covered()
    if ending == "main":
        raise KeyError("mine")
    if ending == "signal":
        print("published", flush=True)
        await asyncio.Event().wait()

node.run(main, lifespan=lifespan)
"""


def make_node(files, name, seed):
    quic = QuicConfig(files / f"{name}.crt", files / f"{name}.key", files / "ca.crt")
    return BlockingNode(quic, PlumtreeConfig(), listen="127.0.0.1:0", seeds=[seed.address])


def wait_until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@contextlib.contextmanager
def worker(files, seed):
    """Run node "b" in the group "billing", and yield the payloads that it has handled."""
    handled = []
    node = make_node(files, "b", seed)
    node.subscriber("charges", lambda message: handled.append(message.payload), group="billing")
    with node:
        node.ready(WAIT_S)
        yield handled


@pytest.fixture
def seed(files):
    """Node "a", in a cluster whose group "billing" has run a job, and has no worker now."""
    with local_peer(files, "a") as seed:
        with worker(files, seed) as handled:
            seed.broadcast(b"first", "charges").accepted_by("billing", WAIT_S)
            wait_until(lambda: handled)
        yield seed


@pytest.mark.parametrize("ending", ["return", "signal", "main", "lifespan"])
def test_run_exits_with_1_and_hides_no_other_exception(files, seed, ending):
    arguments = (*identity(files, "c"), seed.address, ending)
    with terminal(*arguments, program=[sys.executable, "-c", PROGRAM]) as script:
        if ending == "signal":
            script.until("published")
            script.process.send_signal(signal.SIGTERM)
        assert script.process.wait(WAIT_S) == 1
    expected = STRANDED if ending in ("return", "signal") else "KeyError: 'mine'"
    assert expected in script.text.splitlines()[-1]


def test_blocking_node_raises(files, seed):
    def run_script():
        with make_node(files, "c", seed) as node:
            node.ready(WAIT_S)
            node.broadcast(b"job", "charges").covered(timeout=WAIT_S)

    with pytest.raises(NotCovered, match=STRANDED):
        run_script()


def test_blocking_nodes_job_waits_for_the_next_worker(files, seed):
    with contextlib.ExitStack() as stack, make_node(files, "c", seed) as node:
        node.ready(WAIT_S)
        node.broadcast(b"job", "charges")
        handled = stack.enter_context(worker(files, seed))
        wait_until(lambda: b"job" in handled)


def test_node_command_keeps_a_clients_jobs_and_exits_with_1_if_one_is_left(files, seed):
    state = files / "state"
    with started(files, "c", "--seed", seed.address, "--state-dir", str(state)) as node:
        node.until("joined through")
        with Client(state) as client:
            client.broadcast(b"job", "charges")
            with worker(files, seed) as handled:
                wait_until(lambda: b"job" in handled)
            client.broadcast(b"left", "charges")
        assert node.end() == 1
    assert "ERROR node.failed" in node.text.splitlines()[-1]
    assert STRANDED in node.text.splitlines()[-1]
    assert "Traceback" not in node.text


def test_clients_job_stays_listed_if_nobody_reads_its_dead_letter(files, seed):
    attempts = []

    def charge(message):
        attempts.append(message.payload)
        if len(attempts) == 1:
            raise ConnectionError

    other = make_node(files, "b", seed)
    other.subscriber("charges", charge, group="billing", dead_letter="letters")
    state = files / "state"
    with started(files, "c", "--seed", seed.address, "--state-dir", str(state)) as node, other:
        node.until("joined through")
        other.ready(WAIT_S)
        with Client(state) as client:
            client.broadcast(b"job", "charges").accepted_by("billing", WAIT_S)
            wait_until(lambda: client.failed("billing"))
            assert client.retry_failed("billing") == 1
            wait_until(lambda: len(attempts) == 2 and not client.pending("billing"))
        assert node.end() == 0
    assert attempts == [b"job", b"job"]


def test_forget_group_on_a_node_that_runs_only_for_that(files, seed):
    seed.broadcast(b"job", "charges")
    state = ("--state-dir", str(files / "state"))
    with started(files, "b", "--seed", seed.address, *state) as node:
        for words in (["wait", "ready"], ["forget-group", "billing"], ["leave"]):
            assert main.run([*words, *state]) == 0
        assert node.process.wait(WAIT_S) == 0
    wait_until(lambda: seed.stats()["kept_abandoned"] == 1)
