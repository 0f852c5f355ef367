"""`plumtree-quic cluster` without real nodes: cleanup, output and exit codes."""

import asyncio
import json
import os
import signal
import sys

import pytest
from click.testing import CliRunner

from plumtree_quic.cli.bench import cluster as cluster_module
from plumtree_quic.cli.bench import processes
from plumtree_quic.cli.bench.cleanup import FATAL_SIGNALS, cancel_on_signals
from plumtree_quic.cli.bench.cluster import cluster
from plumtree_quic.cli.bench.processes import LocalCluster, WorkerProcess, local_cluster
from plumtree_quic.cli.bench.results import Event, aggregate
from plumtree_quic.cli.bench.summary import format_share
from plumtree_quic.cli.bench.workload import Workload
from plumtree_quic.cli.main import run
from plumtree_quic.errors import PlumtreeError
from tests.rigs.bench import report
from tests.rigs.pages import ROOT


def invoke(monkeypatch, *arguments, **changes):
    workload = Workload(messages=1000, size=100, rate=200.0)
    result = aggregate(workload, 3, [report(**changes)], [Event("killed", "n2", 103)])
    monkeypatch.setattr(cluster_module, "_run", lambda **_: result | {"clock_error_ms": 0.5})
    return CliRunner().invoke(cluster, arguments, catch_exceptions=False)


@pytest.mark.parametrize("arguments", [[], ["--json"]])
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({}, 0),
        ({"delivered": 999}, 1),
        ({"delivered": 1001}, 1),
        ({"duplicates": 1}, 1),
        ({"warmup": {"due": 1, "copies": 2, "duplicates": 1}}, 1),
    ],
)
def test_exit_code_is_1_unless_delivery_was_exactly_once(monkeypatch, arguments, changes, code):
    assert invoke(monkeypatch, *arguments, **changes).exit_code == code


def test_json_is_one_line_and_the_manual_defines_every_key(monkeypatch):
    (line,) = invoke(monkeypatch, "--json").stdout.splitlines()
    page = (ROOT / "docs" / "benchmarking.md").read_text()
    assert [key for key in json.loads(line) if f"`{key}`" not in page] == []


def test_summary_explains_its_figures_within_80_columns(monkeypatch):
    output = invoke(monkeypatch, setup={"settings": {"zone": "\x1b[2J" * 20}}).stdout
    words = " ".join(output.split())
    assert "CPU time per delivery 1,000 µs at 100 messages/s" in words
    assert "0.0% (10.0% including warm-up)" in words
    assert "Node n2 killed at 3.000 s, while publishing" in words
    assert "Warning: The offered rate was missed" in words
    assert "zone=\\x1b" in words
    assert max(map(len, output.splitlines())) <= 80


SHARED_MISTAKES = {
    "--duration 1 --messages 1000": "--duration cannot be combined with --messages",
    "--duration 1 --rate 0.1": "would send no message",
    "--duration 0": "not in the range",
    "--rate nan": "--rate nan",
    "--payload sample --size 1024": "--payload cannot be combined with --size",
    "--payload missing": "cannot read --payload missing",
    "--payload .": "Is a directory",
    "--payload /dev/null": "has 0 bytes",
    "--payload /dev/zero": "--set max_message_size",
    "--size 65537": "--set max_message_size",
    "--requests --store": "never stored",
    "--requests --private": "no topic",
    "--private --set sign=off": "private topics are signed",
    "--store --set storage.enabled=false": "--store cannot be combined with --set",
    "--set lingr=1": "did you mean linger",
    "--plot missing/a.png": "does not exist",
    "--plot a.txt": ".png, .svg or .pdf",
    "--publishers 4": "--publishers 4",
}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        *(
            (f"{command} {options}", message)
            for command in ("cluster", "cluster-member")
            for options, message in SHARED_MISTAKES.items()
        ),
        ("cluster --restart", "requires --kill"),
        ("cluster --kill 2", "two nodes must survive"),
        ("cluster --set require_private=a", "requires --private"),
        ("cluster-member --kill 1", "No such option"),
        ("cluster-member --key-type rsa", "No such option"),
    ],
)
def test_senseless_options_are_usage_errors(line, message, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run([*line.split(), "--nodes=3"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("part", "total", "text"),
    [(7, 7, "100%"), (996, 1000, "99.6%"), (999_999, 1_000_000, "99.99%"), (0, 7, "0%")],
)
def test_share_is_never_rounded_up(part, total, text):
    assert format_share(part, total) == text


async def test_second_sigterm_does_not_interrupt_cleanup(monkeypatch):
    closed = []

    async def close(instance):
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(0.05)
        closed.append(instance)

    monkeypatch.setattr(LocalCluster, "close", close)
    created = []

    async def terminated():
        async with local_cluster() as instance:
            created.append(instance)
            os.kill(os.getpid(), signal.SIGTERM)
            await asyncio.sleep(60)

    with pytest.raises(SystemExit) as raised:
        await terminated()
    assert raised.value.code == 128 + signal.SIGTERM
    assert closed == created
    assert not created[0].directory.exists()


@pytest.mark.parametrize("name", ["HUP", "INT", "QUIT", "USR1", "USR2", "ALRM", "XCPU", "ABRT"])
async def test_fatal_signal_cancels_the_task_unless_it_is_ignored(name):
    number = getattr(signal, f"SIG{name}")
    assert number in FATAL_SIGNALS

    async def signaled():
        with cancel_on_signals():
            os.kill(os.getpid(), number)
            await asyncio.sleep(60)

    original = signal.signal(number, signal.SIG_IGN)
    try:
        with cancel_on_signals():
            assert signal.getsignal(number) is signal.SIG_IGN
        signal.signal(number, signal.SIG_DFL)
        with pytest.raises(SystemExit, match=str(128 + number)):
            await signaled()
        assert signal.getsignal(number) is signal.SIG_DFL
    finally:
        signal.signal(number, original or signal.SIG_DFL)


async def test_silent_worker_is_named_and_killed(monkeypatch):
    monkeypatch.setattr(processes, "SILENCE_TIMEOUT_S", 0)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
    worker = WorkerProcess("n0", await asyncio.create_subprocess_exec("sleep", "200", **pipes))
    worker.address = "127.0.0.1:1"

    async def watch():
        async with local_cluster() as instance:
            instance.workers.append(worker)
            await instance.watch()

    with pytest.raises(PlumtreeError, match="node process n0 has not responded"):
        await watch()
    assert worker.process.returncode == -signal.SIGKILL


@pytest.mark.slow
async def test_verbose_worker_does_not_block_and_its_last_line_is_kept():
    # More than a pipe can hold, so the worker would block if its stderr were not read.
    script = (
        "import sys; sys.stderr.write('a warning\\n' * 100_000 + 'the end\\n'); sys.stderr.flush()"
        '; print(\'{"event": "ready"}\', flush=True)'
    )
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    worker = WorkerProcess("talker", process)
    await worker.wait("ready")
    with pytest.raises(PlumtreeError, match="node process talker exited: the end"):
        await worker.wait("never sent")
    assert worker.stderr_lines[-1] == "the end"
    await worker.close()
