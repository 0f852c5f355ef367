"""docs/embedding.md, "Several workers": the service of the page, with the page's own commands."""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest

from tests.rigs.pages import ROOT, blocks
from tests.rigs.pods import NETWORK
from tests.rigs.waiting import WAIT_S

PAGE = blocks(ROOT / "docs" / "embedding.md")
(APP,) = [each.text for each in PAGE if each.text.startswith("# app.py")]
(START,) = [each.text for each in PAGE if "uvicorn app:app" in each.text]
(ASK,) = [each.text for each in PAGE if "curl" in each.text]
WORKERS = 4
# Stands for 127.0.0.1, where another program may have the ports of the page.
HOST = f"{NETWORK}.30"
# By itself it gives up on a new worker that needs more than 5 s, as on a busy machine.
UVICORN = {"UVICORN_HOST": HOST, "UVICORN_TIMEOUT_WORKER_HEALTHCHECK": f"{WAIT_S:.0f}"}


def commands(text):
    """Each command of a console block, with what it prints."""
    pairs = [each.partition("\n") for each in text.removeprefix("$ ").split("\n$ ")]
    return [(shlex.split(command), shown) for command, _, shown in pairs]


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Shop:
    """The running service."""

    def __init__(self, directory, command, environment):
        self._log = directory / "log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                command, cwd=directory, stdout=log, stderr=log, start_new_session=True,
                # Uvicorn takes from here what the command leaves out.
                env={**environment, **UVICORN},
            )  # fmt: skip

    def wait_for(self, line, times):
        def has_said():
            assert self.process.poll() is None, self.log
            return self.log.count(line) == times

        until(has_said)

    @property
    def log(self):
        return self._log.read_text()

    def curl(self, command):
        """What `curl` would print."""
        assert command[0] == "curl"
        method = command[command.index("-X") + 1] if "-X" in command else "GET"
        url = f"http://{command[-1].replace('127.0.0.1', HOST)}"
        request = urllib.request.Request(url, method=method)
        with urllib.request.urlopen(request, timeout=WAIT_S) as answer:
            return json.load(answer)

    def wait_for_all(self, command, price):
        """Ask until each worker has answered with this price."""
        workers = set()

        def ask():
            answer = self.curl(command)
            if answer["price"] == price:
                workers.add(answer["worker"])
            return len(workers) == WORKERS

        until(ask)

    def signal_all(self, number):
        """Send a signal to the server and its workers. Return whether there are any."""
        try:
            os.killpg(self.process.pid, number)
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
def test_a_change_through_one_worker_reaches_the_caches_of_all(shop):
    (change, nothing), (read, shown) = commands(ASK)
    shop.wait_for("Application startup complete.", WORKERS)
    shop.wait_for_all(read, None)
    assert shop.curl(change) == json.loads(nothing)
    shop.wait_for_all(read, json.loads(shown)["price"])
    # Uvicorn replaces one worker after the other.
    shop.process.send_signal(signal.SIGHUP)
    shop.wait_for("Finished server process", WORKERS)
    shop.wait_for_all(read, 3)
    shop.curl([each.replace("price=3", "price=4") for each in change])
    shop.wait_for_all(read, 4)
    shop.process.send_signal(signal.SIGTERM)
    assert shop.process.wait(WAIT_S) == 0
    assert shop.log.count("Application shutdown complete.") == 2 * WORKERS
    until(lambda: not shop.signal_all(0))
