"""Records what a node delivers just after it starts, for subscriptions that open a little later.

A restarted node catches up at once, but its clients need a moment to resubscribe. Replaying the log
gives them what a subscriber that was registered before the start has received.
"""

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence

import attrs

from plumtree_quic import structs
from plumtree_quic.api.message import Message
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.store.contract import StoredBundle

# A running client reconnects within half a second. This leaves time for one that was busy.
REPLAY_PERIOD_S = 60.0
MAX_LOG_BYTES = 64 << 20
# A subscription that returns later than this after the start raises no alarm.
ALARM_PERIOD_S = 3_600.0
# Beyond this, a missed message counts for every subscription.
MAX_MISSED_TOPICS = 1_024
# The approximate memory of the objects, without their content.
_ENTRY_OVERHEAD_BYTES = 1_000
_MESSAGE_OVERHEAD_BYTES = 300

Replay = Callable[[AnySubscription], None]
"""Repeats one delivery for another subscription."""
StartPosition = tuple[MemberKey, int, int | None]
"""See `Streams.start_positions`."""


@structs.frozen
class _Entry:
    is_own: bool
    messages: Sequence[Message]
    size: int
    replay: Replay


@attrs.define(eq=False, repr=False)
class StartupLog:
    """The first deliveries of one running node. It records nothing until `open` is called.

    Attributes:
        is_open: whether deliveries must be passed to `add`.
        counts_misses: whether deliveries that are not recorded must be passed to `add_missed`.
        start_positions: where a FIFO subscription would have started when the log was opened.
    """

    _local_id: NodeId
    _max_message_bytes: int
    _started_at: float
    is_open: bool = False
    counts_misses: bool = False
    start_positions: Sequence[StartPosition] = ()
    _entries: deque[_Entry] = attrs.field(factory=deque)
    _size: int = 0
    # The messages that cannot be replayed, by topic. The key is None if their topic is unknown.
    _missed: Counter[str | None] = attrs.field(factory=Counter)

    def open(self, start_positions: Sequence[StartPosition], missed_count: int) -> None:
        """Start recording. `missed_count` messages came too early."""
        self.is_open = True
        self.counts_misses = True
        self.start_positions = start_positions
        self.add_missed((), missed_count)

    def add(self, stored: StoredBundle, messages: Sequence[Message], replay: Replay) -> None:
        """Record the delivery of a bundle's `messages`, evicting the oldest if the log is full."""
        bundle = stored.bundle
        # The entry keeps the bundle alive as well as its decoded messages.
        size = _ENTRY_OVERHEAD_BYTES + bundle.body_bytes + _MESSAGE_OVERHEAD_BYTES * len(messages)
        size += min(bundle.chunk_bytes, self._max_message_bytes) or bundle.body_bytes
        self._entries.append(_Entry(stored.origin == self._local_id, messages, size, replay))
        self._size += size
        while self._size > max(MAX_LOG_BYTES, 2 * self._max_message_bytes):
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        entry = self._entries.popleft()
        self._size -= entry.size
        for topic, count in Counter([message.topic for message in entry.messages]).items():
            self.add_missed((topic,), count)

    def add_missed(self, topics: Sequence[str], count: int) -> None:
        """Count messages that cannot be replayed. `topics` is empty if they are unknown."""
        missed = self._missed
        for topic in topics or (None,):
            key = topic if topic in missed or len(missed) < MAX_MISSED_TOPICS else None
            # Only a bundle's body says how its messages are divided among several topics.
            missed[key] += math.ceil(count / (len(topics) or 1))

    def totals(self) -> tuple[int, int]:
        """Return upper bounds on the messages and bytes that `replay` delivers."""
        return sum(len(entry.messages) for entry in self._entries), self._size

    def missed_by(self, subscription: AnySubscription) -> int:
        """Return about how many messages a subscription lacks even after `replay`."""
        missed = self._missed.items()
        return sum(count for topic, count in missed if topic is None or subscription.matches(topic))

    def replay(self, subscription: AnySubscription) -> None:
        """Repeat the recorded deliveries for a new subscription, in their order of arrival."""
        for entry in self._entries:
            if subscription.own or not entry.is_own:
                entry.replay(subscription)

    def expire(self) -> None:
        """Free what is no longer needed. Call this periodically."""
        age_s = time.monotonic() - self._started_at
        if age_s >= REPLAY_PERIOD_S:
            self.is_open = False
            while self._entries:
                self._evict_oldest()
        if age_s >= ALARM_PERIOD_S:
            self.close()

    def close(self) -> None:
        """Stop recording and counting, because no subscription is expected to resume."""
        self.is_open = False
        self.counts_misses = False
        self._entries.clear()
        self._size = 0
        self._missed.clear()
