"""Receiving large requests and replies: memory stays bounded regardless of what a peer sends."""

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
from plumtree_quic.messages.direct import Piece
from plumtree_quic.wire import PIECE_BYTES

MAX = 10 * PIECE_BYTES
A, B = (NodeId(f"spiffe://test/node/{name}") for name in "ab")


class Rig:
    """A `PieceReceiver`, and the transfers whose pieces it has requested."""

    def __init__(self):
        self.requested, self.counters = [], Counters()
        self.receiver = PieceReceiver(MAX, self.requested.append, self.counters)

    def start(self, size, seq=1, peer=A, now=0.0, is_reply=False):
        payload = asyncio.get_running_loop().create_future()
        transfer = IncomingTransfer(peer, is_reply, seq, size, payload)
        self.receiver.start(transfer, now)
        return transfer

    def receive(self, index, payload, seq=1, peer=A, now=0.0):
        return self.receiver.receive(peer, Piece(False, seq, index, payload), now)


@pytest.fixture
def rig():
    return Rig()


async def test_reordered_and_duplicate_pieces_yield_one_payload(rig):
    payload = random.Random(1).randbytes(5 * PIECE_BYTES + 7)
    parts = [payload[at : at + PIECE_BYTES] for at in range(0, len(payload), PIECE_BYTES)]
    transfer = rig.start(len(payload))
    for index in (3, 0, 3, 5, 1, 0, 2, 4, 4):
        assert rig.receive(index, parts[index])
    assert transfer.payload.result() == payload
    assert (rig.counters.pieces_received, rig.counters.pieces_dropped) == (6, 3)
    assert rig.receiver.reserved_bytes() == len(payload)
    rig.receiver.release(transfer, 0.0)
    assert rig.receiver.reserved_bytes() == 0


@pytest.mark.threat("member")
async def test_piece_with_the_wrong_length_is_dropped(rig):
    """A member sends pieces with the wrong length or index. They are dropped."""
    transfer = rig.start(PIECE_BYTES + 10)
    for index, size in ((0, 10), (0, PIECE_BYTES - 1), (1, 9), (1, PIECE_BYTES), (2, 1), (99, 10)):
        assert not rig.receive(index, bytes(size))
    assert rig.counters.pieces_dropped == 6
    assert not transfer.pieces


async def test_unrequested_pieces_are_dropped(rig):
    transfer = rig.start(2 * PIECE_BYTES)
    assert rig.receive(0, bytes(PIECE_BYTES), seq=2)
    assert rig.receive(0, bytes(PIECE_BYTES), peer=B)
    assert rig.receive(0, bytes(PIECE_BYTES))
    rig.receiver.release(transfer, 0.0)
    assert rig.receive(1, bytes(PIECE_BYTES))
    assert (rig.counters.pieces_received, rig.counters.pieces_dropped) == (1, 3)
    assert rig.receiver.reserved_bytes() == 0


@pytest.mark.threat("member")
async def test_peer_with_many_transfers_is_limited_to_its_share(rig):
    """A member starts 100 large requests and finishes none. It gets only its share of memory, and
    another member's request proceeds.
    """
    transfers = [rig.start(MAX, seq) for seq in range(100)]
    assert rig.requested == transfers[:3]
    other = rig.start(MAX, peer=B)
    assert rig.requested[3:] == [other]
    rig.start(1, seq=2, peer=B)
    assert rig.receiver.reserved_bytes() == 4 * MAX
    rig.receiver.release(transfers[50], 0.0)
    rig.receiver.release(transfers[1], 0.0)
    # The oldest waiting transfer is next.
    assert rig.requested[4:] == [transfers[3]]


async def test_peers_with_many_transfers_leave_room_for_the_first_of_others(rig):
    peers = [NodeId(f"spiffe://test/node/{number}") for number in range(20)]
    for peer in peers:
        for seq in range(10):
            rig.start(MAX, seq, peer)
    assert [each.peer for each in rig.requested] == [*peers[:1] * 3, *peers[1:6]]
    assert rig.receiver.reserved_bytes() == 8 * MAX
    rig.receiver.release(rig.requested[0], 0.0)
    assert [each.peer for each in rig.requested[8:]] == [peers[6]]


async def test_stalled_transfer_loses_its_reservation(rig):
    slow, silent = rig.start(MAX), rig.start(MAX, peer=B)
    waiting = rig.start(3 * MAX, seq=2, peer=B)
    assert rig.receiver.next_check_at == STALL_TIMEOUT_S
    rig.receive(0, bytes(PIECE_BYTES), now=STALL_TIMEOUT_S - 1)
    rig.receiver.advance(STALL_TIMEOUT_S)
    assert silent.payload.result() is None
    assert not slow.payload.done()
    assert rig.requested == [slow, silent, waiting]
    assert rig.receiver.next_check_at == 2 * STALL_TIMEOUT_S - 1
    assert rig.counters.pieces_stalled == 1


async def test_replies_are_received_while_requests_use_all_their_memory(rig):
    """Otherwise a handler that awaits a reply would deadlock with the requests queued for it."""
    for seq in range(10):
        rig.start(MAX, seq, A if seq % 2 else B)
    assert len(rig.requested) == 4
    reply = rig.start(MAX, is_reply=True)
    assert rig.requested[4:] == [reply]


async def test_small_requests_do_not_starve_a_large_one(rig):
    small = [rig.start(MAX // 2, seq, NodeId(f"spiffe://test/node/{seq}")) for seq in range(16)]
    largest = rig.start(MAX)
    later = rig.start(MAX // 2, peer=B)
    rig.receiver.release(small[0], 0.0)
    assert rig.requested == small
    rig.receiver.release(small[1], 0.0)
    assert rig.requested == [*small, largest]
    rig.receiver.release(small[2], 0.0)
    assert rig.requested == [*small, largest, later]
