"""Backpressure from subscriptions that are far behind, but still being read.

Such a subscription delays the node's confirmations to the publishers that fill it (backlog.py),
makes the node's own broadcasts to it wait, and pauses a catch-up. Subscriptions with a short
backlog are not tracked at all.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from math import inf
from typing import Any

import attrs

from plumtree_quic.api.buffer import MessageBuffer
from plumtree_quic.concurrency.loop_thread import Caller, current_caller
from plumtree_quic.concurrency.user_code import UserCall
from plumtree_quic.concurrency.yielding import is_read_by
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.driver.backlog_gate import BacklogGate
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.slow_member import Persistent
from plumtree_quic.proto.flow.coverage import POLL_INTERVAL_S
from plumtree_quic.proto.flow.message_limit import buffer_load
from plumtree_quic.pubsub.backlog import HUNG_S, PACED_FILL, Backlog, Stream
from plumtree_quic.pubsub.registry import SubscriptionRegistry, describe_topics
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.store.contract import StoredBundle

# A reader and a publisher that have both waited this long for each other are in a cycle. The
# publisher is then let through, but from CYCLE_FILL on only after HUNG_S.
CYCLE_S = 0.1
CYCLE_FILL = 0.75


@attrs.define(eq=False, repr=False)
class _Reader:
    """Whoever reads a subscription. It must not keep the subscription from being collected.

    Attributes:
        taken, has_call: a subscriber's batch, and whether a call is one of its own.
        lock: keeps the node's own broadcasts in order while they wait.
        has_stalled: whether it hung during such a wait, perhaps because it depends on the caller
            through a queue. Those broadcasts then wait no more until the backlog is short.
    """

    _owner: "SubscriberBackpressure"
    label: str
    topics: PatternTree[bool]
    own: bool
    taken: deque[Any] = attrs.field(factory=deque)
    has_call: Callable[[UserCall], bool] = lambda _: False
    lock: asyncio.Lock = attrs.field(factory=asyncio.Lock)
    has_stalled: bool = False

    def on_backlog(self, buffer: MessageBuffer[Any], items: Sequence[object]) -> None:
        self._owner.on_backlog(self, buffer, items)

    def copy_taken(self) -> Collection[object]:
        return self.taken.copy()  # a subscriber's thread may be removing items

    def is_caller(self, caller: Caller, buffer: MessageBuffer[Any]) -> bool:
        """Whether `caller` is this reader's code, so that waiting for it would deadlock."""
        task, call = caller
        return is_read_by(task, buffer) or (call is not None and self.has_call(call))


def describe_reader(
    subscription: AnySubscription,
    label: str,
    taken: deque[Any],
    has_call: Callable[[UserCall], bool],
) -> None:
    """Record that a subscriber function reads `subscription`. See `_Reader` for the arguments."""
    if isinstance(reader := subscription._buffer.watcher, _Reader):
        reader.label = f"subscriber {label}"
        reader.taken = taken
        reader.has_call = has_call


