"""The application's part of the live page: topic rates, calls, failures and backlogs.

Any member can invent topics, so the number of names is bounded. Each sample interval counts up to
MAX_COUNTED_TOPICS names and adds the rest to a single "other" entry, whose key is None. A name
expires with the last interval that contains it.
"""

import heapq
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

import attrs

from plumtree_quic import structs
from plumtree_quic.node import Node
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.observe.calls import CallStats
from plumtree_quic.observe.histogram import Histogram, quantile_bound

MAX_ROWS = 50  # in each of the tables of topics and subscribers
MAX_COUNTED_TOPICS = 2 * MAX_ROWS
MAX_PATTERNS = 3  # per subscriber
MAX_NAME_CHARACTERS = 255
# With a sample every two seconds, rates cover ten seconds, and everything else covers a minute.
RATE_INTERVALS = 5
MAX_INTERVALS = 30

# Keyed by a kind, and a handler's name or a subscriber's index.
_Calls = Mapping[tuple[str, str | int], CallStats]


@structs.frozen
class _Interval:
    started_at: float
    calls: _Calls  # as of `started_at`
    topics: dict[str | None, list[int]]  # [received, published]


class ApplicationRecorder:
    """Records the last minute of a node's topics and calls. Times are monotonic."""

    def __init__(self, node: Node, now: float) -> None:
        self._node = node
        self._intervals = deque([_Interval(now, _calls_of(node), {})], maxlen=MAX_INTERVALS)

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
        self._intervals.append(_Interval(now, _calls_of(self._node), topics))

    def view(self, now: float) -> dict[str, Any]:
        """Return the rows of the panels, as JSON-serializable data."""
        recent = list(self._intervals)[-RATE_INTERVALS - 1 :]  # the last one is incomplete
        elapsed_s = max(now - recent[0].started_at, 1.0)
        subscribers, groups = self._subscriber_rows(now)
        status = ApplicationStatus(self._node)
        return {
            "topics": self._topic_rows(recent, elapsed_s),
            "handlers": self._handler_rows(now),
            "requests": [
                {"name": name, **self._call_row(("request", name), stats, now)}
                for name, stats in status.requests().items()
            ],
            "confirmations": [
                {
                    "name": each.name,
                    "confirmed": each.confirmed,
                    "unconfirmed": each.unconfirmed,
                    "not_sent": each.not_sent,
                    "is_failing": each.is_failing,
                    **self._call_row(("kept_by", each.name), each.calls, now),
                }
                for each in status.confirmations()
            ],
            "subscribers": heapq.nlargest(MAX_ROWS, subscribers, key=_urgency),
            "subscriber_count": len(subscribers),
            "client_dead_letters": status.clients().dead_letters,
            "groups": [
                attrs.asdict(group) | {"subscriber": groups.get(group.name)}
                for group in status.groups()
            ],
            "kept_groups": [
                attrs.asdict(group) | {"keepers_text": group.describe_keepers()}
                for group in status.kept_groups()
            ],
            "maps": [attrs.asdict(each) for each in status.maps()],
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
        policy = ApplicationStatus(self._node).policy()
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

    def _handler_rows(self, now: float) -> list[dict[str, Any]]:
        # The wire format limits the total length of handler names, and thus the number of rows.
        rows = []
        for name, stats in ApplicationStatus(self._node).handlers().items():
            row = self._call_row(("handler", name), stats, now)
            row["errors"] = row["failed"].get("error", 0)
            row["unanswered"] = row["failed"].get("unanswered", 0)
            rows.append({"name": name, **row, "queued": stats.backlog})
        return rows

    def _subscriber_rows(self, now: float) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        """Return the rows of the subscribers without a group, and those of the others by group."""
        rows = []
        by_group = {}
        status = ApplicationStatus(self._node)
        callbacks = status.subscriber_calls()
        for each in status.subscribers():
            row = attrs.asdict(each, recurse=False)
            row["function"] = each.function[-MAX_NAME_CHARACTERS:]
            row["patterns"] = each.patterns[:MAX_PATTERNS]
            row["pattern_count"] = len(each.patterns)
            group = ""
            if each.index is not None:
                (_, group), stats = callbacks[each.index]
                row |= self._call_row(("subscriber", each.index), stats, now)
            if group:
                by_group[group] = row
            else:
                rows.append(row)
        return rows, by_group

    def _call_row(self, key: tuple[str, str | int], stats: CallStats, now: float) -> dict[str, Any]:
        """Return the calls of the last minute. Retries and dead letters are since startup."""
        unused = CallStats.zero(stats.failed)
        oldest = self._intervals[0].calls.get(key, unused)
        pairs = zip(stats.latency.counts, oldest.latency.counts, strict=True)
        latency = Histogram(stats.latency.bounds, [after - before for after, before in pairs])
        rate_start = list(self._intervals)[-RATE_INTERVALS - 1 :][0]
        recent_calls = stats.latency.count - rate_start.calls.get(key, unused).latency.count
        failed = Counter(stats.failed) - Counter(oldest.failed)
        return {
            "calls": latency.count,
            "calls_per_s": round(recent_calls / max(now - rate_start.started_at, 1.0), 2),
            "p50_ms": percentile_ms(0.5, latency.cumulative()),
            "p99_ms": percentile_ms(0.99, latency.cumulative()),
            "failed": dict(failed),
            "last_error": stats.last_error if failed or stats.dead_letters else "",
            "retries": stats.retries,
            "dead_letters": stats.dead_letters,
        }


def _calls_of(node: Node) -> _Calls:
    status = ApplicationStatus(node)
    subscribers = enumerate(status.subscriber_calls())
    return {
        **{("handler", name): stats for name, stats in status.handlers().items()},
        **{("request", name): stats for name, stats in status.requests().items()},
        **{("kept_by", each.name): each.calls for each in status.confirmations()},
        **{("subscriber", index): stats for index, (_, stats) in subscribers},
    }


def _urgency(row: dict[str, Any]) -> tuple[bool, int]:
    return bool(row.get("last_error")), row["backlog"] + row["unread_in_store"]


def failure_counts(node: Node) -> Counter[str]:
    """Count the node's failed calls and dead letters since startup."""
    counts = Counter(dead_letters=ApplicationStatus(node).clients().dead_letters)
    for stats in _calls_of(node).values():
        counts["calls"] += sum(stats.failed.values()) - stats.failed.get("canceled", 0)
        counts["dead_letters"] += stats.dead_letters
    return counts


def percentile_ms(quantile: float, cumulative: list[tuple[float, int]]) -> float | None:
    """Return an upper bound for a latency quantile, or None if there is no such bound."""
    upper_bound_s = quantile_bound(quantile, cumulative)
    return None if upper_bound_s is None else upper_bound_s * 1000
