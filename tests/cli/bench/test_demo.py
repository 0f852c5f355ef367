"""`scripts/demo`: its story, its verdict, its options and its cleanup."""

import asyncio
import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path
from types import SimpleNamespace

import pytest

from scripts.demo_app import story as demo
from scripts.demo_app.cluster import DemoError, demo_cluster
from tests.rigs.waiting import WAIT_S, until

ROOT = Path(__file__).parents[3]
SCRIPT = ROOT / "scripts" / "demo"
# Each node process takes about a second of CPU time to start, so only one test tells the whole
# story. The others keep the first step, which starts the nodes, and the steps that they are about.
ABRIDGED = """
import sys
from scripts.demo_app import story

story.NAMES = {names}
story.OTHERS = story.NAMES[2:]
story.STEPS = [story.STEPS[index] for index in {steps}]
story.DELIVERY_TIMEOUT_S = 0  # no test of an abridged story expects a complete delivery
sys.exit(story.main())
"""
TWO_NODES = ABRIDGED.format(names=(demo.SEED, demo.PUBLISHER), steps=[0])
WITH_KILL = ABRIDGED.format(names=(demo.SEED, demo.PUBLISHER, "paris", "rome"), steps=[0, -1])
# One node, and a step that never ends.
ENDLESS = """
import asyncio, sys
from scripts.demo_app import story

story.NAMES = [story.SEED]
story.STEPS[1:] = [("Waiting", lambda cluster: asyncio.Event().wait())]
sys.exit(story.main())
"""


class Demo:
    """A running demo. It skips scripts/demo, which might reinstall the tests' environment."""

    def __init__(self, process, directory):
        self.process, self.directory, self.output = process, directory, ""

    def read_until(self, text):
        while text not in self.output:
            line = self.process.stdout.readline()
            assert line, self.output
            self.output += line

    def pids(self):
        return {name: int(pid) for name, pid in re.findall(r"node/(\w+) .* pid (\d+)", self.output)}

    def finish(self):
        """Return the exit code, after checking that no process or file is left."""
        self.output += self.process.stdout.read()
        code = self.process.wait(WAIT_S)
        assert "Traceback" not in self.output
        assert list(self.directory.iterdir()) == []
        for pid in self.pids().values():
            with pytest.raises(ProcessLookupError):
                os.kill(pid, 0)
        return code