class SubscriberBackpressure:
    """Slows down whatever fills the subscriptions of one node.

    Attributes:
        backlogs: the subscriptions that have a long backlog. Usually empty.
        slow_readers: describes those that keep making publishers wait.
    """

    def __init__(self, gate: BacklogGate) -> None:
        self._gate = gate
        self.backlogs: dict[_Reader, Backlog] = {}
        self.slow_readers: tuple[str, ...] = ()
        self._delaying: set[str] = set()
        self._persistent: Persistent[str] = Persistent()
        # One entry for each broadcast of a reader that waits for a subscription of this node.
        self._waiting_locally: list[_Reader] = []
        # The callers that wait in `broadcast()`, and the backlogs that each of them reads.
        self._waiting: dict[Caller, list[Backlog]] = {}
        gate.admits = self._admits
        gate.backlog_fill = self._fill

    def watch(self, subscription: AnySubscription) -> None:
        """Let a new subscription slow down its publishers."""
        label = f"the subscription to {describe_topics(subscription.topic)}"
        subscription._buffer.watcher = _Reader(self, label, subscription._tree, subscription.own)

    def unwatch(self, subscription: AnySubscription) -> None:
        """Stop waiting for a subscription that has no reader for now."""
        reader = subscription._buffer.watcher
        subscription._buffer.watcher = None
        if isinstance(reader, _Reader) and (backlog := self.backlogs.pop(reader, None)):
            backlog.update(time.monotonic())
            backlog.read_at = -inf  # releases the broadcasts in `wait_for_room`

    def on_backlog(
        self, reader: _Reader, buffer: MessageBuffer[Any], items: Sequence[object]
    ) -> None:
        """Record items that have joined a long backlog."""
        now = time.monotonic()
        if reader not in self.backlogs:
            backlog = Backlog(buffer, reader.copy_taken, self._gate.max_lag_s, now)
            self.backlogs[reader] = backlog
            # Such a wait is often the reason for the backlog.
            for caller, backlogs in self._waiting.items():
                if reader.is_caller(caller, buffer):
                    backlog.waiting_calls += 1
                    backlogs.append(backlog)
        self.backlogs[reader].on_added(items, now)

    def on_stored(self, stored: StoredBundle, subscriptions: SubscriptionRegistry) -> None:
        """Record a new bundle for the subscriptions that will have to read it from the store."""
        if all(each.next_offset >= stored.next_at for each in subscriptions.catch_ups):
            return
        for subscription in subscriptions:
            catch_up = subscriptions.catch_up_for(subscription)
            if catch_up is not None and catch_up.next_offset < stored.next_at:
                self._on_left_in_store(subscription, stored)

    def _on_left_in_store(self, subscription: AnySubscription, stored: StoredBundle) -> None:
        reader = subscription._buffer.watcher
        bundle = stored.bundle
        if (
            isinstance(reader, _Reader)
            and (backlog := self.backlogs.get(reader)) is not None
            and any(map(reader.topics.find, bundle.topics))
        ):
            now = time.monotonic()
            load = buffer_load(bundle.count, bundle.body_bytes)
            backlog.update(now)
            backlog.on_arrival((stored.origin, bundle.epoch), bundle.first, bundle.last, load, now)

    def _update(self, now: float) -> None:
        for reader, backlog in list(self.backlogs.items()):
            backlog.update(now)
            if backlog.buffer.fill_ratio < PACED_FILL:
                reader.has_stalled = False
            if backlog.buffer.is_closed or not backlog.buffer.has_backlog:
                del self.backlogs[reader]

    def _on_delay(self, reader: _Reader, backlog: Backlog, now: float) -> None:
        self._delaying.add(reader.label)
        backlog.on_delay(now)

    @property
    def is_active(self) -> bool:
        """Whether `sample` may have anything to do."""
        return bool(self.backlogs or self._delaying or self._persistent.is_active)

    def sample(self) -> None:
        """Update `slow_readers`. Call this once a second."""
        self._update(time.monotonic())
        self.slow_readers = self._persistent.sample(self._delaying)
        self._delaying = set()

    # --- other nodes ------------------------------------------------------------------------------

    def _admits(self, stream: Stream, first: int, last: int) -> bool:
        """Return whether to confirm these messages to their publisher's flow control."""
        now = time.monotonic()
        self._update(now)
        is_admitted = True
        for reader, backlog in self.backlogs.items():
            if backlog.admits(stream, first, last):
                continue
            if backlog.waiting_calls:
                self._gate.add_waiter(stream[0])
            if not self._is_cycle(backlog, stream[0], now):
                self._on_delay(reader, backlog, now)
                is_admitted = False
        return is_admitted

    def _is_cycle(self, backlog: Backlog, origin: NodeId, now: float) -> bool:
        """Whether the reader cannot progress until `origin`, which waits for it, confirms."""
        patience_s = CYCLE_S if backlog.buffer.fill_ratio < CYCLE_FILL else HUNG_S
        is_stuck = backlog.waiting_calls > 0 and now - backlog.read_at >= patience_s
        return is_stuck and self._gate.is_waiting_for(origin, CYCLE_S)

    def _fill(self) -> float:
        """Return the highest fill ratio of the buffers that a catch-up could overflow."""
        now = time.monotonic()
        self._update(now)
        ratios = [
            backlog.buffer.fill_ratio
            for backlog in self.backlogs.values()
            if backlog.buffer.when_full != "wait" and backlog.is_working(now)
        ]
        return max(ratios, default=0.0)

    # --- this node's broadcasts -------------------------------------------------------------------

    def _callers(self) -> list[_Reader]:
        caller = current_caller()
        backlogs = self.backlogs.items()
        return [each for each, backlog in backlogs if each.is_caller(caller, backlog.buffer)]

    @contextlib.contextmanager
    def caller_waiting(self) -> Iterator[None]:
        """Wrap a wait in `broadcast()`. A reader that is the caller does not count as hung."""
        caller = current_caller()
        backlogs = self._waiting[caller] = [self.backlogs[reader] for reader in self._callers()]
        for backlog in backlogs:
            backlog.waiting_calls += 1
        try:
            yield
        finally:
            del self._waiting[caller]
            for backlog in backlogs:
                backlog.update(time.monotonic())
                backlog.waiting_calls -= 1

    def must_wait(self, topic: str) -> bool:
        """Return whether a broadcast on `topic` must first await `wait_for_room`."""
        has_own = any(reader.own for reader in self.backlogs)
        return has_own and bool(self._blocking(topic, self._callers()))

    def _blocking(self, topic: str, callers: Collection[_Reader]) -> list[_Reader]:
        # A reader never waits for itself, or for one that may be waiting for it.
        exempt = {*callers, *self._waiting_locally} if callers else ()
        return [
            reader
            for reader, backlog in self.backlogs.items()
            if reader.own and reader not in exempt and reader.topics.find(topic)
            if reader.lock.locked() or self._is_full(reader, backlog)
        ]

    def _is_full(self, reader: _Reader, backlog: Backlog) -> bool:
        now = time.monotonic()
        backlog.update(now)
        return backlog.is_paced(now) and not reader.has_stalled

    async def wait_for_room(self, topic: str) -> None:
        """Wait for the subscriptions with `own=True` that a broadcast on `topic` would fill."""
        callers = self._callers()
        blocking = {each: self.backlogs[each] for each in self._blocking(topic, callers)}
        self._waiting_locally += callers
        try:
            for reader, backlog in blocking.items():
                async with reader.lock:
                    while self._is_full(reader, backlog):
                        self._on_delay(reader, backlog, time.monotonic())
                        await asyncio.sleep(POLL_INTERVAL_S)
                        backlog.update(time.monotonic())
                        reader.has_stalled = not backlog.is_working(time.monotonic())
        finally:
            for reader in callers:
                self._waiting_locally.remove(reader)
