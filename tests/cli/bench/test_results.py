"""The arithmetic of a benchmark's result, its warnings and its plot."""

from collections import Counter

import attrs
import pytest

from plumtree_quic.cli.bench.latency import Timeline, latency_bucket, percentile_ms
from plumtree_quic.cli.bench.plot import draw
from plumtree_quic.cli.bench.results import Event, aggregate
from plumtree_quic.cli.bench.summary import describe_setup
from plumtree_quic.cli.bench.workload import Workload
from tests.rigs.bench import report

PACED = Workload(messages=1000, size=100, rate=100.0)


def test_paced_messages_occupy_as_many_intervals():
    result = aggregate(PACED, 2, [report(end_s=9.991)])
    assert (result["elapsed_s"], result["achieved_rate"], result["offered_rate"]) == (10, 100, 100)
    assert result["warnings"] == []


@pytest.mark.parametrize(
    ("changes", "achieved", "behind_s"),
    [
        pytest.param({"sending_s": 20, "end_s": 20}, 50, 10, id="slow publisher"),
        pytest.param({"end_s": 12.501}, 80, 2.5, id="slow subscriber"),
        pytest.param({"lag_s": 3}, 100, 3, id="stall and recovery"),
    ],
)
def test_missed_rate_is_reported(changes, achieved, behind_s):
    result = aggregate(PACED, 2, [report(**changes)])
    assert result["rate_missed"]
    assert (result["achieved_rate"], result["behind_schedule_s"]) == (achieved, behind_s)
    assert "rate was missed" in result["warnings"][0]


def test_one_distant_node_is_not_a_missed_rate():
    distant = report(end_s=11, timeline={"width_s": 0.1, "bins": [[101.05, 10, 10, 1]]})
    assert not aggregate(PACED, 3, [report(), distant])["rate_missed"]


@pytest.mark.parametrize(
    ("limits", "other_cpu_s", "cores", "utilization"),
    [
        pytest.param([{"a": 2}, {"a": 2}], 0, 2, 0.9, id="one machine"),
        pytest.param([{"a": 2}, {"b": 2}], 0, 4, 0.45, id="two machines"),
        pytest.param([{"a": 2}], 9, 2, 0.9, id="restarted node"),
        pytest.param([{"a": 8, "x": 1}, {"a": 8, "y": 1}], 0, 2, 0.9, id="throttled pods"),
        pytest.param([{"a": 2, "x": 1.5}, {"a": 2, "y": 1.5}], 0, 2, 0.9, id="crowded pods"),
    ],
)
def test_saturation_is_judged_by_the_busiest_limit(limits, other_cpu_s, cores, utilization):
    reports = [report(cpu_limits=list(each.items()), busy_cores=0.9) for each in limits]
    result = aggregate(PACED, 2, reports, other_cpu_s=other_cpu_s)
    assert (result["cores"], result["cpu_utilization"]) == (cores, utilization)
    assert result["cpu_saturated"] == ("scheduler" in str(result["warnings"])) == (cores == 2)


def test_events_say_whether_publishing_had_ended():
    events = [Event("killed", "n2", 103), Event("restarted", "n2", 111)]
    result = aggregate(PACED, 3, [report()], events)
    assert [(each["at_s"], each["publishing_ended"]) for each in result["events"]] == [
        (3, False),
        (11, True),
    ]
    assert "restarted after publishing had ended" in result["warnings"][0]


def test_repeated_sample_warns_only_if_it_is_compressed():
    workload = attrs.evolve(PACED, payload="digest")
    assert not aggregate(workload, 2, [report()])["warnings"]
    (warning,) = aggregate(workload, 2, [report(setup={"compression": True})])["warnings"]
    assert "compress better" in warning


def test_setups_that_differ_are_all_listed():
    other = report(setup={"engines": ["aioquic", "qh3"], "settings": {"zone": "b"}, "store": True})
    result = aggregate(PACED, 2, [report(setup={"settings": {"zone": "a"}}), other])
    assert result["engine"] == ["aioquic", "qh3"]
    assert result["settings"] == {"zone": ["a", "b"]}
    assert result["preset"] == "lan"
    assert describe_setup(result)["Messages"].endswith("stored on disk on some nodes")


