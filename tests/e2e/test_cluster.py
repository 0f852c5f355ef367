"""Real node processes on loopback, driven as `plumtree-quic cluster` drives them."""

import asyncio
import json
import os
import signal
import subprocess
import sys

import pytest

from plumtree_quic.cli.bench.cluster import Workload, local_cluster, measure

NO_PROGRESS = lambda delivered, expected, redundancy: None  # noqa: E731


def run_cluster(*arguments):
    done = subprocess.run(
        [sys.executable, "-m", "plumtree_quic", "cluster", "--json", *arguments],
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:] + done.stdout[-500:]
    return json.loads(done.stdout.splitlines()[-1])


CASES = {
    "eight_nodes_1KiB": ("--nodes", "8", "--messages", "2000", "--size", "1024"),
    "four_nodes_small_messages": ("--nodes", "4", "--messages", "20000", "--size", "100"),
}


@pytest.mark.parametrize("arguments", CASES.values(), ids=CASES)
def test_cluster_delivers_everything(arguments):
    result = run_cluster(*arguments)
    assert result["delivered"] == result["expected"]
    assert result["duplicates"] == 0


PACES = {"as_fast_as_they_go": ("20000",), "paced": ("4000", "--rate", "500")}


@pytest.mark.parametrize("messages", PACES.values(), ids=PACES)
def test_eight_publishers_keep_their_trees_lean(messages):
    result = run_cluster("--nodes", "8", "--publishers", "8", "--messages", *messages)
    assert result["delivered"] == result["expected"]
    assert result["rmr"] <= 0.05


def test_json_is_the_last_line_and_has_every_agreed_key():
    result = run_cluster("--nodes", "2", "--messages", "10")
    agreed = (
        "nodes messages size_bytes delivered expected lost duplicates elapsed_s deliveries_per_s "
        "cpu_s_total cpu_s_startup deliveries_per_cpu_s latency_ms rmr rmr_total rss_mb_max "
        "startup_s"
    )
    assert set(agreed.split()) <= set(result)
    assert set(result["latency_ms"]) == {"p50", "p99", "max"}
    assert result["expected"] == 10


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_cluster_leaves_neither_processes_nor_keys(number, tmp_path):
    command = subprocess.Popen(
        [sys.executable, "-m", "plumtree_quic", "cluster", "--nodes", "3",
         "--messages", "1000000", "--rate", "50"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        start_new_session=True,
    )  # fmt: skip
    with command:
        for line in command.stderr:
            if "deliveries" in line:
                break
        assert len(list(tmp_path.iterdir())) == 1
        # A terminal interrupts the whole group, a supervisor the command alone.
        if number == signal.SIGINT:
            os.killpg(command.pid, number)
        else:
            command.send_signal(number)
        assert command.wait(30) == 128 + number
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ProcessLookupError):
        os.killpg(command.pid, 0)


def test_restart_without_kill_is_a_mistake():
    done = subprocess.run(
        [sys.executable, "-m", "plumtree_quic", "cluster", "--restart"],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.returncode == 2
    assert "--kill" in done.stderr


async def test_kill_9_in_mid_stream_then_restart():
    async with local_cluster() as made:
        await made.start(4)
        run = Workload(messages=1200, size=256, rate=200.0, kill=1)
        judge = made.workers[0]
        victim = made.workers[-1]
        result = await measure(made, run, NO_PROGRESS)
        assert result["lost"] == 0
        assert result["duplicates"] == 0
        failed = await judge.wait("failed", timeout_s=60.0)
        assert failed["node_id"] == victim.node_id
        again = await made.spawn(victim.name, listen=victim.address)
        again.send("join", seeds=[judge.address])
        await made.converge(4)
        result = await measure(
            made, Workload(messages=50, size=256), NO_PROGRESS, {judge.node_id: 1200}
        )
        assert result["lost"] == 0
        assert again.latest("report")["delivered"] == 50


async def test_suspicion_of_a_killed_node_to_which_we_push_comes_within_seconds():
    async with local_cluster() as made:
        await made.start(4)
        victim, judges = made.workers[-1], made.workers[:-1]
        for worker in made.workers:
            publisher = judges[0].node_id
            worker.send("expect", expected={publisher: 4000}, base={}, warm={publisher: 0})
        judges[0].send("publish", count=4000, size=256, rate=200.0)
        await asyncio.sleep(0.5)
        began = asyncio.get_running_loop().time()
        await victim.kill()
        await asyncio.wait(
            [asyncio.ensure_future(each.wait("suspected", timeout_s=30.0)) for each in judges],
            return_when=asyncio.FIRST_COMPLETED,
        )
        # 4 s by the rule (the simulator's test); real processes get a margin of three.
        assert asyncio.get_running_loop().time() - began < 12.0
