"""`Pacer`: bursts alternate with equal idle times, unless the node has no small messages."""

from math import inf

import pytest

from plumtree_quic.driver.publish.pacing import (
    BURST_PIECES,
    EXTENSION_S,
    IDLE_RATIO,
    QUIET_S,
    RTT_PER_PIECE_S,
    Pacer,
)
from plumtree_quic.driver.small_traffic import SmallTraffic

WAIT_S = 0.25
MIN_BURST, MAX_BURST = BURST_PIECES


class Rig:
    def __init__(self, rtt_s=0.001):
        self.small_traffic = SmallTraffic(seen_at=inf)
        self.pacer = Pacer(WAIT_S, self.small_traffic)
        self.now = 100.0
        self.rtt_s = rtt_s
        self.acked = False

    def may_send(self):
        return self.pacer.may_send(self.now, lambda: self.acked, lambda: self.rtt_s)

    def burst(self):
        """Send as many pieces as the pacer allows, and return the count."""
        self.acked = False
        count = 0
        while self.may_send():
            count += 1
            assert count <= MAX_BURST
            if self.pacer.on_sent():
                break
        return count


def test_next_burst_waits_for_the_previous_one_to_be_acked():
    rig = Rig()
    assert rig.burst() == MIN_BURST
    rig.now += WAIT_S / 2
    assert not rig.may_send()


def test_pacer_idles_for_as_long_as_the_burst_took():
    rig = Rig()
    rig.burst()
    rig.now += 0.02
    rig.acked = True
    assert not rig.may_send()
    assert rig.pacer.next_deadline(rig.now) == pytest.approx(rig.now + 0.02 * IDLE_RATIO)
    rig.now += 0.02 * IDLE_RATIO * 0.9
    assert not rig.may_send()
    rig.now += 0.02 * IDLE_RATIO * 0.2
    assert rig.may_send()


def test_ack_wait_and_idle_time_are_both_capped():
    rig = Rig()
    rig.burst()
    assert rig.pacer.next_deadline(rig.now) == rig.now + WAIT_S
    rig.now += 10 * WAIT_S
    assert not rig.may_send()
    assert rig.pacer.next_deadline(rig.now) == rig.now + WAIT_S
    rig.now += WAIT_S
    assert rig.burst() == MIN_BURST


@pytest.mark.parametrize(
    ("rtt_s", "pieces"),
    [
        (0.0, MIN_BURST),
        ((MAX_BURST - 2) * RTT_PER_PIECE_S + 0.001, MAX_BURST - 2),
        (10.0, MAX_BURST),
    ],
)
def test_burst_size_grows_with_the_rtt(rtt_s, pieces):
    assert Rig(rtt_s).burst() == pieces


def test_interrupted_burst_resumes_without_growing():
    # A link can fill up mid-burst, or the message can end there.
    rig = Rig(rtt_s=10.0)
    assert rig.may_send()
    assert not rig.pacer.on_sent()
    rig.now += 1.0
    assert rig.pacer.next_deadline(rig.now) == inf
    assert rig.burst() == MAX_BURST - 1


def test_large_messages_use_at_most_half_of_the_time_on_any_path():
    rig = Rig()
    started = rig.now
    sending = 0.0
    for took in (0.001, 0.05, 0.2, 0.01) * 5:
        while not rig.may_send():
            rig.now = rig.pacer.next_deadline(rig.now)
        rig.burst()
        rig.now += took
        sending += took
        rig.acked = True
        rig.may_send()
    while not rig.may_send():
        rig.now = rig.pacer.next_deadline(rig.now)
    assert sending / (rig.now - started) <= 1 / (1 + IDLE_RATIO) + 0.001


class QuietRig(Rig):
    """A node without small messages. With its RTT of 5 ms, an extended burst should take 20 ms."""

    def __init__(self):
        super().__init__(rtt_s=0.005)
        self.small_traffic.seen_at = -inf

    def round_trip(self, took_s, available=100):
        """Send what the pacer allows now, acknowledge it after `took_s`, and return the count."""
        count = 0
        while count < available and self.may_send():
            self.pacer.on_sent()
            count += 1
        self.now += took_s
        self.pacer.poll_in_flight(self.now, lambda: True)
        return count


def test_extended_bursts_follow_the_speed_of_the_path():
    rig = QuietRig()
    assert [rig.round_trip(took_s) for took_s in (0.006, 0.009, 0.1, 0.01)] == [1, 4, 9, 2]


def test_end_of_a_message_does_not_shrink_the_next_burst():
    rig = QuietRig()
    assert [rig.round_trip(0.006, available) for available in (100, 100, 1, 100)] == [1, 4, 1, 14]


def test_slow_path_stays_paced():
    rig = QuietRig()
    assert [rig.round_trip(took_s) for took_s in (0.05, 0.051, 0.05, 0.051)] == [1, 0, 1, 0]


def test_timeout_restores_pacing():
    rig = QuietRig()
    assert [rig.round_trip(took_s) for took_s in (0.006, 0.006, WAIT_S, 0.0)] == [1, 4, 14, 0]


def test_burst_is_extended_only_at_its_start():
    rig = QuietRig()
    rig.round_trip(0.006)
    rig.burst()
    assert rig.may_send()
    rig.now += EXTENSION_S
    assert not rig.may_send()


def test_small_message_ends_an_extended_burst_and_restores_pacing_for_a_while():
    rig = QuietRig()
    rig.round_trip(0.006)
    rig.burst()
    rig.small_traffic.seen_at = rig.now
    assert [rig.round_trip(took_s) for took_s in (0.006, 0.007, 0.006)] == [0, 0, 1]
    rig.now += QUIET_S
    assert rig.round_trip(0.006) == 4
