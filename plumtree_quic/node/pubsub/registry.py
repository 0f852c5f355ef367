"""Keeps track of the open subscriptions of one node, without keeping them alive.

The node holds weak references only. When the application drops its last reference to a
subscription, Python collects it, and the node closes it and forgets it.
"""

import asyncio
import contextlib
import weakref
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from itertools import chain

import attrs

from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config.patterns import (
    GUEST_SEGMENTS_MAX,
    NODE_SEGMENTS_MAX,
    PatternTree,
    count_segments,
)
from plumtree_quic.errors import ConfigError
from plumtree_quic.node.pubsub.catchup import CatchUp
from plumtree_quic.node.pubsub.subscription import OrderedSubscription, Reader, Subscription


@attrs.define(eq=False)
class _Entry:
    """One open subscription.

    waiters: the tasks that wait in its `async for`, each of which refers to the subscription. So a
    task that waits for a message keeps its subscription alive, even when the application holds no
    reference to the task.
    """

    reader: weakref.ref[Reader]
    waiters: Waiters
    uid: int | None
    catching: CatchUp | None = None


def told_topics(topic: str | tuple[str, ...] | None) -> str:
    """Name the topics of a subscription in a log line."""
    if topic is None:
        return "all topics"
    if isinstance(topic, str):
        return f"topic {str(topic)!r}"
    more = f" and {len(topic) - 5} more" if len(topic) > 5 else ""
    return f"topics {', '.join(repr(str(each)) for each in topic[:5])}{more}"


class Readers:
    """The open subscriptions of a node.

    Args:
        loop: the node's event loop.

    Attributes:
        catching: the feeders of the subscriptions that read from the store.
        handed_to: for each reader's name, the arrival number behind the last message that it got
            since the node started.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # By id(): Python may clear the weak reference before a collected reader is closed.
        self._entries: dict[int, _Entry] = {}
        # What is looked at for each bundle. Ordered subscriptions need all bundles of an origin.
        self._by_topic: PatternTree[_Entry] = PatternTree()
        self._ordered: dict[_Entry, None] = {}
        # The segments of all patterns, by local user. None is the owner.
        self._segments: Counter[int | None] = Counter()
        # Collected readers that are still to be closed, on the event loop's thread.
        self._unheld: deque[Reader] = deque()
        self.catching: list[CatchUp] = []
        self.handed_to: dict[str, int] = {}
        # Counters of the subscriptions that have ended.
        self._dropped = self._overflows = self._gaps = self._late = 0

    def __iter__(self) -> Iterator[Reader]:
        """Iterate over the open subscriptions. Any thread may do so."""
        found = [entry.reader() for entry in list(self._entries.values())]
        return iter([each for each in found if each is not None])

    def add(self, reader: Reader, uid: int | None = None) -> None:
        """Begin to deliver messages to this subscription. Raises ConfigError at the limit.

        uid: that of another local user, who has a limit of their own.
        """
        segments = count_segments(reader.patterns)
        limit, whose = (NODE_SEGMENTS_MAX, "node") if uid is None else (GUEST_SEGMENTS_MAX, "user")
        if self._segments[uid] + segments > limit:
            raise ConfigError(
                f"too many topics and patterns: the limit is {limit:,} segments in all "
                f"subscriptions of a {whose}; close some, or use wildcards"
            )
        self._segments[uid] += segments
        waiters = reader.attach(self._end_soon)
        entry = self._entries[id(reader)] = _Entry(weakref.ref(reader), waiters, uid)
        if isinstance(reader, OrderedSubscription):
            self._ordered[entry] = None
        else:
            for pattern in reader.patterns:
                self._by_topic.add(pattern, entry)

    def feed(self, reader: Reader, catching: CatchUp) -> None:
        """Let this subscription read from the store whenever it is behind."""
        self._entries[id(reader)].catching = catching
        self.catching = [*self.catching, catching]

    def end(self, reader: object) -> None:
        """Forget a subscription that has ended, and keep its counters."""
        entry = self._entries.pop(id(reader), None)
        if entry is None:
            return
        if isinstance(reader, Reader):
            self._segments[entry.uid] -= count_segments(reader.patterns)
            self._dropped += reader.dropped
            self._overflows += reader.overflowed
        if isinstance(reader, OrderedSubscription):
            self._gaps += reader.gaps
            self._late += reader.late
            del self._ordered[entry]
        elif isinstance(reader, Reader):
            for pattern in reader.patterns:
                self._by_topic.remove(pattern, entry)
        catching = entry.catching
        if catching is not None:
            self.catching = [each for each in self.catching if each is not catching]
            if catching.name:
                before = self.handed_to.get(catching.name, 1)
                self.handed_to[catching.name] = max(before, catching.next_at)

    def _end_soon(self, reader: object) -> None:
        """Close a collected subscription. Any thread may collect garbage, so the event loop's
        thread does the work.
        """
        if isinstance(reader, Reader):
            self._unheld.append(reader)
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._close_unheld)

    def _close_unheld(self) -> None:
        while self._unheld:
            self._unheld.popleft().close()

    def feeding(self, reader: Reader) -> CatchUp | None:
        """Return the feeder of a subscription that reads from the store, or None."""
        entry = self._entries.get(id(reader))
        return entry.catching if entry is not None else None

    def has_name(self, name: str) -> bool:
        """Whether an open subscription acknowledges messages under this name."""
        self._close_unheld()
        return any(each.name == name for each in self.catching)

    def live(self, topics: Sequence[str], is_own: bool) -> list[Reader]:
        """Return the subscriptions that get a bundle as it arrives, and not from the store.

        topics: those of the bundle. is_own: the bundle is this node's own, so only subscriptions
        with own=True get it.
        """
        found = self._by_topic.find(topics[0])
        if len(topics) > 1:
            found = tuple(dict.fromkeys(chain.from_iterable(map(self._by_topic.find, topics))))
        readers = [entry.reader() for entry in (*found, *self._ordered)]
        return [
            each
            for each in readers
            if each is not None and (each.own or not is_own) and not each.is_fed
        ]

    def miss(self) -> None:
        """Let the subscriptions with `on_gap` call it at this place."""
        for each in self:
            if isinstance(each, Subscription):
                each.miss()

    def ordered(self) -> list[OrderedSubscription]:
        """Return the subscriptions with order="fifo"."""
        readers = [entry.reader() for entry in list(self._ordered)]
        return [each for each in readers if isinstance(each, OrderedSubscription)]

    def unread(self, since: float) -> tuple[tuple[str, float], ...]:
        """Return each subscription whose oldest message has waited since before `since` (monotonic
        seconds): what it reads, and how near it is to its limit, 0 to 1.
        """
        found = []
        for each in self:
            feeding = self.feeding(each)
            share = each.unread(since) if feeding is None else feeding.nears_loss(since)
            if share:
                found.append((told_topics(each.topic), share))
        return tuple(found)

    def stats(self) -> dict[str, int]:
        """Return counters over all subscriptions since the start."""
        ordered = self.ordered()
        return {
            "subscription_dropped": self._dropped + sum(each.dropped for each in self),
            "subscription_overflows": self._overflows,
            "order_held": sum(each.held for each in ordered),
            "order_gaps": self._gaps + sum(each.gaps for each in ordered),
            "order_late": self._late + sum(each.late for each in ordered),
        }
