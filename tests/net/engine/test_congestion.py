"""What a flow gets over a long path, and what it leaves to others, in virtual time."""

import pytest

from plumtree_quic.net.engine.aioquic.congestion import NAME as OURS
from tests.rigs.one_line import Flow, Line, rates

pytestmark = pytest.mark.aioquic

RENO = "reno"
MBIT_20 = 2_500_000
# What may be on its way by default on one lane, and what that makes over 100 ms.
WINDOW = 262_144
FULL = WINDOW / 0.1


@pytest.mark.parametrize("loss", [0.001, 0.01, 0.03, 0.05])
def test_random_loss_leaves_a_flow_most_of_what_a_free_line_carries(loss):
    line = Line(loss=loss)
    assert rates(line, [Flow(line, OURS, window_bytes=WINDOW)], 5, after_s=5)[0] > 0.7 * FULL


@pytest.mark.parametrize("window", [100_000, WINDOW])
def test_round_trips_that_vary_are_no_queue(window):
    """The shortest of many is far below what is usual: several hops delay each packet."""
    line = Line(loss=0.01, jitter_s=0.02, hops=4, seed=2)
    flow = Flow(line, OURS, window_bytes=window)
    assert rates(line, [flow], 10, after_s=6)[0] > 0.8 * window / 0.12


@pytest.mark.parametrize("loss", [0.001, 0.01])
def test_random_loss_leaves_a_flow_half_of_a_line_that_it_fills(loss):
    line = Line(rate=MBIT_20, queue=250_000, loss=loss)
    assert rates(line, [Flow(line, OURS)], 10, after_s=5)[0] > 0.5 * MBIT_20


@pytest.mark.parametrize("queue", [50_000, 125_000, 250_000])
def test_a_reno_flow_on_the_same_line_keeps_its_share(queue):
    """Measured over a minute, for a window takes ten seconds and more to grow back."""
    line = Line(rate=MBIT_20, queue=queue)
    reno, ours = rates(line, [Flow(line, RENO), Flow(line, OURS)], 60, after_s=15)
    assert reno + ours > 0.85 * MBIT_20
    assert reno / 2 < ours < 1.5 * reno


def test_a_reno_flow_beside_a_very_short_queue_is_not_starved():
    line = Line(rate=MBIT_20, queue=20_000)
    reno, ours = rates(line, [Flow(line, RENO), Flow(line, OURS)], 25, after_s=10)
    assert ours < 5 * reno


def test_two_flows_of_ours_share_a_line():
    line = Line(rate=MBIT_20, queue=125_000)
    first = Flow(line, OURS)
    line.run(5)
    a, b = rates(line, [first, Flow(line, OURS)], 15, after_s=15)
    assert 0.5 < a / b < 2


def test_a_full_queue_is_congestion_and_few_packets_are_dropped():
    line = Line(rate=MBIT_20, queue=125_000)
    flow = Flow(line, OURS)
    line.run(5)
    sent, dropped = flow.sent, line.dropped
    line.run(15)
    assert (line.dropped - dropped) / (flow.sent - sent) < 0.002


def test_a_queue_of_our_own_does_not_stand_for_minutes():
    line = Line(rate=MBIT_20, queue=10_000_000)
    flow = Flow(line, OURS)
    line.run(60)
    before, waits = flow.delivered, []
    for _ in range(30):
        line.run(1)
        waits.append(line.queue_s)
    assert max(waits) < 0.1
    assert flow.delivered - before > 0.9 * 30 * MBIT_20


@pytest.mark.parametrize(("before_s", "after_s"), [(0.05, 0.1), (0.1, 0.03)])
def test_a_path_that_becomes_longer_or_shorter_is_used_again_within_seconds(before_s, after_s):
    line = Line(rate=MBIT_20, queue=250_000, loss=0.01, latency_s=before_s)
    flow = Flow(line, OURS)
    line.run(20)
    line.latency_s = after_s
    assert rates(line, [flow], 10, after_s=10)[0] > 0.4 * MBIT_20


def test_a_flow_goes_on_after_the_line_was_dead():
    line = Line(loss=0.01)
    flow = Flow(line, OURS, window_bytes=WINDOW)
    line.run(5)
    line.loss = 1.0
    line.run(5)
    line.loss = 0.01
    assert rates(line, [flow], 5, after_s=12)[0] > 0.7 * FULL


def test_loss_above_what_is_usual_is_congestion_without_a_queue():
    """A line that drops what is above its rate nearly at once, as a policer does."""
    line = Line(rate=MBIT_20, queue=12_000)
    flow = Flow(line, OURS)
    line.run(5)
    sent, dropped = flow.sent, line.dropped
    assert rates(line, [flow], 10)[0] > 0.25 * MBIT_20
    assert (line.dropped - dropped) / (flow.sent - sent) < 0.01


def test_on_a_short_path_every_window_is_that_of_new_reno():
    def windows(algorithm):
        line = Line(rate=12_500_000, queue=60_000, latency_s=0.000_5, loss=0.001)
        flow = Flow(line, algorithm)
        found = []
        for _ in range(200):
            line.run(0.01)
            found.append((flow.delivered, flow.loss.congestion_window))
        return found

    assert windows(OURS) == windows(RENO)
