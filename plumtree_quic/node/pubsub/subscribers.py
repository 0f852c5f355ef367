"""Calls functions of the application with each message, for as long as the node runs.

Each function has a subscription of its own and gets one message at a time. When messages may be
missing, its `on_gap` is called, never at the same time as the function itself.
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

# A function that never waits lets the event loop go on after this time.
TURN_S = 0.01
# A thread gets so many messages at once, because a switch to it takes as long as many short calls.
BATCH_MAX = 256
# A subscription that cannot be opened again is tried again after this time.
AGAIN_S = 1.0
# Losses of the whole node. A subscription that loses messages by itself ends with an error.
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
"""What gets the messages: a `def` or an `async def`."""


@attrs.define(eq=False)
class _Subscriber:
    """A registered function.

    Attributes:
        said: the function's name and topics, for the log.
        wanted: the arguments of its subscription.
        thread: runs `function` and `on_gap`; None: they run on the loop, because `function` is an
            `async def`. So the two never touch the same data from two threads.
        turn: held while one of them runs.
        missed: set while `on_gap` has to be called.
        lately: how the function has worked.
        reader: its subscription, from the start of the node on.
        batch: what was taken from the subscription, and not yet passed to the function.
        context: that of the call which runs now.
        tasks: read the messages, and wait for gaps.
        is_stopped: whether no more calls may begin. The thread reads it, too.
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
        """How many messages wait for the function."""
        return len(self.batch) + (0 if self.reader is None else self.reader.pending)

    @property
    def call(self) -> Call | None:
        """The call that runs now."""
        context = self.context
        return None if context is None else context[current_call]

    @property
    def is_busy(self) -> bool:
        """Whether the function runs, or has to be called."""
        if self.turn.locked() or self.context is not None:
            return True
        is_owed_gap = self.on_gap is not None and self.missed.is_set()
        return not self.is_stopped and (self.backlog > 0 or is_owed_gap)


