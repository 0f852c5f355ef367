"""`plumtree-quic cluster` without real nodes: cleanup, output and exit codes."""

import asyncio
import json
import os
import signal
import sys
from collections import Counter

import pytest
from click.testing import CliRunner

from plumtree_quic.cli.bench import cluster as cluster_module
from plumtree_quic.cli.bench.cluster import (
    LocalCluster,
    WorkerProcess,
    cluster,
    format_share,
    local_cluster,
    percentile_ms,
)
from plumtree_quic.cli.bench.worker import latency_bucket, ranges_of
from plumtree_quic.errors import PlumtreeError

RESULT = {
    "nodes": 2, "messages": 10, "size_bytes": 1024, "publishers": 1, "delivered": 10,
    "expected": 10, "lost": 0, "duplicates": 0, "elapsed_s": 1.0, "deliveries_per_s": 10.0,
    "cpu_s_total": 1.0, "cpu_s_startup": 1.0, "deliveries_per_cpu_s": 10.0,
    "latency_ms": {"p50": 1.0, "p99": 2.0, "max": 3.0}, "rmr": 0.0, "rmr_total": 0.1,
    "rss_mb_max": 50.0, "startup_s": 1.0,
}  # fmt: skip


@pytest.mark.parametrize("arguments", [[], ["--json"]])
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({}, 0),
        ({"delivered": 9, "lost": 1}, 1),
        ({"delivered": 11, "lost": -1}, 1),
        ({"duplicates": 1}, 1),
    ],
)
def test_exit_code_is_1_unless_delivery_was_exactly_once(monkeypatch, arguments, changes, code):
    async def run(nodes, run, preset):
        return RESULT | changes

    monkeypatch.setattr(cluster_module, "_run_benchmark", run)
    done = CliRunner().invoke(cluster, arguments)
    assert done.exit_code == code
    if arguments:
        (line,) = done.stdout.splitlines()
        assert json.loads(line) == RESULT | changes


def test_summary_explains_its_figures_within_80_columns(monkeypatch):
    async def run(nodes, run, preset):
        return RESULT | {"clock_error_ms": 0.5}

    monkeypatch.setattr(cluster_module, "_run_benchmark", run)
    output = CliRunner().invoke(cluster).stdout
    assert "CPU time per delivery 100,000 µs at 10 messages/s" in " ".join(output.split())
    assert "0.0% (10.0% including warm-up)" in output
    assert "RMR" not in output
    assert max(map(len, output.splitlines())) <= 80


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


def test_no_percentile_exceeds_the_maximum_latency():
    longest_s = 0.2054  # the midpoint of its bucket is 0.2055
    latencies = Counter([latency_bucket(0.009), latency_bucket(longest_s)])
    assert percentile_ms(latencies, 0.99, longest_s) == 205.4
    assert percentile_ms(latencies, 0.50, longest_s) == pytest.approx(9, rel=0.01)


def test_received_flags_are_reported_as_ranges():
    assert ranges_of(bytearray(5)) == []
    assert ranges_of(bytearray([1, 1, 0, 1, 0, 1])) == [(1, 2), (4, 4), (6, 6)]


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
