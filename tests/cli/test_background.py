"""The node command as a job of a real shell, in a real terminal."""

import contextlib
import os
import pty
import re
import select
import shlex
import signal
import subprocess
import sys
import time

import pytest

from plumtree_quic.cli.main import run
from tests.rigs.terminals import PROGRAM, identity, local_peer
from tests.rigs.waiting import WAIT_S

# Makes standard input the controlling terminal, and starts an interactive shell in it.
LOGIN = "import os; os.login_tty(0); os.execvp('bash', ['bash', '--norc', '-i'])"


class Shell:
    def __init__(self):
        self.controller, device = pty.openpty()
        self.process = subprocess.Popen(
            [sys.executable, "-c", LOGIN], stdin=device, env={**os.environ, "HISTFILE": ""}
        )
        os.close(device)
        self.text = ""

    def type(self, text):
        os.write(self.controller, text.encode())

    def until(self, pattern):
        deadline = time.monotonic() + WAIT_S
        while not (match := re.search(pattern, self.text)):
            assert time.monotonic() < deadline, f"no {pattern!r} in:\n{self.text}"
            if select.select([self.controller], [], [], 0.1)[0]:
                self.text += os.read(self.controller, 4_096).decode(errors="replace")
        self.text = self.text[match.end() :]
        return match

    def wait_for_foreground(self, pid):
        deadline = time.monotonic() + WAIT_S
        while os.tcgetpgrp(self.controller) != pid:
            assert time.monotonic() < deadline
            time.sleep(0.01)

    def close(self):
        self.process.kill()
        self.process.wait()
        os.close(self.controller)


@pytest.mark.slow
def test_node_runs_in_the_background_and_publishes_in_the_foreground(files):
    state = ("--state-dir", str(files / "state"))
    with local_peer(files, "b") as peer, contextlib.ExitStack() as stack:
        subscription = stack.enter_context(peer.subscribe())
        shell = stack.enter_context(contextlib.closing(Shell()))
        options = ("--listen", "127.0.0.1:0", "--seed", peer.address, *identity(files, "a"))
        shell.type(f"{shlex.join([*PROGRAM, 'node', *options, *state])} &\n")
        pid = int(shell.until(r"process (\d+);")[1])
        stack.callback(os.kill, pid, signal.SIGKILL)
        shell.until("joined through")
        for line in ("first", "after Ctrl-Z and bg"):
            # What is typed now is for the shell.
            shell.type("echo $((6 * 7))!\n")
            shell.until("42!")
            assert run(["wait", "peers=1", *state]) == 0
            shell.type("fg\n")
            shell.wait_for_foreground(pid)
            shell.type(f"{line}\n")
            assert subscription.get(timeout=WAIT_S).payload == line.encode()
            shell.type("\x1a")
            shell.until("Stopped")
            shell.type("bg\n")