def test_percentiles_resolve_the_tail():
    latencies = {latency_bucket(0.001): 995, latency_bucket(0.1): 4, latency_bucket(1): 1}
    result = aggregate(PACED, 2, [report(latencies=latencies, latency_max_s=1)])
    expected = {"p50": 1, "p99": 1, "p999": 100, "max": 1000}
    assert result["latency_ms"] == pytest.approx(expected, rel=0.01)


def test_no_percentile_exceeds_the_maximum_latency():
    longest_s = 0.2054  # the midpoint of its bucket is 0.2055
    latencies = Counter([latency_bucket(0.009), latency_bucket(longest_s)])
    assert percentile_ms(latencies, 0.99, longest_s) == 205.4


def test_timeline_stays_small_and_shows_an_outage():
    timeline = Timeline()
    for tick in (*range(4000), *range(6000, 10_000)):
        timeline.add(100.0005 + tick / 1000, 1, 0.002, 0.002)
    assert len(timeline.bins) <= 200
    rows = aggregate(PACED, 2, [report(timeline=timeline.report())])["curves"]["timeline"]
    assert [round(row[0], 2) for row in rows if row[1] == 0] == [4.05, 5.95]
    assert {(round(row[1]), round(row[2])) for row in rows if row[1] > 0} == {(1000, 2)}


@pytest.mark.slow
def test_run_without_a_delivery_can_be_plotted(tmp_path):
    nothing = report(delivered=0, latencies={}, timeline=Timeline().report(), last_at=None)
    draw(aggregate(PACED, 2, [nothing]), tmp_path / "plot.svg")
    assert "0 of 1,000" in (tmp_path / "plot.svg").read_text()


def on_cpus(affinity, all_programs_cpu_s, window_s=10):
    """Return the report of a node on two cores that used 1 s, which was sampled as 5 s."""
    sampled = {"own": 5, "all": all_programs_cpu_s} if all_programs_cpu_s else {}
    return report(cpu_limits=[(affinity, 2)], sampled_cpu_s=sampled, window_s=window_s)


@pytest.mark.parametrize(
    ("reports", "share"),
    [
        pytest.param([on_cpus("a cpus 3", 20)] * 2, 0.5, id="busy"),
        pytest.param([on_cpus("a cpus 3", 11)] * 2, 0.05, id="members on one host"),
        pytest.param([on_cpus("a cpus 3", 5), on_cpus("b cpus 3", 10)], 0.25, id="one busy host"),
        pytest.param([on_cpus("a cpus 3", 5), on_cpus("a cpus c", 10)], 0.25, id="separate cores"),
        pytest.param([on_cpus("a cpus 3", 10), on_cpus("a cpus 6", 9)], 0, id="overlapping cores"),
        pytest.param([on_cpus("a cpus 3", 10), on_cpus("a cpus 3", 16, 13)], 0, id="late report"),
        pytest.param(
            [on_cpus("a cpus 3", 10), report(cpu_limits=[("a cpus 3", 2)], cpu_s=5)],
            None,
            id="older member",
        ),
        pytest.param([on_cpus("a", None)], None, id="not measured"),
        pytest.param([on_cpus("a cpus 3", 20, 0.1)], None, id="too short"),
    ],
)
def test_only_other_programs_on_the_same_cores_cause_a_warning(reports, share):
    result = aggregate(PACED, 2, reports)
    assert result["cpu_other_programs"] == share
    assert ("Other programs" in str(result["warnings"])) == (share in (0.25, 0.5))


def test_victims_and_the_command_itself_are_not_other_programs():
    result = aggregate(PACED, 2, [on_cpus("a cpus 3", 15)], other_cpu_s=5, overhead_cpu_s=10)
    assert result["cpu_other_programs"] == 0


@pytest.mark.slow
def test_plot_warns_of_other_programs(tmp_path):
    draw(aggregate(PACED, 2, [on_cpus("a cpus 3", 20)]), tmp_path / "plot.svg")
    assert "Other programs used about 75%" in (tmp_path / "plot.svg").read_text()
