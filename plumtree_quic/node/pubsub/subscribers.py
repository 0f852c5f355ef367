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
from plumtree_quic.api.subscribe import OnGap, Wanted
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.stepping import Steps
from plumtree_quic.concurrency.threads import Workers
from plumtree_quic.concurrency.user_code import (
    Call,
    Outcome,
    call,
    check_function,
    current_call,
    is_awaitable,
    isolate,
    name_of,
)
from plumtree_quic.errors import IdentityConflict, NodeClosed, PlumtreeError
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.absence import Away
from plumtree_quic.node.pubsub.registry import told_topics
from plumtree_quic.node.pubsub.subscription import Reader, close_durable
from plumtree_quic.node.supervisor import Supervised
from plumtree_quic.observe.callback_health import Trouble, Work
from plumtree_quic.observe.losses import Loss
from plumtree_quic.proto.effects import Effect

logger = logging.getLogger("plumtree_quic")

# Yield to the event loop at least this often if a subscriber never awaits.
TURN_S = 0.01
# Messages go to a thread in batches, because a thread switch costs as much as many short calls.
BATCH_MAX = 256
# The delay between attempts to reopen a subscription.
AGAIN_S = 1.0
# Node-wide losses. A loss that affects a single subscription fails it with an error instead.
MISSED = frozenset(
    {
        "tree_ids_lost",
        "tree_ids_missed",
        "chunks_dropped_memory",
        "chunks_dropped_time",
        "chunks_dropped_past",
    }
)

