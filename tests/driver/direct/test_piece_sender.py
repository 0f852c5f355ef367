"""Large requests and replies are sent in pieces, and only when the receiver requests them."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest

from plumtree_quic import NodeId
from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.direct.piece_sender import HEADROOM_BYTES, OutgoingTransfer, PieceSender
from plumtree_quic.driver.small_traffic import SmallTraffic
from plumtree_quic.messages.link import Lane
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.wire import PIECE_BYTES

A, B = (NodeId(f"spiffe://test/node/{name}") for name in "ab")


class Link:
    """Records sent pieces. Nothing is acknowledged until `acknowledge_all` is called."""

    def __init__(self):
        self.sent, self.free, self._acknowledged = [], 10 * HEADROOM_BYTES, 0

    def send(self, piece):
        self.sent.append((piece.seq, piece.index))

    def send_capacity(self, lane):
        assert lane is Lane.BULK
        return self.free

    def written(self, _lane):
        return len(self.sent)

    def acknowledged(self, _lane):
        return self._acknowledged

    def acknowledge_all(self):
        self._acknowledged = len(self.sent)

    def path(self):
        return SimpleNamespace(rtt_s=0.001)


class Rig:
    """A `PieceSender` with links to A and B, on a node that always has small messages."""

    def __init__(self):
        self.links = {A: Link(), B: Link()}
        self.ended, self.now = [], 0.0
        endpoint = SimpleNamespace(link=self.links.get)
        driver = SimpleNamespace(endpoint=endpoint, schedule_turn=lambda: None, counters=Counters())
        driver.small_traffic = SmallTraffic(seen_at=inf)
        self.sender = PieceSender(driver)

    def offer(self, seq, pieces, peer=A):
        payload = bytes(pieces * PIECE_BYTES - 1)
        transfer = OutgoingTransfer(peer, False, seq, payload, lambda: self.ended.append(seq))
        self.sender.offer(transfer)
        return transfer

    def advance(self, turns=20):
        for _ in range(turns):
            self.now += 0.001
            self.sender.advance(self.now)
            for link in self.links.values():
                link.acknowledge_all()


@pytest.fixture
def rig():
    return Rig()


def test_pieces_are_sent_once_and_only_on_request(rig):
    rig.offer(1, 3)
    rig.advance()
    assert not rig.links[A].sent
    for peer, is_reply, seq in ((B, False, 1), (A, True, 1), (A, False, 2)):
        rig.sender.on_requested(peer, is_reply, seq)
    rig.advance()
    assert not rig.links[A].sent
    for _ in range(3):
        rig.sender.on_requested(A, False, 1)
    rig.advance()
    rig.sender.on_requested(A, False, 1)
    rig.advance()
    assert rig.links[A].sent == [(1, 0), (1, 1), (1, 2)]
    assert rig.ended == [1]
    assert not rig.sender.active_queues


def test_transfers_are_round_robin_per_peer_and_peers_are_independent(rig):
    for seq, pieces, peer in ((1, 4, A), (2, 2, A), (3, 2, B)):
        rig.offer(seq, pieces, peer)
        rig.sender.on_requested(peer, False, seq)
    rig.advance()
    assert rig.links[A].sent == [(1, 0), (2, 0), (1, 1), (2, 1), (1, 2), (1, 3)]
    assert rig.links[B].sent == [(3, 0), (3, 1)]


def test_next_piece_waits_for_the_ack_plus_an_equal_idle_time(rig):
    rig.offer(1, 9)
    rig.sender.on_requested(A, False, 1)
    sent = []
    for step in range(12):
        rig.sender.advance(step / 100)
        sent.append(len(rig.links[A].sent))
        if step == 2:
            rig.links[A].acknowledge_all()
    # The first piece is acknowledged after 30 ms, and the next is sent 30 ms later.
    assert sent == [1, 1, 1, 1, 1, 1, 2, 2, 2, 2, 2, 2]


def test_pieces_leave_headroom_for_large_broadcasts(rig):
    rig.offer(1, 9)
    rig.sender.on_requested(A, False, 1)
    rig.links[A].free = HEADROOM_BYTES
    rig.advance()
    assert not rig.links[A].sent
    rig.links[A].free += 1
    rig.advance(1)
    assert rig.links[A].sent == [(1, 0)]


def test_canceled_transfer_sends_no_more_pieces(rig):
    first, second = rig.offer(1, 9), rig.offer(2, 9)
    rig.sender.on_requested(A, False, 1)
    rig.advance(1)
    rig.sender.cancel(first)
    rig.sender.cancel(second)
    rig.sender.on_requested(A, False, 2)
    rig.advance()
    assert rig.links[A].sent == [(1, 0)]
    assert not first.is_complete
    assert not rig.sender.active_queues


async def test_reply_can_be_canceled_just_as_its_last_piece_is_sent(rig):
    direct = SimpleNamespace(
        send=lambda *_, unless_full: True, offer=rig.sender.offer, cancel=rig.sender.cancel
    )
    state = NodeState(B, None, phase="running", started_driver=object())
    transport = RpcTransport(state, None, None)
    transport.channel = direct
    replying = asyncio.create_task(transport.send_large_reply(A, 1, bytes(2 * PIECE_BYTES)))
    await asyncio.sleep(0)
    rig.sender.on_requested(A, True, 1)
    replying.cancel()
    rig.advance()
    with pytest.raises(asyncio.CancelledError):
        await replying
    assert rig.links[A].sent == [(1, 0), (1, 1)]
    assert not rig.sender.active_queues
