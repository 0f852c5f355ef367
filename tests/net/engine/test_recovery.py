"""Which packets are given up, and when: paths that lose packets and paths that reorder them."""

import pytest
from aioquic.quic.recovery import QuicPacketRecovery

from plumtree_quic.net.engine.aioquic.congestion import NAME
from tests.rigs.one_line import Flow, Line, rates

pytestmark = pytest.mark.aioquic

WINDOW = 262_144


@pytest.mark.parametrize("jitter_s", [0.005, 0.02])
def test_a_path_that_reorders_packets_carries_nearly_as_much_as_one_that_does_not(jitter_s):
    line = Line(jitter_s=jitter_s)
    flow = Flow(line, NAME, window_bytes=WINDOW)
    [rate] = rates(line, [flow], 5, after_s=10)
    assert rate > 0.7 * WINDOW / (0.1 + jitter_s)
    assert flow.loss.lost < 0.01 * flow.sent


def test_aioquic_alone_takes_reordered_packets_for_lost():
    """Why recovery.py exists; when this fails it can shrink."""
    line = Line(jitter_s=0.005)
    flow = Flow(line, NAME, window_bytes=WINDOW, recovery=QuicPacketRecovery)
    assert rates(line, [flow], 5, after_s=10)[0] < 0.2 * WINDOW / 0.105


def usual_wait_s(line, flow, seconds):
    """How long after sending a packet is given up: the median."""
    waits = []
    original = flow.loss._on_packets_lost

    def on_packets_lost(*, now, packets, **rest):
        packets = tuple(packets)
        waits.extend(now - packet.sent_time for packet in packets)
        original(now=now, packets=packets, **rest)

    flow.loss._on_packets_lost = on_packets_lost
    line.run(seconds)
    assert len(waits) > 10
    return sorted(waits)[len(waits) // 2]


@pytest.mark.parametrize(("jitter_s", "most_s"), [(0.0, 0.101), (0.005, 0.15)])
def test_a_lost_packet_is_given_up_soon_after_a_round_trip(jitter_s, most_s):
    """At once when later ones arrive, if the path keeps their order."""
    line = Line(jitter_s=jitter_s)
    flow = Flow(line, NAME, window_bytes=WINDOW)
    line.run(5)
    line.loss = 0.01
    assert usual_wait_s(line, flow, 3) < most_s


def test_patience_with_late_packets_ends_when_none_is_late_any_more():
    line = Line(jitter_s=0.03)
    flow = Flow(line, NAME, window_bytes=WINDOW)
    line.run(5)
    line.jitter_s, line.loss = 0.0, 0.01
    assert usual_wait_s(line, flow, 1) > 0.12
    line.run(12)
    assert usual_wait_s(line, flow, 3) < 0.115
