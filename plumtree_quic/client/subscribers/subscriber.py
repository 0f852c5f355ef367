"""A subscriber that is registered with a client: its functions and its subscription options."""

import contextlib
import contextvars
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from plumtree_quic.api.failures import Failures
from plumtree_quic.api.message import Message
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.client.protocol.decoding import message_fields
from plumtree_quic.client.protocol.frames import ClientFrame
from plumtree_quic.client.protocol.subscription_queue import OnGap, SubscriptionQueue
from plumtree_quic.client.transport.connection import Connection
from plumtree_quic.concurrency.user_code import check_subscriber, name_of
from plumtree_quic.errors import ConfigError, PlumtreeError
from plumtree_quic.rates import Throttle

if TYPE_CHECKING:
    from plumtree_quic.client.tracing import ClientSpans

logger = logging.getLogger("plumtree_quic")

# Minimum interval between log messages about a failed subscription.
_LOG_INTERVAL_S = 60.0


class Subscriber:
    """A function registered with a client's `subscriber` method.

    Each call runs in a copy of `context`. The constructor raises ConfigError for invalid arguments.
    `earlier` are the client's other subscribers.
    """

    def __init__(
        self,
        topic: object,
        function: Any,
        on_gap: OnGap | None,
        options: dict[str, Any],
        work: dict[str, Any],
        spans: "ClientSpans | None",
        earlier: "Iterable[Subscriber]",
    ) -> None:
        if work["group"] is not None:
            raise ConfigError("a client cannot join a group: register the subscriber on a Node")
        self._options = SubscribeOptions.parse(topic=topic, **options)
        self.work = WorkOptions.parse(self._options, **work)
        check_subscriber(function, on_gap)
        self.work.check_cancelable(function)
        self.label = name_of(function)
        # Lambdas, and the methods of different objects, can share both their name and their topics.
        self._identity = self.label, set(self._options.patterns)
        twin_count = sum(each._identity == self._identity for each in earlier)
        self._name = f"{self.label}#{twin_count + 1}" if twin_count else self.label
        self.function: Callable[[Message], object] = function
        self.on_gap = on_gap
        self.spans = spans
        self.capture_context()
        self._queue: SubscriptionQueue | None = None
        self._throttle = Throttle(_LOG_INTERVAL_S)

    def capture_context(self) -> None:
        """Set `context` to the current context, without its span."""
        with contextlib.nullcontext() if self.spans is None else self.spans.no_span():
            self.context = contextvars.copy_context()

    def new_queue(self, failed: SubscriptionQueue | None = None) -> SubscriptionQueue:
        """Return a queue for a new subscription, which may replace one that has `failed`.

        `since` is dropped once a node has replayed it.
        """
        options = self._options if self._queue is None else self._queue.options
        self._queue = SubscriptionQueue(
            options, reports_gaps=self.on_gap is not None, starts_with_gap=True
        )
        self._queue.reports_backlog = self.on_gap is None
        self._queue.function = "" if options.reads_from_store else self._name
        self._queue.is_new = failed is None or failed.is_new
        self._queue.dead_letter = self.work.dead_letter
        self._queue.on_dead_letter_error = self._log_dead_letter_error
        return self._queue

    def hand_over(
        self,
        connection: Connection,
        queue: SubscriptionQueue,
        failures: Failures,
        *,
        started: Collection[Message],
        taken: Iterable[Message],
        following: Iterable[object],
    ) -> None:
        """Leave the unfinished messages to the client's next process, or else count them as lost.

        Args:
            started: the messages whose call was cut off, or that wait for a retry.
            taken: those that wait for a worker, in any order.
            following: the messages and gaps between those and the ones in `queue`.
        """
        if self._options.name:
            return  # the node redelivers them
        items = [*sorted([*started, *taken], key=attrgetter("received_at")), *following]
        items += queue.buffer.items
        message_count = sum(isinstance(item, Message) for item in items)
        # With `on_gap`, the queued ones do not count: the next process calls it before any message.
        lost_count = message_count if self.on_gap is None else len(started)

        def log_loss() -> None:
            if lost_count:
                text = "the client was closed before subscriber %s had finished (messages lost: %d)"
                extra = {"event": "subscriber.unfinished"}
                connection.io.log(
                    partial(logger.warning, text, self.label, lost_count, extra=extra)
                )

        if connection.can_park(queue):
            connection.park(queue, _frames(items, started), log_loss if message_count else None)
        else:
            failures.messages_abandoned += lost_count
            log_loss()

    def span_around(self, operation: object) -> contextlib.AbstractContextManager[object]:
        """Open the span of a dead letter's broadcast, if the client has a tracer."""
        return contextlib.nullcontext() if self.spans is None else self.spans.around(operation)

    def _log_dead_letter_error(self, reason: str) -> None:
        text = "subscriber %s cannot publish dead letters: %s"
        logger.error(text, self.label, reason, extra={"event": "subscriber.dead_letter"})

    def log_subscription_error(self, error: PlumtreeError) -> None:
        """Log why the node closed or rejected the subscription."""
        if self._throttle.allow(time.monotonic()):
            text = "subscriber %s cannot subscribe: %s. Retrying."
            logger.warning(text, self.label, error, extra={"event": "subscriber.behind"})


def _frames(items: Iterable[object], started: Collection[Message]) -> Iterator[ClientFrame]:
    started_ids = set(map(id, started))
    for item in items:
        if isinstance(item, Message):
            fields = {"message": message_fields(item), "started": id(item) in started_ids}
            yield fields, item.payload
        else:
            yield {"gap": True}, b""
