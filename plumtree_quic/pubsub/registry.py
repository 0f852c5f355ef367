"""The registry of a node's open subscriptions.

The registry holds only weak references. A subscription that the application no longer references is
garbage collected, then closed and removed.
"""

import asyncio
import contextlib
import weakref
from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain

from plumtree_quic import structs
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config.patterns import (
    MAX_GUEST_SEGMENTS,
    MAX_NODE_SEGMENTS,
    PatternTree,
    count_segments,
)
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.observe.application import SubscriberStats
from plumtree_quic.pubsub.catchup import CatchUp
from plumtree_quic.pubsub.runs import Run
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    OrderedSubscription,
    Subscription,
    count_reordered,
    is_next,
)
from plumtree_quic.store.names import split_key


@structs.define(eq=False)
class _Entry:
    """One open subscription.

    `waiters` references the tasks blocked in the subscription's `async for`, which in turn
    reference the subscription. A waiting task therefore keeps its subscription alive even if the
    application holds no reference to the task.
    """

    subscription_ref: weakref.ref[AnySubscription]
    waiters: Waiters
    uid: int | None
    is_client: bool
    catch_up: CatchUp | None = None


def _live(entries: Iterable[_Entry], is_own: bool) -> list[AnySubscription]:
    subscriptions = []
    for entry in entries:
        subscription = entry.subscription_ref() if entry.catch_up is None else None
        if subscription is not None and (subscription.own or not is_own):
            subscriptions.append(subscription)
    return subscriptions


def _ordered(subscriptions: Iterable[AnySubscription]) -> list[OrderedSubscription]:
    return [each for each in subscriptions if isinstance(each, OrderedSubscription)]


def describe_topics(topic: str | tuple[str, ...] | None) -> str:
    """Describe a subscription's topics for a log message."""
    if topic is None:
        return "all topics"
    if isinstance(topic, str):
        return f"topic {str(topic)!r}"
    suffix = f" and {len(topic) - 5} more" if len(topic) > 5 else ""
    return f"topics {', '.join(repr(str(name)) for name in topic[:5])}{suffix}"


