"""PacketTracker accepts each packet once and keeps the same tables as aioquic."""

import random

import pytest
from aioquic.quic.recovery import MAX_ACK_RANGES, QuicPacketSpace

from plumtree_quic.net.engine.aioquic.ack_ranges import PacketTracker
from tests.rigs.evil_quic import stream_frame
from tests.rigs.handshakes import PKI, handshake_with

pytestmark = pytest.mark.aioquic


def record_fast(tracker, space, number):
    """Record a packet as the engine's fast path does."""
    if number == tracker.next_expected:
        tracker.next_expected = number + 1
    elif not tracker.add(number):
        return False
    space.largest_received_packet = max(space.largest_received_packet, number)
    return True


def record_stock(space, number):
    """Record a packet as aioquic does."""
    if number in space.received_packets:
        return False
    space.ack_queue.add(number)
    space.received_packets.add(number)
    space.largest_received_packet = max(space.largest_received_packet, number)
    if len(space.ack_queue) > MAX_ACK_RANGES:
        space.ack_queue.shift()
    return True


@pytest.mark.parametrize("seed", range(8))
def test_tables_match_aioquic_under_reordering_and_duplication(seed):
    rng = random.Random(seed)
    ours, theirs = QuicPacketSpace(), QuicPacketSpace()
    tracker = PacketTracker(ours)
    newest = rng.choice((-1, 5, 70_000))
    number = late = 0
    for _ in range(3_000):
        if late:
            # Late and duplicate packets also arrive in consecutive runs.
            number, late = number + 1, late - 1
        elif rng.random() < 0.1:
            number, late = max(0, newest - rng.randrange(200)), rng.randrange(4)
        else:
            newest += rng.choice((1, 1, 1, 1, 1, 1, 2, 5))
            number = newest
        newest = max(newest, number)
        if rng.random() < 0.02:
            # This packet takes aioquic's slow path.
            tracker.end_range()
            accepted = record_stock(ours, number)
        else:
            accepted = record_fast(tracker, ours, number)
        assert accepted == record_stock(theirs, number)
        if rng.random() < 0.1:
            tracker.flush()
            assert ours.ack_queue == theirs.ack_queue
    tracker.flush()
    for number in range(newest - 300, newest + 2):
        assert (number in ours.received_packets) == (number in theirs.received_packets)


@pytest.mark.parametrize("other_path", [False, True])
def test_duplicate_packet_changes_nothing(other_path):
    link = handshake_with(PKI.node("evil"), evil_is="dialer")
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
