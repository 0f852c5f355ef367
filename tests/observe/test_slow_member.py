"""Who slows a publisher, and for how long its calls have waited."""

import pytest

from plumtree_quic.observe.publish_stall import PublishStall
from plumtree_quic.observe.slow_member import SlowMemberDetector


@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        ("a" * 9, None),
        ("a.." * 10, "a"),
        ("a" * 12 + "bbb", "a"),
        ("aab" * 10, None),
        ("a" * 30 + "." * 21, None),
    ],
)
def test_member_is_slow_only_if_it_is_behind_often_and_alone(samples, expected):
    detector = SlowMemberDetector()
    for each in samples:
        detector.sample(None if each == "." else each)
    assert detector.member == expected


def test_concurrent_waits_count_once_and_include_the_current_one():
    stall = PublishStall()
    stall.start_wait("links", 10.0)
    stall.start_wait("links", 11.0)
    stall.end_wait(12.0)
    stall.end_wait(13.0)
    stall.start_wait("store", 20.0)
    assert stall.stats(20.5) == {
        "broadcast_wait_seeds_ms": 0,
        "broadcast_wait_store_ms": 500,
        "broadcast_wait_members_ms": 0,
        "broadcast_wait_links_ms": 3_000,
        "broadcast_wait_subscribers_ms": 0,
        "broadcast_wait_groups_ms": 0,
    }
    assert not stall.is_held_by_peers
