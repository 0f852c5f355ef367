"""The publisher's send window: bytes in flight that not every member has confirmed.

Messages are sent in bundles. controller.py periodically asks the members to confirm the oldest
bundles, and reports the result here. The window limit is one second of the slowest member's
throughput, measured from those confirmations, plus two round trips' worth. As in TCP slow start,
the limit starts small and at most doubles per confirmation, because the capacity of a new path is
unknown.

A publisher that has not had to wait earns an overdraft: it may exceed the limit by a few seconds of
its confirmed traffic. That lasts until a troubled member recovers or is suspected. A publisher that
uses it up must pay it back, so that a member that stays slow does not stay that far behind.

A second limit counts the messages in flight (message_limit.py).
"""

from collections import deque
from math import inf

from plumtree_quic import structs
from plumtree_quic.proto.broadcast.cache import ENTRY_OVERHEAD_BYTES
from plumtree_quic.proto.flow.message_limit import MessageLimit, buffer_load

# The initial window is what a new QUIC connection can carry in one second if it sends one initial
# congestion window per RTT (RFC 9002, section 7.2). That is 256 KiB at 100 ms, and more on faster
# paths.
INITIAL_BYTES = 256 << 10
MAX_INITIAL_BYTES = 4 << 20
INITIAL_BYTES_PER_RTT = 26_000
# While a window is less than half full, members are queried only if MIN_QUERY_BYTES are in flight
# and the oldest bundle is at least WINDOW_S old.
MIN_QUERY_BYTES = 128 << 10
# Large enough for one full bundle.
MIN_WINDOW_BYTES = 64 << 10
# The combined limit of all publishers: half the size of a member's retransmission cache.
MAX_WINDOW_BYTES = 48 << 20
# The window limit, in seconds of throughput. Not tuned: longer than a query takes on a loaded
# machine, but short enough to be an acceptable wait behind a slow member.
WINDOW_S = 1.0
# The longest round trip that enlarges the window. A neighbor can inflate its RTT at will.
MAX_ROUND_TRIP_S = 1.0
# The overdraft is the traffic of this many probe intervals, by when a silent member is suspected.
# More would be harmful: on a path that drops to a tenth, each second of it takes ten to drain, and
# the member is left behind after half the cache TTL. For that reason, the TTL caps it too.
OVERDRAFT_PROBE_INTERVALS = 3
MAX_OVERDRAFT_TTL_FRACTION = 1 / 12
# A subscriber that reads thousands of empty messages a second must not count as stalled.
MIN_MESSAGE_BYTES = 64
# Maximum messages per query: 20 s at the highest measured publish rate.
MAX_FLOW_QUERY_MESSAGES = 1 << 20


@structs.frozen
class SentRange:
    """The sequence range of consecutive bundles, and when the last one was sent."""

    first: int
    last: int
    sent_at: float


@structs.define(eq=False)
class _SentBundle:
    first: int
    last: int
    size: int
    sent_at: float
    body_bytes: int
    load: float