@attrs.define(eq=False)
class Subscribers:
    """The subscribers of one node.

    Args:
        subscribe: opens a subscription. Raises when the node does not run.
        callbacks: counts the errors of the application's functions, and has their context.
        miss_others: tells the application's own subscriptions that messages may be missing.
        away: notices long absences of the node.
    """

    _subscribe: Callable[[Wanted], Reader]
    _callbacks: Callbacks
    _miss_others: Callable[[], None] = lambda: None
    _away: Away = attrs.field(factory=Away)
    _all: list[_Subscriber] = attrs.field(factory=list)
    _is_open: bool = False

    def __len__(self) -> int:
        return len(self._all)

    def add(self, wanted: Wanted, function: Function, on_gap: OnGap | None) -> None:
        """Register a function. Raises ConfigError as `Node.subscriber`."""
        is_async = check_function("subscriber", function, "message")
        if on_gap is not None:
            check_function("on_gap", on_gap)
        name = name_of(function)
        said = f"{name} ({told_topics(wanted.topic)})"
        thread = None if is_async else Workers(1, f"subscriber {name}")
        each = _Subscriber(said, wanted, function, on_gap, thread, Work(f"subscriber {said}"))
        if self._is_open:
            self._begin(each, self._subscribe)
        self._all.append(each)

    def busy(self) -> list[str]:
        """Name the functions that have not returned from all messages that came so far."""
        return [each.said for each in self._all if each.is_busy]

    def troubles(self, now: float) -> list[Trouble]:
        """Return what is wrong with each function, for `Node.health`. Any thread may ask."""
        found = []
        for each in list(self._all):
            found.append(each.lately.look(now, others_wait=each.backlog > 0))
            found += [task.trouble(now) for task in each.tasks]
        return [trouble for trouble in found if trouble is not None]

    def begin(self, resume: Callable[[Wanted], Reader] | None = None) -> None:
        """The node runs: open all subscriptions, with `resume` if that is given."""
        self._is_open = True
        for each in self._all:
            self._begin(each, resume or self._subscribe)

    def _begin(self, each: _Subscriber, subscribe: Callable[[Wanted], Reader]) -> None:
        each.reader = subscribe(each.wanted)
        name, context = f"subscriber {each.said}", self._callbacks.context
        each.tasks.append(Supervised(name, partial(self._read, each), context))
        if each.on_gap is not None:
            each.tasks.append(Supervised(name, partial(self._watch, each), context))

    # --- shutdown (the order is in shutdown.py) -------------------------------------------------

    def hurry(self) -> None:
        """A shutdown begins. The end of the event loop may have cancelled the tasks."""
        for each in self._all:
            for task in each.tasks:
                task.hurry()

    def transient(self) -> list[Reader]:
        """Return the subscriptions that keep no position in the store."""
        return [each.reader for each in self._all if each.reader and not each.wanted.name]

    def close(self) -> None:
        """Queue no more messages."""
        self._is_open = False
        for each in self._all:
            if each.reader is not None:
                close_durable(each.reader) if each.wanted.name else each.reader.close()

    def calls(self) -> Iterator[Call | None]:
        """Yield the call of each busy subscriber; None for one that is between two calls."""
        return (each.call for each in self._all if each.is_busy)

    def stop(self) -> None:
        """Start no more calls."""
        self.close()
        for each in self._all:
            if each.backlog and not each.is_stopped:
                logger.warning(
                    "the node is stopping, and subscriber %s has not processed %d queued "
                    "messages; %s",
                    each.said,
                    each.backlog,
                    "they stay in the store" if each.wanted.name else "they are dropped",
                    extra={"event": "subscriber.unfinished"},
                )
            each.is_stopped = True

    def cancel(self, spared: Collection[Call] = ()) -> None:
        """Cancel the running calls except for `spared`, and end the tasks and threads."""
        self.stop()
        for each in self._all:
            each.missed.set()  # ends the task that waits for gaps
            if each.thread is not None:
                each.thread.shutdown()
            if (call := each.call) in spared:
                continue
            for task in each.tasks:
                task.cancel()
            if call is not None:
                logger.warning(
                    "subscriber %s had not finished when the node closed",
                    each.said,
                    extra={"event": "subscriber.unfinished"},
                )

    # --- messages -------------------------------------------------------------------------------

    async def _read(self, each: _Subscriber) -> None:
        """Call the function with each message until the node stops."""
        with contextlib.suppress(NodeClosed, IdentityConflict):
            while True:
                try:
                    await self._read_one(each)
                    return
                except IdentityConflict:
                    raise
                except PlumtreeError as error:
                    logger.warning(
                        "subscriber %s has missed messages; continuing: %s",
                        each.said,
                        error,
                        extra={"event": "subscriber.behind"},
                    )
                # What `since` asked for has been read or is lost.
                each.wanted = attrs.evolve(each.wanted, since_ms=None)
                each.reader = await self._reopen(each.wanted)
                each.missed.set()

    async def _reopen(self, wanted: Wanted) -> Reader:
        while self._is_open:
            try:
                return self._subscribe(wanted)
            except (NodeClosed, IdentityConflict):
                raise
            except PlumtreeError:
                await asyncio.sleep(AGAIN_S)
        raise NodeClosed("the node is stopping")

    async def _read_one(self, each: _Subscriber) -> None:
        """Read a subscription to its end."""
        reader, batch = each.reader, each.batch
        assert reader is not None
        turn_ends_at = time.monotonic() + TURN_S
        while not each.is_stopped:
            if not batch:
                try:
                    batch.append(await anext(reader))
                except StopAsyncIteration:
                    return
                while each.thread is not None and reader.pending and len(batch) < BATCH_MAX:
                    batch.append(await anext(reader))
            await self._take(each)
            if time.monotonic() >= turn_ends_at:
                await asyncio.sleep(0)
                turn_ends_at = time.monotonic() + TURN_S

    async def _take(self, each: _Subscriber) -> None:
        """Call the function with the next message, or a thread with the next ones."""
        first = each.batch[0]
        if isinstance(first, Gap):
            each.batch.popleft()
            each.missed.set()
        if isinstance(first, Gap) or each.missed.is_set():
            await self._tell_gap(each)
            return
        async with each.turn:
            if each.is_stopped:
                return
            if each.thread is None:
                each.batch.popleft()
                each.lately.began_at = time.monotonic()
                outcome, last = _call(each, self._callbacks.context, each.function, first), first
            else:
                loop, context = asyncio.get_running_loop(), self._callbacks.context
                outcome, last = await loop.run_in_executor(
                    each.thread, _work, each, context, first, loop
                )
            await self._note(each, outcome, last)

    async def _note(self, each: _Subscriber, outcome: Outcome, at: Message | None) -> None:
        """Await the result of a call if it is awaitable, and log its error.

        at: the message with which it was called; None for `on_gap`.
        """
        result, error = outcome
        if each.context is not None and is_awaitable(result):
            blocked = partial(self._note_blocked, each)
            _, error = await Steps(cast("Awaitable[object]", result), each.context, blocked)
        each.context = each.lately.began_at = None
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            if isinstance(error, asyncio.CancelledError):
                if not each.is_stopped:
                    logger.warning(
                        "a call of subscriber %s was cancelled by code outside the node",
                        each.said,
                        extra={"event": "subscriber.unfinished"},
                    )
                raise error
            await _uncancel(task)
        if error is None:
            if at is not None:
                each.lately.note_success()
            return
        self._callbacks.errors += 1
        each.lately.note_error(error, time.monotonic())
        logger.error(
            "subscriber %s raised on %s; continuing",
            each.said,
            f"a message of topic {at.topic!r}" if at is not None else "a gap",
            exc_info=error,
            extra={"event": "subscriber.error"},
        )

    def _note_blocked(self, each: _Subscriber, took_s: float) -> None:
        each.lately.note_blocked(took_s, time.monotonic())
        logger.warning(
            "subscriber %s blocked the event loop for %.1f s, and with it the whole node: write it "
            "as `def`, which runs in a thread",
            each.said,
            took_s,
            extra={"event": "subscriber.blocking"},
        )

    # --- gaps -----------------------------------------------------------------------------------

    async def _watch(self, each: _Subscriber) -> None:
        """Call `on_gap` also while no message comes."""
        while not each.is_stopped:
            await each.missed.wait()
            await self._tell_gap(each)

    async def _tell_gap(self, each: _Subscriber) -> None:
        async with each.turn:
            if each.is_stopped or not each.missed.is_set():
                return
            if each.on_gap is None:
                each.missed.clear()
                return
            call_on_gap = partial(_call, each, self._callbacks.context, each.on_gap)
            if each.thread is None:
                each.missed.clear()
                outcome = call_on_gap()
            else:
                # This raises if no thread can be started, and the gap is still owed then.
                calling = asyncio.get_running_loop().run_in_executor(each.thread, call_on_gap)
                each.missed.clear()
                outcome = await calling
            await self._note(each, outcome, None)

    def _miss(self) -> None:
        """Messages may be missing in all subscriptions."""
        for each in self._all:
            each.missed.set()
        self._miss_others()

    def note_losses(self, losses: Collection[Loss]) -> None:
        """The node has counted these losses."""
        if any(each.reason in MISSED for each in losses):
            self._miss()

    def note(self, effect: Effect, *, is_greeted: bool) -> None:
        """Something happened in the cluster.

        is_greeted: whether this node gets all that is broadcast from now on.
        """
        if self._away.note(effect, time.monotonic(), is_greeted=is_greeted):
            self._miss()

    def note_pause(self, seconds: float) -> None:
        """The process stood still, or was cut off from everybody, for so long."""
        if self._away.is_long(seconds):
            self._miss()


