"""Memory limits for local clients: processes that use a node through its Unix sockets.

`MemoryBudget` limits the total size of large calls (requests above `LARGE_FRAME_BYTES`) in
progress, on both sockets. `ReplyBacklog` limits the total size of a client's unread replies,
and `WaitingRoom` that of its broadcasts that wait for a topic's consumers. `ReturnQuota` limits
the messages that other users' clients leave to their successors.
"""

import asyncio
import weakref
from collections import Counter, deque

from plumtree_quic.errors import LocalProtocolError

# Both limits are 8 times max_message_size, with a minimum of 64 MiB.
_LIMIT_IN_FRAMES = 8
_MIN_FRAME_BYTES = 8 << 20
# A large frame must arrive within a grace period plus its transfer time at this rate.
_UPLOAD_GRACE_S = 5.0
_MIN_UPLOAD_BYTES_PER_S = 10_000_000
# Each client may have this much in waiting broadcasts, whatever the others do.
OWN_WAITING_BYTES = 4 << 20
# Roughly the memory of a waiting call's task, coroutines and timer.
WAITING_OVERHEAD_BYTES = 8 << 10
# The limits on returned messages for each other user, and for all of them together.
MAX_RETURNED_BYTES_PER_GUEST = 64 << 20
MAX_RETURNED_BYTES = 256 << 20
# Roughly the memory of a returned message and its finalizer, beyond the size of its frame.
_RETURNED_OVERHEAD_BYTES = 512


def upload_timeout(size: int) -> float:
    """Return how many seconds a client may take to send a frame of `size` bytes."""
    return _UPLOAD_GRACE_S + size / _MIN_UPLOAD_BYTES_PER_S


class MemoryBudget:
    """A byte-counting semaphore for large calls, shared by all clients of one privilege level.

    Attributes:
        share_bytes: the most that one connection should hold.
    """

    def __init__(self, max_payload_bytes: int) -> None:
        self._available_bytes = _LIMIT_IN_FRAMES * max(max_payload_bytes, _MIN_FRAME_BYTES)
        self.share_bytes = self._available_bytes // 2
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    def try_acquire(self, size: int) -> bool:
        """Reserve `size` bytes if they are available now, and return whether they were."""
        if self._waiters or size > self._available_bytes:
            return False
        self._available_bytes -= size
        return True

    async def acquire(self, size: int) -> None:
        """Reserve `size` bytes, waiting until they are available. Waiters are served in order."""
        if self.try_acquire(size):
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
        """Release `size` bytes and wake the waiters whose reservations can now be granted."""
        self._available_bytes += size
        # A canceled waiter removes itself and then calls this method again.
        while self._waiters and self._waiters[0][0] <= self._available_bytes:
            if self._waiters[0][1].cancelled():
                return
            requested_bytes, waiter = self._waiters.popleft()
            self._available_bytes -= requested_bytes
            waiter.set_result(None)


class WaitingRoom:
    """One client's broadcasts that wait for a topic's consumers, and so give up their slots.

    Beyond OWN_WAITING_BYTES they use `shared`, which must not be the budget of the running calls.
    """

    def __init__(self, shared: MemoryBudget) -> None:
        self._shared = shared
        self._bytes = 0
        self._sizes: dict[int, int] = {}  # by call number

    def enter(self, number: int, size: int) -> bool:
        """Add a call if it fits, and return whether it did."""
        size += WAITING_OVERHEAD_BYTES
        borrowed = _borrowed(self._bytes + size)
        if borrowed > self._shared.share_bytes:
            return False
        if not self._shared.try_acquire(borrowed - _borrowed(self._bytes)):
            return False
        self._sizes[number] = size
        self._bytes += size
        return True

    def leave(self, number: int) -> None:
        """Remove a call that has entered."""
        borrowed = _borrowed(self._bytes)
        self._bytes -= self._sizes.pop(number)
        self._shared.release(borrowed - _borrowed(self._bytes))


def _borrowed(waiting_bytes: int) -> int:
    return max(0, waiting_bytes - OWN_WAITING_BYTES)


class ReturnQuota:
    """Counts the messages that other users have returned, for as long as anything references them.

    Unlike delivered messages, these are not shared between subscriptions, and cost no broadcast.
    """

    def __init__(self) -> None:
        self._bytes: Counter[int] = Counter()

    def charge(self, uid: int, message: object, frame_size: int) -> bool:
        """Count a message if it fits, and return whether it did."""
        size = frame_size + _RETURNED_OVERHEAD_BYTES
        if self._bytes[uid] + size > MAX_RETURNED_BYTES_PER_GUEST:
            return False
        if self._bytes.total() + size > MAX_RETURNED_BYTES:
            return False
        self._bytes[uid] += size
        weakref.finalize(message, self._bytes.subtract, {uid: size}).atexit = False
        return True


class ReplyBacklog:
    """Counts the bytes of replies that a client has not read yet."""

    def __init__(self, max_payload_bytes: int) -> None:
        self._max_bytes = _LIMIT_IN_FRAMES * max(max_payload_bytes, _MIN_FRAME_BYTES)
        self._unread_bytes = 0

    def add(self, size: int) -> None:
        """Count a queued reply. Raises LocalProtocolError if the client is too far behind."""
        if self._unread_bytes and self._unread_bytes + size > self._max_bytes:
            raise LocalProtocolError(f"{self._unread_bytes} bytes of replies are unread")
        self._unread_bytes += size

    def remove(self, size: int) -> None:
        """Record that a reply has been sent."""
        self._unread_bytes -= size
