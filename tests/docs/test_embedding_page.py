"""Runs the "Multiple workers" example of docs/embedding.md with the page's own commands."""

import json
import os
import shlex
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.rigs.gunicorn import until
from tests.rigs.pages import ROOT, blocks
from tests.rigs.pods import NETWORK
from tests.rigs.waiting import WAIT_S

PAGE = blocks(ROOT / "docs" / "embedding.md")
(APP,) = [each.text for each in PAGE if each.text.startswith("# app.py")]
(START,) = [each.text for each in PAGE if "uvicorn app:app" in each.text]
(REQUESTS,) = [each.text for each in PAGE if "curl -X PUT" in each.text]
WORKERS = 4
# Replaces 127.0.0.1, where the page's ports may be in use.
HOST = f"{NETWORK}.30"
# By default, Uvicorn gives up on a worker that takes over 5 s to start, as on a busy machine.
UVICORN_ENV = {"UVICORN_HOST": HOST, "UVICORN_TIMEOUT_WORKER_HEALTHCHECK": f"{WAIT_S:.0f}"}


def commands(text):
    """Return the (command, output) pairs of a console block."""
    pairs = [each.partition("\n") for each in text.removeprefix("$ ").split("\n$ ")]
    return [(shlex.split(command), output) for command, _, output in pairs]


class Shop:
    """The running service."""

    def __init__(self, directory, command, environment):
        self._log = directory / "log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                command, cwd=directory, stdout=log, stderr=log, start_new_session=True,
                # Uvicorn reads options that the command omits from the environment.
                env={**environment, **UVICORN_ENV},
            )  # fmt: skip

    def wait_for(self, line, times):
        def is_logged():
            assert self.process.poll() is None, self.log
            return self.log.count(line) == times

        until(is_logged)

    @property
    def log(self):
        return self._log.read_text()

    def curl(self, command):
        """Make the request that a curl command describes, and return the parsed response."""
        assert command[0] == "curl"
        method = command[command.index("-X") + 1] if "-X" in command else "GET"
        url = f"http://{command[-1].replace('127.0.0.1', HOST)}"
        request = urllib.request.Request(url, method=method)
        with urllib.request.urlopen(request, timeout=WAIT_S) as response:
            return json.load(response)

    def wait_for_all(self, command, price):
        """Poll until every worker has returned this price."""
        workers = set()

        def poll():
            response = self.curl(command)
            if response["price"] == price:
                workers.add(response["worker"])
            return len(workers) == WORKERS

        until(poll)

    def signal_all(self, signum):
        """Send a signal to the server and its workers. Return whether there are any."""
        try:
            os.killpg(self.process.pid, signum)
        except ProcessLookupError:
            return False
        return True


@pytest.fixture
def shop(tmp_path):
    (certs, _), (install, _), (start, _) = commands(START)
    assert install[:2] == ["pip", "install"]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "PYTHONPATH": str(ROOT)}
    subprocess.run(certs, cwd=tmp_path, env=environment, check=True, capture_output=True)
    (tmp_path / "app.py").write_text(APP.replace("127.0.0.1", HOST))
    running = Shop(tmp_path, start, environment)
    yield running
    running.signal_all(signal.SIGKILL)
    running.process.wait()


@pytest.mark.slow
def test_update_through_one_worker_reaches_every_cache(shop):
    (update, update_output), (read, output) = commands(REQUESTS)
    shop.wait_for("Application startup complete.", WORKERS)
    shop.wait_for_all(read, None)
    assert shop.curl(update) == json.loads(update_output)
    shop.wait_for_all(read, json.loads(output)["price"])
    # Uvicorn replaces the workers one at a time.
    shop.process.send_signal(signal.SIGHUP)
    shop.wait_for("Finished server process", WORKERS)
    shop.wait_for_all(read, 3)
    shop.curl([each.replace("price=3", "price=4") for each in update])
    shop.wait_for_all(read, 4)
    shop.process.send_signal(signal.SIGTERM)
    assert shop.process.wait(WAIT_S) == 0
    assert shop.log.count("Application shutdown complete.") == 2 * WORKERS
    until(lambda: not shop.signal_all(0))
