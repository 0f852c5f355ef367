"""How many bytes a publisher may have under way: sent, and not yet known to be at every member.

The limit is what the slowest member takes in a second, measured by what is confirmed. It starts
small and at most doubles with each confirmation, as a congestion window does, because nobody knows
what a new path carries. flow.py asks the members.
"""

from collections import deque
from math import inf

import attrs

# Before anything is known of the members, as much may be under way as a new QUIC connection carries
# in a second: its initial window for each round trip (RFC 9002, section 7.2). At 100 ms that is
# 256 KiB; on quick paths it is more, at most START_BYTES_MAX.
START_BYTES = 256 << 10
START_BYTES_MAX = 4 << 20
START_BYTES_PER_ROUND_TRIP = 26_000
# With so much under way for a quarter of the time that caches keep it, members are asked as well,
# though the window is far from full.
ASKED_BYTES_MIN = 128 << 10
ASK_AFTER = 1 / 4
# One full bundle always fits.
LEAST_BYTES = 64 << 10
# All publishers together fill half of the caches from which members repair their losses.
MOST_BYTES = 48 << 20
# What a bundle costs in a cache beside its bytes (proto/broadcast/cache.py).
ENTRY_BYTES = 250
# The limit is the traffic of so many seconds. A guess: longer than a question and its answer take
# on a busy machine, shorter than a publisher's users want to wait behind a slow member.
AHEAD_S = 1.0
# One question is about so many numbers at most: 20 s of the fastest publisher that was measured.
ASKED_IDS_MAX = 1 << 20


@attrs.frozen
class Run:
    """Bundles that follow each other: their numbers, and when the last of them was sent."""

    first: int
    last: int
    sent_at: float


@attrs.frozen(eq=False)
class _Sent:
    first: int
    last: int
    size: int
    at: float


class Window:
    """The bundles of one lane that are under way. `now` is monotonic seconds.

    Args:
        keep_s: how long caches hold a bundle (`message_cache_ttl`).

    Attributes:
        unconfirmed: bytes under way.
        limit: how many there may be.
        rate: bytes a second that every member took lately; 0 before the first confirmation.
        is_new: whether nothing was sent yet: `start` comes first.
    """

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._sent: deque[_Sent] = deque()
        self._confirmed_at = -inf
        # Whether the publisher has met the limit since the last confirmation.
        self.was_full = False
        self.is_new = True
        self._most = MOST_BYTES
        self.unconfirmed = 0
        self.limit = START_BYTES
        self.rate = 0.0

    def start(self, round_trip_s: float) -> None:
        """Before the first bundle: the longest round trip to a neighbour, or 0 if none is known."""
        self.is_new = False
        if round_trip_s:
            start = int(START_BYTES_PER_ROUND_TRIP / round_trip_s * AHEAD_S)
            self.limit = min(max(start, START_BYTES), START_BYTES_MAX)

    def sent(self, first: int, last: int, size: int, now: float) -> None:
        """A bundle of `size` bytes was pushed; its numbers are above those of all before."""
        while self._sent and self._sent[0].at < now - self._keep_s:
            # Caches held it for as long as a member may lag, and the window never filled.
            self.unconfirmed -= self._sent.popleft().size
        size += ENTRY_BYTES
        self._sent.append(_Sent(first, last, size, now))
        self.unconfirmed += size
        self.was_full = self.was_full or self.unconfirmed >= self.limit

    def has_room(self, more: int = 0) -> bool:
        """Whether the publisher may send, with `more` bytes that wait to be sent already."""
        return self.unconfirmed + more < self.limit

    def ask_at(self) -> float:
        """When to ask who has the oldest bundles; -inf for now, inf for never.

        Little traffic needs no question: caches hold it for longer than a member may lag.
        """
        if not self._sent:
            return inf
        if 2 * self.unconfirmed >= self.limit:
            return -inf
        is_little = self.unconfirmed < ASKED_BYTES_MIN
        return inf if is_little else self._sent[0].at + ASK_AFTER * self._keep_s

    @property
    def numbers(self) -> tuple[int, int] | None:
        """The first and the last number under way."""
        return (self._sent[0].first, self._sent[-1].last) if self._sent else None

    @property
    def oldest_at(self) -> float | None:
        """When the oldest bundle under way was sent."""
        return self._sent[0].at if self._sent else None

    def oldest(self, ids_max: int) -> Run:
        """The older half of what is under way: at least one bundle, and at most `ids_max` numbers
        in more than one. The other half keeps the links busy until the answer is here.
        """
        begin = end = self._sent[0]
        # A window that has shrunk holds less than what is under way.
        half, size = max(self.limit, self.unconfirmed) / 2, 0
        for each in self._sent:
            # Numbers that are skipped belong to bundles of another lane.
            follows = each.first == end.last + 1 and each.last < begin.first + ids_max
            if each is not begin and (not follows or size >= half):
                break
            end = each
            size += each.size
        return Run(begin.first, end.last, end.at)

    def confirm(self, last: int, asked_at: float, now: float) -> None:
        """Every member has all bundles up to number `last`, as it turned out when asked."""
        oldest_at = newest_at = now
        size = 0
        while self._sent and self._sent[0].last <= last:
            each = self._sent.popleft()
            oldest_at, newest_at = min(oldest_at, each.at), each.at
            size += each.size
        self.unconfirmed -= size
        took_s = max(now - max(self._confirmed_at, oldest_at), 0.001)
        self._confirmed_at = now
        self.rate = (self.rate + size / took_s) / 2 if self.rate else size / took_s
        ahead = int(self.rate * AHEAD_S)
        # A publisher that had room all the time asks long after the members have it.
        if now - (newest_at if self.was_full else max(newest_at, asked_at)) > AHEAD_S:
            # A publisher that never met the limit has not shown what the members can take.
            self.limit = min(self.limit, max(ahead, LEAST_BYTES if self.was_full else START_BYTES))
        else:
            least = 0 if self.was_full else START_BYTES
            self.limit = max(self.limit, min(max(ahead, least), 2 * self.limit, self._most))
        self.was_full = self.unconfirmed >= self.limit

    def shrink(self) -> None:
        """A question ended and some member lacks bundles: send less ahead of it."""
        self.limit = max(min(self.limit, START_BYTES), self.limit // 2)
        self.was_full = self.was_full or not self.has_room()

    def share(self, publishers: int) -> None:
        """So many members publish now, and share the room in all caches."""
        self._most = max(START_BYTES, MOST_BYTES // max(1, publishers))
        self.limit = min(self.limit, self._most)
        self.was_full = self.was_full or not self.has_room()
