"""Limits what large calls and replies of programs take of a node's memory."""

import asyncio
from collections import deque

from plumtree_quic.client import frames
from plumtree_quic.errors import LocalProtocolError

LARGE_BYTES = frames.LARGE_BYTES
"""Longer frames wait until the budget has room for them."""
# There is room for so many of the largest frames, or for as many of this size.
_FRAMES, _FRAME_BYTES_MIN = 8, 8 << 20
# A program has to send a large frame at least at this rate, after a pause.
_PAUSE_S, _BYTES_PER_S = 5.0, 10_000_000


def seconds_for(size: int) -> float:
    """Return how long a program may take to send a large frame."""
    return _PAUSE_S + size / _BYTES_PER_S


class Budget:
    """The bytes that the large calls of a class of programs may take together."""

    def __init__(self, payload_bytes_max: int) -> None:
        self._left = _FRAMES * max(payload_bytes_max, _FRAME_BYTES_MIN)
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    async def take(self, size: int) -> None:
        """Wait until so much is left, and take it. Whoever has waited longest is the first."""
        if not self._waiting and size <= self._left:
            self._left -= size
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((size, turn))
        try:
            await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled():
                self.give_back(size)
            else:
                self._waiting.remove((size, turn))
                self.give_back(0)
            raise

    def give_back(self, size: int) -> None:
        """Let the next call have it."""
        self._left += size
        # A cancelled waiter removes itself, and then calls this again.
        while self._waiting and self._waiting[0][0] <= self._left:
            if self._waiting[0][1].cancelled():
                return
            taken, turn = self._waiting.popleft()
            self._left -= taken
            turn.set_result(None)


class Unread:
    """The replies to one program that wait until it reads them."""

    def __init__(self, payload_bytes_max: int) -> None:
        self._bytes_max = _FRAMES * max(payload_bytes_max, _FRAME_BYTES_MIN)
        self._bytes = 0

    def add(self, size: int) -> None:
        """Count a reply. Raises LocalProtocolError when the program is too far behind."""
        if self._bytes and self._bytes + size > self._bytes_max:
            raise LocalProtocolError(f"{self._bytes} bytes of replies wait for it")
        self._bytes += size

    def remove(self, size: int) -> None:
        """The reply has left."""
        self._bytes -= size
