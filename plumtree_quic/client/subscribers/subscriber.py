"""A subscriber that is registered with a client: its functions and its subscription options."""

import contextlib
import contextvars
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from plumtree_quic.api.message import Message
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.client.protocol.subscription_queue import OnGap, SubscriptionQueue
from plumtree_quic.client.transport.client_io import ClientIO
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
    """

    def __init__(
        self,
        topic: object,
        function: Any,
        on_gap: OnGap | None,
        options: dict[str, Any],
        work: dict[str, Any],
        spans: "ClientSpans | None",
    ) -> None:
        if work["group"] is not None:
            raise ConfigError("a client cannot join a group: register the subscriber on a Node")
        self._options = SubscribeOptions.parse(topic=topic, **options)
        self.work = WorkOptions.parse(self._options, **work)
        check_subscriber(function, on_gap)
        self.work.check_cancelable(function)
        self.label = name_of(function)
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

    def new_queue(self) -> SubscriptionQueue:
        """Return a queue for a new subscription. `since` is dropped once a node has replayed it."""
        options = self._options if self._queue is None else self._queue.options
        self._queue = SubscriptionQueue(
            options, reports_gaps=self.on_gap is not None, starts_with_gap=True
        )
        self._queue.reports_backlog = self.on_gap is None
        self._queue.dead_letter = self.work.dead_letter
        self._queue.on_dead_letter_error = self._log_dead_letter_error
        return self._queue

    def count_abandoned(self, started: int, queued: int, io: ClientIO) -> int:
        """Log and return how many unfinished messages are lost when the client closes.

        With `on_gap`, the queued ones do not count: the next process calls it before any message.
        """
        count = 0 if self._options.name else started + (queued if self.on_gap is None else 0)
        if count:
            text = "the client was closed before subscriber %s had finished (messages lost: %d)"
            extra = {"event": "subscriber.unfinished"}
            io.log(partial(logger.warning, text, self.label, count, extra=extra))
        return count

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
