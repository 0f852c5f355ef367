"""Runs the benchmark commands as processes, and builds reports for tests of their arithmetic."""

import contextlib
import json
import os
import signal
import subprocess

from plumtree_quic.cli.bench.latency import latency_bucket
from plumtree_quic.security.certs import DevCa
from tests.rigs.relay import free_port
from tests.rigs.terminals import PROGRAM, identity
from tests.rigs.waiting import SPARE_HOST

RUN_TIMEOUT_S = 240


@contextlib.contextmanager
def started(*arguments, program=PROGRAM, **options):
    """Run a command in its own process group, and kill what remains of that group afterward."""
    with subprocess.Popen(
        [*program, *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        **options,
    ) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def finished(process, code=0):
    """Check the exit code of `process`, and return its stdout and stderr."""
    output, errors = process.communicate(timeout=RUN_TIMEOUT_S)
    assert process.returncode == code, errors[-2000:] + output[-1000:]
    assert "Traceback" not in errors, errors
    return output, errors


def wait_until_connected(process):
    assert any("All nodes connected" in line for line in process.stderr)


def run_cluster(*arguments, **options):
    with started("cluster", "--json", *arguments, **options) as process:
        return json.loads(finished(process)[0])


@contextlib.contextmanager
def members(folder, *options, environs=None, **own_options):
    """Start a member for each keyword. As on separate hosts, each knows its files and one seed."""
    if not (folder / "ca.crt").exists():
        ca = DevCa.create(folder)
        for name in own_options:
            ca.issue(name)
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    common = ("cluster-member", f"--nodes={len(own_options)}", "--preset=lan", f"--seed={seed}")
    with contextlib.ExitStack() as stack:
        processes = []
        for name, own in own_options.items():
            listen = f"--listen={'127.0.0.1:0' if processes else seed}"
            arguments = (*common, listen, *identity(folder, name), *options, *own)
            environ = (environs or {}).get(name, os.environ) | {"TMPDIR": str(folder)}
            processes.append(stack.enter_context(started(*arguments, env=environ, cwd=folder)))
        yield processes


def report(*, delivered=1000, sending_s=9.99, end_s=10.0, lag_s=0.0, setup=(), **changes):
    """Return the report of a node that sent 1,000 messages from time 100, and expected as many."""
    return {
        "due": 1000,
        "due_warm": 1000,
        "delivered": delivered,
        "duplicates": 0,
        "copies": 1000,
        "copies_warm": 1000,
        "warmup": {"due": 100, "copies": 210, "duplicates": 0},
        "latencies": {latency_bucket(0.001): delivered},
        "latency_max_s": 0.001,
        "timeline": {"width_s": 0.1, "bins": [[100.05, delivered, delivered / 1000, 0.001]]},
        "last_at": 100 + end_s,
        "sent": {
            "count": 1000,
            "start_at": 100,
            "last_at": 100 + sending_s,
            "max_lag_s": lag_s,
            "retries": 0,
            "errors": {},
        },
        "cpu_s": 1.0,
        "cpu_startup_s": 1.0,
        "rss_mb": 50.0,
        "cpu_limits": [("a", 2)],
        "busy_cores": 0.1,
        "setup": {
            "version": "0.5.0",
            "python": "3.11.7",
            "preset": "lan",
            "settings": {},
            "engines": ["qh3"],
            "key_exchanges": ["X25519MLKEM768"],
            "key_type": "p256",
            "private": False,
            "store": False,
            "compression": False,
            **dict(setup),
        },
        **changes,
    }
