"""Shutdown of a node process: bounded by shutdown_timeout, and immediate on a second signal."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from tests.rigs.terminals import address_of, local_peer, started
from tests.rigs.waiting import WAIT_S


@contextlib.contextmanager
def node_with_stopped_peer(files, shutdown_timeout):
    """Yield a node that has sent a message to a peer whose process is stopped."""
    options = ("--stdin", "--set", f"shutdown_timeout={shutdown_timeout}")
    with (
        started(files, "a", *options) as a,
        started(files, "b", "--print", "--seed", address_of(a)) as b,
    ):
        a.until("node/b joined")
        a.type("delivered")
        b.until("a: delivered")
        os.kill(b.process.pid, signal.SIGSTOP)
        try:
            a.type("not delivered")
            yield a
        finally:
            # A graceful exit would wait for a, which is gone.
            b.process.kill()


@pytest.mark.slow
def test_leave_meets_shutdown_timeout_despite_a_silent_peer(files):
    with node_with_stopped_peer(files, "8s") as a:
        a.process.send_signal(signal.SIGTERM)
        a.until("is still unacknowledged by spiffe://test/node/b")
        # Exceeding the timeout would force an exit with another code.
        assert a.process.wait(WAIT_S) == 0
    assert "forced exit" not in a.text


@pytest.mark.slow
def test_second_signal_forces_an_exit_and_reports_unsent_bytes(files):
    with node_with_stopped_peer(files, "300s") as a:
        a.process.send_signal(signal.SIGTERM)
        a.until("leaving")
        while a.process.poll() is None:
            a.process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                a.process.wait(0.1)
        assert a.process.returncode == 128 + signal.SIGTERM
        a.until("forced exit with 0 bytes unsent")


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--print"]], ids=["silent", "prints"])
def test_older_process_with_the_same_certificate_exits_with_3(files, options):
    with (
        started(files, "a", *options) as first,
        local_peer(files, "b", address_of(first)) as b,
        local_peer(files, "a", b.address) as second,
    ):
        assert first.process.wait(WAIT_S) == 3
        first.until("ERROR identity.conflict: another process is running as spiffe://test/")
        first.until(f"node/a at {second.address}")
        assert first.text.count(" ERROR ") == 1
        second.broadcast(b"still running")


@pytest.mark.slow
def test_hung_process_is_forced_to_exit_after_shutdown_timeout():
    script = (
        "import threading\n"
        "from plumtree_quic.cli.shutdown import SignalHandler\n"
        "with SignalHandler() as signals:\n"
        "    signals.start_deadline(0.1)\n"
        "    threading.Event().wait()\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], stderr=subprocess.PIPE, timeout=WAIT_S, check=False
    )
    assert done.returncode == 1
    assert b"forced exit after shutdown_timeout (0.1 s)" in done.stderr
