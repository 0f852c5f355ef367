"""Runs this package's commands as subprocesses, and watches their output."""

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time

from plumtree_quic import BlockingNode, PlumtreeConfig, QuicConfig
from tests.rigs.waiting import WAIT_S

PROGRAM = [sys.executable, "-m", "plumtree_quic"]


def patched_program(setup):
    """Return a replacement for PROGRAM that executes the Python code `setup` first."""
    main = "import sys; from plumtree_quic.__main__ import main; sys.exit(main())"
    return [sys.executable, "-c", f"{setup}\n{main}"]


class Terminal:
    """A running command. `text` holds the output read so far, from both stdout and stderr."""

    def __init__(self, *arguments, env=None, program=PROGRAM):
        self.process = subprocess.Popen(
            [*program, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, **(env or {})},
        )
        os.set_blocking(self.process.stdout.fileno(), False)
        self.text = ""

    def until(self, expected):
        deadline = time.monotonic() + WAIT_S
        while expected not in self.text:
            remaining = deadline - time.monotonic()
            assert remaining > 0, f"timed out waiting for {expected!r}:\n{self.text}"
            select.select([self.process.stdout], [], [], remaining)
            chunk = self.process.stdout.read()
            if chunk == b"":
                assert expected in self.text, f"exited without printing {expected!r}:\n{self.text}"
            self.text += (chunk or b"").decode()
        return self.text

    def type(self, line):
        self.process.stdin.write(line.encode() + b"\n")
        self.process.stdin.flush()

    def end(self):
        if self.process.stdin.closed:
            return self.process.returncode
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        try:
            code = self.process.wait(WAIT_S)
        finally:
            self.process.stdin.close()
            self.text += (self.process.stdout.read() or b"").decode()
            self.process.stdout.close()
        return code


def identity(files, name):
    return (
        "--cert", str(files / f"{name}.crt"),
        "--key", str(files / f"{name}.key"),
        "--ca", str(files / "ca.crt"),
    )  # fmt: skip


@contextlib.contextmanager
def terminal(*arguments, **options):
    opened = Terminal(*arguments, **options)
    try:
        yield opened
    finally:
        opened.end()


def address_of(opened):
    """Wait for a node to start, and return its address."""
    return word_after(opened, "listens on ")


def word_after(opened, prefix):
    """Wait for a line that contains `prefix`, and return the next word."""
    # A line is written to the pipe in one piece, so it cannot be incomplete.
    return opened.until(prefix).split(prefix, 1)[1].split()[0]


def started(files, name, *arguments, **options):
    """Run the node command with the certificate of `name`."""
    command = ("node", "--listen", "127.0.0.1:0", *identity(files, name), *arguments)
    return terminal(*command, **options)


@contextlib.contextmanager
def local_peer(files, name, *seeds, listen="127.0.0.1:0", **config):
    """Run a node in a thread of this process, which is much cheaper than starting another."""
    quic = QuicConfig(files / f"{name}.crt", files / f"{name}.key", files / "ca.crt")
    with BlockingNode(quic, PlumtreeConfig(**config), listen=listen) as node:
        if seeds:
            node.join(seeds, timeout=WAIT_S)
        yield node


@contextlib.contextmanager
def silent_address():
    """Yield the address of a UDP socket that never responds."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield "{}:{}".format(*silent.getsockname())
