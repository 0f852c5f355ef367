"""Throughput and fairness of the congestion controller on long paths, in virtual time."""

import pytest

from plumtree_quic.net.engine.aioquic.congestion import NAME as OURS
from tests.rigs.bottleneck import Bottleneck, Flow, throughputs
from tests.rigs.marks import sweep

pytestmark = [pytest.mark.slow, pytest.mark.aioquic]

RENO = "reno"
MBIT_20 = 2_500_000
# The default lane window, and the throughput that it allows at an RTT of 100 ms.
WINDOW = 262_144
FULL = WINDOW / 0.1


@pytest.mark.parametrize("loss", sweep([0.01, 0.001, 0.03, 0.05], ci=[0.001, 0.05]))
def test_random_loss_keeps_most_throughput_on_an_uncongested_path(loss):
    line = Bottleneck(loss=loss)
    assert throughputs(line, [Flow(line, OURS, window_bytes=WINDOW)], 5, after_s=5)[0] > 0.7 * FULL


@pytest.mark.parametrize("window", [100_000, WINDOW])
def test_rtt_jitter_is_not_mistaken_for_queueing(window):
    """With several jittery hops, the minimum RTT is far below the typical RTT."""
    line = Bottleneck(loss=0.01, jitter_s=0.02, hops=4, seed=2)
    flow = Flow(line, OURS, window_bytes=window)
    assert throughputs(line, [flow], 10, after_s=6)[0] > 0.8 * window / 0.12


@pytest.mark.parametrize("loss", [0.001, 0.01])
def test_random_loss_keeps_half_of_a_saturated_bottleneck(loss):
    line = Bottleneck(rate=MBIT_20, queue=250_000, loss=loss)
    assert throughputs(line, [Flow(line, OURS)], 10, after_s=5)[0] > 0.5 * MBIT_20


@pytest.mark.parametrize("queue", sweep([50_000, 125_000, 250_000], ci=[50_000, 250_000]))
def test_competing_reno_flow_keeps_its_share(queue):
    """Measured over a minute, because a window takes over ten seconds to recover."""
    line = Bottleneck(rate=MBIT_20, queue=queue)
    reno, ours = throughputs(line, [Flow(line, RENO), Flow(line, OURS)], 60, after_s=15)
    assert reno + ours > 0.85 * MBIT_20
    assert reno / 2 < ours < 1.5 * reno


def test_reno_flow_is_not_starved_behind_a_shallow_queue():
    line = Bottleneck(rate=MBIT_20, queue=20_000)
    reno, ours = throughputs(line, [Flow(line, RENO), Flow(line, OURS)], 25, after_s=10)
    assert ours < 5 * reno


def test_two_of_our_flows_share_a_bottleneck_fairly():
    line = Bottleneck(rate=MBIT_20, queue=125_000)
    first = Flow(line, OURS)
    line.run(5)
    a, b = throughputs(line, [first, Flow(line, OURS)], 15, after_s=15)
    assert 0.5 < a / b < 2


def test_full_queue_counts_as_congestion_and_few_packets_drop():
    line = Bottleneck(rate=MBIT_20, queue=125_000)
    flow = Flow(line, OURS)
    line.run(5)
    sent, dropped = flow.sent, line.dropped
    line.run(15)
    assert (line.dropped - dropped) / (flow.sent - sent) < 0.002


def test_standing_queue_is_drained():
    line = Bottleneck(rate=MBIT_20, queue=10_000_000)
    flow = Flow(line, OURS)
    line.run(60)
    before, waits = flow.delivered, []
    for _ in range(30):
        line.run(1)
        waits.append(line.queue_s)
    assert max(waits) < 0.1
    assert flow.delivered - before > 0.9 * 30 * MBIT_20


@pytest.mark.parametrize(("before_s", "after_s"), [(0.05, 0.1), (0.1, 0.03)])
def test_throughput_recovers_within_seconds_of_an_rtt_change(before_s, after_s):
    line = Bottleneck(rate=MBIT_20, queue=250_000, loss=0.01, latency_s=before_s)
    flow = Flow(line, OURS)
    line.run(20)
    line.latency_s = after_s
    assert throughputs(line, [flow], 10, after_s=10)[0] > 0.4 * MBIT_20


def test_flow_recovers_after_an_outage():
    line = Bottleneck(loss=0.01)
    flow = Flow(line, OURS, window_bytes=WINDOW)
    line.run(5)
    line.loss = 1.0
    line.run(5)
    line.loss = 0.01
    assert throughputs(line, [flow], 5, after_s=12)[0] > 0.7 * FULL


def test_loss_above_the_baseline_counts_as_congestion_without_a_queue():
    """The bottleneck drops excess traffic almost immediately, like a policer."""
    line = Bottleneck(rate=MBIT_20, queue=12_000)
    flow = Flow(line, OURS)
    line.run(5)
    sent, dropped = flow.sent, line.dropped
    assert throughputs(line, [flow], 10)[0] > 0.25 * MBIT_20
    assert (line.dropped - dropped) / (flow.sent - sent) < 0.01


def test_window_matches_new_reno_on_a_short_path():
    def windows(algorithm):
        line = Bottleneck(rate=12_500_000, queue=60_000, latency_s=0.000_5, loss=0.001)
        flow = Flow(line, algorithm)
        found = []
        for _ in range(200):
            line.run(0.01)
            found.append((flow.delivered, flow.loss.congestion_window))
        return found

    assert windows(OURS) == windows(RENO)
