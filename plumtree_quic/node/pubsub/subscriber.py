"""One callback that is registered with `Node.subscriber`, and its subscription."""

import asyncio
from collections.abc import Awaitable
from contextvars import Context

import attrs

from plumtree_quic.api.message import AlreadyDone, Message
from plumtree_quic.api.retries import DEAD_LETTER_TIMEOUT_S
from plumtree_quic.api.subscribe import OnGap, SubscribeOptions, SubscriberFunction
from plumtree_quic.api.subscriber_runner import SubscriberRunner
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.user_code import UserCall, current_call, name_of
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.broadcaster import Broadcaster
from plumtree_quic.node.pubsub.registry import describe_topics
from plumtree_quic.node.pubsub.subscription import AnySubscription
from plumtree_quic.node.supervisor import SupervisedTask


class NodeSubscriber(SubscriberRunner):
    """A node's subscriber. `broadcaster` publishes its dead letters.

    Attributes:
        subscription: None until the node starts.
        tasks: one task that reads messages, plus one that calls `on_gap` if that is set.
    """

    def __init__(
        self,
        options: SubscribeOptions,
        work: WorkOptions,
        function: SubscriberFunction,
        on_gap: OnGap | None,
        callbacks: Callbacks,
        broadcaster: Broadcaster,
    ) -> None:
        label = f"{name_of(function)} ({describe_topics(options.topic)})"
        super().__init__(label, function, on_gap, work, callbacks.failures)
        self.options = options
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
        if self.lock.locked() or self.context is not None or (self.pool and self.pool.tasks):
            return True
        is_gap_pending = self.on_gap is not None and self.gap_pending.is_set()
        return not self.is_stopped and (self.backlog > 0 or is_gap_pending)

    def calls(self) -> dict[asyncio.Task[bool] | None, UserCall | None]:
        """Return the calls in progress, by their task in `pool`. None means between attempts."""
        if self.context is not None:
            return {None: self.context[current_call]}
        return {
            task: self.attempts[task][0][current_call] if task in self.attempts else None
            for task in (self.pool.tasks if self.pool else ())
        }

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
        await self._broadcaster.broadcast(
            (message.payload,), topic, DEAD_LETTER_TIMEOUT_S, message.trace, headers
        )
