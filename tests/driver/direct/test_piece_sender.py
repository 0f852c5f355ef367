"""Large requests and replies leave piece by piece, and only when their receivers ask."""

import asyncio
from types import SimpleNamespace

import pytest

from plumtree_quic import NodeId
from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.direct.piece_sender import HEADROOM_BYTES, OutgoingTransfer, PieceSender
from plumtree_quic.messages import Lane
from plumtree_quic.node.rpc.transport import RpcTransport
from plumtree_quic.wire import PIECE_BYTES

A, B = (NodeId(f"spiffe://test/node/{name}") for name in "ab")


class Link:
    """Keeps what is sent. The peer acknowledges nothing until `arrive` is called."""

    def __init__(self):
        self.sent, self.free, self._acknowledged = [], 10 * HEADROOM_BYTES, 0

    def send(self, piece):
        self.sent.append((piece.seq, piece.index))

    def room(self, lane):
        assert lane is Lane.BULK
        return self.free

    def written(self, _lane):
        return len(self.sent)

    def acknowledged(self, _lane):
        return self._acknowledged

    def arrive(self):
        self._acknowledged = len(self.sent)

    def path(self):
        return SimpleNamespace(rtt_s=0.001)


class Rig:
    """A sender with a link to A, and one to B."""

    def __init__(self):
        self.links = {A: Link(), B: Link()}
        self.ended, self.now = [], 0.0
        endpoint = SimpleNamespace(link=self.links.get)
        self.sender = PieceSender(endpoint, lambda: None, Counters())

    def offer(self, seq, pieces, peer=A):
        payload = bytes(pieces * PIECE_BYTES - 1)
        sending = OutgoingTransfer(peer, False, seq, payload, lambda: self.ended.append(seq))
        self.sender.offer(sending)
        return sending

    def pass_time(self, turns=20):
        for _ in range(turns):
            self.now += 0.001
            self.sender.advance(self.now)
            for link in self.links.values():
                link.arrive()


@pytest.fixture
def rig():
    return Rig()


def test_nothing_leaves_until_the_receiver_asks_and_asking_twice_changes_nothing(rig):
    rig.offer(1, 3)
    rig.pass_time()
    assert not rig.links[A].sent
    for peer, is_reply, seq in ((B, False, 1), (A, True, 1), (A, False, 2)):
        rig.sender.on_requested(peer, is_reply, seq)
    rig.pass_time()
    assert not rig.links[A].sent
    for _ in range(3):
        rig.sender.on_requested(A, False, 1)
    rig.pass_time()
    rig.sender.on_requested(A, False, 1)
    rig.pass_time()
    assert rig.links[A].sent == [(1, 0), (1, 1), (1, 2)]
    assert rig.ended == [1]
    assert not rig.sender.busy


def test_requests_to_one_peer_take_turns_and_other_peers_do_not_wait(rig):
    for seq, pieces, peer in ((1, 4, A), (2, 2, A), (3, 2, B)):
        rig.offer(seq, pieces, peer)
        rig.sender.on_requested(peer, False, seq)
    rig.pass_time()
    assert rig.links[A].sent == [(1, 0), (2, 0), (1, 1), (2, 1), (1, 2), (1, 3)]
    assert rig.links[B].sent == [(3, 0), (3, 1)]


def test_the_next_piece_waits_until_the_last_one_has_arrived_and_as_long_again(rig):
    rig.offer(1, 9)
    rig.sender.on_requested(A, False, 1)
    sent = []
    for step in range(12):
        rig.sender.advance(step / 100)
        sent.append(len(rig.links[A].sent))
        if step == 2:
            rig.links[A].arrive()
    # The first piece takes 30 ms to arrive, and the next one leaves 30 ms later.
    assert sent == [1, 1, 1, 1, 1, 1, 2, 2, 2, 2, 2, 2]


def test_pieces_leave_room_for_large_broadcasts(rig):
    rig.offer(1, 9)
    rig.sender.on_requested(A, False, 1)
    rig.links[A].free = HEADROOM_BYTES
    rig.pass_time()
    assert not rig.links[A].sent
    rig.links[A].free += 1
    rig.pass_time(1)
    assert rig.links[A].sent == [(1, 0)]


def test_what_is_dropped_sends_no_more(rig):
    first, second = rig.offer(1, 9), rig.offer(2, 9)
    rig.sender.on_requested(A, False, 1)
    rig.pass_time(1)
    rig.sender.cancel(first)
    rig.sender.cancel(second)
    rig.sender.on_requested(A, False, 2)
    rig.pass_time()
    assert rig.links[A].sent == [(1, 0)]
    assert not first.is_complete
    assert not rig.sender.busy


async def test_a_reply_may_be_cancelled_in_the_moment_in_which_its_last_piece_leaves(rig):
    direct = SimpleNamespace(send=lambda *_: True)
    driver = SimpleNamespace(piece_sender=rig.sender, direct=direct)
    post = RpcTransport(B, lambda: driver, None, None, None)
    replying = asyncio.create_task(post.send_large_reply(A, 1, bytes(2 * PIECE_BYTES)))
    await asyncio.sleep(0)
    rig.sender.on_requested(A, True, 1)
    replying.cancel()
    rig.pass_time()
    with pytest.raises(asyncio.CancelledError):
        await replying
    assert rig.links[A].sent == [(1, 0), (1, 1)]
    assert not rig.sender.busy