class SendWindow:
    """The in-flight bundles of one lane. Times are monotonic seconds.

    Attributes:
        limit: maximum bytes in flight, apart from the overdraft.
        overdraft: the bytes by which `limit` may be exceeded.
        rate: recent confirmed throughput in bytes per second; 0 until the first confirmation.
        payload_rate: the same before compression, with MIN_MESSAGE_BYTES or more per message.
        needs_start: true until `start` is called, which must precede the first bundle.
    """

    def __init__(self, cache_ttl_s: float, probe_interval_s: float) -> None:
        self._cache_ttl_s = cache_ttl_s
        self._sent: deque[_SentBundle] = deque()
        self._confirmed_at = -inf
        # For each recent confirmation, when its first bundle was sent, and its bytes.
        self._confirmed: deque[tuple[float, int]] = deque()
        self._overdraft_s = min(
            OVERDRAFT_PROBE_INTERVALS * probe_interval_s, MAX_OVERDRAFT_TTL_FRACTION * cache_ttl_s
        )
        # Whether the window and its overdraft have filled up since the last confirmation.
        self.was_full = False
        self.needs_start = True
        self._max_limit = MAX_WINDOW_BYTES
        self.unconfirmed_bytes = 0
        self.limit = INITIAL_BYTES
        self.overdraft = 0
        self.rate = 0.0
        self.payload_rate = 0.0
        self.messages = MessageLimit()

    def start(self, round_trip_s: float) -> None:
        """Size the initial window from the highest neighbor RTT (0 if unknown)."""
        self.needs_start = False
        if round_trip_s:
            initial = int(INITIAL_BYTES_PER_RTT / round_trip_s * WINDOW_S)
            self.limit = min(max(initial, INITIAL_BYTES), MAX_INITIAL_BYTES)

    def on_sent(self, first: int, last: int, size: int, now: float, body_bytes: int = 0) -> None:
        """Record a pushed bundle of `size` bytes, which has `body_bytes` before compression.

        Sequence numbers must increase.
        """
        while self._sent and self._sent[0].sent_at < now - self._cache_ttl_s:
            # This bundle is older than the cache TTL and still unconfirmed. Stop tracking it.
            expired = self._sent.popleft()
            self.unconfirmed_bytes -= expired.size
            self.messages.in_flight -= expired.load
        if now - self._confirmed_at > 2 * self._overdraft_s:
            # An old confirmation says nothing about what the paths carry now.
            self.overdraft = 0
        size += ENTRY_OVERHEAD_BYTES
        load = buffer_load(last - first + 1, body_bytes)
        self._sent.append(_SentBundle(first, last, size, now, body_bytes, load))
        self.unconfirmed_bytes += size
        messages = self.messages
        messages.in_flight += load
        # Hot path: inlines `is_writable`.
        if (
            self.unconfirmed_bytes >= self.limit + self.overdraft
            or messages.in_flight >= messages.limit
        ):
            self.was_full = True

    def is_writable(self, queued_bytes: int = 0) -> bool:
        """Return whether the window is open, counting `queued_bytes` not yet pushed."""
        return (
            self.unconfirmed_bytes + queued_bytes < self.limit + self.overdraft
            and self.messages.in_flight < self.messages.limit
        )

    def next_query_at(self) -> float:
        """Return when to query the oldest bundles: -inf means immediately, and inf means never.

        Light traffic needs no query, because it stays cached long enough for slow members to fetch.
        """
        if not self._sent:
            return inf
        messages = self.messages
        if 2 * self.unconfirmed_bytes >= self.limit or 2 * messages.in_flight >= messages.limit:
            return -inf
        is_light = self.unconfirmed_bytes < MIN_QUERY_BYTES
        return inf if is_light else self._sent[0].sent_at + WINDOW_S

    @property
    def in_flight(self) -> tuple[int, int] | None:
        """The first and last sequence numbers in flight."""
        return (self._sent[0].first, self._sent[-1].last) if self._sent else None

    @property
    def oldest_sent_at(self) -> float | None:
        """When the oldest in-flight bundle was sent."""
        return self._sent[0].sent_at if self._sent else None

    def oldest_range(self, max_messages: int) -> SentRange:
        """Return the older half of the window, which is queried while the newer half is in transit.

        The result covers at most `max_messages` messages, but always at least one bundle.
        """
        oldest = newest = self._sent[0]
        # After a shrink, the bytes in flight can exceed the limit.
        half_window_bytes = max(self.limit, self.unconfirmed_bytes) / 2
        half_window_load = max(self.messages.limit, self.messages.in_flight) / 2
        size = 0
        load = 0.0
        for bundle in self._sent:
            # A jump in sequence numbers means that the other lane sent the bundles in between.
            is_contiguous = (
                bundle.first == newest.last + 1 and bundle.last < oldest.first + max_messages
            )
            is_half = size >= half_window_bytes or load >= half_window_load
            if bundle is not oldest and (not is_contiguous or is_half):
                break
            newest = bundle
            size += bundle.size
            load += bundle.load
        return SentRange(oldest.first, newest.last, newest.sent_at)

    def confirm(self, last: int, queried_at: float, now: float, round_trip_s: float = 0.0) -> None:
        """Release the bundles up to `last`, which all members have, and adapt the limit.

        `round_trip_s` is the highest neighbor RTT.
        """
        oldest_at = newest_at = now
        size = 0
        body_bytes = 0
        load = 0.0
        while self._sent and self._sent[0].last <= last:
            bundle = self._sent.popleft()
            oldest_at = min(oldest_at, bundle.sent_at)
            newest_at = bundle.sent_at
            size += bundle.size
            body_bytes += max(
                bundle.body_bytes, MIN_MESSAGE_BYTES * (bundle.last - bundle.first + 1)
            )
            load += bundle.load
        self.unconfirmed_bytes -= size
        self.messages.in_flight -= load
        elapsed_s = max(now - max(self._confirmed_at, oldest_at), 0.001)
        self._confirmed_at = now
        self.rate = (self.rate + size / elapsed_s) / 2 if self.rate else size / elapsed_s
        self.payload_rate = self.rate * max(1.0, body_bytes / max(size, 1))
        # A query confirms half of the window, so a whole window takes two round trips.
        window_s = WINDOW_S + 2 * min(round_trip_s, MAX_ROUND_TRIP_S)
        target = int(self.rate * window_s)
        # If the window never filled, the query was sent long after delivery, so measure the
        # confirmation delay from the query rather than from the last bundle.
        if now - (newest_at if self.was_full else max(newest_at, queried_at)) > window_s:
            # Confirmation was slow, so shrink. If the window never filled, the measured rate
            # understates the members' capacity, so keep at least the initial size.
            minimum = MIN_WINDOW_BYTES if self.was_full else INITIAL_BYTES
            self.limit = min(self.limit, max(target, minimum))
            if self.was_full:
                self.messages.shrink()
        else:
            self.messages.grow(load)
            minimum = 0 if self.was_full else INITIAL_BYTES
            # Confirmations come in quick succession after a catch-up, which overstates the rate.
            # So a window that is less than a quarter used does not grow.
            target = min(target, 4 * (self.unconfirmed_bytes + size))
            self.limit = max(self.limit, min(max(target, minimum), 2 * self.limit, self._max_limit))
        self._adapt_overdraft(size, oldest_at, newest_at)
        self.was_full = not self.is_writable()

    def _adapt_overdraft(self, size: int, oldest_at: float, newest_at: float) -> None:
        """Account for `size` confirmed bytes, which were sent between the given times."""
        confirmed = self._confirmed
        confirmed.append((oldest_at, size))
        while len(confirmed) > 1 and confirmed[0][0] < newest_at - self._overdraft_s:
            confirmed.popleft()
        if self.was_full:
            # Half of each confirmation pays it back. After a sharp drop in the rate, the publisher
            # must stop altogether, since new pushes would delay the repairs of its oldest bundles.
            overdraft = min(self.overdraft - size / 2, self.rate * self._overdraft_s)
        else:
            sending_s = max(newest_at - confirmed[0][0], WINDOW_S)
            overdraft = sum(size for _, size in confirmed) / sending_s * self._overdraft_s
        self.overdraft = max(0, min(int(overdraft), self._max_limit - self.limit))

    def shrink(self) -> None:
        """Halve the limit, down to INITIAL_BYTES, after some member failed to confirm a query."""
        limit = self.limit // 2
        if self.overdraft:
            # Keep only WINDOW_S of the recent traffic, because the overdraft is added to it.
            limit = min(limit, int(self.overdraft / self._overdraft_s * WINDOW_S))
        self.limit = max(min(self.limit, INITIAL_BYTES), limit)
        if self.was_full:
            self.messages.shrink()
        self.was_full = self.was_full or not self.is_writable()

    def set_cache_shares(self, shares: int) -> None:
        """Cap the limit and the overdraft together at one of `shares` equal parts of a cache."""
        self._max_limit = max(INITIAL_BYTES, MAX_WINDOW_BYTES // max(1, shares))
        self.limit = min(self.limit, self._max_limit)
        self.overdraft = min(self.overdraft, self._max_limit - self.limit)
        self.was_full = self.was_full or not self.is_writable()
