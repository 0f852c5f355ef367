"""Subscriber callbacks: the validation, invocation and error logging shared by both clients."""

import contextvars
import inspect
import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic.api.message import Message
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.client.feed import Feed, OnGap
from plumtree_quic.concurrency.user_code import check_function, name_of
from plumtree_quic.errors import PlumtreeError

logger = logging.getLogger("plumtree_quic")

# Minimum interval between log messages about a failed subscription.
_LOG_INTERVAL_S = 60.0


class Subscriber:
    """A function registered with `subscriber`. Raises ConfigError for invalid arguments.

    Attributes:
        is_async: whether the function is an `async def`.
        context: each call runs in a copy of this context.
    """

    def __init__(self, topic: object, function: Any, on_gap: OnGap | None, **options: Any) -> None:
        self._options = SubscribeOptions.parse(topic=topic, **options)
        self.is_async = check_function("subscriber", function, "message")
        if on_gap is not None:
            check_function("on_gap", on_gap)
        self.name = f"subscriber {name_of(function)}"
        self.context = contextvars.copy_context()
        self._function: Callable[[Message], object] = function
        self._on_gap = on_gap
        self._feed: Feed | None = None
        self._logged_at = -math.inf

    def new_feed(self) -> Feed:
        """Return a feed for the next subscription. `since` applies only until one has started."""
        options = self._options if self._feed is None else self._feed.options
        self._feed = Feed(options, reports_gaps=self._on_gap is not None, starts_with_gap=True)
        return self._feed

    def call(self, message: Message | None) -> Awaitable[object] | None:
        """Call the function, or `on_gap` if `message` is None. Return any awaitable result."""
        try:
            if message is not None:
                result = self._function(message)
            else:
                result = self._on_gap() if self._on_gap is not None else None
            return result if result is not None and inspect.isawaitable(result) else None
        except BaseException as error:
            self.log_error(message, error)
            return None

    def log_error(self, message: Message | None, error: BaseException | None) -> None:
        """Log the error that the function raised, if any."""
        if error is not None:
            logger.error(
                "%s raised on %s; continuing",
                self.name,
                "a gap" if message is None else f"a message with topic {message.topic!r}",
                exc_info=error,
                extra={"event": "subscriber.error"},
            )

    def log_subscription_error(self, error: PlumtreeError) -> None:
        """Log why the node closed or rejected the subscription."""
        now = time.monotonic()
        if now - self._logged_at >= _LOG_INTERVAL_S:
            self._logged_at = now
            logger.warning(
                "%s cannot subscribe: %s. Retrying.",
                self.name,
                error,
                extra={"event": "subscriber.behind"},
            )


async def capture_error(awaitable: Awaitable[object] | None) -> BaseException | None:
    """Await `awaitable` and return its exception, so that SystemExit cannot stop the event loop."""
    try:
        if awaitable is not None:
            await awaitable
    except BaseException as error:
        return error
    return None
