"""The application's part of the live page: topic rates, handler latency and subscriber backlogs.

Any member can invent topics, so the number of names is bounded. Each sample interval counts up to
MAX_COUNTED_TOPICS names and adds the rest to a single "other" entry, whose key is None. A name
expires with the last interval that contains it.
"""

import heapq
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

import attrs

from plumtree_quic.node import Node
from plumtree_quic.node.node import (
    group_stats_of,
    handler_stats_of,
    map_stats_of,
    policy_of,
    subscriber_stats_of,
)
from plumtree_quic.observe.application import HandlerStats
from plumtree_quic.observe.histogram import Histogram, quantile_bound

MAX_ROWS = 50  # of topics, and of subscribers
MAX_COUNTED_TOPICS = 2 * MAX_ROWS
MAX_PATTERNS = 3  # per subscriber
MAX_NAME_CHARACTERS = 255
# With a sample every two seconds, rates cover ten seconds, and everything else covers a minute.
RATE_INTERVALS = 5
MAX_INTERVALS = 30


@attrs.frozen
class _Interval:
    started_at: float
    handlers: Mapping[str, HandlerStats]  # as of `started_at`
    topics: dict[str | None, list[int]]  # [received, published]


class ApplicationRecorder:
    """Records the last minute of a node's topic and handler activity. Times are monotonic."""

    def __init__(self, node: Node, now: float) -> None:
        self._node = node
        self._intervals = deque([_Interval(now, handler_stats_of(node), {})], maxlen=MAX_INTERVALS)

    def count_topics(self, counts: Mapping[str, int], is_own: bool) -> None:
        """Add one bundle's message counts. `is_own` means that this node published it."""
        topics = self._intervals[-1].topics
        for topic, count in counts.items():
            if topic in topics:
                topics[topic][is_own] += count
            else:
                key = topic if len(topics) < MAX_COUNTED_TOPICS else None
                topics.setdefault(key, [0, 0])[is_own] += count

    def sample(self, now: float) -> None:
        """Start a new interval."""
        # Reserve entries for the busiest topics, so that a flood of new names cannot displace them.
        topics = {topic: [0, 0] for topic in self._busiest_topics()}
        self._intervals.append(_Interval(now, handler_stats_of(self._node), topics))

    def view(self, now: float) -> dict[str, Any]:
        """Return the rows of the panels, as JSON-serializable data."""
        recent = list(self._intervals)[-RATE_INTERVALS - 1 :]  # the last one is incomplete
        elapsed_s = max(now - recent[0].started_at, 1.0)
        subscribers = subscriber_stats_of(self._node)
        return {
            "topics": self._topic_rows(recent, elapsed_s),
            "handlers": self._handler_rows(recent[0], elapsed_s),
            "subscribers": [
                {
                    **attrs.asdict(each, recurse=False),
                    "function": each.function[-MAX_NAME_CHARACTERS:],
                    "patterns": each.patterns[:MAX_PATTERNS],
                    "pattern_count": len(each.patterns),
                }
                for each in heapq.nlargest(
                    MAX_ROWS, subscribers, key=lambda each: each.backlog + each.unread_in_store
                )
            ],
            "subscriber_count": len(subscribers),
            "groups": [attrs.asdict(group) for group in group_stats_of(self._node)],
            "maps": [attrs.asdict(each) for each in map_stats_of(self._node)],
        }

    def _busiest_topics(self) -> list[str | None]:
        """Return up to MAX_ROWS active topics, busiest first, then None if there are others."""
        totals: Counter[str | None] = Counter()
        for interval in self._intervals:
            for topic, (received, published) in interval.topics.items():
                totals[topic] += received + published
        totals = +totals  # removes the entries that were reserved but not used
        has_others = totals.pop(None, 0) > 0 or len(totals) > MAX_ROWS
        busiest = [topic for topic, _ in totals.most_common(MAX_ROWS)]
        return [*busiest, None] if has_others else busiest

    def _topic_rows(self, recent: list[_Interval], elapsed_s: float) -> list[dict[str, Any]]:
        sums = {topic: [0, 0] for topic in self._busiest_topics()}
        for interval in recent:
            for topic, (received, published) in interval.topics.items():
                if received or published:
                    row = sums[topic if topic in sums else None]
                    row[0] += received
                    row[1] += published
        policy = policy_of(self._node)
        return [
            {
                "topic": topic,
                "private": topic is not None and policy.is_private_topic(topic),
                "readable": topic is None or policy.may_read(self._node.id, topic),
                "received_per_s": round(received / elapsed_s, 2),
                "published_per_s": round(published / elapsed_s, 2),
            }
            for topic, (received, published) in sums.items()
        ]

    def _handler_rows(self, rate_start: _Interval, elapsed_s: float) -> list[dict[str, Any]]:
        # The wire format limits the total length of handler names, and thus the number of rows.
        rows, unused = [], HandlerStats()
        for name, stats in handler_stats_of(self._node).items():
            oldest = self._intervals[0].handlers.get(name, unused)
            pairs = zip(stats.latency.counts, oldest.latency.counts, strict=True)
            latency = Histogram(stats.latency.bounds, [after - before for after, before in pairs])
            recent_calls = stats.latency.count - rate_start.handlers.get(name, unused).latency.count
            rows.append(
                {
                    "name": name,
                    "calls": latency.count,
                    "calls_per_s": round(recent_calls / elapsed_s, 2),
                    "p50_ms": percentile_ms(0.5, latency.cumulative()),
                    "p99_ms": percentile_ms(0.99, latency.cumulative()),
                    "errors": stats.errors - oldest.errors,
                    "unanswered": stats.unanswered - oldest.unanswered,
                    "queued": stats.queued,
                }
            )
        return rows


def percentile_ms(quantile: float, cumulative: list[tuple[float, int]]) -> float | None:
    """Return an upper bound for a latency quantile, or None if there is no such bound."""
    upper_bound_s = quantile_bound(quantile, cumulative)
    return None if upper_bound_s is None else upper_bound_s * 1000