class SubscriptionRegistry:
    """A node's open subscriptions, indexed by topic.

    Attributes:
        catch_ups: the `CatchUp` (store reader) of each subscription that reads from the store.
        delivered_offsets: for each durable subscription name, the store offset that follows the
            last message delivered to that subscription since startup.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # Keyed by id(), because the weak reference may be cleared before the entry is removed.
        self._entries: dict[int, _Entry] = {}
        self._by_topic: PatternTree[_Entry] = PatternTree()
        # These must learn of every sequence number, whatever the topic. See runs.py.
        self._ordered: dict[_Entry, None] = {}
        self._runs: dict[MemberKey, Run] = {}
        # The number of dot-separated pattern segments in use, by uid (None for the node's owner).
        self._segments_by_uid: Counter[int | None] = Counter()
        # The patterns of all subscriptions since startup, except those of queue groups.
        self._subscribed: PatternTree[bool] = PatternTree()
        self._subscribed_segments = 0
        # Garbage-collected subscriptions waiting to be closed on the event loop's thread.
        self._collected: deque[AnySubscription] = deque()
        self.catch_ups: list[CatchUp] = []
        self.delivered_offsets: dict[str, int] = {}
        # Totals from closed subscriptions, and from the buffers of clients.
        self._dropped = 0
        self._overflows = 0
        self._gaps = 0
        self._late = 0

    def __iter__(self) -> Iterator[AnySubscription]:
        """Iterate over the open subscriptions. Thread-safe."""
        subscriptions = [entry.subscription_ref() for entry in list(self._entries.values())]
        return iter([subscription for subscription in subscriptions if subscription is not None])

    def add(
        self, subscription: AnySubscription, uid: int | None = None, *, is_client: bool = False
    ) -> None:
        """Register a subscription. Raises ConfigError if it exceeds the limit on patterns.

        `uid` identifies a Unix user other than the node's owner; each has a separate limit.
        """
        segment_count = count_segments(subscription.patterns)
        limit, scope = (MAX_NODE_SEGMENTS, "node") if uid is None else (MAX_GUEST_SEGMENTS, "user")
        if self._segments_by_uid[uid] + segment_count > limit:
            raise ConfigError(
                f"too many topics and patterns: the limit is {limit:,} segments across all "
                f"subscriptions of a {scope}; close some, or use wildcards"
            )
        self._segments_by_uid[uid] += segment_count
        waiters = subscription.attach(self._on_collected)
        entry = _Entry(weakref.ref(subscription), waiters, uid, is_client)
        self._entries[id(subscription)] = entry
        if isinstance(subscription, OrderedSubscription):
            self.end_runs()
            self._ordered[entry] = None
        for pattern in subscription.patterns:
            self._by_topic.add(pattern, entry)

    def remember(self, patterns: Sequence[str]) -> None:
        """Record patterns for `has_subscribed`. If there are too many, all topics count."""
        self._subscribed_segments += count_segments(patterns)
        for pattern in patterns if self._subscribed_segments <= MAX_NODE_SEGMENTS else ("**",):
            self._subscribed.add(pattern, True)

    def has_subscribed(self, topics: Sequence[str]) -> bool:
        """Whether a subscription has wanted one of these topics, or any topic if there are none.

        Closed subscriptions count, because a loss can be detected minutes after it has happened.
        """
        return any(map(self._subscribed.find, topics)) if topics else self._subscribed_segments > 0

    def attach_catch_up(self, subscription: AnySubscription, catch_up: CatchUp) -> None:
        """Mark a subscription as store-backed: `catch_up` feeds it from the store."""
        self._entries[id(subscription)].catch_up = catch_up
        self.catch_ups = [*self.catch_ups, catch_up]

    def remove(self, subscription: object) -> None:
        """Remove a closed subscription, keeping its counters."""
        entry = self._entries.pop(id(subscription), None)
        if entry is None:
            return
        if isinstance(subscription, AnySubscription):
            self._segments_by_uid[entry.uid] -= count_segments(subscription.patterns)
            self._dropped += subscription.dropped
            self._overflows += subscription.overflowed
            for pattern in subscription.patterns:
                self._by_topic.remove(pattern, entry)
        if isinstance(subscription, OrderedSubscription):
            self._gaps += subscription.gaps
            self._late += subscription.late
            del self._ordered[entry]
        catch_up = entry.catch_up
        if catch_up is not None:
            self.catch_ups = [other for other in self.catch_ups if other is not catch_up]
            if catch_up.name:
                old_offset = self.delivered_offsets.get(catch_up.name, 1)
                self.delivered_offsets[catch_up.name] = max(old_offset, catch_up.next_offset)

    def _on_collected(self, subscription: object) -> None:
        """Close a garbage-collected subscription on the event loop. Called from any thread."""
        if isinstance(subscription, AnySubscription):
            self._collected.append(subscription)
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._close_collected)

    def _close_collected(self) -> None:
        while self._collected:
            self._collected.popleft().close()

    def catch_up_for(self, subscription: AnySubscription) -> CatchUp | None:
        """Return a subscription's `CatchUp`, or None if it is not store-backed."""
        entry = self._entries.get(id(subscription))
        return entry.catch_up if entry is not None else None

    def is_durable_open(self, name: str) -> bool:
        """Return whether a durable subscription with this name is open."""
        self._close_collected()
        return any(catch_up.name == name for catch_up in self.catch_ups)

    def match_live(self, topics: Sequence[str], is_own: bool) -> list[AnySubscription]:
        """Return the live (not store-backed) subscriptions that receive a bundle with `topics`.

        These include every ordered subscription, whatever its topics. If this node published the
        bundle, only subscriptions with own=True receive it.
        """
        self.end_runs()
        return _live(self._find(topics) | self._ordered, is_own)

    def route(self, bundle: Bundle, is_own: bool, now: float) -> list[AnySubscription]:
        """Like `match_live`, but omit the ordered subscriptions that can skip the bundle later.

        The caller must deliver the bundle to the others at once, or else call `end_runs`.
        """
        entries = self._find(bundle.topics)
        if not self._ordered:
            return _live(entries, is_own)
        run = self._runs.get(bundle.origin)
        if run is None or not run.is_continued_by(bundle):
            self._end_run(bundle.origin)
            if not all(is_next(each, bundle) for each in _ordered(_live(self._ordered, is_own))):
                return _live(entries | self._ordered, is_own)
            run = self._runs[bundle.origin] = Run(bundle, is_own=is_own)
        subscriptions = _live(entries, is_own)
        run.extend(bundle, _ordered(subscriptions), now)
        return subscriptions

    def _find(self, topics: Sequence[str]) -> dict[_Entry, None]:
        return dict.fromkeys(chain.from_iterable(map(self._by_topic.find, topics)))

    def skip_other_topics(self, subscription: OrderedSubscription) -> None:
        """Tell a subscription of the bundles that `route` has kept from it."""
        entry = self._entries.get(id(subscription))
        if entry is not None and entry.catch_up is None:
            for run in self._runs.values():
                if subscription.own or not run.is_own:
                    run.update(subscription)

    def end_runs(self) -> None:
        """Tell all subscriptions of the bundles that `route` has kept from them."""
        for origin in list(self._runs):
            self._end_run(origin)

    def _end_run(self, origin: MemberKey) -> None:
        if (run := self._runs.pop(origin, None)) is not None:
            for subscription in _ordered(_live(self._ordered, run.is_own)):
                run.update(subscription)

    def remove_origin(self, origin: MemberKey) -> None:
        """Make the ordered subscriptions forget a departed publisher."""
        self._end_run(origin)
        for subscription in self.ordered():
            subscription.remove_origin(origin)

    def signal_gap(self, topic: str | None = None) -> None:
        """Signal a gap to the subscriptions with an `on_gap` callback: all, or those to `topic`."""
        for subscription in self:
            if isinstance(subscription, Subscription) and (
                topic is None or subscription.matches(topic)
            ):
                subscription.signal_gap()

    def count_gaps(self, count: int) -> None:
        """Count gaps of subscriptions that have already closed."""
        self._gaps += count

    def count_client_losses(self, *, dropped: int, overflows: int) -> None:
        """Count what a client has lost because its own buffers were full."""
        self._dropped += dropped
        self._overflows += overflows

    def ordered(self) -> list[OrderedSubscription]:
        """Return the subscriptions with order="fifo"."""
        subscriptions = [entry.subscription_ref() for entry in list(self._ordered)]
        return [item for item in subscriptions if isinstance(item, OrderedSubscription)]

    def is_any_holding_back(self) -> bool:
        """Return whether an ordered subscription is waiting for a missing message."""
        return bool(self._ordered) and any(each.is_waiting for each in self.ordered())

    def count_reordered(self) -> int:
        """Return the number of messages that subscriptions with the default order hold back."""
        return sum(map(count_reordered, self))

    def lagging(self, cutoff: float) -> tuple[tuple[str, float], ...]:
        """Return each lagging subscription's topics and its risk of losing messages (0 to 1).

        A subscription lags if its oldest unread message arrived before monotonic time `cutoff`.
        """
        lagging = []
        for subscription in self:
            catch_up = self.catch_up_for(subscription)
            risk = (
                subscription.loss_risk(cutoff) if catch_up is None else catch_up.loss_risk(cutoff)
            )
            if risk:
                lagging.append((describe_topics(subscription.topic), risk))
        return tuple(lagging)

    def unacked(self) -> tuple[tuple[str, float], ...]:
        """Return each durable subscription's name, and its `Unacked.risk`."""
        at_risk = (each for each in self.catch_ups if each.unacked.risk)
        return tuple((split_key(each.name)[1], each.unacked.risk) for each in at_risk)

    def subscriber_stats(
        self,
        callbacks: Mapping[AnySubscription, tuple[str, int, int]],
        hidden: Container[object],
        live_offset: int,
    ) -> list[SubscriberStats]:
        """Describe the subscriptions. `callbacks` has subscribers' (function, backlog, index)."""
        result = []
        # A callback keeps working through its backlog after its subscription has overflowed.
        for subscription in dict.fromkeys([*callbacks, *self]):
            if subscription in hidden:
                continue
            entry = self._entries.get(id(subscription))
            catch_up = self.catch_up_for(subscription)
            function, backlog, index = callbacks.get(subscription, ("", subscription.pending, None))
            held = subscription.held if isinstance(subscription, OrderedSubscription) else 0
            held += count_reordered(subscription)
            result.append(
                SubscriberStats(
                    kind="callback"
                    if function
                    else "client"
                    if entry and entry.is_client
                    else "iterator",
                    function=function,
                    durable_name=split_key(catch_up.name)[1] if catch_up else "",
                    patterns=subscription.patterns,
                    backlog=backlog + held,
                    unread_in_store=max(0, live_offset - catch_up.next_offset) if catch_up else 0,
                    dropped=subscription.dropped,
                    index=index,
                )
            )
        return result

    def stats(self) -> dict[str, int]:
        """Return cumulative counters for all subscriptions."""
        ordered = self.ordered()
        dropped = sum(subscription.dropped for subscription in self)
        return {
            "subscription_dropped": self._dropped + dropped,
            "subscription_overflows": self._overflows,  # subscriptions closed for falling behind
            # Messages held back now, to keep their order.
            "order_held": sum(each.held for each in ordered) + self.count_reordered(),
            # For order="fifo": gaps reported, and late messages dropped.
            "order_gaps": self._gaps + sum(subscription.gaps for subscription in ordered),
            "order_late": self._late + sum(subscription.late for subscription in ordered),
        }
