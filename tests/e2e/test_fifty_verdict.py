"""What only the run of fifty processes judges (tests/rigs/fifty.py), without any process."""

import pytest

from plumtree_quic.config import PlumtreeConfig
from tests.rigs import fifty
from tests.rigs.fifty import Survivors
from tests.rigs.verdict import Accepted, Got, Life, Member, Tried, broken_rules


def whole():
    """Four nodes: d is killed at 10 s, and c is parted from a and b from 20 to 30 s."""
    return Survivors(
        names=["a", "b", "c", "d"],
        logs={
            "a": [
                Life(1, 1, 0.0),
                Member(1, "b", "joined", 1.0),
                Member(1, "c", "joined", 1.0),
                Member(1, "d", "joined", 1.0),
                Tried(1, "x"),
                Accepted(1, 1, 1, "x", 0.1, 9.9),
                Member(1, "d", "failed", 15.0),
                Tried(1, "y"),
                Accepted(1, 1, 2, "y", 0.1, 22.0),
                Member(1, "c", "failed", 25.0),
            ],
            "b": [Life(1, 1, 0.0), Got(1, "a", 1, 1, "x"), Got(1, "a", 1, 2, "y")],
            "c": [Life(1, 1, 0.0), Got(1, "a", 1, 1, "x"), Member(1, "b", "failed", 26.0)],
            "d": [Life(1, 1, 0.0)],
        },
        killed={"d": 10.0},
        halves=[["a", "b"], ["c"]],
        parted_at=20.0,
        healed_at=30.0,
        links_most=3,
        links_max=3,
    )


def test_the_killed_and_the_other_half_need_no_message_and_may_be_declared_failed():
    assert broken_rules(whole()) == []


BROKEN = {
    "a_survivor_lacks_a_message_from_its_own_half": (
        lambda record: record.logs["b"].pop(),
        "b lacks 1 accepted messages: a/1/2",
    ),
    "a_node_was_declared_failed_before_it_was_killed": (
        lambda record: record.logs["c"].append(Member(1, "d", "failed", 9.0)),
        "c declared d failed, which lived and was in reach",
    ),
    "a_node_of_the_same_half_was_declared_failed": (
        lambda record: record.logs["b"].append(Member(1, "a", "failed", 25.0)),
        "b declared a failed, which lived and was in reach",
    ),
    "a_node_was_declared_failed_after_the_halves_had_met": (
        lambda record: record.logs["c"].append(Member(1, "a", "failed", 31.0)),
        "c declared a failed, which lived and was in reach",
    ),
    "a_node_had_too_many_links": (
        lambda record: setattr(record, "links_most", 4),
        "a node had 4 links at once; the most is 3",
    ),
}


@pytest.mark.parametrize(("harm", "sentence"), BROKEN.values(), ids=BROKEN)
def test_each_broken_rule_is_reported(harm, sentence):
    record = whole()
    harm(record)
    assert broken_rules(record) == [sentence]


@pytest.mark.parametrize(
    ("changes", "members", "rest", "at_once"),
    [({}, 50, 12, 36), ({}, 16, 15, 15), ({"max_peers": 9}, 50, 9, 36), ({}, 17, 12, 16)],
)
def test_the_bounds_of_links_are_those_of_the_overlay(changes, members, rest, at_once):
    config = PlumtreeConfig.lan(**changes)
    assert fifty.links_at_rest(config, members) == rest
    assert fifty.links_at_once(config, members) == at_once