def _call(
    each: _Subscriber, context: Context, function: Callable[..., object], *arguments: object
) -> Outcome:
    """Call a function of `each`. If it returns an awaitable, `each.context` stays set for that."""
    each.context = isolate(context)
    outcome = call(each.context, function, *arguments)
    if not is_awaitable(outcome[0]):
        each.context = None
    return outcome


def _work(
    each: _Subscriber, context: Context, message: Message, loop: asyncio.AbstractEventLoop
) -> tuple[Outcome, Message]:
    """Call the function in its thread with one message after the other. Return the last outcome,
    and its message.

    Returns early at a gap, and for an outcome that the loop has to look at.
    """
    outcome: Outcome = (None, None)
    batch = each.batch
    while batch and isinstance(batch[0], Message) and not (each.missed.is_set() or each.is_stopped):
        message = cast(Message, batch.popleft())
        each.lately.began_at = time.monotonic()
        given = _for_thread(message, loop) if each.wanted.name else message
        outcome = _call(each, context, each.function, given)
        if outcome[1] is not None or each.context is not None:
            break
        each.lately.note_success()
    return outcome, message


async def _uncancel(task: asyncio.Task[object]) -> None:
    """Withdraw cancellations that a call has left on the task, as TaskGroup does in Python 3.11."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    while task.uncancel():
        pass


def _for_thread(message: Message, loop: asyncio.AbstractEventLoop) -> Message:
    """Return a copy of this message that a thread can acknowledge."""

    def acknowledge(ack: Callable[[], Awaitable[None]]) -> Awaitable[None]:
        if running_loop() is loop:
            return ack()  # in a coroutine that the function has returned
        loop.call_soon_threadsafe(ack)
        return AlreadyDone()

    return attrs.evolve(message, acknowledge=partial(acknowledge, message.ack))
