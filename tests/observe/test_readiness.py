"""Readiness rules: when a node is unready, and for how long."""

import datetime

import attrs
import pytest

from plumtree_quic.observe.health import NodeSnapshot
from plumtree_quic.observe.readiness import (
    ISOLATED_UNREADY_S,
    STARTUP_UNREADY_S,
    IsolationTracker,
    evaluate_readiness,
)

NOW = datetime.datetime(2026, 3, 1, 12, tzinfo=datetime.UTC)
DAY = datetime.timedelta(days=1)
CONNECTED = NodeSnapshot(
    links=2, known_members=2, not_before=NOW - DAY, not_after=NOW + DAY, utc_now=NOW
)
ALONE = attrs.evolve(CONNECTED, links=0, known_members=0, isolated_s=10.0)


def reasons(snapshot, **changes):
    return " ".join(evaluate_readiness(attrs.evolve(snapshot, **changes)))


def test_node_with_links_is_ready():
    assert evaluate_readiness(CONNECTED) == ()
    assert not reasons(CONNECTED, is_joining=True, seeds=3, seed_rejection="why")


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"store_error": "the disk is full"}, "the store is not writable: the disk is full"),
        ({"revocation_reason": "crl names it"}, "revoked"),
        ({"utc_now": NOW + 2 * DAY}, "expired at"),
        ({"utc_now": NOW - 2 * DAY}, "not valid before"),
    ],
)
def test_failing_store_or_invalid_certificate_makes_a_node_unready(changes, expected):
    assert expected in reasons(CONNECTED, **changes)


def test_first_node_of_a_cluster_is_ready_alone():
    assert not reasons(ALONE)
    assert "no seed has answered yet" in reasons(ALONE, seeds=2, is_seed=True, is_joining=True)
    assert not reasons(ALONE, seeds=2, is_seed=True), "it is a seed itself"
    assert "no other member has responded yet" in reasons(ALONE, seeds=2)
    assert not reasons(ALONE, seeds=2, isolated_s=STARTUP_UNREADY_S)


def test_node_rejected_by_all_seeds_is_never_ready():
    assert "accepts this node (last: why)" in reasons(
        ALONE, seeds=2, is_seed=True, seed_rejection="why", isolated_s=1e6
    )


def test_first_node_of_a_restarted_cluster_waits_for_a_limited_time():
    restarted = attrs.evolve(ALONE, known_members=2, seeds=2, is_seed=True)
    assert "no other member has responded yet" in reasons(restarted)
    assert not reasons(restarted, isolated_s=STARTUP_UNREADY_S)


def test_isolated_node_is_unready_for_a_limited_time():
    lost = attrs.evolve(ALONE, known_members=2, was_linked=True)
    assert "all 2 other members are unreachable" in reasons(lost)
    assert not reasons(lost, isolated_s=ISOLATED_UNREADY_S)
    assert not reasons(lost, isolated_s=0.5), "a link that is being replaced"
    assert not reasons(lost, known_members=0), "all others left gracefully"


def test_isolation_is_measured_from_the_last_link():
    tracker = IsolationTracker(10.0)
    assert tracker.update(0, 15.0) == 5.0
    assert not tracker.was_linked
    assert tracker.update(1, 20.0) == 0.0
    assert tracker.update(0, 21.0) == 1.0
    assert tracker.was_linked


@pytest.mark.parametrize(("ahead_s", "is_ready"), [(1, True), (60, True), (61, False)])
def test_new_certificate_is_allowed_the_clock_skew_of_handshakes(ahead_s, is_ready):
    snapshot = attrs.evolve(CONNECTED, not_before=NOW + datetime.timedelta(seconds=ahead_s))
    assert (evaluate_readiness(snapshot) == ()) == is_ready
