"""Runs subscribers: the callbacks registered with `Node.subscriber`.

Each subscriber has its own subscription and receives one message at a time. Its `on_gap` callback
is called when messages may have been missed, and never runs concurrently with the subscriber.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextvars import Context
from functools import partial
from typing import cast

import attrs

from plumtree_quic.api.message import AlreadyDone, Gap, Message
from plumtree_quic.api.subscribe import OnGap, SubscribeOptions
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.stepping import Stepper
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.concurrency.user_code import (
    CallOutcome,
    UserCall,
    call,
    check_function,
    current_call,
    is_awaitable,
    isolate,
    name_of,
)
from plumtree_quic.errors import IdentityConflict, NodeClosed, PlumtreeError
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.absence import AbsenceDetector
from plumtree_quic.node.pubsub.registry import describe_topics
from plumtree_quic.node.pubsub.subscription import AnySubscription, close_durable
from plumtree_quic.node.supervisor import SupervisedTask
from plumtree_quic.observe.callback_health import CallbackIssue, CallbackMonitor
from plumtree_quic.observe.losses import Loss
from plumtree_quic.proto.effects import Effect

logger = logging.getLogger("plumtree_quic")

# Yield to the event loop at least this often if a subscriber never awaits.
YIELD_INTERVAL_S = 0.01
# Messages go to a thread in batches, because a thread switch costs as much as many short calls.
BATCH_MAX = 256
# The delay between attempts to reopen a subscription.
RETRY_DELAY_S = 1.0
# Node-wide losses. A loss that affects a single subscription fails it with an error instead.
GAP_REASONS = frozenset(
    {
        "tree_ids_lost",
        "tree_ids_missed",
        "chunks_dropped_memory",
        "chunks_dropped_time",
        "chunks_dropped_past",
    }
)

SubscriberFunction = Callable[[Message], object]
"""A subscriber callback, either `def` or `async def`."""


@attrs.define(eq=False)
class _Subscriber:
    """A registered subscriber.

    Attributes:
        label: the function's name and topics, for log messages.
        options: the subscription's options.
        thread: runs both `function` and `on_gap`, so that they can share data safely. None if
            `function` is an `async def`, in which case both run on the event loop.
        health: tracks recent errors and slow calls.
        lock: held while `function` or `on_gap` runs.
        gap_pending: set while a call to `on_gap` is due.
        subscription: None until the node starts.
        batch: items read from the subscription but not yet passed to `function`.
        context: the context of the call in progress.
        tasks: the task that reads messages, and the one that waits for gaps.
        is_stopped: whether new calls are blocked. Also read from `thread`.
    """

    label: str
    options: SubscribeOptions
    function: SubscriberFunction
    on_gap: OnGap | None
    thread: DaemonThreadPool | None
    health: CallbackMonitor
    lock: asyncio.Lock = attrs.field(factory=asyncio.Lock)
    gap_pending: asyncio.Event = attrs.field(factory=asyncio.Event)
    subscription: AnySubscription | None = None
    batch: deque[Message | Gap] = attrs.field(factory=deque)
    context: Context | None = None
    tasks: list[SupervisedTask] = attrs.field(factory=list)
    is_stopped: bool = False

    @property
    def backlog(self) -> int:
        """The number of messages waiting to be processed."""
        return len(self.batch) + (0 if self.subscription is None else self.subscription.pending)

    @property
    def call(self) -> UserCall | None:
        """The call in progress, if any."""
        context = self.context
        return None if context is None else context[current_call]

    @property
    def is_busy(self) -> bool:
        """Whether a call is in progress or due."""
        if self.lock.locked() or self.context is not None:
            return True
        is_gap_due = self.on_gap is not None and self.gap_pending.is_set()
        return not self.is_stopped and (self.backlog > 0 or is_gap_due)


@attrs.define(eq=False)
class Subscribers:
    """Runs one node's subscribers.

    Args:
        subscribe: opens a subscription, or raises if the node is not running.
        callbacks: counts errors in application code, and provides the context that it runs in.
        on_gap: signals a possible gap to the subscriptions opened with `Node.subscribe`.
        absence: detects when the node has been offline for too long.
    """

    _subscribe: Callable[[SubscribeOptions], AnySubscription]
    _callbacks: Callbacks
    _on_gap: Callable[[], None] = lambda: None
    _absence: AbsenceDetector = attrs.field(factory=AbsenceDetector)
    _subscribers: list[_Subscriber] = attrs.field(factory=list)
    _is_open: bool = False

    def __len__(self) -> int:
        return len(self._subscribers)

    def add(
        self, options: SubscribeOptions, function: SubscriberFunction, on_gap: OnGap | None
    ) -> None:
        """Register a subscriber. Raises ConfigError; see `Node.subscriber`."""
        is_async = check_function("subscriber", function, "message")
        if on_gap is not None:
            check_function("on_gap", on_gap)
        name = name_of(function)
        label = f"{name} ({describe_topics(options.topic)})"
        thread = None if is_async else DaemonThreadPool(1, f"subscriber {name}")
        subscriber = _Subscriber(
            label, options, function, on_gap, thread, CallbackMonitor(f"subscriber {label}")
        )
        if self._is_open:
            self._start_one(subscriber, self._subscribe)
        self._subscribers.append(subscriber)

    def busy(self) -> list[str]:
        """Return the labels of the subscribers that still have work to do."""
        return [subscriber.label for subscriber in self._subscribers if subscriber.is_busy]

    def health_issues(self, now: float) -> list[CallbackIssue]:
        """Return the subscribers' health issues for `Node.health`. Thread-safe."""
        issues = []
        for subscriber in list(self._subscribers):
            issues.append(subscriber.health.check(now, has_backlog=subscriber.backlog > 0))
            issues += [task.health_issue(now) for task in subscriber.tasks]
        return [issue for issue in issues if issue is not None]

    def start(self, resume: Callable[[SubscribeOptions], AnySubscription] | None = None) -> None:
        """Open every subscriber's subscription at startup, using `resume` if it is given."""
        self._is_open = True
        for subscriber in self._subscribers:
            self._start_one(subscriber, resume or self._subscribe)

    def _start_one(
        self, subscriber: _Subscriber, subscribe: Callable[[SubscribeOptions], AnySubscription]
    ) -> None:
        subscriber.subscription = subscribe(subscriber.options)
        name, context = f"subscriber {subscriber.label}", self._callbacks.context
        subscriber.tasks.append(SupervisedTask(name, partial(self._run, subscriber), context))
        if subscriber.on_gap is not None:
            subscriber.tasks.append(
                SupervisedTask(name, partial(self._watch_gaps, subscriber), context)
            )

    # --- shutdown (see shutdown.py for the sequence) ----------------------------------------------

    def prepare_shutdown(self) -> None:
        """Prepare for shutdown by restarting tasks that a stopping event loop has canceled."""
        for subscriber in self._subscribers:
            for task in subscriber.tasks:
                task.skip_restart_delay()

    def non_durable(self) -> list[AnySubscription]:
        """Return the non-durable subscriptions."""
        return [
            subscriber.subscription
            for subscriber in self._subscribers
            if subscriber.subscription and not subscriber.options.name
        ]

    def close(self) -> None:
        """Stop queuing messages."""
        self._is_open = False
        for subscriber in self._subscribers:
            if subscriber.subscription is not None:
                close_durable(
                    subscriber.subscription
                ) if subscriber.options.name else subscriber.subscription.close()

    def calls(self) -> Iterator[UserCall | None]:
        """Yield each busy subscriber's current call, or None if it is between calls."""
        return (subscriber.call for subscriber in self._subscribers if subscriber.is_busy)

    def stop(self) -> None:
        """Stop making new calls."""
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
            subscriber.is_stopped = True

    def cancel(self, spared: Collection[UserCall] = ()) -> None:
        """Cancel all running calls except `spared`, and stop the tasks and threads."""
        self.stop()
        for subscriber in self._subscribers:
            subscriber.gap_pending.set()  # lets `_watch_gaps` exit
            if subscriber.thread is not None:
                subscriber.thread.shutdown()
            if (call := subscriber.call) in spared:
                continue
            for task in subscriber.tasks:
                task.cancel()
            if call is not None:
                logger.warning(
                    "subscriber %s had not finished when the node closed",
                    subscriber.label,
                    extra={"event": "subscriber.unfinished"},
                )

    # --- messages -------------------------------------------------------------------------------

    async def _run(self, subscriber: _Subscriber) -> None:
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
                # The history requested with `since` has been either read or lost.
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

    async def _consume(self, subscriber: _Subscriber) -> None:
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
                while (
                    subscriber.thread is not None
                    and subscription.pending
                    and len(batch) < BATCH_MAX
                ):
                    batch.append(await anext(subscription))
            await self._dispatch(subscriber)
            if time.monotonic() >= yield_at:
                await asyncio.sleep(0)
                yield_at = time.monotonic() + YIELD_INTERVAL_S

    async def _dispatch(self, subscriber: _Subscriber) -> None:
        """Process the next item, or a batch of items if the subscriber runs in a thread."""
        first = subscriber.batch[0]
        if isinstance(first, Gap):
            subscriber.batch.popleft()
            subscriber.gap_pending.set()
        if isinstance(first, Gap) or subscriber.gap_pending.is_set():
            await self._call_on_gap(subscriber)
            return
        async with subscriber.lock:
            if subscriber.is_stopped:
                return
            if subscriber.thread is None:
                subscriber.batch.popleft()
                subscriber.health.started_at = time.monotonic()
                outcome, last = (
                    _call(subscriber, self._callbacks.context, subscriber.function, first),
                    first,
                )
            else:
                loop, context = asyncio.get_running_loop(), self._callbacks.context
                outcome, last = await loop.run_in_executor(
                    subscriber.thread, _process_batch, subscriber, context, first, loop
                )
            await self._finish_call(subscriber, outcome, last)

    async def _finish_call(
        self, subscriber: _Subscriber, outcome: CallOutcome, message: Message | None
    ) -> None:
        """Await a call's result if it is awaitable, and log any error.

        `message` is the call's argument, or None for a call to `on_gap`.
        """
        result, error = outcome
        if subscriber.context is not None and is_awaitable(result):
            on_blocked = partial(self._report_blocking, subscriber)
            _, error = await Stepper(
                cast("Awaitable[object]", result), subscriber.context, on_blocked
            )
        subscriber.context = subscriber.health.started_at = None
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            if isinstance(error, asyncio.CancelledError):
                if not subscriber.is_stopped:
                    logger.warning(
                        "a call to subscriber %s was canceled by code outside the node",
                        subscriber.label,
                        extra={"event": "subscriber.unfinished"},
                    )
                raise error
            await _uncancel(task)
        if error is None:
            if message is not None:
                subscriber.health.record_success()
            return
        self._callbacks.errors += 1
        subscriber.health.record_error(error, time.monotonic())
        logger.error(
            "subscriber %s raised on %s; continuing",
            subscriber.label,
            f"a message with topic {message.topic!r}" if message is not None else "a gap",
            exc_info=error,
            extra={"event": "subscriber.error"},
        )

    def _report_blocking(self, subscriber: _Subscriber, duration_s: float) -> None:
        subscriber.health.record_blocked(duration_s, time.monotonic())
        logger.warning(
            "subscriber %s blocked the event loop, and the whole node, for %.1f s; define it "
            "with `def` so that it runs in a thread",
            subscriber.label,
            duration_s,
            extra={"event": "subscriber.blocking"},
        )

    # --- gaps -----------------------------------------------------------------------------------

    async def _watch_gaps(self, subscriber: _Subscriber) -> None:
        """Call `on_gap` even when no messages are arriving."""
        while not subscriber.is_stopped:
            await subscriber.gap_pending.wait()
            await self._call_on_gap(subscriber)

    async def _call_on_gap(self, subscriber: _Subscriber) -> None:
        async with subscriber.lock:
            if subscriber.is_stopped or not subscriber.gap_pending.is_set():
                return
            if subscriber.on_gap is None:
                subscriber.gap_pending.clear()
                return
            call_on_gap = partial(_call, subscriber, self._callbacks.context, subscriber.on_gap)
            if subscriber.thread is None:
                subscriber.gap_pending.clear()
                outcome = call_on_gap()
            else:
                # This raises if the thread cannot start, in which case the gap stays pending.
                future = asyncio.get_running_loop().run_in_executor(subscriber.thread, call_on_gap)
                subscriber.gap_pending.clear()
                outcome = await future
            await self._finish_call(subscriber, outcome, None)

    def _signal_gap(self) -> None:
        """Signal a possible gap to every subscriber and subscription."""
        for subscriber in self._subscribers:
            subscriber.gap_pending.set()
        self._on_gap()

    def on_losses(self, losses: Collection[Loss]) -> None:
        """Signal a gap if any of these losses affects the whole node."""
        if any(loss.reason in GAP_REASONS for loss in losses):
            self._signal_gap()

    def on_event(self, effect: Effect, *, has_baseline: bool) -> None:
        """Signal a gap if this protocol event means that messages may have been missed.

        `has_baseline` is true once this node receives every new broadcast.
        """
        if self._absence.on_event(effect, time.monotonic(), has_baseline=has_baseline):
            self._signal_gap()

    def on_stall(self, seconds: float) -> None:
        """Signal a gap if the process was stalled or isolated long enough to miss messages."""
        if self._absence.exceeds_threshold(seconds):
            self._signal_gap()


