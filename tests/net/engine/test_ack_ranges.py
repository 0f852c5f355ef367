"""Each packet is taken once, whoever reads it, and the tables are those that aioquic would keep."""

import random

import pytest
from aioquic.quic.recovery import MAX_ACK_RANGES, QuicPacketSpace

from plumtree_quic.net.engine.aioquic.ack_ranges import PacketTracker
from tests.rigs.evil_quic import stream_frame
from tests.rigs.handshakes import PKI, meet

pytestmark = pytest.mark.aioquic


def enter(arrivals, space, number):
    """As the engine does."""
    if number == arrivals.next_expected:
        arrivals.next_expected = number + 1
    elif not arrivals.add(number):
        return False
    space.largest_received_packet = max(space.largest_received_packet, number)
    return True


def enter_plainly(space, number):
    """As aioquic does."""
    if number in space.received_packets:
        return False
    space.ack_queue.add(number)
    space.received_packets.add(number)
    space.largest_received_packet = max(space.largest_received_packet, number)
    if len(space.ack_queue) > MAX_ACK_RANGES:
        space.ack_queue.shift()
    return True


@pytest.mark.parametrize("seed", range(20))
def test_the_tables_are_the_same_in_any_order_and_with_repetitions(seed):
    rng = random.Random(seed)
    ours, theirs = QuicPacketSpace(), QuicPacketSpace()
    arrivals = PacketTracker(ours)
    newest = rng.choice((-1, 5, 70_000))
    number = late = 0
    for _ in range(3_000):
        if late:
            # Late packets and repetitions come in runs, too.
            number, late = number + 1, late - 1
        elif rng.random() < 0.1:
            number, late = max(0, newest - rng.randrange(200)), rng.randrange(4)
        else:
            newest += rng.choice((1, 1, 1, 1, 1, 1, 2, 5))
            number = newest
        newest = max(newest, number)
        if rng.random() < 0.02:
            # One that aioquic reads itself.
            arrivals.end_range()
            took = enter_plainly(ours, number)
        else:
            took = enter(arrivals, ours, number)
        assert took == enter_plainly(theirs, number)
        if rng.random() < 0.1:
            arrivals.flush()
            assert ours.ack_queue == theirs.ack_queue
    arrivals.flush()
    for number in range(newest - 300, newest + 2):
        assert (number in ours.received_packets) == (number in theirs.received_packets)


@pytest.mark.parametrize("other_path", [False, True])
def test_a_packet_that_comes_again_changes_nothing(other_path):
    link = meet(PKI.node("evil"), evil_is="dialler")
    deliver = link.pair.deliver
    deliver(link.evil.packet(stream_frame(2, b"a")), to="acceptor")
    again = link.evil.packet(stream_frame(2, b"b", 1))
    source = ("192.0.2.77", 7) if other_path else None
    deliver(again, to="acceptor", source=source)
    deliver(again, to="acceptor")
    deliver(again, to="acceptor")
    link.ours.datagrams_to_send(link.pair.now)
    deliver(again, to="acceptor")
    received = link.ours.space.ack_queue[-1]
    assert received.stop == link.evil.last_number + 1
    events = []
    while (event := link.ours.next_event()) is not None:
        events.append(event.data)
    assert b"".join(events) == b"ab"
