"""When the supplied alerts fire, with 15 s scrapes and the default evaluation interval.

promtool ignores the interval of a rule group, so these cases cannot be in alerts_test.yaml.
"""

import itertools
import json
import re
import subprocess

import pytest
import yaml

from plumtree_quic.observe.confirmations import FAILING_S, OVERDUE_S
from tests.rigs.marks import needs_prometheus
from tests.rigs.pages import ROOT

pytestmark = [pytest.mark.slow, needs_prometheus]

GROUPS = yaml.safe_load((ROOT / "deploy" / "monitoring" / "alerts.yaml").read_text())["groups"]
SCRAPES_PER_MINUTE = 4


def no_failed_jobs(series):
    """Return a count of 0 failed jobs for each count of pending ones. A node exports both."""
    return {
        name.replace("_pending{", "_failed{"): re.sub(r"(?<!\S)\d+([+-]\d+)?", "0", values)
        for name, values in series.items()
        if name.startswith("plumtree_kept_group_pending{")
    }


@pytest.fixture
def check(tmp_path):
    def check(alert, series, expected):
        """`series` maps selectors to samples. `expected` maps minutes to whether `alert` fires.

        Minute "any" stands for any time in the first 40 minutes.
        """
        (group,) = (g for g in GROUPS if any(rule.get("alert") == alert for rule in g["rules"]))
        firing = f'ALERTS{{alertname="{alert}", alertstate="firing"}}'
        fired = f"last_over_time({firing}[40m])"
        queries = [
            {
                "expr": f"count({fired if minute == 'any' else firing}) or vector(0)",
                "eval_time": "40m" if minute == "any" else f"{minute}m",
                "exp_samples": [{"labels": "{}", "value": int(fires)}],
            }
            for minute, fires in expected.items()
        ]
        scraped = no_failed_jobs(series) | series
        inputs = [{"series": name, "values": values} for name, values in scraped.items()]
        document = {
            "rule_files": ["rules.yaml"],
            "evaluation_interval": group.get("interval", "1m"),
            "tests": [{"interval": "15s", "input_series": inputs, "promql_expr_test": queries}],
        }
        (tmp_path / "rules.yaml").write_text(json.dumps({"groups": [group]}))
        (tmp_path / "test.yaml").write_text(json.dumps(document))
        subprocess.run(["promtool", "test", "rules", tmp_path / "test.yaml"], check=True)

    return check


# --- unconfirmed jobs -----------------------------------------------------------------------------


