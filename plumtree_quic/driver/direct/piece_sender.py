"""Sends large RPC calls and replies in pieces, once the receiver requests them.

Pieces use the lowest-priority lane and the same pacing as large broadcasts, so they do not starve
small messages. Transfers to the same peer are interleaved round-robin.
"""

from collections import deque
from collections.abc import Callable

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.publish.backpressure import BLOCKED_S
from plumtree_quic.driver.publish.pacing import Pace
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Lane, Piece
from plumtree_quic.net.interface import EndpointFace, LinkFace

# Leave this much of the lane free for chunks of large broadcasts. If a chunk filled the lane, the
# remaining chunks would be announced instead of pushed.
ROOM_LEFT_BYTES = 2 * wire.PIECE_BYTES


@attrs.define(eq=False)
class Sending:
    """A large call or reply that is being sent to `peer`.

    `is_reply` and `seq` identify the transfer, as in `Piece`. `sent` is the offset of the next
    piece, and `on_sent` is called after the last one.
    """

    peer: NodeId
    is_reply: bool
    seq: int
    payload: bytes
    _on_sent: Callable[[], None]
    sent: int = 0

    @property
    def has_left(self) -> bool:
        """Whether all pieces have been sent."""
        return self.sent >= len(self.payload)

    def take_piece(self) -> Piece:
        """Return the next piece."""
        offset, self.sent = self.sent, self.sent + wire.PIECE_BYTES
        part = self.payload[offset : self.sent]
        return Piece(self.is_reply, self.seq, offset // wire.PIECE_BYTES, part)

    def end(self) -> None:
        """Report that the last piece was sent."""
        self._on_sent()


@attrs.define(eq=False)
class _Turns:
    """The transfers that one peer has requested.

    Attributes:
        waiting: the transfers, in round-robin order.
        burst_end: the link that carried the last burst, and the lane offset at which it ends.
    """

    waiting: deque[Sending] = attrs.field(factory=deque)
    pace: Pace = attrs.field(factory=lambda: Pace(BLOCKED_S))
    underway: tuple[LinkFace, int] | None = None

    def may_send(self, link: LinkFace, now: float) -> bool:
        """Return whether a piece may be sent on `link` now."""
        return link.room(Lane.BULK) > ROOM_LEFT_BYTES and self.pace.may_send(
            now, lambda: self._has_arrived(link), lambda: link.path().rtt_s
        )

    def awaits(self, link: LinkFace, now: float) -> bool:
        """Return whether the last burst is still in flight."""
        return self.pace.awaits(now, lambda: self._has_arrived(link))

    def _has_arrived(self, link: LinkFace) -> bool:
        if self.underway is None or self.underway[0] is not link:
            return True
        return link.acknowledged(Lane.BULK) >= self.underway[1]


@attrs.define(eq=False)
class PieceSender:
    """Sends a node's large calls and replies. `busy` holds the peers with active transfers."""

    _endpoint: EndpointFace
    _ask_for_turn: Callable[[], None]
    _counters: Counters
    busy: dict[NodeId, _Turns] = attrs.field(factory=dict)
    # Empty queues, retained so that a peer's next transfer continues with the same pacer.
    _resting: dict[NodeId, _Turns] = attrs.field(factory=dict)
    # The idle queues whose last burst may still be in flight.
    arriving: dict[NodeId, _Turns] = attrs.field(factory=dict)
    # Transfers that the receiver has not requested yet.
    _offered: dict[tuple[NodeId, bool, int], Sending] = attrs.field(factory=dict)

    def offer(self, transfer: Sending) -> None:
        """Hold a transfer until the receiver requests it. Call `cancel` if it is abandoned."""
        self._offered[transfer.peer, transfer.is_reply, transfer.seq] = transfer

    def want(self, peer: NodeId, is_reply: bool, seq: int) -> None:
        """Start a transfer that the receiver has requested."""
        transfer = self._offered.pop((peer, is_reply, seq), None)
        if transfer is None:
            return
        if peer not in self.busy:
            self.busy[peer] = self._resting.pop(peer) if peer in self._resting else _Turns()
        self.busy[peer].waiting.append(transfer)
        self._ask_for_turn()

    def drop(self, transfer: Sending) -> None:
        """Stop sending a transfer."""
        self._offered.pop((transfer.peer, transfer.is_reply, transfer.seq), None)
        queue = self.busy.get(transfer.peer)
        if queue is not None and transfer in queue.waiting:
            queue.waiting.remove(transfer)
            self._rest(transfer.peer, queue)

    def link_down(self, peer: NodeId) -> None:
        """Discard the peer's idle pacing state."""
        self._resting.pop(peer, None)

    def _rest(self, peer: NodeId, queue: _Turns) -> None:
        if not queue.waiting:
            del self.busy[peer]
            if self._endpoint.link(peer) is not None:
                self._resting[peer] = self.arriving[peer] = queue

    def advance(self, now: float) -> None:
        """Send one piece to each eligible peer. Further pieces wait for the next turn."""
        for peer, queue in tuple(self.arriving.items()):
            link = self._endpoint.link(peer)
            if link is None or not queue.awaits(link, now):
                del self.arriving[peer]
        for peer, queue in tuple(self.busy.items()):
            link = self._endpoint.link(peer)
            if link is not None and queue.may_send(link, now):
                self._send_piece(link, queue)

    def _send_piece(self, link: LinkFace, queue: _Turns) -> None:
        transfer = queue.waiting.popleft()
        link.send(transfer.take_piece())
        self._counters.pieces_sent += 1
        if queue.pace.sent():
            queue.underway = (link, link.written(Lane.BULK))
        self._ask_for_turn()
        if transfer.has_left:
            self._rest(transfer.peer, queue)
            transfer.end()
        else:
            queue.waiting.append(transfer)

    def next_deadline(self, now: float) -> float:
        """Return when `advance` must next be called."""
        deadlines = (queue.pace.next_deadline(now) for queue in self.busy.values())
        return min(
            (deadline for deadline in deadlines if deadline is not None), default=float("inf")
        )
