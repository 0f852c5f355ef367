"""Runs subscribers: the callbacks registered with `Node.subscriber`.

Each subscriber has its own subscription. Its `on_gap` callback is called when messages may have
been missed (a "gap"). `SubscriberRunner` makes the actual calls. A subscription is durable, meaning
that the store keeps its position, if its options have a `name`.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterator
from functools import partial
from random import Random

import attrs

from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.api.subscriber_runner import MAX_BATCH
from plumtree_quic.concurrency.user_code import UserCall, name_of
from plumtree_quic.errors import IdentityConflict, NodeClosed, PlumtreeError
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.absence import AbsenceDetector
from plumtree_quic.node.pubsub.subscriber import NodeSubscriber
from plumtree_quic.node.pubsub.subscription import AnySubscription, close_durable
from plumtree_quic.node.supervisor import SupervisedTask
from plumtree_quic.observe.callback_health import CallbackIssue
from plumtree_quic.observe.losses import Loss
from plumtree_quic.proto.effects import Effect

logger = logging.getLogger("plumtree_quic")

# Yield to the event loop at least this often if a subscriber never awaits.
YIELD_INTERVAL_S = 0.01
# The delay between attempts to reopen a subscription.
RETRY_DELAY_S = 1.0
# The names of the loss counters that indicate a gap in every subscription. A loss that affects only
# one subscription fails that subscription with an error instead.
GAP_REASONS = frozenset(
    {
        "tree_ids_lost",  # abandoned because their origin's sequence had too many holes
        "tree_ids_missed",  # no peer can retransmit them any longer
        "chunks_dropped_memory",  # large messages evicted from the reassembly buffer
        "chunks_dropped_time",  # large messages that timed out
        "chunks_dropped_past",  # large messages whose missing chunks will never arrive
        "sealed_unreadable",  # private messages whose key did not arrive
    }
)


@attrs.define(eq=False, repr=False)
class Subscribers:
    """Runs one node's subscribers.

    Args:
        subscribe: opens a subscription, or raises if the node is not running.
        callbacks: counts errors in application code, and provides its `contextvars` context.
        on_gap: signals a possible gap to the subscriptions opened with `Node.subscribe`.
        absence: detects when the node has been offline long enough to miss messages.
    """

    _subscribe: Callable[[SubscribeOptions], AnySubscription]
    _callbacks: Callbacks
    _on_gap: Callable[[], None] = lambda: None
    _absence: AbsenceDetector = attrs.field(factory=AbsenceDetector)
    _subscribers: list[NodeSubscriber] = attrs.field(factory=list)
    _is_open: bool = False
    _rng: Random = attrs.field(init=False)

    def __len__(self) -> int:
        return len(self._subscribers)

    def add(self, subscriber: NodeSubscriber) -> None:
        """Register a subscriber. See `Node.subscriber` for what this raises."""
        if self._is_open:
            self._start_subscriber(subscriber, self._subscribe)
        self._subscribers.append(subscriber)

    def busy_labels(self) -> list[str]:
        """Return the labels of the subscribers that still have work to do."""
        return [subscriber.label for subscriber in self._subscribers if subscriber.is_busy]

    def by_subscription(self) -> dict[AnySubscription, tuple[str, int]]:
        """Return each started subscriber's function name and backlog, by its subscription."""
        return {
            subscriber.subscription: (name_of(subscriber.function), subscriber.backlog)
            for subscriber in self._subscribers
            if subscriber.subscription is not None
        }

    def health_issues(self, now: float) -> list[CallbackIssue]:
        """Return the subscribers' health issues for `Node.health`. Thread-safe."""
        issues = []
        for subscriber in list(self._subscribers):
            issues.append(subscriber.health.check(now, has_backlog=subscriber.backlog > 0))
            issues += [task.health_issue(now) for task in subscriber.tasks]
        return [issue for issue in issues if issue is not None]

    def start(self, resume: Callable[[SubscribeOptions], AnySubscription], rng: Random) -> None:
        """Open every subscriber's subscription at startup. `rng` adds jitter to retries."""
        self._is_open, self._rng = True, rng
        for subscriber in self._subscribers:
            self._start_subscriber(subscriber, resume)

    def _start_subscriber(
        self, subscriber: NodeSubscriber, subscribe: Callable[[SubscribeOptions], AnySubscription]
    ) -> None:
        subscriber.subscription, subscriber.retrier.rng = subscribe(subscriber.options), self._rng
        task_name, context = f"subscriber {subscriber.label}", self._callbacks.context
        subscriber.tasks.append(SupervisedTask(task_name, partial(self._run, subscriber), context))
        if subscriber.on_gap is not None:
            subscriber.tasks.append(SupervisedTask(task_name, subscriber.watch_gaps, context))

    # --- shutdown (see shutdown.py for the sequence) ----------------------------------------------

    def prepare_shutdown(self) -> None:
        """From now on, restart tasks without delay if the stopping event loop cancels them."""
        for subscriber in self._subscribers:
            for task in subscriber.tasks:
                task.skip_restart_delay()

    def non_durable_subscriptions(self) -> list[AnySubscription]:
        """Return the subscriptions whose position is not kept in the store."""
        return [
            subscriber.subscription
            for subscriber in self._subscribers
            if subscriber.subscription and not subscriber.options.name
        ]

    def close(self) -> None:
        """Close the subscriptions, so that no more messages are queued."""
        self._is_open = False
        for subscriber in self._subscribers:
            if subscriber.subscription is not None and subscriber.options.name:
                close_durable(subscriber.subscription)
            elif subscriber.subscription is not None:
                subscriber.subscription.close()

    def calls(self) -> Iterator[UserCall | None]:
        """Yield each busy subscriber's current calls, or None if it is between calls."""
        for subscriber in self._subscribers:
            if subscriber.is_busy:
                yield from subscriber.calls().values() or (None,)

    def stop(self) -> None:
        """Stop calling the subscribers, and warn about any unprocessed messages."""
        self.close()
        for subscriber in self._subscribers:
            if subscriber.backlog and not subscriber.is_stopped:
                logger.warning(
                    "the node is stopping, and subscriber %s has not processed %d queued "
                    "messages; %s",
                    subscriber.label,
                    subscriber.backlog,
                    "they stay in the store" if subscriber.options.name else "they are dropped",
                    extra={"event": "subscriber.unfinished"},
                )
            subscriber.stop()

    def cancel(self, exempt: Collection[UserCall] = ()) -> None:
        """Cancel all running calls except `exempt`, and stop the tasks and threads."""
        self.stop()
        for subscriber in self._subscribers:
            subscriber.gap_pending.set()  # lets `watch_gaps` exit
            if subscriber.thread is not None:
                subscriber.thread.shutdown()
            calls = subscriber.calls()
            unfinished = [task for task, call in calls.items() if call not in exempt]
            if calls.get(None) not in exempt:
                for reader in subscriber.tasks:
                    reader.cancel()
            for task in filter(None, unfinished):
                task.cancel()
            if unfinished:
                logger.warning(
                    "subscriber %s had not finished when the node closed",
                    subscriber.label,
                    extra={"event": "subscriber.unfinished"},
                )

    # --- messages -------------------------------------------------------------------------------

    async def _run(self, subscriber: NodeSubscriber) -> None:
        """Process messages until the node stops, reopening the subscription if it fails."""
        with contextlib.suppress(NodeClosed, IdentityConflict):
            while True:
                try:
                    await self._consume(subscriber)
                    return
                except IdentityConflict:
                    raise
                except PlumtreeError as error:
                    logger.warning(
                        "subscriber %s has missed messages; continuing: %s",
                        subscriber.label,
                        error,
                        extra={"event": "subscriber.behind"},
                    )
                # Do not request the history from `since` again: it was either read or lost.
                subscriber.options = attrs.evolve(subscriber.options, since_ms=None)
                subscriber.subscription = await self._reopen(subscriber.options)
                subscriber.gap_pending.set()

    async def _reopen(self, options: SubscribeOptions) -> AnySubscription:
        while self._is_open:
            try:
                return self._subscribe(options)
            except (NodeClosed, IdentityConflict):
                raise
            except PlumtreeError:
                await asyncio.sleep(RETRY_DELAY_S)
        raise NodeClosed("the node is stopping")

    async def _consume(self, subscriber: NodeSubscriber) -> None:
        """Process messages until the subscription ends."""
        subscription, batch = subscriber.subscription, subscriber.batch
        assert subscription is not None
        yield_at = time.monotonic() + YIELD_INTERVAL_S
        while not subscriber.is_stopped:
            if not batch:
                try:
                    batch.append(await anext(subscription))
                except StopAsyncIteration:
                    return
                batch_size = 1 if subscriber.thread is None else MAX_BATCH
                while subscription.pending and len(batch) < batch_size:
                    batch.append(await anext(subscription))
            await subscriber.dispatch()
            if time.monotonic() >= yield_at:
                await asyncio.sleep(0)
                yield_at = time.monotonic() + YIELD_INTERVAL_S

    # --- gaps -----------------------------------------------------------------------------------

    def _signal_gap(self) -> None:
        for subscriber in self._subscribers:
            subscriber.gap_pending.set()
        self._on_gap()

    def on_losses(self, losses: Collection[Loss]) -> None:
        """Signal a gap if any of these losses affects the whole node."""
        if any(loss.reason in GAP_REASONS for loss in losses):
            self._signal_gap()

    def on_event(self, effect: Effect, *, has_baseline: bool) -> None:
        """Signal a gap if this protocol event means that messages may have been missed.

        `has_baseline` is true once this node has joined and is sure to receive every new broadcast.
        """
        if self._absence.on_event(effect, time.monotonic(), has_baseline=has_baseline):
            self._signal_gap()

    def on_stall(self, seconds: float) -> None:
        """Signal a gap if the process was stalled or isolated long enough to miss messages."""
        if self._absence.exceeds_threshold(seconds):
            self._signal_gap()
