"""`plumtree-quic cluster-member` processes, and `cluster --merge` on their output."""

import json
import signal
import subprocess
import sys

import pytest
from click.testing import CliRunner

from plumtree_quic.cli.bench.cluster import cluster
from plumtree_quic.cli.bench.member import member
from plumtree_quic.cli.bench.merge import merge_reports
from plumtree_quic.errors import ConfigError
from tests.rigs.bench import finished, members, wait_until_connected
from tests.rigs.terminals import identity
from tests.rigs.waiting import WAIT_S


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    """The output of three members."""
    options = ("--messages=300", "--size=100", "--publishers=2", "--rate=300")
    with members(tmp_path_factory.mktemp("members"), *options, a=(), b=(), c=()) as started:
        return ["".join(finished(each)) for each in started]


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
    ignored = ("--restart", "--requests", "--store", "--set=x", "--payload=missing")
    shown = CliRunner().invoke(cluster, ["--merge", "-", *ignored], input="".join(outputs))
    assert "600 of 600" in shown.stdout
    assert "Latency error from clock offsets" in shown.stdout


@pytest.mark.slow
def test_inconsistent_reports_are_not_merged(outputs):
    reports = [line for text in outputs for line in text.splitlines() if line.startswith("{")]
    with pytest.raises(ConfigError, match="reports from 2 of 3 members"):
        merge_reports(reports[:2])
    with pytest.raises(ConfigError, match="two reports from spiffe://dev/node/"):
        merge_reports([*reports, reports[0]])
    with pytest.raises(ConfigError, match="no report to merge"):
        merge_reports(["all 3 members joined"])
    with pytest.raises(ConfigError, match="truncated"):
        merge_reports([reports[0][:500], *reports[1:]])
    other = reports[2].replace('"messages": 300', '"messages": 301')
    assert other != reports[2]
    with pytest.raises(ConfigError, match="different options"):
        merge_reports([*reports[:2], other])
    for damage in ({"latencies": {}}, {"sent": None}, {"cpu_s": float("nan")}, {"rss_mb": 10**400}):
        with pytest.raises(ConfigError, match="malformed"):
            merge_reports([json.dumps(json.loads(reports[0]) | damage), *reports[1:]])
    with pytest.raises(ConfigError, match="different runs"):
        merge_reports([*reports[:2], reports[2].replace('"run_id": ', '"run_id": 1')])


@pytest.mark.slow
def test_members_store_a_private_sample_and_plot_the_whole_run(tmp_path):
    (tmp_path / "sample").write_bytes(b"coffee" * 50)
    # The small limit makes the members fetch each other's reports in parts.
    options = "--store --private --payload=sample --duration=300ms --set=max_message_size=300"
    own = {"a": ["--plot=plot.svg", "--state-dir=state"], "b": []}
    for _ in range(2):  # the second run finds the messages of the first in a store
        with members(tmp_path, *options.split(), **own) as started:
            result = merge_reports(finished(each)[0] for each in started)
        assert result["messages"] == result["expected"] == result["delivered"] > 0
        assert result["duplicates"] == 0
    assert (result["private"], result["store"], result["size_bytes"]) == (True, True, 300)
    stored = b"".join(
        each.read_bytes() for each in (tmp_path / "state").rglob("*") if each.is_file()
    )
    assert len(stored) > 300 * result["messages"]
    assert b"coffee" not in stored
    assert not list(tmp_path.glob("plumtree-*"))
    assert "Deliveries over time" in (tmp_path / "plot.svg").read_text()


@pytest.mark.slow
def test_members_send_requests(tmp_path):
    with members(tmp_path, "--requests", "--publishers=2", "--messages=51", a=(), b=()) as started:
        result = merge_reports(finished(each)[0] for each in started)
    assert (result["requests"], result["expected"], result["delivered"]) == (True, 51, 51)


@pytest.mark.slow
def test_members_with_different_options_do_not_start(tmp_path):
    with members(tmp_path, a=["--size=100"], b=[]) as started:
        for each in started:
            assert "has other values for --size" in finished(each, code=2)[1]
    with members(tmp_path, a=[], b=["--nodes=3"]) as (a, _):
        assert "has other values for --nodes" in finished(a, code=2)[1]


@pytest.mark.slow
def test_member_that_cannot_publish_ends_the_run_everywhere(tmp_path):
    rules = 'allow = [{identities = ["/node/*"], may = ["join", "relay"]}]'
    (tmp_path / "policy.toml").write_text(rules)
    with members(tmp_path, a=["--policy=policy.toml"], b=()) as (a, b):
        assert "node/a cannot publish" in finished(a, code=1)[1]
        assert "node/a stopped before the run finished" in finished(b, code=1)[1]
    with members(tmp_path, a=(), b=["--policy=policy.toml"]) as (_, b):
        assert "must allow spiffe://dev/node/a to publish" in finished(b, code=2)[1]
    with members(tmp_path, "--policy=policy.toml", "--private", "--nodes=2", a=()) as (a,):
        assert "private_topics" in finished(a, code=2)[1]


@pytest.mark.slow
def test_member_that_dies_is_named(tmp_path):
    with members(tmp_path, "--rate=10", "--duration=1h", a=(), b=()) as (a, b):
        wait_until_connected(b)
        b.kill()
        assert "node/b stopped before the run finished" in finished(a, code=1)[1]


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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.linux
def test_members_measure_the_cpu_time_of_all_programs(outputs):
    for output in outputs:
        assert json.loads(output.splitlines()[0])["sampled_cpu_s"].keys() == {"own", "all"}
