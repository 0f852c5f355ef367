"""Memory limits for large calls from local clients and for the replies to them."""

import asyncio
from collections import deque

from plumtree_quic.client import frames
from plumtree_quic.errors import LocalProtocolError

LARGE_BYTES = frames.LARGE_FRAME_BYTES
"""Frames larger than this must reserve memory from a `MemoryBudget`."""
# Both limits allow this many frames of max_message_size, or of 8 MiB if that is larger.
_MAX_FRAMES, _MIN_FRAME_BYTES = 8, 8 << 20
# A large frame must arrive within a grace period plus its transfer time at this rate.
_GRACE_S, _BYTES_PER_S = 5.0, 10_000_000


def upload_timeout(size: int) -> float:
    """Return how many seconds a client may take to send a frame of `size` bytes."""
    return _GRACE_S + size / _BYTES_PER_S


class MemoryBudget:
    """A semaphore, counted in bytes, shared by the large calls of one class of clients."""

    def __init__(self, payload_bytes_max: int) -> None:
        self._available = _MAX_FRAMES * max(payload_bytes_max, _MIN_FRAME_BYTES)
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    async def acquire(self, size: int) -> None:
        """Reserve `size` bytes, waiting until they are available. Waiters are served in order."""
        if not self._waiters and size <= self._available:
            self._available -= size
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append((size, waiter))
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.release(size)
            else:
                self._waiters.remove((size, waiter))
                self.release(0)
            raise

    def release(self, size: int) -> None:
        """Release `size` bytes and wake the waiters that now fit."""
        self._available += size
        # A canceled waiter removes itself and then calls this method again.
        while self._waiters and self._waiters[0][0] <= self._available:
            if self._waiters[0][1].cancelled():
                return
            reserved, waiter = self._waiters.popleft()
            self._available -= reserved
            waiter.set_result(None)


class ReplyBacklog:
    """Counts the bytes of replies that a client has not read yet."""

    def __init__(self, payload_bytes_max: int) -> None:
        self._bytes_max = _MAX_FRAMES * max(payload_bytes_max, _MIN_FRAME_BYTES)
        self._bytes = 0

    def add(self, size: int) -> None:
        """Count a queued reply. Raises LocalProtocolError if the client is too far behind."""
        if self._bytes and self._bytes + size > self._bytes_max:
            raise LocalProtocolError(f"{self._bytes} bytes of replies are unread")
        self._bytes += size

    def remove(self, size: int) -> None:
        """Record that a reply has been sent."""
        self._bytes -= size
