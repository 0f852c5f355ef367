"""The pieces of large requests and replies: whatever a peer sends, memory stays bounded."""

import asyncio
import random

import pytest

from plumtree_quic import NodeId
from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.direct.piece_receiver import (
    STALL_TIMEOUT_S,
    IncomingTransfer,
    PieceReceiver,
)
from plumtree_quic.messages import Piece
from plumtree_quic.wire import PIECE_BYTES

MAX = 10 * PIECE_BYTES
A, B = (NodeId(f"spiffe://test/node/{name}") for name in "ab")


class Rig:
    """A collector, and the calls whose pieces it has asked for."""

    def __init__(self):
        self.asked, self.counters = [], Counters()
        self.collector = PieceReceiver(MAX, self.asked.append, self.counters)

    def begin(self, size, seq=1, peer=A, now=0.0, is_reply=False):
        payload = asyncio.get_running_loop().create_future()
        collecting = IncomingTransfer(peer, is_reply, seq, size, payload)
        self.collector.start(collecting, now)
        return collecting

    def take(self, index, payload, seq=1, peer=A, now=0.0):
        return self.collector.receive(peer, Piece(False, seq, index, payload), now)


@pytest.fixture
def rig():
    return Rig()


async def test_pieces_in_any_order_and_more_than_once_make_one_payload(rig):
    payload = random.Random(1).randbytes(5 * PIECE_BYTES + 7)
    parts = [payload[at : at + PIECE_BYTES] for at in range(0, len(payload), PIECE_BYTES)]
    collecting = rig.begin(len(payload))
    for index in (3, 0, 3, 5, 1, 0, 2, 4, 4):
        assert rig.take(index, parts[index])
    assert collecting.payload.result() == payload
    assert (rig.counters.pieces_received, rig.counters.pieces_dropped) == (6, 3)
    assert rig.collector.reserved_bytes() == len(payload)
    rig.collector.release(collecting, 0.0)
    assert rig.collector.reserved_bytes() == 0


async def test_a_piece_of_another_length_is_a_lie_and_is_dropped(rig):
    collecting = rig.begin(PIECE_BYTES + 10)
    for index, size in ((0, 10), (0, PIECE_BYTES - 1), (1, 9), (1, PIECE_BYTES), (2, 1), (99, 10)):
        assert not rig.take(index, bytes(size))
    assert rig.counters.pieces_dropped == 6
    assert not collecting.pieces


async def test_pieces_that_nobody_has_asked_for_are_dropped(rig):
    collecting = rig.begin(2 * PIECE_BYTES)
    assert rig.take(0, bytes(PIECE_BYTES), seq=2)
    assert rig.take(0, bytes(PIECE_BYTES), peer=B)
    assert rig.take(0, bytes(PIECE_BYTES))
    rig.collector.release(collecting, 0.0)
    assert rig.take(1, bytes(PIECE_BYTES))
    assert (rig.counters.pieces_received, rig.counters.pieces_dropped) == (1, 3)
    assert rig.collector.reserved_bytes() == 0


async def test_a_peer_that_begins_many_calls_keeps_its_share_and_no_other_peer_waits(rig):
    begun = [rig.begin(MAX, seq) for seq in range(100)]
    assert rig.asked == begun[:3]
    other = rig.begin(MAX, peer=B)
    assert rig.asked[3:] == [other]
    rig.begin(1, seq=2, peer=B)
    assert rig.collector.reserved_bytes() == 4 * MAX
    rig.collector.release(begun[50], 0.0)
    rig.collector.release(begun[1], 0.0)
    # What began first is next.
    assert rig.asked[4:] == [begun[3]]


async def test_a_peer_that_stops_sending_loses_its_room(rig):
    slow, silent = rig.begin(MAX), rig.begin(MAX, peer=B)
    waiting = rig.begin(3 * MAX, seq=2, peer=B)
    assert rig.collector.due == STALL_TIMEOUT_S
    rig.take(0, bytes(PIECE_BYTES), now=STALL_TIMEOUT_S - 1)
    rig.collector.advance(STALL_TIMEOUT_S)
    assert silent.payload.result() is None
    assert not slow.payload.done()
    assert rig.asked == [slow, silent, waiting]
    assert rig.collector.due == 2 * STALL_TIMEOUT_S - 1
    assert rig.counters.pieces_stalled == 1


async def test_replies_arrive_while_requests_have_all_the_room(rig):
    """A handler may wait for a reply, and the next requests wait for the handler."""
    for seq in range(10):
        rig.begin(MAX, seq, A if seq % 2 else B)
    assert len(rig.asked) == 4
    reply = rig.begin(MAX, is_reply=True)
    assert rig.asked[4:] == [reply]


async def test_small_requests_do_not_keep_the_largest_one_waiting_for_ever(rig):
    small = [rig.begin(MAX // 2, seq, NodeId(f"spiffe://test/node/{seq}")) for seq in range(8)]
    largest = rig.begin(MAX)
    later = rig.begin(MAX // 2, peer=B)
    rig.collector.release(small[0], 0.0)
    assert rig.asked == small
    rig.collector.release(small[1], 0.0)
    assert rig.asked == [*small, largest]
    rig.collector.release(small[2], 0.0)
    assert rig.asked == [*small, largest, later]
