"""Health out of plain facts: which rule finds what, and what it tells an operator to do."""

import datetime

import attrs
import pytest

from plumtree_quic.config import HealthConfig
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.callback_health import CallbackIssue
from plumtree_quic.observe.health import HealthStatus, NodeSnapshot, evaluate_health
from tests.rigs.effects import shows_effect_of

NOW = datetime.datetime(2026, 3, 1, 12, tzinfo=datetime.UTC)
HEALTHY, DEGRADED, UNHEALTHY = HealthStatus
OLD = NodeId("spiffe://test/node/old")


def days(number):
    return datetime.timedelta(days=number)


WELL = NodeSnapshot(
    links=5,
    alive=5,
    bundles=1_000,
    cache_max=10_000,
    cache_ttl_s=60.0,
    not_before=NOW - days(30),
    not_after=NOW + days(60),
    wall=NOW,
)


def judged(**facts):
    return evaluate_health(attrs.evolve(WELL, **facts), HealthConfig())


def test_a_node_with_which_nothing_is_wrong_is_healthy_without_reasons():
    assert judged() == attrs.evolve(judged(), status=HEALTHY, reasons=())


def test_the_first_node_is_alone_and_healthy():
    assert judged(links=0, alive=0, seeds=2).status is HEALTHY


@pytest.mark.parametrize(
    ("facts", "status", "said"),
    [
        ({"links": 0}, UNHEALTHY, "no link, though 5 other members live"),
        ({"links": 0, "alive": 1}, UNHEALTHY, "no link, though 1 other member lives:"),
        ({"links": 0, "alive": 0, "dead": 4}, UNHEALTHY, "all silent"),
        ({"links": 0, "dial_error": "why"}, UNHEALTHY, "of its certificate (last: why)"),
        ({"links": 0, "alive": 0, "seeds": 2, "seed_refusal": "why"}, DEGRADED, "none of 2 seeds"),
        ({"seeds": 2, "seed_refusal": "why"}, HEALTHY, ""),
        ({"links": 2}, DEGRADED, "is 3: run `plumtree-quic connect`"),
        ({"links": 2, "dial_error": "why"}, DEGRADED, "links to 2 of 5 other members"),
        ({"links": 2, "dial_error": "why"}, DEGRADED, "is 3 (last: why)"),
        ({"links": 1, "alive": 1}, HEALTHY, ""),
        ({"deaf": (OLD,)}, DEGRADED, f"{OLD} cannot hear this node, whose name release 0.1.0"),
        ({"links": 0, "alive": 1, "deaf": (OLD,)}, DEGRADED, "upgrade them"),
        (
            {"lost": "2 of 4 members"},
            DEGRADED,
            "2 of 4 members, so this may be one side of a split",
        ),
        ({"lost": "1 of 2", "links": 0, "alive": 0, "dead": 1}, UNHEALTHY, "all silent"),
        ({"left_behind": ("b", "c")}, DEGRADED, "no longer waits for b, c, too slow"),
        (
            {"undialable": "10.0.0.9:7946"},
            DEGRADED,
            "no other member can dial this node at 10.0.0.9",
        ),
        ({"left_us": ("b",)}, DEGRADED, "this node was too slow for b, who published on"),
        ({"why_revoked": "crl: is old; renew it"}, UNHEALTHY, "others cut it: crl: is old: renew"),
        ({"not_after": NOW + days(7.1)}, HEALTHY, ""),
        ({"not_after": NOW + days(6)}, DEGRADED, "in 6.0 days, on 2026-03-07 12:00 UTC: put"),
        ({"not_after": NOW + days(0.5)}, DEGRADED, "in 12.0 hours"),
        ({"not_after": NOW + days(1 / 48)}, UNHEALTHY, "in 30 minutes"),
        ({"not_after": NOW}, UNHEALTHY, "has ended, on 2026-03-01 12:00 UTC"),
        (
            {"files_error": "a.key is empty"},
            DEGRADED,
            "a file on the disk is unusable: a.key",
        ),
        ({"store_failing": "the disk is full"}, UNHEALTHY, "the disk is full"),
        ({"store_write_errors": 2}, DEGRADED, "failed 2 times in the last minute"),
        ({"store_read_errors": 1}, DEGRADED, "see `store.unreadable` in the log"),
        ({"stalled_s": 2.9}, HEALTHY, ""),
        ({"stalled_s": 3.0, "bottleneck": "store"}, DEGRADED, "for 3 s: the store's disk"),
        ({"store_corrupt": 1}, DEGRADED, "look after its disk"),
        ({"store_full": 1}, DEGRADED, "a quicker disk"),
        ({"grafts_failed": 9}, HEALTHY, ""),
        ({"grafts_failed": 10}, UNHEALTHY, "100% of what was asked for"),
        ({"grafts_failed": 50, "repaired": 50}, DEGRADED, "50% of what was asked for"),
        ({"grafts_failed": 20, "repaired": 80}, HEALTHY, ""),
        ({"missing": 51}, DEGRADED, "51 announced ranges"),
        ({"repaired": 600}, DEGRADED, "60% of what came"),
        ({"repaired": 40, "bundles": 49}, HEALTHY, ""),
        ({"cached": 9_600, "cached_s": 12.0}, DEGRADED, "96% full, so messages go after 12 s"),
        ({"cached": 9_600, "has_store": True}, HEALTHY, ""),
        ({"cached_bytes_share": 0.99}, DEGRADED, "99% full, and message_cache_ttl is 60 s: use a"),
        ({"disbelieved": 3}, DEGRADED, "3 times in the last minute"),
        ({"unread": (("topic 'a'", 0.04),)}, HEALTHY, ""),
        (
            {"unread": (("topic 'a'", 0.2), ("topic 'b'", 0.5))},
            DEGRADED,
            "does not keep up with its subscription to topic 'b' (and 1 more), which is 50% full",
        ),
        (
            {"troubles": (CallbackIssue("f", "KeyError"),)},
            DEGRADED,
            "f raises again and again, last Key",
        ),
        (
            {"troubles": (CallbackIssue("f", blocked_s=2.0),)},
            DEGRADED,
            "f blocked the event loop",
        ),
        ({"troubles": (CallbackIssue("f", is_stuck=True),)}, DEGRADED, "f does not return"),
        (
            {"troubles": (CallbackIssue("f", concurrency=9, waiting=3),)},
            DEGRADED,
            "f has no free place: 9 requests are at work and 3 wait",
        ),
        ({"pause_s": 2.5}, DEGRADED, "stood still for 2.5 s"),
        ({"pause_s": 1.9}, HEALTHY, ""),
        ({"local_health": 6}, DEGRADED, "its local health is 6 of 8"),
        ({"clock_jump_s": -120.0}, DEGRADED, "clock was set back by 120 s, and no message has"),
        ({"clocks_ahead": ("b",)}, DEGRADED, "refuses what b sends, which is dated more than a"),
        ({"clocks_ahead": tuple("bcdef")}, UNHEALTHY, "this machine's clock is behind"),
        (
            {"clocks_ahead": tuple("bcdef"), "outsiders": frozenset("bcde")},
            DEGRADED,
            "one of the clocks is wrong",
        ),
        ({"clocks_behind": ("b",)}, DEGRADED, "messages of b are more than a minute old"),
        ({"clocks_behind": tuple("bcdef")}, UNHEALTHY, "this machine's clock is ahead"),
        ({"is_draining": True}, DEGRADED, "draining: this node takes no new work until"),
    ],
)
def test_each_rule_finds_its_own_and_nothing_else(facts, status, said):
    health = judged(**facts)
    assert health.status is status
    assert len(health.reasons) == (status is not HEALTHY)
    assert said in " ".join(health.reasons)