Function = Callable[[Message], object]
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

    said: str
    wanted: Wanted
    function: Function
    on_gap: OnGap | None
    thread: Workers | None
    lately: Work
    turn: asyncio.Lock = attrs.field(factory=asyncio.Lock)
    missed: asyncio.Event = attrs.field(factory=asyncio.Event)
    reader: Reader | None = None
    batch: deque[Message | Gap] = attrs.field(factory=deque)
    context: Context | None = None
    tasks: list[Supervised] = attrs.field(factory=list)
    is_stopped: bool = False

    @property
    def backlog(self) -> int:
        """The number of messages waiting to be processed."""
        return len(self.batch) + (0 if self.reader is None else self.reader.pending)

    @property
    def call(self) -> Call | None:
        """The call in progress, if any."""
        context = self.context
        return None if context is None else context[current_call]

    @property
    def is_busy(self) -> bool:
        """Whether a call is in progress or due."""
        if self.turn.locked() or self.context is not None:
            return True
        is_gap_due = self.on_gap is not None and self.missed.is_set()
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

    _subscribe: Callable[[Wanted], Reader]
    _callbacks: Callbacks
    _miss_others: Callable[[], None] = lambda: None
    _away: Away = attrs.field(factory=Away)
    _all: list[_Subscriber] = attrs.field(factory=list)
    _is_open: bool = False

    def __len__(self) -> int:
        return len(self._all)

    def add(self, options: Wanted, function: Function, on_gap: OnGap | None) -> None:
        """Register a subscriber. Raises ConfigError; see `Node.subscriber`."""
        is_async = check_function("subscriber", function, "message")
        if on_gap is not None:
            check_function("on_gap", on_gap)
        name = name_of(function)
        label = f"{name} ({told_topics(options.topic)})"
        thread = None if is_async else Workers(1, f"subscriber {name}")
        subscriber = _Subscriber(
            label, options, function, on_gap, thread, Work(f"subscriber {label}")
        )
        if self._is_open:
            self._begin(subscriber, self._subscribe)
        self._all.append(subscriber)

    def busy(self) -> list[str]:
        """Return the labels of the subscribers that still have work to do."""
        return [subscriber.said for subscriber in self._all if subscriber.is_busy]

    def troubles(self, now: float) -> list[Trouble]:
        """Return the subscribers' health issues for `Node.health`. Thread-safe."""
        issues = []
        for subscriber in list(self._all):
            issues.append(subscriber.lately.look(now, others_wait=subscriber.backlog > 0))
            issues += [task.trouble(now) for task in subscriber.tasks]
        return [issue for issue in issues if issue is not None]

    def begin(self, resume: Callable[[Wanted], Reader] | None = None) -> None:
        """Open every subscriber's subscription at startup, using `resume` if it is given."""
        self._is_open = True
        for subscriber in self._all:
            self._begin(subscriber, resume or self._subscribe)

    def _begin(self, subscriber: _Subscriber, subscribe: Callable[[Wanted], Reader]) -> None:
        subscriber.reader = subscribe(subscriber.wanted)
        name, context = f"subscriber {subscriber.said}", self._callbacks.context
        subscriber.tasks.append(Supervised(name, partial(self._read, subscriber), context))
        if subscriber.on_gap is not None:
            subscriber.tasks.append(Supervised(name, partial(self._watch, subscriber), context))

    # --- shutdown (see shutdown.py for the sequence) ----------------------------------------------

    def hurry(self) -> None:
        """Prepare for shutdown by restarting tasks that a stopping event loop has canceled."""
        for subscriber in self._all:
            for task in subscriber.tasks:
                task.hurry()

    def transient(self) -> list[Reader]:
        """Return the non-durable subscriptions."""
        return [
            subscriber.reader
            for subscriber in self._all
            if subscriber.reader and not subscriber.wanted.name
        ]

    def close(self) -> None:
        """Stop queuing messages."""
        self._is_open = False
        for subscriber in self._all:
            if subscriber.reader is not None:
                close_durable(
                    subscriber.reader
                ) if subscriber.wanted.name else subscriber.reader.close()

    def calls(self) -> Iterator[Call | None]:
        """Yield each busy subscriber's current call, or None if it is between calls."""
        return (subscriber.call for subscriber in self._all if subscriber.is_busy)

    def stop(self) -> None:
        """Stop making new calls."""
        self.close()
        for subscriber in self._all:
            if subscriber.backlog and not subscriber.is_stopped:
                logger.warning(
                    "the node is stopping, and subscriber %s has not processed %d queued "
                    "messages; %s",
                    subscriber.said,
                    subscriber.backlog,
                    "they stay in the store" if subscriber.wanted.name else "they are dropped",
                    extra={"event": "subscriber.unfinished"},
                )
            subscriber.is_stopped = True

    def cancel(self, spared: Collection[Call] = ()) -> None:
        """Cancel all running calls except `spared`, and stop the tasks and threads."""
        self.stop()
        for subscriber in self._all:
            subscriber.missed.set()  # lets `_watch_gaps` exit
            if subscriber.thread is not None:
                subscriber.thread.shutdown()
            if (call := subscriber.call) in spared:
                continue
            for task in subscriber.tasks:
                task.cancel()
            if call is not None:
                logger.warning(
                    "subscriber %s had not finished when the node closed",
                    subscriber.said,
                    extra={"event": "subscriber.unfinished"},
                )

    # --- messages -------------------------------------------------------------------------------

    async def _read(self, subscriber: _Subscriber) -> None:
        """Process messages until the node stops, reopening the subscription if it fails."""
        with contextlib.suppress(NodeClosed, IdentityConflict):
            while True:
                try:
                    await self._read_one(subscriber)
                    return
                except IdentityConflict:
                    raise
                except PlumtreeError as error:
                    logger.warning(
                        "subscriber %s has missed messages; continuing: %s",
                        subscriber.said,
                        error,
                        extra={"event": "subscriber.behind"},
                    )
                # The history requested with `since` has been either read or lost.
                subscriber.wanted = attrs.evolve(subscriber.wanted, since_ms=None)
                subscriber.reader = await self._reopen(subscriber.wanted)
                subscriber.missed.set()

    async def _reopen(self, options: Wanted) -> Reader:
        while self._is_open:
            try:
                return self._subscribe(options)
            except (NodeClosed, IdentityConflict):
                raise
            except PlumtreeError:
                await asyncio.sleep(AGAIN_S)
        raise NodeClosed("the node is stopping")

    async def _read_one(self, subscriber: _Subscriber) -> None:
        """Process messages until the subscription ends."""
        subscription, batch = subscriber.reader, subscriber.batch
        assert subscription is not None
        yield_at = time.monotonic() + TURN_S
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
            await self._take(subscriber)
            if time.monotonic() >= yield_at:
                await asyncio.sleep(0)
                yield_at = time.monotonic() + TURN_S

    async def _take(self, subscriber: _Subscriber) -> None:
        """Process the next item, or a batch of items if the subscriber runs in a thread."""
        first = subscriber.batch[0]
        if isinstance(first, Gap):
            subscriber.batch.popleft()
            subscriber.missed.set()
        if isinstance(first, Gap) or subscriber.missed.is_set():
            await self._tell_gap(subscriber)
            return
        async with subscriber.turn:
            if subscriber.is_stopped:
                return
            if subscriber.thread is None:
                subscriber.batch.popleft()
                subscriber.lately.began_at = time.monotonic()
                outcome, last = (
                    _call(subscriber, self._callbacks.context, subscriber.function, first),
                    first,
                )
            else:
                loop, context = asyncio.get_running_loop(), self._callbacks.context
                outcome, last = await loop.run_in_executor(
                    subscriber.thread, _work, subscriber, context, first, loop
                )
            await self._note(subscriber, outcome, last)

    async def _note(
        self, subscriber: _Subscriber, outcome: Outcome, message: Message | None
    ) -> None:
        """Await a call's result if it is awaitable, and log any error.

        `message` is the call's argument, or None for a call to `on_gap`.
        """
        result, error = outcome
        if subscriber.context is not None and is_awaitable(result):
            on_blocked = partial(self._note_blocked, subscriber)
            _, error = await Steps(
                cast("Awaitable[object]", result), subscriber.context, on_blocked
            )
        subscriber.context = subscriber.lately.began_at = None
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            if isinstance(error, asyncio.CancelledError):
                if not subscriber.is_stopped:
                    logger.warning(
                        "a call to subscriber %s was canceled by code outside the node",
                        subscriber.said,
                        extra={"event": "subscriber.unfinished"},
                    )
                raise error
            await _uncancel(task)
        if error is None:
            if message is not None:
                subscriber.lately.note_success()
            return
        self._callbacks.errors += 1
        subscriber.lately.note_error(error, time.monotonic())
        logger.error(
            "subscriber %s raised on %s; continuing",
            subscriber.said,
            f"a message with topic {message.topic!r}" if message is not None else "a gap",
            exc_info=error,
            extra={"event": "subscriber.error"},
        )

    def _note_blocked(self, subscriber: _Subscriber, duration_s: float) -> None:
        subscriber.lately.note_blocked(duration_s, time.monotonic())
        logger.warning(
            "subscriber %s blocked the event loop, and the whole node, for %.1f s; define it "
            "with `def` so that it runs in a thread",
            subscriber.said,
            duration_s,
            extra={"event": "subscriber.blocking"},
        )

    # --- gaps -----------------------------------------------------------------------------------

    async def _watch(self, subscriber: _Subscriber) -> None:
        """Call `on_gap` even when no messages are arriving."""
        while not subscriber.is_stopped:
            await subscriber.missed.wait()
            await self._tell_gap(subscriber)

    async def _tell_gap(self, subscriber: _Subscriber) -> None:
        async with subscriber.turn:
            if subscriber.is_stopped or not subscriber.missed.is_set():
                return
            if subscriber.on_gap is None:
                subscriber.missed.clear()
                return
            call_on_gap = partial(_call, subscriber, self._callbacks.context, subscriber.on_gap)
            if subscriber.thread is None:
                subscriber.missed.clear()
                outcome = call_on_gap()
            else:
                # This raises if the thread cannot start, in which case the gap stays pending.
                future = asyncio.get_running_loop().run_in_executor(subscriber.thread, call_on_gap)
                subscriber.missed.clear()
                outcome = await future
            await self._note(subscriber, outcome, None)

    def _miss(self) -> None:
        """Signal a possible gap to every subscriber and subscription."""
        for subscriber in self._all:
            subscriber.missed.set()
        self._miss_others()

    def note_losses(self, losses: Collection[Loss]) -> None:
        """Signal a gap if any of these losses affects the whole node."""
        if any(loss.reason in MISSED for loss in losses):
            self._miss()

    def note(self, effect: Effect, *, is_greeted: bool) -> None:
        """Signal a gap if this protocol event means that messages may have been missed.

        `has_baseline` is true once this node receives every new broadcast.
        """
        if self._away.note(effect, time.monotonic(), is_greeted=is_greeted):
            self._miss()

    def note_pause(self, seconds: float) -> None:
        """Signal a gap if the process was stalled or isolated long enough to miss messages."""
        if self._away.is_long(seconds):
            self._miss()


