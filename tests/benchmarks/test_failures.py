"""A benchmark names a process that dies, and leaves no process or key behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.compare import run
from benchmarks.compare.__main__ import SYSTEMS

pytestmark = pytest.mark.soak

BLOCKED = """
import resource, signal, subprocess, sys, tempfile
from benchmarks.cleanup import clean_exit

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
signal.signal(signal.{name}, signal.{action})
with clean_exit():
    signal.signal(signal.SIGCHLD, lambda *_: sys.exit("the cleanup was aborted"))
    tempfile.mkstemp(".key")
    subprocess.Popen(["sh", "-c", "trap '' TERM; sleep 100 & mktemp; wait"])
    sys.stdin.read()
"""
WAITS_FOR_A_LIVE_PROCESS = """
import sys
from benchmarks.processes import spawn

def work(pipe, status):
    sys.exit(status or pipe.recv())

if __name__ == "__main__":
    with spawn(work, {"live": (0,), "dead": (41,)}) as pipes:
        pipes[int(sys.argv[1])].recv()
"""
TIMEOUT_S = 50


def python(*arguments, scratch):
    environment = os.environ | {"TMPDIR": str(scratch), "PYTHONPATH": str(run.ROOT)}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([sys.executable, *arguments], env=environment, text=True, **pipes)


@pytest.mark.parametrize("action", ["SIG_DFL", "SIG_IGN"])
@pytest.mark.parametrize("name", ["SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1"])
def test_signal_leaves_no_process_or_file(name, action, tmp_path):
    number = signal.Signals[name]
    process = python("-c", BLOCKED.format(name=name, action=action), scratch=tmp_path)
    assert Path(process.stdout.readline().strip()).is_relative_to(tmp_path)
    process.send_signal(number)
    # A surviving child or grandchild would keep the pipes open.
    assert process.communicate(timeout=TIMEOUT_S) == ("", "")
    assert process.returncode == (-number if action == "SIG_DFL" else 0)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("awaited", ["0", "1"])
def test_blocking_wait_ends_when_any_process_dies(awaited, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(WAITS_FOR_A_LIVE_PROCESS)
    _, errors = python(script, awaited, scratch=tmp_path).communicate(timeout=TIMEOUT_S)
    assert errors == "error: dead exited with status 41\n"


async def test_dead_subscriber_ends_the_wait_for_the_publisher():
    pids = []

    async def kill_subscriber():
        async with run.start(SYSTEMS["plumtree"], {"a": "publisher", "b": "reader"}) as cluster:
            assert (await run.broadcast(run.Case(100, 10, 1_000), cluster)).lost == 0
            pids.extend(each.pid for each in cluster.members)
            os.kill(pids[1], signal.SIGKILL)
            await cluster.members[0].receive()

    with pytest.raises(SystemExit, match=r"b \(plumtree-quic.*\) was killed by signal 9"):
        await kill_subscriber()
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


@pytest.mark.parametrize(
    "command",
    [
        "large --nodes 2 --messages 50 --mib 0.1",
        "memory 10",
        "metrics",
        "requests --systems plumtree --processes 2 --requests 20 --repeats 1",
    ],
)
def test_short_run_succeeds_and_leaves_no_file(command, tmp_path_factory):
    scratch = tmp_path_factory.mktemp("run")  # short enough for a Unix socket
    process = python("-m", *f"benchmarks.{command}".split(), scratch=scratch)
    _, errors = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0, errors
    assert list(scratch.iterdir()) == []
