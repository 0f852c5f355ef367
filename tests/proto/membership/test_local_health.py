"""Lifeguard's local health score: what raises and lowers it, and its limits."""

import pytest

from plumtree_quic.proto.membership.local_health import MAX_SCORE, LocalHealth


def health():
    return LocalHealth(probe_interval_s=1.0, probe_timeout_s=0.5)


def test_healthy_node_has_a_multiplier_of_one():
    assert health().score == 0
    assert health().multiplier == 1


@pytest.mark.parametrize(
    ("seconds", "score"), [(0.2, 0), (0.25, 1), (0.6, 2), (1.0, 4), (2.0, 8), (3600.0, 8)]
)
def test_stall_adds_a_point_per_half_probe_timeout(seconds, score):
    local = health()
    assert local.on_stall(seconds, 10.0) is (score > 0)
    assert local.score == score


def test_score_is_capped_at_eight_and_the_multiplier_at_nine():
    local = health()
    for second in range(100):
        local.on_stall(5.0, float(second))
        local.on_isolated(float(second))
        local.on_refutation(float(second))
    assert (local.score, local.multiplier) == (MAX_SCORE, 9)


def test_failed_probe_while_isolated_adds_a_point():
    local = health()
    local.on_isolated(10.0)
    assert local.score == 1


def test_refutations_add_at_most_one_point_per_probe_interval():
    local = health()
    for tenth in range(25):
        local.on_refutation(10.0 + tenth / 10)
    assert local.score == 3


def test_score_drops_one_point_per_probe_interval_with_activity():
    local = health()
    local.on_stall(1.0, 10.0)
    scores = []
    for tenth in range(1, 46):
        local.on_activity(10.0 + tenth / 10)
        scores.append(local.score)
    assert [scores.count(each) for each in (4, 3, 2, 1)] == [9, 10, 10, 10]
    assert scores[-1] == 0


def test_silence_does_not_lower_the_score():
    local = health()
    local.on_stall(1.0, 10.0)
    local.on_activity(1_000.0)
    assert local.score == 3


def test_packets_read_right_after_a_stall_do_not_lower_the_score():
    local = health()
    local.on_stall(5.0, 10.0)
    for _ in range(64):
        local.on_activity(10.0)
    assert local.score == MAX_SCORE