def _call(
    subscriber: _Subscriber, context: Context, function: Callable[..., object], *arguments: object
) -> Outcome:
    """Call `function`. If it returns an awaitable, leave `subscriber.context` set to run it."""
    subscriber.context = isolate(context)
    outcome = call(subscriber.context, function, *arguments)
    if not is_awaitable(outcome[0]):
        subscriber.context = None
    return outcome


def _work(
    subscriber: _Subscriber, context: Context, message: Message, loop: asyncio.AbstractEventLoop
) -> tuple[Outcome, Message]:
    """Process the batch in the subscriber's thread; return the last outcome and its message.

    Stops early at a gap, or at an outcome that the event loop must handle.
    """
    outcome: Outcome = (None, None)
    batch = subscriber.batch
    while (
        batch
        and isinstance(batch[0], Message)
        and not (subscriber.missed.is_set() or subscriber.is_stopped)
    ):
        message = cast(Message, batch.popleft())
        subscriber.lately.began_at = time.monotonic()
        argument = _for_thread(message, loop) if subscriber.wanted.name else message
        outcome = _call(subscriber, context, subscriber.function, argument)
        if outcome[1] is not None or subscriber.context is not None:
            break
        subscriber.lately.note_success()
    return outcome, message


async def _uncancel(task: asyncio.Task[object]) -> None:
    """Clear cancellation requests that a call left on the task, as Python 3.11's TaskGroup does."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    while task.uncancel():
        pass


def _for_thread(message: Message, loop: asyncio.AbstractEventLoop) -> Message:
    """Return a copy of `message` that can be acknowledged from a worker thread."""

    def acknowledge(ack: Callable[[], Awaitable[None]]) -> Awaitable[None]:
        if running_loop() is loop:
            return ack()  # called from a coroutine that the subscriber returned
        loop.call_soon_threadsafe(ack)
        return AlreadyDone()

    return attrs.evolve(message, acknowledge=partial(acknowledge, message.ack))
