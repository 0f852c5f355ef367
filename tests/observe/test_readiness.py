"""Readiness out of plain facts: who must wait, and who must not wait for ever."""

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
WELL = NodeSnapshot(links=2, known_members=2, not_before=NOW - DAY, not_after=NOW + DAY, wall=NOW)
ALONE = attrs.evolve(WELL, links=0, known_members=0, isolated_s=10.0)


def why(facts, **changes):
    return " ".join(evaluate_readiness(attrs.evolve(facts, **changes)))


def test_a_node_with_links_is_ready():
    assert evaluate_readiness(WELL) == ()
    assert not why(WELL, is_joining=True, seeds=3, seed_refusal="why")


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"store_failing": "the disk is full"}, "could not be kept: the disk is full"),
        ({"why_revoked": "crl names it"}, "revoked"),
        ({"wall": NOW + 2 * DAY}, "ended at"),
        ({"wall": NOW - 2 * DAY}, "not valid before"),
    ],
)
def test_a_node_that_refuses_broadcasts_or_that_others_refuse_is_not_ready(changes, said):
    assert said in why(WELL, **changes)


def test_the_first_node_of_a_cluster_is_ready_alone():
    assert not why(ALONE)
    assert "no seed has answered yet" in why(ALONE, seeds=2, is_seed=True, is_joining=True)
    assert not why(ALONE, seeds=2, is_seed=True), "it is a seed itself"
    assert "no other member answers yet" in why(ALONE, seeds=2)
    assert not why(ALONE, seeds=2, alone_s=STARTUP_UNREADY_S)


def test_a_node_that_no_seed_lets_in_is_never_ready():
    assert "lets us in (last: why)" in why(
        ALONE, seeds=2, is_seed=True, seed_refusal="why", alone_s=1e6
    )


def test_when_a_whole_cluster_restarts_its_first_node_waits_for_the_others_but_not_for_ever():
    assert "no other member answers yet" in why(ALONE, met=2, seeds=2, is_seed=True)
    assert not why(ALONE, met=2, seeds=2, is_seed=True, alone_s=STARTUP_UNREADY_S)


def test_a_node_that_is_cut_off_is_not_ready_but_not_for_ever():
    lost = attrs.evolve(ALONE, known_members=2, was_linked=True)
    assert "all 2 other members are silent" in why(lost)
    assert not why(lost, alone_s=ISOLATED_UNREADY_S)
    assert not why(lost, alone_s=0.5), "a link that is being replaced"
    assert not why(lost, met=0), "all others left in peace"


def test_the_time_alone_begins_with_the_last_link():
    company = IsolationTracker(10.0)
    assert company.update(0, 15.0) == 5.0
    assert not company.was_linked
    assert company.update(1, 20.0) == 0.0
    assert company.update(0, 21.0) == 1.0
    assert company.was_linked
