"""Runs an application under gunicorn or another server, on the Unix socket http.sock."""

import http.client
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from tests.rigs.pages import ROOT
from tests.rigs.waiting import WAIT_S


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class _Connection(http.client.HTTPConnection):
    def __init__(self, path):
        super().__init__("localhost", timeout=WAIT_S)
        self._path = path

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class Gunicorn:
    """A server process that runs in `directory`.

    Args:
        command: the command line. For gunicorn, the bind address is added automatically.
    """

    def __init__(self, directory, command, **environment):
        self._address = str(directory / "http.sock")
        self._log = directory / "gunicorn.log"
        options = f"--bind unix:{self._address} --timeout {WAIT_S:.0f} --no-control-socket"
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                command, cwd=directory, stdout=log, stderr=log, start_new_session=True,
                env={
                    **os.environ, "PATH": path, "PYTHONPATH": str(ROOT),
                    "GUNICORN_CMD_ARGS": options, **environment,
                },
            )  # fmt: skip

    @property
    def log(self):
        return self._log.read_text()

    def wait_for(self, line, times=1):
        def is_logged():
            assert self.process.poll() is None, self.log
            return self.log.count(line) >= times

        until(is_logged)

    def ask(self, path, method="GET"):
        """Send an HTTP request, and return the response's status and body."""
        connection = _Connection(self._address)
        try:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def end(self):
        """Stop the server with SIGTERM, like a service manager, and return its exit code."""
        self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(WAIT_S)
        finally:
            self.kill()

    def kill(self):
        """Kill the server and any remaining workers."""
        try:
            os.killpg(self.process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        self.process.wait()
