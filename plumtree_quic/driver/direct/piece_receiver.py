"""Collects the pieces of large calls and replies, within bounds for each peer and for the node.

The node asks for pieces only when it has room for all of them. So memory is bounded, and senders
keep what has no room here. Pieces that nobody has asked for are dropped.

Calls and replies have separate room. Calls keep theirs until a handler begins, and the handlers
that run may wait for replies. With common room, these could wait for each other.
"""

import asyncio
from collections.abc import Callable

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.counters import Counters
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import LINK_MESSAGES_MAX, NODE_MESSAGES_MAX, Piece

STALLED_S = 10.0
"""The calls and replies of a peer are given up when it was asked for pieces and sends none for this
long. A guess: 40 times as long as a full link may delay pieces."""

_Key = tuple[NodeId, bool, int]
"""The peer, whether it is a reply, and the number of the call."""


@attrs.define(eq=False)
class Collecting:
    """A large call or reply that arrives.

    Args:
        peer: who sends it. is_reply, seq: name it, as in `Piece`.
        size: how long it is.
        payload: completes with the payload; with None if the peer stops sending.

    Attributes:
        has_room: whether there is room for it here.
        pieces: those that have come, by their places.
    """

    peer: NodeId
    is_reply: bool
    seq: int
    size: int
    payload: asyncio.Future[bytes | None]
    has_room: bool = False
    pieces: dict[int, bytes] = attrs.field(factory=dict)

    @property
    def key(self) -> _Key:
        """What its pieces name."""
        return self.peer, self.is_reply, self.seq

    @property
    def owner(self) -> tuple[NodeId, bool]:
        """Whose share of the room it takes."""
        return self.peer, self.is_reply

    @property
    def count(self) -> int:
        """How many pieces there are."""
        return -(-self.size // wire.PIECE_BYTES)

    def fits(self, piece: Piece) -> bool:
        """Whether there is such a piece, and it has the right length."""
        left = self.size - piece.index * wire.PIECE_BYTES
        return len(piece.payload) == min(left, wire.PIECE_BYTES)


@attrs.define
class _Share:
    """The room that the calls or the replies of one peer use. touched_at: when it last sent a piece
    of one, or was asked for some.
    """

    bytes: int = 0
    touched_at: float = 0.0


@attrs.define(eq=False)
class PieceCollector:
    """The large calls and replies that arrive at one node.

    Args:
        bytes_max: the size of the largest one. The bounds are multiples of it.
        ask: asks the sender for the pieces.
        counters: count what becomes of pieces.

    Attributes:
        due: when `advance` must be called; infinity while nothing arrives.
    """

    _bytes_max: int
    _ask: Callable[[Collecting], None]
    _counters: Counters
    due: float = float("inf")
    # Those that have room, and those that wait for it.
    _arriving: dict[_Key, Collecting] = attrs.field(factory=dict)
    _waiting: dict[_Key, Collecting] = attrs.field(factory=dict)
    # The room in use: that of calls (False) and that of replies (True), and each peer's part of it.
    _bytes: dict[bool, int] = attrs.field(factory=lambda: {False: 0, True: 0})
    _shares: dict[tuple[NodeId, bool], _Share] = attrs.field(factory=dict)

    def __contains__(self, key: _Key) -> bool:
        """Whether these pieces arrive, or are to arrive."""
        return key in self._arriving or key in self._waiting

    def begin(self, collecting: Collecting, now: float) -> None:
        """Ask for the pieces as soon as there is room. Call `end` when their room is free again:
        when nobody waits for them, or when the payload is in use.
        """
        self._waiting[collecting.key] = collecting
        self._ask_for_next(now)

    def end(self, collecting: Collecting, now: float) -> None:
        """Drop the pieces, if there are any, and give their room to others."""
        key = collecting.key
        self._waiting.pop(key, None)
        self._arriving.pop(key, None)
        collecting.pieces.clear()
        if not collecting.has_room:
            return
        collecting.has_room = False
        share = self._shares[collecting.owner]
        share.bytes -= collecting.size
        self._bytes[collecting.is_reply] -= collecting.size
        if not share.bytes:
            del self._shares[collecting.owner]
        self._ask_for_next(now)

    def _ask_for_next(self, now: float) -> None:
        """Ask for all that has room, the oldest first."""
        is_full = {False: False, True: False}
        for key, collecting in tuple(self._waiting.items()):
            is_reply, size = collecting.is_reply, collecting.size
            share = self._shares.get(collecting.owner) or _Share()
            if is_full[is_reply] or share.bytes + size > LINK_MESSAGES_MAX * self._bytes_max:
                # A peer that uses too much delays no other.
                continue
            if self._bytes[is_reply] + size > NODE_MESSAGES_MAX * self._bytes_max:
                # The next room is for this one. Else small ones could delay it for ever.
                is_full[is_reply] = True
                continue
            del self._waiting[key]
            self._arriving[key] = collecting
            collecting.has_room = True
            self._shares[collecting.owner] = share
            share.bytes += size
            share.touched_at = now
            self._bytes[is_reply] += size
            self.due = min(self.due, now + STALLED_S)
            self._ask(collecting)

    def take(self, peer: NodeId, piece: Piece, now: float) -> bool:
        """Take a piece. Return False if no honest peer would send it."""
        collecting = self._arriving.get((peer, piece.is_reply, piece.seq))
        if collecting is None or piece.index in collecting.pieces:
            # Nobody waits for it any more, or a new link has brought it a second time.
            self._counters.pieces_dropped += 1
            return True
        if not collecting.fits(piece):
            self._counters.pieces_dropped += 1
            return False
        self._counters.pieces_received += 1
        self._shares[collecting.owner].touched_at = now
        collecting.pieces[piece.index] = piece.payload
        if len(collecting.pieces) == collecting.count:
            # Its room stays taken until `end`.
            del self._arriving[collecting.key]
            pieces = collecting.pieces
            payload = b"".join(pieces[index] for index in range(collecting.count))
            pieces.clear()
            collecting.payload.set_result(payload)
        return True

    def advance(self, now: float) -> None:
        """Give up what has stalled."""
        shares = self._shares
        stalled = [
            each
            for each in self._arriving.values()
            if shares[each.owner].touched_at + STALLED_S <= now
        ]
        for collecting in stalled:
            self._counters.pieces_dropped += len(collecting.pieces)
            self._counters.pieces_stalled += 1
            self.end(collecting, now)
            collecting.payload.set_result(None)
        touched_at = (shares[each.owner].touched_at for each in self._arriving.values())
        self.due = min(touched_at, default=float("inf")) + STALLED_S

    def held_bytes(self) -> int:
        """Return how many bytes have room here."""
        return sum(self._bytes.values())
