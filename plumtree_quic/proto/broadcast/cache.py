"""Bundles in memory, which a node can serve to its peers: bounded by age, count and bytes.

Bundles leave in the order in which they arrived, those of forgotten streams as well: they need no
search, however many streams are forgotten at once.
"""

from collections import deque
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Shelf

# Room for the 50,000 messages of `large_cluster` at 1 KiB.
CACHE_BYTES_MAX = 96 << 20
# What a bundle costs beside its bytes: `Held`, list and deque entries, and what the heap loses
# between them. Measured (benchmarks/memory.py).
ENTRY_BYTES = 250


@attrs.frozen(eq=False, weakref_slot=False)
class Held:
    """The bytes of one bundle. They are decoded when a peer asks for them, which is rare; a decoded
    bundle would take a tenth more memory for a small message.

    first, count: its sequence numbers. hop: how many links it crossed to this node. at: when it
    came. peer: the peer that pushed it; None for this node's own and for answers to grafts.
    """

    raw: bytes = attrs.field(repr=False)
    first: int
    count: int
    hop: int
    at: float
    peer: NodeId | None

    @property
    def last(self) -> int:
        """The sequence number of the last message inside."""
        return self.first + self.count - 1


class Cache:
    """The bundles of all streams in the order of their arrival. Each stream has a shelf of its own.

    Args:
        ttl_s: a bundle leaves after this long.
        messages_max: above it the oldest leave, but none that is younger than `repair_s`, and none
            within `repair_s` of a graft: a peer that lags behind may ask for any of them next.
        repair_s: how long grafts for a bundle may still arrive.
        bytes_max: above it the oldest leave, however young.
    """

    def __init__(
        self,
        ttl_s: float,
        messages_max: int,
        repair_s: float,
        bytes_max: int = CACHE_BYTES_MAX,
    ) -> None:
        self._ttl_s = ttl_s
        self._messages_max = messages_max
        self._repair_s = repair_s
        self._bytes_max = bytes_max
        # Two queues side by side, because a tuple for each bundle would take a twentieth more.
        self._order: deque[Held] = deque()
        self._shelves: deque[Shelf[Held]] = deque()
        self._asked_at = -inf
        self.messages = 0
        self.bytes = 0
        self.evicted = 0

    def __len__(self) -> int:
        """Return the number of bundles."""
        return len(self._order)

    def put(self, shelf: Shelf[Held], entry: Held) -> None:
        """Keep `entry`, which overlaps nothing on `shelf`, and drop the oldest above a bound."""
        shelf.put(entry)
        self._order.append(entry)
        self._shelves.append(shelf)
        self.messages += entry.count
        self.bytes += len(entry.raw) + ENTRY_BYTES
        if self.messages > self._messages_max or self.bytes > self._bytes_max:
            self._shrink(entry.at)

    def asked(self, now: float) -> None:
        """A peer has asked for something that it lacks."""
        self._asked_at = now

    def oldest_expires_at(self) -> float | None:
        """When the oldest bundle leaves because of its age."""
        return self._order[0].at + self._ttl_s if self._order else None

    def expire(self, now: float) -> None:
        """Drop what is older than `ttl_s`."""
        while self._order and self._order[0].at + self._ttl_s <= now:
            self._evict_oldest()
        self._shrink(now)

    def _shrink(self, now: float) -> None:
        since = now - self._repair_s
        while self._order and (
            self.bytes > self._bytes_max
            or (
                self.messages > self._messages_max
                and self._order[0].at <= since
                and self._asked_at <= since
            )
        ):
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        entry = self._order.popleft()
        self._shelves.popleft().drop(entry)
        self.messages -= entry.count
        self.bytes -= len(entry.raw) + ENTRY_BYTES
        self.evicted += 1
