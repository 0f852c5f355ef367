"""The rules specific to `scripts/soak fifty` (tests/soak/fifty.py), without processes."""

import pytest

from plumtree_quic.config import PlumtreeConfig
from tests.soak import fifty
from tests.soak.fifty import FiftyRecord
from tests.soak.log_checker import Accepted, Attempted, Delivered, Member, Started, broken_rules

pytestmark = pytest.mark.soak


def clean_record():
    """Four nodes: d is killed at 10 s, and c is partitioned from a and b from 20 to 30 s."""
    return FiftyRecord(
        names=["a", "b", "c", "d"],
        logs={
            "a": [
                Started(1, 1, 0.0),
                Member(1, "b", "joined", 1.0),
                Member(1, "c", "joined", 1.0),
                Member(1, "d", "joined", 1.0),
                Attempted(1, "x"),
                Accepted(1, 1, 1, "x", 0.1, 9.9),
                Member(1, "d", "failed", 15.0),
                Attempted(1, "y"),
                Accepted(1, 1, 2, "y", 0.1, 22.0),
                Member(1, "c", "failed", 25.0),
            ],
            "b": [Started(1, 1, 0.0), Delivered(1, "a", 1, 1, "x"), Delivered(1, "a", 1, 2, "y")],
            "c": [Started(1, 1, 0.0), Delivered(1, "a", 1, 1, "x"), Member(1, "b", "failed", 26.0)],
            "d": [Started(1, 1, 0.0)],
        },
        killed={"d": 10.0},
        halves=[["a", "b"], ["c"]],
        partitioned_at=20.0,
        healed_at=30.0,
        links_peak=3,
        links_max=3,
    )


def test_killed_and_partitioned_nodes_may_miss_messages_and_fail():
    assert broken_rules(clean_record()) == []


BROKEN = {
    "missing_message_within_a_half": (
        lambda record: record.logs["b"].pop(),
        "b is missing 1 accepted messages: a/1/2",
    ),
    "declared_failed_before_the_kill": (
        lambda record: record.logs["c"].append(Member(1, "d", "failed", 9.0)),
        "c declared d failed, although it was alive and reachable",
    ),
    "declared_failed_within_a_half": (
        lambda record: record.logs["b"].append(Member(1, "a", "failed", 25.0)),
        "b declared a failed, although it was alive and reachable",
    ),
    "declared_failed_after_healing": (
        lambda record: record.logs["c"].append(Member(1, "a", "failed", 31.0)),
        "c declared a failed, although it was alive and reachable",
    ),
    "too_many_links": (
        lambda record: setattr(record, "links_peak", 4),
        "a node had 4 links at once; the limit is 3",
    ),
}


@pytest.mark.parametrize(("corrupt", "expected"), BROKEN.values(), ids=BROKEN)
def test_each_broken_rule_is_reported(corrupt, expected):
    record = clean_record()
    corrupt(record)
    assert broken_rules(record) == [expected]


@pytest.mark.parametrize(
    ("changes", "members", "steady", "peak"),
    [({}, 50, 12, 36), ({}, 16, 15, 15), ({"max_peers": 9}, 50, 9, 36), ({}, 17, 12, 16)],
)
def test_link_limits_match_the_overlay(changes, members, steady, peak):
    config = PlumtreeConfig.lan(**changes)
    assert fifty.steady_link_limit(config, members) == steady
    assert fifty.peak_link_limit(config, members) == peak
