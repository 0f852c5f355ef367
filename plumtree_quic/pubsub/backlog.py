"""The backlog of one subscription that is far behind, and the rate at which it admits messages.

Reading earns credit. A publisher's flow query (proto/flow/) costs as much credit as its messages
added to the buffer, and is confirmed once that is paid. To the publisher, the node then looks like
one that receives at the reader's rate. Messages that no query covers, such as those of a catch-up,
cost nothing. All times are monotonic seconds, and loads are those of `buffer_load`.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from itertools import groupby
from math import inf
from operator import attrgetter
from typing import Any

import attrs

from plumtree_quic import structs
from plumtree_quic.api.buffer import MessageBuffer
from plumtree_quic.api.message import Message
from plumtree_quic.driver.publish.publisher import CHUNK_BYTES
from plumtree_quic.ids import NodeId
from plumtree_quic.proto.flow.controller import MIN_BYTES_PER_S
from plumtree_quic.proto.flow.message_limit import buffer_load
from plumtree_quic.wire import MAX_BUNDLE_MESSAGES, MAX_SEALED_PAYLOAD_BYTES

# Publishers are paced from this fill ratio on. The rest of the buffer takes what is in flight.
PACED_FILL = 0.25
# At this fill ratio, they are admitted at exactly the reader's rate. It is below the ratio at which
# a catch-up pauses, so that a busy publisher cannot starve one.
TARGET_FILL = 0.375
# However full the buffer is, they are admitted at this fraction of the reader's rate.
MIN_GAIN = 0.75
# Unspent credit is kept up to this load, so that a publisher that the reader outruns never waits.
MAX_CREDIT = 8_192
# A reader is hung if it has taken no message for this long.
HUNG_S = 4.0
# A message is confirmed without credit once it has waited this long, by when its publisher has
# shrunk its window. Between these fill ratios, that rises to MAX_HOLD_FRACTION of the time after
# which the publisher would leave this node behind.
MIN_HOLD_S = 4.0
LONG_HOLD_FILLS = (0.6, 0.9)
MAX_HOLD_FRACTION = 0.8
# Consecutive arrivals are merged up to this load and age, which bounds their number.
MERGED_LOAD = 64
MERGED_S = 0.5

Stream = tuple[NodeId, int]
"""A publisher and its epoch."""


@structs.define(eq=False)
class _Arrival:
    """Messages of one stream. `paid_at` is the total credit that pays for them, once queried."""

    first: int
    last: int
    load: float
    arrived_at: float
    paid_at: float | None = None


def _load_of(messages: Sequence[Message]) -> float:
    return buffer_load(len(messages), sum([len(message.payload) for message in messages]))


def _messages_in(items: Collection[object]) -> list[Message]:
    return [item for item in items if type(item) is Message]


def _last_seq(message: Message) -> int:
    """A large message has one sequence number for each chunk."""
    size = len(message.payload)
    return message.seq + ((size - 1) // CHUNK_BYTES if size > MAX_SEALED_PAYLOAD_BYTES else 0)


@attrs.define(eq=False, repr=False)
class Backlog:
    """Measures a reader's progress. Call `update` before using any other attribute.

    Args:
        taken: returns the items that the reader has removed from the buffer, but not started.
        max_lag_s: see `Receivers.max_lag_s`.

    Attributes:
        read_at: when the reader was last seen to make progress.
        waiting_calls: how many of its own broadcasts are waiting. It is not hung meanwhile.
    """

    buffer: MessageBuffer[Any]
    _taken: Callable[[], Collection[object]]
    _max_lag_s: float
    read_at: float
    waiting_calls: int = 0
    _waited_at: float = -inf
    _load: float = 0.0
    # Since when publishers have been waiting, when one last did, and the load read since then.
    _delaying_since: float = -inf
    _delayed_at: float = -inf
    _consumed: float = 0.0
    _is_left_behind: bool = False
    # The total credit so far, and how much of it queries have claimed.
    _earned: float = 0.0
    _claimed: float = 0.0
    _arrivals: dict[Stream, deque[_Arrival]] = attrs.field(factory=dict)

    def is_working(self, now: float) -> bool:
        """Whether the reader is making progress, or is only held up by backpressure."""
        return not self.buffer.is_closed and now - max(self.read_at, self._waited_at) < HUNG_S

    def is_paced(self, now: float) -> bool:
        """Whether publishers should be held to the reader's rate."""
        is_far_behind = self.buffer.fill_ratio >= PACED_FILL
        return is_far_behind and not self._is_left_behind and self.is_working(now)

    def on_delay(self, now: float) -> None:
        """Record that a publisher waits, and leave the reader behind if a node this slow would be.

        It is waited for again once its backlog is short.
        """
        elapsed_s = now - self._delaying_since
        has_paused = now - self._delayed_at > self._max_lag_s / 2
        self._delayed_at = now
        if has_paused or elapsed_s >= self._max_lag_s:
            min_load = buffer_load(0, MIN_BYTES_PER_S) * elapsed_s
            self._is_left_behind = not has_paused and self._consumed < min_load
            self._delaying_since = now
            self._consumed = 0.0

    def update(self, now: float) -> None:
        """Account for what has been read since the last call."""
        buffer = self.buffer
        taken = _messages_in(self._taken())
        load = buffer_load(buffer.pending, buffer.pending_bytes) + _load_of(taken)
        if load < self._load:
            self.read_at = now
            self._consumed += self._load - load
            gain = max(MIN_GAIN, TARGET_FILL / max(buffer.fill_ratio, PACED_FILL))
            self._earned += gain * (self._load - load)
            self._claimed = max(self._claimed, self._earned - MAX_CREDIT)
        self._load = load
        if buffer.fill_ratio < PACED_FILL:
            self._is_left_behind = False
        if self.waiting_calls:
            self._waited_at = now
        if self.is_paced(now):
            self._expire(now)
        else:
            self._arrivals.clear()
            self._claimed = min(self._claimed, self._earned)

    def _expire(self, now: float) -> None:
        low, high = LONG_HOLD_FILLS
        share = min(1.0, (self.buffer.fill_ratio - low) / (high - low))
        max_hold_s = MAX_HOLD_FRACTION * self._max_lag_s
        hold_s = min(max_hold_s, MIN_HOLD_S + max(0.0, share) * (max_hold_s - MIN_HOLD_S))
        for stream, arrivals in list(self._arrivals.items()):
            while arrivals and arrivals[0].arrived_at <= now - hold_s:
                # Forgive its cost, or later messages would have to pay for it.
                self._earned = max(self._earned, arrivals.popleft().paid_at or 0.0)
            if not arrivals:
                del self._arrivals[stream]

    def on_added(self, items: Sequence[object], now: float) -> None:
        """Record items that have just entered the buffer."""
        messages = _messages_in(items)
        self._load += _load_of(messages) + len(items) - len(messages)
        self.update(now)
        for stream, group in groupby(messages, attrgetter("origin", "epoch")):
            run = list(group)
            self.on_arrival(stream, run[0].seq, _last_seq(run[-1]), _load_of(run), now)

    def on_arrival(self, stream: Stream, first: int, last: int, load: float, now: float) -> None:
        """Record messages that the reader will have to read."""
        if not self.is_paced(now):
            return
        arrivals = self._arrivals.setdefault(stream, deque())
        newest = arrivals[-1] if arrivals else None
        if (
            newest is not None
            and newest.paid_at is None
            and newest.load < MERGED_LOAD
            and now - newest.arrived_at < MERGED_S
            and 0 < first - newest.last <= MAX_BUNDLE_MESSAGES
        ):
            newest.last = last
            newest.load += load
        else:
            arrivals.append(_Arrival(first, last, load, now))

    def admits(self, stream: Stream, first: int, last: int) -> bool:
        """Return whether these messages are paid for. Publishers are served as they first ask."""
        is_paid = True
        for arrival in self._arrivals.get(stream, ()):
            if arrival.first <= last and first <= arrival.last:
                if arrival.paid_at is None:
                    self._claimed += arrival.load
                    arrival.paid_at = self._claimed
                is_paid = is_paid and arrival.paid_at <= self._earned
        return is_paid
