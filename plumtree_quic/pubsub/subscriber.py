"""One callback that is registered with `Node.subscriber`, and its subscription."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextvars import Context
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.api.message import AlreadyDone, Message, needs_ack
from plumtree_quic.api.retries import DEAD_LETTER_TIMEOUT_S
from plumtree_quic.api.subscribe import OnGap, SubscribeOptions, SubscriberFunction, SubscriberInfo
from plumtree_quic.api.subscriber_runner import SubscriberRunner, Task
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.user_code import UserCall, current_call, name_of
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.pubsub.broadcaster import Broadcaster
from plumtree_quic.pubsub.receipt import Receipt
from plumtree_quic.pubsub.registry import describe_topics
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    close_durable,
    count_messages,
)
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.supervisor import SupervisedTask

if TYPE_CHECKING:
    from plumtree_quic.api.spans import SpanFactory

logger = logging.getLogger("plumtree_quic")

TakeBacklog = Callable[[AnySubscription, Sequence[Message], Callable[[], list[Message]]], bool]
"""See `Backlogs.take`."""


class NodeSubscriber(SubscriberRunner):
    """A node's subscriber. `broadcaster` publishes its dead letters.

    Attributes:
        subscription: None until the node starts.
        tasks: they read messages, watch for cancellation, and call `on_gap` if that is set.
    """

    def __init__(
        self,
        options: SubscribeOptions,
        work: WorkOptions,
        function: SubscriberFunction,
        on_gap: OnGap | None,
        callbacks: Callbacks,
        broadcaster: Broadcaster,
        spans: "SpanFactory | None" = None,
    ) -> None:
        label = f"{name_of(function)} ({describe_topics(options.topic)})"
        super().__init__(label, function, on_gap, work, callbacks.failures, spans)
        info = SubscriberInfo(name_of(function), work.is_builtin, has_on_gap=on_gap is not None)
        self.options = attrs.evolve(options, subscriber=info)
        self.subscription: AnySubscription | None = None
        self.tasks: list[SupervisedTask] = []
        self._callbacks = callbacks
        self._broadcaster = broadcaster

    @property
    def base_context(self) -> Context:
        """The context in which the node was started."""
        return self._callbacks.context

    @property
    def backlog(self) -> int:
        """The number of messages waiting to be processed."""
        pending = 0 if self.subscription is None else self.subscription.pending
        return len(self.batch) + len(self.queue) + pending

    @property
    def is_busy(self) -> bool:
        """Whether a call is in progress or waiting to be made."""
        if self.lock.locked() or self.calls():
            return True
        is_gap_pending = self.on_gap is not None and self.gap_pending.is_set()
        return not self.is_stopped and (self._expects_calls() or is_gap_pending)

    def _expects_calls(self) -> bool:
        return self.backlog > 0

    def calls(self) -> dict[Task | None, UserCall | None]:
        """Return the calls in progress, by their task in `pool`. None means between attempts."""
        calls: dict[Task | None, UserCall | None] = dict.fromkeys(self.pool.tasks)
        for task, (context, _, _) in self.attempts.copy().items():
            if task in calls:
                calls[task] = context[current_call]
            elif self._is_serial or not task.done():  # a thread outlives its canceled task
                calls[None] = context[current_call]
        return calls

    def health_issue(self, now: float) -> HealthIssue | None:
        """Return the subscriber's current problems, or None. Thread-safe."""
        problem = self.describe_stuck(now, has_backlog=self.backlog > 0)
        return self.health.check(now, problem=problem)

    def close_subscription(self) -> None:
        """Queue no more messages."""
        if self.subscription is not None and self.options.name:
            close_durable(self.subscription)
        elif self.subscription is not None:
            self.subscription.close()

    def unstarted(self) -> list[Message]:
        """Return the messages that have left the subscription, but that no call has started."""
        queued = [*(message for message, _ in self.queue), *self.batch.copy()]
        return [each for each in queued if isinstance(each, Message)]

    def hand_over(self, take: TakeBacklog, exempt: Callable[[], Collection[UserCall]]) -> None:
        """Stop, if `take` accepts the messages that are not finished.

        A call that is `exempt` has asked for the shutdown, and would stop the next process too.
        """

        def started() -> list[Message]:
            callers = exempt()
            attempts = self.attempts.copy().values()
            ids = {
                each.id
                for context, _, each in attempts
                if each and context[current_call] in callers
            }
            return [each for each in self.unfinished() if each.id not in ids]

        if self.subscription is None or self.is_stopped:
            return
        self.is_stopped = True  # first, because a thread may be taking the next message
        self.is_stopped = take(self.subscription, self.unstarted(), started)
        self.retrier.keeps_unfinished = self.is_stopped

    def report_unprocessed(self, call_count: int = 0, *, is_bookmarked: bool = False) -> None:
        """Report the messages that a shutdown cuts off: `call_count` calls, and any backlog.

        `is_bookmarked` is whether the next process starts before them.
        """
        buffered = 0 if self.subscription is None else count_messages(self.subscription)
        queued = 0 if self.is_stopped else buffered + self.count_queued()
        is_kept = bool(self.options.name) or is_bookmarked
        if not is_kept:
            self.retrier.abandon(queued + call_count)
        if queued:
            logger.warning(
                "the node is stopping, and subscriber %s has not processed %d queued messages; %s",
                self.label,
                queued,
                "they are left for the next process" if is_kept else "they are dropped",
                extra={"event": "subscriber.unfinished"},
            )

    async def watch_gaps(self) -> None:
        """Call `on_gap` even when no messages are arriving."""
        while not self.is_stopped:
            await self.gap_pending.wait()
            await self.call_on_gap()

    def on_error(self) -> None:
        """Count the error in `delegate_errors`."""
        self._callbacks.errors += 1

    def with_thread_ack(self, message: Message, loop: asyncio.AbstractEventLoop) -> Message:
        """Return `message` with an `ack` that passes the acknowledgment to the event loop."""

        def acknowledge() -> Awaitable[None]:
            if running_loop() is loop:
                return message.ack()  # called from a coroutine that the subscriber returned
            loop.call_soon_threadsafe(message.ack)
            return AlreadyDone()

        return attrs.evolve(message, acknowledge=acknowledge) if self.options.name else message

    async def publish(self, message: Message, topic: str, headers: dict[str, str]) -> None:
        """See `retries.Caller`."""
        await self._publish_letter(message, topic, headers)

    def _publish_letter(
        self, message: Message, topic: str, headers: dict[str, str]
    ) -> Awaitable[Receipt]:
        return self._broadcaster.broadcast(
            (message.payload,),
            topic,
            DEAD_LETTER_TIMEOUT_S,
            message.trace,
            headers,
            source=message,
            # A drained node still delivers. Without its dead letter, this message would be lost.
            ignores_drain=not (needs_ack(message) or self.retrier.is_handing_over),
        )