@pytest.mark.parametrize("outage_at_s", [0, 15, 30, 45])
def test_unconfirmed_jobs_fire_within_two_minutes(check, outage_at_s):
    """The worst case: the state arises just after a scrape."""
    healthy_count = int(outage_at_s + FAILING_S + OVERDUE_S + 1) // 15 + 1
    series = {'plumtree_kept_by_failing{job="c", instance="web"}': f"0x{healthy_count - 1} 1x20"}
    check("PlumtreeJobsUnconfirmed", series, {0: False, (outage_at_s + 120) // 60: True})


# --- missing publishers ---------------------------------------------------------------------------

MISSING = "PlumtreePublisherMissing"


def pending(instance):
    return f'plumtree_kept_group_pending{{job="c", instance="{instance}", group="billing"}}'


def outbox(instance, disk, state="open"):
    labels = f'job="c", instance="{instance}", outbox="{disk}", state="{state}"'
    return f"plumtree_outbox_info{{{labels}}}"


# A series ends without a staleness marker if its node stops while Prometheus is down.
@pytest.mark.parametrize("end", ["stale", "_"])
@pytest.mark.parametrize(("before", "last"), [(0, 101), (101, 0)])
def test_publisher_is_judged_by_its_last_scrape(check, before, last, end):
    series = {pending("a"): f"{before}x4 {last} {end}", outbox("a", "disk1"): f"1x5 {end}"}
    check(MISSING, series, {6: False, 12: last > 0, "any": last > 0})


def test_backlog_that_drained_while_prometheus_restarted_does_not_fire(check):
    labels = '{job="c", instance="a", group="billing", outbox="disk1"}'
    series = {
        f"plumtree:waiting_jobs{labels}": "101",
        f"plumtree:waiting_jobs:accounted{labels}": "101",
        pending("a"): "_x4 0x4 stale",
        outbox("a", "disk1"): "_x4 1x4 stale",
    }
    check(MISSING, series, {"any": False})


@pytest.mark.parametrize("jobs_on_new_disk", [0, 7])
def test_address_that_got_another_disk_while_prometheus_restarted_fires(check, jobs_on_new_disk):
    series = {
        pending("a"): f"101x4 _x4 {jobs_on_new_disk}x60",
        outbox("a", "disk1"): "1x4",
        outbox("a", "disk2"): "_x9 1x60",
    }
    check(MISSING, series, {12: True})


@pytest.mark.parametrize("state", ["open", "empty"])
def test_report_from_before_prometheus_restarted_does_not_account_for_newer_jobs(check, state):
    series = {
        outbox("b", "disk1", state): "1x4",
        pending("a"): "_x8 101x2 stale",
        outbox("a", "disk1"): "_x8 1x2 stale",
    }
    check(MISSING, series, {9: True})


def test_recorded_jobs_still_fire_and_resolve_once_their_scrapes_are_out_of_range(check):
    labels = '{job="c", instance="a", group="billing", outbox="disk1"}'
    series = {f"plumtree:waiting_jobs:accounted{labels}": "101", outbox("b", "disk1"): "_x60 1"}
    check(MISSING, series, {6: True, 14: True, 16: False, 25: False})


def test_outbox_that_is_adopted_between_two_default_evaluations_does_not_fire(check):
    series = {
        pending("a"): "101x4 stale",
        outbox("a", "disk1"): "1x4 stale",
        outbox("b", "disk1", "empty"): "_x6 1 stale",
    }
    check(MISSING, series, {"any": False})


def test_only_one_rule_reads_a_week_of_samples():
    assert sum(rule["expr"].count("[7d]") for group in GROUPS for rule in group["rules"]) == 1


def test_rolling_update_with_a_backlog_does_not_fire(check):
    series = {}
    for number in range(8):
        absent = f"_x{20 * number} " if number else ""
        series[pending(number)] = f"{absent}101x15 stale"
        series[outbox(number, "disk1")] = f"{absent}1x15 stale"
    check(MISSING, series, {"any": False})


# --- keepers that declare publishers --------------------------------------------------------------


def scrapes(instance, first, last, *, disk=None, group="billing", **values):
    """Return the series of a node with 101 jobs, from its first scrape to its last."""
    before = f"_x{first} " if first else ""
    steps = f"x{last - first} stale"
    labels = f'job="c", instance="{instance}"'
    series = {
        f'plumtree_kept_group_{name}{{{labels}, group="{group}"}}': f"{before}{value}{steps}"
        for name, value in {"pending": 101, **values}.items()
    }
    series[f"plumtree_uptime_seconds{{{labels}}}"] = f"{before}10+15{steps}"
    if disk is not None:
        series[outbox(instance, disk)] = f"{before}1{steps}"
    return series


END = 170  # a scrape after the last one that is checked


def keeper(instance, first=0, last=END, *, disk=None, **values):
    disk = disk or f"disk of {instance}"
    return scrapes(instance, first, last, disk=disk, declared=1, has_publishers=1, **values)


@pytest.mark.parametrize(
    ("group", "declared", "has_publishers", "fires"),
    [
        ("billing", 0, 1, False),
        ("billing", 0, 0, True),
        ("mail", 0, 1, True),
        ("billing", 1, 1, True),
    ],
    ids=["confirmed", "plain keeper", "other group", "own declaration"],
)
def test_missing_publisher_is_excused_only_by_keepers_with_publishers(
    check, group, declared, has_publishers, fires
):
    series = scrapes("web", 0, 8, group=group, declared=declared, has_publishers=0)
    series |= scrapes("k1", 0, END, disk="disk1", declared=1, has_publishers=has_publishers)
    check(MISSING, series, {39: fires, "any": fires})


def test_keepers_that_are_replaced_one_at_a_time_do_not_fire(check):
    series = scrapes("web", 0, 60, declared=0, has_publishers=0)
    for number in (1, 2, 3):
        series |= keeper(f"old{number}", last=8 * number) | keeper(f"new{number}", 8 * number + 4)
    check(MISSING, series, {"any": False})


def test_restart_of_the_whole_cluster_does_not_fire(check):
    series = scrapes("web", 0, 12, declared=0, has_publishers=0)
    for disk in ("disk1", "disk2"):
        series |= keeper(f"old {disk}", last=8, disk=disk) | keeper(f"new {disk}", 16, disk=disk)
    check(MISSING, series, {"any": False})


@pytest.mark.parametrize("replacement", [{}, keeper("new", 11)], ids=["gone", "empty replacement"])
def test_last_keeper_fires(check, replacement):
    series = keeper("k1", last=8) | keeper("k2", last=9) | keeper("k3", last=10) | replacement
    check(MISSING, series, {7: False, 9: True, 39: True})


def test_keeper_fires_if_the_remaining_one_lacks_jobs(check):
    check(MISSING, keeper("k1", last=8) | keeper("k2", uncopied=40), {9: True, 39: True})


# --- ratios and quantiles -------------------------------------------------------------------------

# The minutes that each alert waits, its counter of all events, and its counter of bad ones.
RATIOS = {
    "PlumtreeSubscriberFailing": (
        5,
        'plumtree_subscriber_duration_seconds_count{job="c", subscriber="s", group="g"}',
        'plumtree_subscriber_failed_total{job="c", subscriber="s", group="g", reason="error"}',
    ),
    "PlumtreeHandlerFailing": (
        5,
        'plumtree_handler_duration_seconds_count{job="c", handler="h"}',
        'plumtree_handler_failed_total{job="c", handler="h", reason="error"}',
    ),
    "PlumtreeRequestsFailing": (
        5,
        'plumtree_request_duration_seconds_count{job="c", handler="h"}',
        'plumtree_request_failed_total{job="c", handler="h", reason="timeout"}',
    ),
    "PlumtreeRedundantCopies": (
        20,
        'plumtree_messages_received_total{job="c"}',
        'plumtree_messages_duplicate_total{job="c"}',
    ),
    "PlumtreeSlowDelivery": (10, None, None),
}
START = 6  # the minute in which the trouble starts


def counters(alert, events):
    """Return the series of `alert`. `events` has the (good, bad) events between two scrapes."""
    events = [(100, 0)] + [(0, 0)] * (START * SCRAPES_PER_MINUTE) + events

    def counter(increments):
        return " ".join(map(str, itertools.accumulate(increments)))

    good, bad = zip(*events, strict=True)
    total = counter(map(sum, events))
    if alert == "PlumtreeSlowDelivery":
        bucket = 'plumtree_delivery_latency_seconds_bucket{job="c", le="%s"}'
        return {bucket % "1": counter(good), bucket % "10": total, bucket % "+Inf": total}
    _, total_name, bad_name = RATIOS[alert]
    return {total_name: total, bad_name: counter(bad)}


def lasting(minutes, good, bad):
    return [(good, bad)] * int(minutes * SCRAPES_PER_MINUTE)


@pytest.mark.parametrize("alert", RATIOS)
@pytest.mark.parametrize("afterward", [(0, 0), (99, 0), (999, 1)], ids=["idle", "good", "noisy"])
def test_alert_does_not_begin_after_the_outage(check, alert, afterward):
    wait, *_ = RATIOS[alert]
    events = lasting(wait - 1.5, 0, 1_000) + lasting(30, *afterward)
    check(alert, counters(alert, events), {"any": False})


@pytest.mark.parametrize("alert", RATIOS)
def test_lasting_outage_fires_and_then_resolves(check, alert):
    wait, *_ = RATIOS[alert]
    events = lasting(wait + 3, 0, 100) + lasting(30, 100, 0)
    expected = {START + wait: False, START + wait + 1: True, START + wait + 14: False}
    check(alert, counters(alert, events), expected)


@pytest.mark.parametrize("alert", RATIOS)
@pytest.mark.parametrize("successes", [0, 1])
def test_infrequent_failures_fire_without_flapping(check, alert, successes):
    # The failure falls in the first scrape after an evaluation.
    cycle = [(0, 1), *lasting(1.25, 0, 0), (successes, 0), *lasting(1.25, 0, 0)]
    check(alert, counters(alert, cycle * 12), dict.fromkeys(range(32, 40), True))


def test_separate_outages_do_not_add_up(check):
    alert = "PlumtreeSubscriberFailing"
    cycle = lasting(1.5, 0, 100) + lasting(6.5, 100, 0)
    check(alert, counters(alert, cycle * 4), {"any": False})


@pytest.mark.parametrize(
    "alert", ["PlumtreeSubscriberFailing", "PlumtreeHandlerFailing", "PlumtreeSlowDelivery"]
)
def test_isolated_failures_with_idle_time_between_them_do_not_fire(check, alert):
    wait, *_ = RATIOS[alert]
    cycle = [(0, 1), *lasting(wait + 2.75, 0, 0)]
    check(alert, counters(alert, cycle * 3), {"any": False})