HALF_FAILED = {"grafts_failed": 50, "repaired": 50}


THRESHOLDS = [
    ("graft_failure_rate_degraded", 0.6, HALF_FAILED, HEALTHY),
    ("graft_failure_rate_unhealthy", 0.4, HALF_FAILED, UNHEALTHY),
    ("pending_grafts_degraded", 51, {"missing": 51}, HEALTHY),
    ("cache_utilization_degraded", 0.97, {"cached": 9_600}, HEALTHY),
    ("min_peers_degraded", 2, {"links": 2}, HEALTHY),
    ("repair_rate_degraded", 0.7, {"repaired": 600}, HEALTHY),
    ("loop_lag_degraded", 3.0, {"pause_s": 2.5}, HEALTHY),
    ("certificate_degraded", 86_400, {"not_after": NOW + days(1.5)}, HEALTHY),
    ("certificate_unhealthy", 2 * 86_400, {"not_after": NOW + days(1.5)}, UNHEALTHY),
]


@shows_effect_of(*(f"health.{threshold}" for threshold, *_ in THRESHOLDS))
@pytest.mark.parametrize(("threshold", "value", "facts", "status"), THRESHOLDS)
def test_each_threshold_decides_what_is_degraded_by_default(threshold, value, facts, status):
    assert judged(**facts).status is DEGRADED
    limits = HealthConfig(**{threshold: value})
    assert evaluate_health(attrs.evolve(WELL, **facts), limits).status is status


def test_a_certificate_that_lives_for_an_hour_is_no_alarm_before_it_should_have_been_renewed():
    """SPIRE's: renewed when half of its life is over."""
    begun = {"not_before": NOW - datetime.timedelta(minutes=31)}
    soon = NOW + datetime.timedelta(minutes=29)
    assert judged(**begun, not_after=soon).status is HEALTHY
    late = NOW + datetime.timedelta(minutes=9)
    assert judged(**begun, not_after=late).status is DEGRADED
    assert judged(**begun, not_after=NOW + datetime.timedelta(minutes=1)).status is UNHEALTHY


def test_all_reasons_are_told_the_worst_first():
    health = judged(missing=100, links=0, pause_s=9.0, store_failing="the disk is full")
    assert health.status is UNHEALTHY
    assert [reason.split()[0] for reason in health.reasons] == ["no", "the", "100", "the"]
