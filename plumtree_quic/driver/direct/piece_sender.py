"""Sends the payloads of large calls and replies piece by piece, when their receivers ask for them.

Pieces travel after all other traffic, on the lane of large broadcasts and at the same pace. So
small messages keep their share of paths and processors. The calls and replies to one peer take
turns.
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

# Leave so much room on the lane for pieces of large broadcasts. If one of them filled the lane, the
# node would announce the others instead of pushing them.
ROOM_LEFT_BYTES = 2 * wire.PIECE_BYTES


@attrs.define(eq=False)
class Sending:
    """A large call or reply that is being sent.

    Args:
        peer: who gets it. is_reply, seq: name it, as in `Piece`.
        payload: what is sent.
        on_sent: called when the last piece has left.

    Attributes:
        sent: how many bytes have left.
    """

    peer: NodeId
    is_reply: bool
    seq: int
    payload: bytes
    _on_sent: Callable[[], None]
    sent: int = 0

    @property
    def has_left(self) -> bool:
        """Whether all of it has left."""
        return self.sent >= len(self.payload)

    def take_piece(self) -> Piece:
        """Return the next piece."""
        at, self.sent = self.sent, self.sent + wire.PIECE_BYTES
        part = self.payload[at : self.sent]
        return Piece(self.is_reply, self.seq, at // wire.PIECE_BYTES, part)

    def end(self) -> None:
        """The last piece has left."""
        self._on_sent()


@attrs.define(eq=False)
class _Turns:
    """What one peer has asked for.

    waiting: the next one to send a piece is the first. underway: the link of the last burst, and
    how much of its lane must be acknowledged until the burst has arrived.
    """

    waiting: deque[Sending] = attrs.field(factory=deque)
    pace: Pace = attrs.field(factory=lambda: Pace(BLOCKED_S))
    underway: tuple[LinkFace, int] | None = None

    def may_send(self, link: LinkFace, now: float) -> bool:
        """Whether a piece may leave on `link` now."""
        return link.room(Lane.BULK) > ROOM_LEFT_BYTES and self.pace.may_send(
            now, lambda: self._has_arrived(link), lambda: link.path().rtt_s
        )

    def awaits(self, link: LinkFace, now: float) -> bool:
        """Whether the last burst is still on its way."""
        return self.pace.awaits(now, lambda: self._has_arrived(link))

    def _has_arrived(self, link: LinkFace) -> bool:
        if self.underway is None or self.underway[0] is not link:
            return True
        return link.acknowledged(Lane.BULK) >= self.underway[1]


@attrs.define(eq=False)
class PieceSender:
    """The large calls and replies that one node sends.

    Args:
        endpoint: has the links.
        ask_for_turn: makes the driver call `advance` soon.
        counters: count the pieces.

    Attributes:
        busy: by peer, what it has asked for and has not got yet.
    """

    _endpoint: EndpointFace
    _ask_for_turn: Callable[[], None]
    _counters: Counters
    busy: dict[NodeId, _Turns] = attrs.field(factory=dict)
    # Peers that have got everything. Their next pieces go on at the same pace.
    _resting: dict[NodeId, _Turns] = attrs.field(factory=dict)
    # Those of them whose last burst may still be on its way.
    arriving: dict[NodeId, _Turns] = attrs.field(factory=dict)
    # Calls and replies that their receivers have not asked for yet.
    _offered: dict[tuple[NodeId, bool, int], Sending] = attrs.field(factory=dict)

    def offer(self, sending: Sending) -> None:
        """Send this when its receiver asks for it. Call `drop` when nobody waits for it."""
        self._offered[sending.peer, sending.is_reply, sending.seq] = sending

    def want(self, peer: NodeId, is_reply: bool, seq: int) -> None:
        """The receiver asks for the pieces."""
        sending = self._offered.pop((peer, is_reply, seq), None)
        if sending is None:
            return
        if peer not in self.busy:
            self.busy[peer] = self._resting.pop(peer) if peer in self._resting else _Turns()
        self.busy[peer].waiting.append(sending)
        self._ask_for_turn()

    def drop(self, sending: Sending) -> None:
        """Send no more pieces of this."""
        self._offered.pop((sending.peer, sending.is_reply, sending.seq), None)
        turns = self.busy.get(sending.peer)
        if turns is not None and sending in turns.waiting:
            turns.waiting.remove(sending)
            self._rest(sending.peer, turns)

    def link_down(self, peer: NodeId) -> None:
        """The node has no link to `peer` any more."""
        self._resting.pop(peer, None)

    def _rest(self, peer: NodeId, turns: _Turns) -> None:
        if not turns.waiting:
            del self.busy[peer]
            if self._endpoint.link(peer) is not None:
                self._resting[peer] = self.arriving[peer] = turns

    def advance(self, now: float) -> None:
        """Send one piece to each peer that may have one. Others may leave in the next turn."""
        for peer, turns in tuple(self.arriving.items()):
            link = self._endpoint.link(peer)
            if link is None or not turns.awaits(link, now):
                del self.arriving[peer]
        for peer, turns in tuple(self.busy.items()):
            link = self._endpoint.link(peer)
            if link is not None and turns.may_send(link, now):
                self._send_piece(link, turns)

    def _send_piece(self, link: LinkFace, turns: _Turns) -> None:
        sending = turns.waiting.popleft()
        link.send(sending.take_piece())
        self._counters.pieces_sent += 1
        if turns.pace.sent():
            turns.underway = (link, link.written(Lane.BULK))
        self._ask_for_turn()
        if sending.has_left:
            self._rest(sending.peer, turns)
            sending.end()
        else:
            turns.waiting.append(sending)

    def next_deadline(self, now: float) -> float:
        """Return when `advance` has something to do though nothing happens until then."""
        due = (turns.pace.next_deadline(now) for turns in self.busy.values())
        return min((each for each in due if each is not None), default=float("inf"))
