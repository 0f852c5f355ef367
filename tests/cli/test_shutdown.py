"""How a node process ends: in time whoever is silent, at once when told twice."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from tests.rigs.terminals import address_of, identity, terminal
from tests.rigs.waiting import WAIT_S


@contextlib.contextmanager
def before_a_silent_peer(files, shutdown_timeout):
    """A node that has sent something to a peer whose process stands still."""
    options = ("--stdin", "--set", f"shutdown_timeout={shutdown_timeout}")
    common = ("node", "--listen", "127.0.0.1:0")
    with (
        terminal(*common, *options, *identity(files, "a")) as a,
        terminal(*common, "--print", "--seed", address_of(a), *identity(files, "b")) as b,
    ):
        a.until("node/b is here")
        a.type("heard")
        b.until("a: heard")
        os.kill(b.process.pid, signal.SIGSTOP)
        try:
            a.type("not heard")
            yield a
        finally:
            os.kill(b.process.pid, signal.SIGCONT)


def test_leaving_fits_shutdown_timeout_when_a_peer_is_silent(files):
    with before_a_silent_peer(files, "8s") as a:
        a.process.send_signal(signal.SIGTERM)
        a.until("is acknowledged by spiffe://test/node/b")
        # What does not fit is cut off, with another exit code.
        assert a.process.wait(WAIT_S) == 0
    assert "ended after" not in a.text


def test_a_second_signal_ends_a_node_at_once_and_says_what_was_not_sent(files):
    with before_a_silent_peer(files, "300s") as a:
        a.process.send_signal(signal.SIGTERM)
        a.until("leaving")
        while a.process.poll() is None:
            a.process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                a.process.wait(0.1)
        assert a.process.returncode == 128 + signal.SIGTERM
        a.until("ended at once, with 0 bytes unsent")


@pytest.mark.parametrize("prints", [(), ("--print",)], ids=["silent", "prints"])
def test_of_two_with_one_certificate_the_earlier_ends_with_a_status_of_its_own(files, prints):
    common = ("node", "--listen", "127.0.0.1:0")
    with terminal(*common, *prints, *identity(files, "a")) as first:
        seed = ("--seed", address_of(first))
        with terminal(*common, *seed, *identity(files, "b")) as b:
            b.until("node/a is here")
            with terminal(*common, "--seed", address_of(b), *identity(files, "a")) as second:
                assert first.process.wait(WAIT_S) == 3
                first.until("ERROR identity.conflict: another process runs as spiffe://test/")
                first.until(f"node/a at {address_of(second)}")
                assert first.text.count(" ERROR ") == 1
                assert second.process.poll() is None


def test_a_process_that_hangs_is_ended_after_shutdown_timeout():
    script = (
        "import threading\n"
        "from plumtree_quic.cli.shutdown import Ending\n"
        "with Ending() as ending:\n"
        "    ending.begin(0.1)\n"
        "    threading.Event().wait()\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], stderr=subprocess.PIPE, timeout=WAIT_S, check=False
    )
    assert done.returncode == 1
    assert b"ended after shutdown_timeout (0.1 s)" in done.stderr
