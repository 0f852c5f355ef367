"""Packet loss estimation, and its effect on the expected latency of a frame."""

import pytest

from plumtree_quic.proto.path_cost import MAX_LOSS, LossMeter, expected_latency_s


def test_lossless_latency_is_half_the_rtt():
    assert expected_latency_s(0.1, 0.4, 0.0) == 0.05


def test_each_loss_costs_one_pto():
    # At 50% loss, one loss precedes each delivery on average (RFC 9002, section 6.2).
    assert expected_latency_s(0.1, 0.4, 0.5) == pytest.approx(0.05 + 0.4)
    assert expected_latency_s(0.1, 0.4, 0.2) == pytest.approx(0.05 + 0.4 / 4)


@pytest.mark.parametrize("loss", [MAX_LOSS, 0.99, 1.0])
def test_latency_is_finite_at_total_loss(loss):
    assert expected_latency_s(0.1, 0.4, loss) == pytest.approx(0.05 + 9 * 0.4)


def test_loss_rate_needs_at_least_32_packets():
    meter = LossMeter()
    assert meter.update(31, 31) == 0.0
    assert meter.update(32, 31) > 0.0


def test_loss_rate_follows_recent_losses():
    meter = LossMeter()
    for sample in range(1, 40):
        meter.update(100 * sample, 20 * sample)
    assert meter.loss_rate == pytest.approx(0.2, abs=0.001)
    for sample in range(1, 40):
        meter.update(3_900 + 100 * sample, 780)
    assert meter.loss_rate < 0.001


def test_loss_rate_never_exceeds_one():
    meter = LossMeter()
    # Packets sent before the previous sample can be declared lost after it.
    meter.update(100, 0)
    assert meter.update(132, 90) <= 1.0
