"""Memory limits for large calls from local clients and for the replies to them."""

import asyncio
from collections import deque

from plumtree_quic.client import frames
from plumtree_quic.errors import LocalProtocolError

LARGE_BYTES = frames.LARGE_BYTES
"""Frames larger than this must reserve memory from a `MemoryBudget`."""
# Both limits allow this many frames of max_message_size, or of 8 MiB if that is larger.
_FRAMES, _FRAME_BYTES_MIN = 8, 8 << 20
# A large frame must arrive within a grace period plus its transfer time at this rate.
_PAUSE_S, _BYTES_PER_S = 5.0, 10_000_000


def seconds_for(size: int) -> float:
    """Return how many seconds a client may take to send a frame of `size` bytes."""
    return _PAUSE_S + size / _BYTES_PER_S


class Budget:
    """A semaphore, counted in bytes, shared by the large calls of one class of clients."""

    def __init__(self, payload_bytes_max: int) -> None:
        self._left = _FRAMES * max(payload_bytes_max, _FRAME_BYTES_MIN)
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    async def take(self, size: int) -> None:
        """Reserve `size` bytes, waiting until they are available. Waiters are served in order."""
        if not self._waiting and size <= self._left:
            self._left -= size
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((size, waiter))
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.give_back(size)
            else:
                self._waiting.remove((size, waiter))
                self.give_back(0)
            raise

    def give_back(self, size: int) -> None:
        """Release `size` bytes and wake the waiters that now fit."""
        self._left += size
        # A canceled waiter removes itself and then calls this method again.
        while self._waiting and self._waiting[0][0] <= self._left:
            if self._waiting[0][1].cancelled():
                return
            reserved, waiter = self._waiting.popleft()
            self._left -= reserved
            waiter.set_result(None)


class Unread:
    """Counts the bytes of replies that a client has not read yet."""

    def __init__(self, payload_bytes_max: int) -> None:
        self._bytes_max = _FRAMES * max(payload_bytes_max, _FRAME_BYTES_MIN)
        self._bytes = 0

    def add(self, size: int) -> None:
        """Count a queued reply. Raises LocalProtocolError if the client is too far behind."""
        if self._bytes and self._bytes + size > self._bytes_max:
            raise LocalProtocolError(f"{self._bytes} bytes of replies are unread")
        self._bytes += size

    def remove(self, size: int) -> None:
        """Record that a reply has been sent."""
        self._bytes -= size
