"""`plumtree-quic cluster-member` processes, and `cluster --merge` on their output."""

import json
import os
import signal
import subprocess
import sys

import pytest
from click.testing import CliRunner

from plumtree_quic.cli.bench.cluster import cluster, merge_reports
from plumtree_quic.cli.bench.member import member
from plumtree_quic.errors import ConfigError
from tests.rigs.pki import Pki
from tests.rigs.relay import free_port
from tests.rigs.terminals import identity
from tests.rigs.waiting import SPARE_HOST, WAIT_S

NAMES = ("a", "b", "c")


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    """The output of three members. As on separate hosts, each knows its files and one seed."""
    folder = tmp_path_factory.mktemp("members")
    pki = Pki("test")
    (folder / "ca.crt").write_bytes(pki.ca_pem)
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    started = []
    for name in NAMES:
        pki.node(name).write(folder, name)
        settings = {
            "PLUMTREE_CERT": str(folder / f"{name}.crt"),
            "PLUMTREE_KEY": str(folder / f"{name}.key"),
            "PLUMTREE_CA": str(folder / "ca.crt"),
            "PLUMTREE_PRESET": "lan",
            "PLUMTREE_LISTEN": seed if name == "a" else "127.0.0.1:0",
            "PLUMTREE_SEEDS": seed,
        }
        options = ("--nodes=3", "--messages=300", "--size=100", "--publishers=2", "--rate=300")
        started.append(
            subprocess.Popen(
                [sys.executable, "-m", "plumtree_quic", "cluster-member", *options],
                env={**os.environ, **settings},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
    try:
        texts = [each.communicate(timeout=WAIT_S)[0] for each in started]
    finally:
        for each in started:
            each.kill()
            each.wait()
    assert [each.returncode for each in started] == [0, 0, 0], texts
    return texts


@pytest.mark.slow
def test_merged_reports_match_a_single_host_summary(outputs, tmp_path):
    # Like the output of `kubectl logs`: all members in one file, including stderr.
    (tmp_path / "all.log").write_text("".join(outputs))
    done = CliRunner().invoke(cluster, ["--merge", "--json", str(tmp_path / "all.log")])
    assert done.exit_code == 0, done.output
    result = json.loads(done.stdout)
    assert result["nodes"] == 3
    assert result["expected"] == result["delivered"] == 600
    assert result["lost"] == result["duplicates"] == 0
    assert result["elapsed_s"] > 0
    assert 0 <= result["latency_ms"]["p50"] <= result["latency_ms"]["max"]
    assert result["clock_error_ms"] > 0
    shown = CliRunner().invoke(cluster, ["--merge", "-"], input="".join(outputs))
    assert "600 of 600" in shown.stdout
    assert "Latency error from clock offsets" in shown.stdout


@pytest.mark.slow
def test_inconsistent_reports_are_not_merged(outputs):
    reports = [line for text in outputs for line in text.splitlines() if line.startswith("{")]
    with pytest.raises(ConfigError, match="reports from 2 of 3 members"):
        merge_reports(reports[:2])
    with pytest.raises(ConfigError, match="two reports from spiffe://test/node/"):
        merge_reports([*reports, reports[0]])
    with pytest.raises(ConfigError, match="no report to merge"):
        merge_reports(["all 3 members joined"])
    with pytest.raises(ConfigError, match="truncated"):
        merge_reports([reports[0][:500], *reports[1:]])
    other = reports[2].replace('"messages": 300', '"messages": 301')
    assert other != reports[2]
    with pytest.raises(ConfigError, match="different options"):
        merge_reports([*reports[:2], other])


@pytest.mark.parametrize(
    "more",
    [
        "",
        ', "node_id": "\\u001b[2J"',
        ', "node_id": "spiffe://t/node/a"',
        ', "node_id": "spiffe://t/node/a", "nodes": 1, "run": {"\\u001b[2J": 1}',
        ', "node_id": "spiffe://t/node/a", "nodes": 1, "run": []',
        ', "node_id": ' + "[" * 100_000,
    ],
)
def test_malformed_report_gives_a_printable_one_line_error(more):
    with pytest.raises(ConfigError) as caught:
        merge_reports([f'{{"event": "member"{more}}}'])
    assert str(caught.value).isprintable()


def test_waiting_member_exits_on_sigterm(files):
    options = ("--nodes=2", "--listen=127.0.0.1:0", *identity(files, "a"))
    with subprocess.Popen(
        [sys.executable, "-m", "plumtree_quic", "cluster-member", *options],
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert "is waiting for 2 members" in process.stderr.readline()
        process.terminate()
        assert process.wait(WAIT_S) == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    "option", ["--http", "--http-probes", "--http-names", "--log-format", "--tracing"]
)
def test_member_rejects_unsupported_node_options(option):
    done = CliRunner().invoke(member, ["--nodes=2", option, "x"])
    assert done.exit_code == 2
    assert "No such option" in done.output


def test_files_without_merge_are_rejected(tmp_path):
    (tmp_path / "a.log").write_text("")
    done = CliRunner().invoke(cluster, [str(tmp_path / "a.log")])
    assert isinstance(done.exception, ConfigError)
    assert "--merge" in str(done.exception)
