"""What a path loses, and what that costs a frame."""

import pytest

from plumtree_quic.proto.path_cost import LOSS_MAX, LossMeter, expected_latency_s


def test_without_loss_a_frame_takes_half_a_round_trip():
    assert expected_latency_s(0.1, 0.4, 0.0) == 0.05


def test_each_loss_costs_a_pto_rfc_9002_section_6_2():
    # Lost every second time: one loss in the mean, before it comes.
    assert expected_latency_s(0.1, 0.4, 0.5) == pytest.approx(0.05 + 0.4)
    assert expected_latency_s(0.1, 0.4, 0.2) == pytest.approx(0.05 + 0.4 / 4)


@pytest.mark.parametrize("loss", [LOSS_MAX, 0.99, 1.0])
def test_a_path_that_loses_nearly_all_takes_long_and_not_for_ever(loss):
    assert expected_latency_s(0.1, 0.4, loss) == pytest.approx(0.05 + 9 * 0.4)


def test_a_few_packets_say_nothing_of_a_path():
    meter = LossMeter()
    assert meter.update(31, 31) == 0.0
    assert meter.update(32, 31) > 0.0


def test_the_share_of_lost_packets_follows_recent_losses():
    meter = LossMeter()
    for look in range(1, 40):
        meter.update(100 * look, 20 * look)
    assert meter.loss_rate == pytest.approx(0.2, abs=0.001)
    for look in range(1, 40):
        meter.update(3_900 + 100 * look, 780)
    assert meter.loss_rate < 0.001


def test_no_more_than_all_packets_count_as_lost():
    meter = LossMeter()
    # Packets that were sent before the last look, and declared lost after it.
    meter.update(100, 0)
    assert meter.update(132, 90) <= 1.0