def _call(
    subscriber: _Subscriber, context: Context, function: Callable[..., object], *arguments: object
) -> CallOutcome:
    """Call `function`. If it returns an awaitable, leave `subscriber.context` set to run it."""
    subscriber.context = isolate(context)
    outcome = call(subscriber.context, function, *arguments)
    if not is_awaitable(outcome[0]):
        subscriber.context = None
    return outcome


def _process_batch(
    subscriber: _Subscriber, context: Context, message: Message, loop: asyncio.AbstractEventLoop
) -> tuple[CallOutcome, Message]:
    """Process the batch in the subscriber's thread; return the last outcome and its message.

    Stops early at a gap, or at an outcome that the event loop must handle.
    """
    outcome: CallOutcome = (None, None)
    batch = subscriber.batch
    while (
        batch
        and isinstance(batch[0], Message)
        and not (subscriber.gap_pending.is_set() or subscriber.is_stopped)
    ):
        message = cast(Message, batch.popleft())
        subscriber.health.started_at = time.monotonic()
        argument = _with_threadsafe_ack(message, loop) if subscriber.options.name else message
        outcome = _call(subscriber, context, subscriber.function, argument)
        if outcome[1] is not None or subscriber.context is not None:
            break
        subscriber.health.record_success()
    return outcome, message


async def _uncancel(task: asyncio.Task[object]) -> None:
    """Clear cancellation requests that a call left on the task, as Python 3.11's TaskGroup does."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    while task.uncancel():
        pass


def _with_threadsafe_ack(message: Message, loop: asyncio.AbstractEventLoop) -> Message:
    """Return a copy of `message` that can be acknowledged from a worker thread."""

    def acknowledge(ack: Callable[[], Awaitable[None]]) -> Awaitable[None]:
        if running_loop() is loop:
            return ack()  # called from a coroutine that the subscriber returned
        loop.call_soon_threadsafe(ack)
        return AlreadyDone()

    return attrs.evolve(message, acknowledge=partial(acknowledge, message.ack))