@pytest.fixture
def start(tmp_path_factory):
    directory = tmp_path_factory.mktemp("d")
    base_env = os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": str(directory), "COLUMNS": "80"}
    with contextlib.ExitStack() as stack:

        def start(*arguments, script=None, **env):
            program = ("-c", script) if script else ("-m", demo.__name__)
            process = subprocess.Popen(
                [sys.executable, *program, *arguments],
                env=base_env | env,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                preexec_fn=restore_signals,
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            return Demo(process, directory)

        yield start


def restore_signals():
    """The tests may run in the background or under nohup, where these signals are ignored."""
    for signum in (signal.SIGINT, signal.SIGHUP):
        signal.signal(signum, signal.SIG_DFL)


def test_help_describes_the_option():
    done = subprocess.run([SCRIPT, "--help"], capture_output=True, text=True, check=True)
    assert "--keep-running" in done.stdout


@pytest.mark.parametrize("argument", ["--keep", "now"])
def test_unknown_argument_is_a_usage_error(argument):
    done = subprocess.run([SCRIPT, argument], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith(f"error: unknown argument {argument} ")


@pytest.mark.slow
def test_story_ends_with_its_verdict_and_ignores_the_users_settings(start):
    run = start(PLUMTREE_POLICY="missing.toml")
    assert run.finish() == 0, run.output
    assert len(run.pids()) == 5
    assert run.output.count('received "2 coffees" from spiffe://shop/node/lisbon') == 4
    assert re.search(r'(berlin|lisbon|paris|rome) replies "coffee costs 4.20"', run.output)
    assert re.search(r'paris receives "card 4111" after [2-5] hops', run.output)
    assert "berlin rejects it during the TLS handshake" in run.output
    story, _, suggestions = run.output.partition("PASSED: 100% delivered")
    assert max(map(len, story.splitlines())) < 80
    assert "scripts/demo --keep-running" in suggestions


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [pytest.param((), marks=pytest.mark.soak), ("--keep-running",)]
)
def test_demo_fails_if_a_receiver_dies_too(start, arguments):
    run = start(*arguments, script=WITH_KILL)
    run.read_until("with SIGKILL")
    os.kill(run.pids()["rome"], signal.SIGKILL)
    if arguments:
        run.read_until("Ctrl-C")
        run.process.terminate()
    assert run.finish() == 1
    assert re.search(r"FAILED in step \d: only [\d.]+% delivered \(\d+ of 1,000\)", run.output)
    assert "100% delivered" not in run.output


@pytest.mark.slow
def test_keep_running_serves_the_live_page_and_the_suggested_commands(start):
    run = start("--keep-running", script=TWO_NODES)
    run.read_until("Ctrl-C")
    (url,) = re.findall(r"Live page: (http://127\.0\.0\.1:\d+/)", run.output)
    with urllib.request.urlopen(url, timeout=WAIT_S) as response:
        assert b"<html" in response.read()
    export, subscribe, request = re.findall(r"(?m)^  (\S.*)", run.output.partition(url)[2])
    env = os.environ | dict([shlex.split(export)[1].split("=", 1)])

    def output_of(command):
        return subprocess.check_output(shlex.split(command), env=env, text=True, timeout=WAIT_S)

    assert json.loads(output_of(f"{subscribe} --count 1 --json"))["topic"].startswith("orders.")
    assert "tea costs 3.10" in output_of(request)
    run.process.send_signal(signal.SIGHUP)
    assert run.finish() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signum", "script", "moment"),
    [
        (signal.SIGINT, WITH_KILL, "starts publishing"),
        (signal.SIGTERM, ENDLESS, "Waiting"),
        (signal.SIGHUP, ENDLESS, "Waiting"),
    ],
    ids=["SIGINT", "SIGTERM", "SIGHUP"],
)
def test_interrupted_story_has_no_verdict_and_cleans_up(start, signum, script, moment):
    run = start(script=script)
    run.read_until(moment)
    run.process.send_signal(signum)
    assert run.finish() == 128 + signum
    assert run.pids()
    assert "PASSED" not in run.output


@pytest.mark.slow
async def test_node_stops_when_the_demo_is_gone():
    async with demo_cluster() as cluster:
        node = await cluster.start("a")
        node.process.stdin.close()
        await until(lambda: not node.is_running)
        assert node.process.returncode == 0


@pytest.mark.slow
async def test_accepted_intruder_fails_the_step(monkeypatch):
    async with demo_cluster() as cluster:
        await cluster.start(demo.SEED)
        monkeypatch.setattr(demo.DevCa, "create", lambda *_, **__: cluster.ca)
        with pytest.raises(DemoError, match="accepted the foreign certificate"):
            await demo._reject_foreign_node(cluster)


@pytest.mark.parametrize(
    ("numbers", "error"),
    [
        (range(249), r"only 99\.6% delivered \(249 of 250\)"),
        ([*range(249), 0], r"only 99\.6% delivered"),
        ([*range(250), 0], "duplicate or unexpected deliveries: 1"),
    ],
)
async def test_one_lost_or_duplicated_message_fails_the_step(monkeypatch, numbers, error):
    async def messages():
        for number in numbers:
            yield SimpleNamespace(payload=bytes([number]))

    client = SimpleNamespace(subscribe=lambda topic: contextlib.aclosing(messages()))
    cluster = SimpleNamespace(nodes={"a": SimpleNamespace(client=client)})
    monkeypatch.setattr(demo, "DELIVERY_TIMEOUT_S", 0)
    with pytest.raises(DemoError, match=error):
        async with demo._expect_delivery(cluster, ["a"], [bytes([n]) for n in range(250)]):
            await asyncio.sleep(0)
