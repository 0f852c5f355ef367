"""Lifeguard's local health: what raises it, what lowers it, and how far it goes."""

import pytest

from plumtree_quic.proto.membership.local_health import SCORE_MAX, LocalHealth


def health():
    return LocalHealth(probe_interval_s=1.0, probe_timeout_s=0.5)


def test_a_healthy_node_waits_as_configured():
    assert health().score == 0
    assert health().multiplier == 1


@pytest.mark.parametrize(
    ("seconds", "score"), [(0.2, 0), (0.25, 1), (0.6, 2), (1.0, 4), (2.0, 8), (3600.0, 8)]
)
def test_each_half_probe_timeout_of_a_stall_is_a_point(seconds, score):
    mine = health()
    assert mine.on_stall(seconds, 10.0) is (score > 0)
    assert mine.score == score


def test_the_score_ends_at_eight_and_waits_at_nine_times_as_long():
    mine = health()
    for second in range(100):
        mine.on_stall(5.0, float(second))
        mine.on_isolated(float(second))
        mine.on_refutation(float(second))
    assert (mine.score, mine.multiplier) == (SCORE_MAX, 9)


def test_a_failed_probe_while_all_are_silent_is_a_point():
    mine = health()
    mine.on_isolated(10.0)
    assert mine.score == 1


def test_refuting_is_at_most_one_point_in_a_probe_interval():
    mine = health()
    for tenth in range(25):
        mine.on_refutation(10.0 + tenth / 10)
    assert mine.score == 3


def test_the_score_falls_by_a_point_in_each_probe_interval_with_something_fresh():
    mine = health()
    mine.on_stall(1.0, 10.0)
    scores = []
    for tenth in range(1, 46):
        mine.on_activity(10.0 + tenth / 10)
        scores.append(mine.score)
    assert [scores.count(each) for each in (4, 3, 2, 1)] == [9, 10, 10, 10]
    assert scores[-1] == 0


def test_silence_does_not_lower_the_score():
    mine = health()
    mine.on_stall(1.0, 10.0)
    mine.on_activity(1_000.0)
    assert mine.score == 3


def test_packets_read_right_after_a_stall_do_not_lower_the_score():
    mine = health()
    mine.on_stall(5.0, 10.0)
    for _ in range(64):
        mine.on_activity(10.0)
    assert mine.score == SCORE_MAX
