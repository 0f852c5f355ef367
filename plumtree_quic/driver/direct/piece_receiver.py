"""Reassembles large RPC calls and replies from pieces, within per-peer and per-node memory limits.

The receiver requests the pieces only after reserving memory for the whole payload. Until then, the
payload stays with the sender. Unsolicited pieces are dropped.

Calls and replies have separate budgets. A call holds its reservation until its handler starts, and
running handlers may be waiting for replies, so a shared budget could deadlock.
"""

import asyncio
from collections.abc import Callable

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.counters import Counters
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import LINK_MESSAGES_MAX, NODE_MESSAGES_MAX, Piece

STALLED_S = 10.0
"""Abort a peer's transfers if no piece arrives for this long. An estimate: 40 times BLOCKED_S."""

_Key = tuple[NodeId, bool, int]
"""(peer, is_reply, sequence number of the call)."""


@attrs.define(eq=False)
class Collecting:
    """A large call or reply that is being received.

    Args:
        peer: the sender.
        is_reply, seq: identify the transfer, as in `Piece`.
        payload: resolves to the payload, or to None if the transfer stalls.

    Attributes:
        is_reserved: whether memory has been reserved for the payload.
        pieces: the pieces received so far, by index.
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
        """The key that matches pieces to this transfer."""
        return self.peer, self.is_reply, self.seq

    @property
    def owner(self) -> tuple[NodeId, bool]:
        """The key of the per-peer budget that this transfer is charged to."""
        return self.peer, self.is_reply

    @property
    def count(self) -> int:
        """The total number of pieces."""
        return -(-self.size // wire.PIECE_BYTES)

    def fits(self, piece: Piece) -> bool:
        """Return whether `piece` has a valid index and the expected length."""
        remaining = self.size - piece.index * wire.PIECE_BYTES
        return len(piece.payload) == min(remaining, wire.PIECE_BYTES)


@attrs.define
class _Share:
    """The bytes reserved for one peer's calls or replies, and when they last made progress."""

    bytes: int = 0
    touched_at: float = 0.0


@attrs.define(eq=False)
class PieceCollector:
    """Receives a node's large calls and replies.

    Args:
        bytes_max: the maximum payload size. The memory limits are multiples of it.
        request_pieces: asks the sender to start a transfer.

    Attributes:
        due: when `advance` must next be called. Infinity while no transfer is active.
    """

    _bytes_max: int
    _ask: Callable[[Collecting], None]
    _counters: Counters
    due: float = float("inf")
    # Transfers with a reservation, and those waiting for one.
    _arriving: dict[_Key, Collecting] = attrs.field(factory=dict)
    _waiting: dict[_Key, Collecting] = attrs.field(factory=dict)
    # Reserved bytes, keyed by `is_reply`: in total, and per peer.
    _bytes: dict[bool, int] = attrs.field(factory=lambda: {False: 0, True: 0})
    _shares: dict[tuple[NodeId, bool], _Share] = attrs.field(factory=dict)

    def __contains__(self, key: _Key) -> bool:
        """Return whether this transfer is active or waiting."""
        return key in self._arriving or key in self._waiting

    def begin(self, transfer: Collecting, now: float) -> None:
        """Request the pieces as soon as memory can be reserved.

        Call `release` once the payload has been consumed or is no longer needed.
        """
        self._waiting[transfer.key] = transfer
        self._ask_for_next(now)

    def end(self, transfer: Collecting, now: float) -> None:
        """Discard any buffered pieces, and free the reservation for other transfers."""
        key = transfer.key
        self._waiting.pop(key, None)
        self._arriving.pop(key, None)
        transfer.pieces.clear()
        if not transfer.has_room:
            return
        transfer.has_room = False
        usage = self._shares[transfer.owner]
        usage.bytes -= transfer.size
        self._bytes[transfer.is_reply] -= transfer.size
        if not usage.bytes:
            del self._shares[transfer.owner]
        self._ask_for_next(now)

    def _ask_for_next(self, now: float) -> None:
        is_full = {False: False, True: False}
        for key, transfer in tuple(self._waiting.items()):
            is_reply, size = transfer.is_reply, transfer.size
            usage = self._shares.get(transfer.owner) or _Share()
            if is_full[is_reply] or usage.bytes + size > LINK_MESSAGES_MAX * self._bytes_max:
                # A peer that is over its budget does not block other peers.
                continue
            if self._bytes[is_reply] + size > NODE_MESSAGES_MAX * self._bytes_max:
                # Hold back later transfers, or small ones could starve this one.
                is_full[is_reply] = True
                continue
            del self._waiting[key]
            self._arriving[key] = transfer
            transfer.has_room = True
            self._shares[transfer.owner] = usage
            usage.bytes += size
            usage.touched_at = now
            self._bytes[is_reply] += size
            self.due = min(self.due, now + STALLED_S)
            self._ask(transfer)

    def take(self, peer: NodeId, piece: Piece, now: float) -> bool:
        """Accept a piece. Return False if it violates the protocol."""
        transfer = self._arriving.get((peer, piece.is_reply, piece.seq))
        if transfer is None or piece.index in transfer.pieces:
            # The transfer was canceled, or the piece was resent on a new link.
            self._counters.pieces_dropped += 1
            return True
        if not transfer.fits(piece):
            self._counters.pieces_dropped += 1
            return False
        self._counters.pieces_received += 1
        self._shares[transfer.owner].touched_at = now
        transfer.pieces[piece.index] = piece.payload
        if len(transfer.pieces) == transfer.count:
            # The reservation is held until `release`.
            del self._arriving[transfer.key]
            pieces = transfer.pieces
            payload = b"".join(pieces[index] for index in range(transfer.count))
            pieces.clear()
            transfer.payload.set_result(payload)
        return True

    def advance(self, now: float) -> None:
        """Abort stalled transfers."""
        usage = self._shares
        stalled = [
            active
            for active in self._arriving.values()
            if usage[active.owner].touched_at + STALLED_S <= now
        ]
        for transfer in stalled:
            self._counters.pieces_dropped += len(transfer.pieces)
            self._counters.pieces_stalled += 1
            self.end(transfer, now)
            transfer.payload.set_result(None)
        progress_times = (usage[active.owner].touched_at for active in self._arriving.values())
        self.due = min(progress_times, default=float("inf")) + STALLED_S

    def held_bytes(self) -> int:
        """Return the total number of reserved bytes."""
        return sum(self._bytes.values())
