"""Retries the calls of one subscriber, and dead-letters a message after the last attempt."""

import contextlib
import logging
import random
import time
from typing import Protocol

import attrs

from plumtree_quic.api.dead_letters import SOURCE_TOPIC_HEADER, dead_letter_headers
from plumtree_quic.api.failures import Failures
from plumtree_quic.api.message import Message
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.concurrency.user_code import log_subscriber_error
from plumtree_quic.errors import PlumtreeError, RejectedPayload
from plumtree_quic.observe.callback_health import CallbackMonitor

logger = logging.getLogger("plumtree_quic")

# The delay doubles with each retry. Jitter then shortens it by up to half.
INITIAL_DELAY_S = 0.5
MAX_DELAY_S = 30.0
DEAD_LETTER_TIMEOUT_S = 30.0


class Caller(Protocol):
    """Performs a `Retrier`'s I/O. In a blocking client, these methods never suspend."""

    async def attempt(self, message: Message) -> BaseException | None:
        """Call the subscriber, and return what it raised."""

    async def pause(self, seconds: float) -> bool:
        """Sleep. Return False, early, if the subscriber is stopping."""

    async def publish(self, message: Message, topic: str, headers: dict[str, str]) -> None:
        """Broadcast the message's payload again, within DEAD_LETTER_TIMEOUT_S."""


@attrs.define(eq=False, repr=False)
class Retrier:
    """Takes each message of a subscriber through its attempts."""

    _label: str
    _options: WorkOptions
    _caller: Caller
    _failures: Failures
    _health: CallbackMonitor
    rng: random.Random = attrs.field(factory=random.Random)

    async def process(self, message: Message) -> bool:
        """Return True once a message is handled, or False to leave it to another subscriber."""
        while (error := await self._caller.attempt(message)) is not None:
            if not isinstance(error, RejectedPayload) and message.attempt <= self._options.retries:
                if await self._back_off(message, error):
                    message = attrs.evolve(message, attempt=message.attempt + 1)
                    continue
                if self._options.group or message._acknowledge is not None:
                    return False
            await self.give_up(message, error)
            break
        return True

    async def _back_off(self, message: Message, error: BaseException) -> bool:
        limit_s = min(MAX_DELAY_S, INITIAL_DELAY_S * 2 ** (message.attempt - 1))
        delay_s = self.rng.uniform(limit_s / 2, limit_s)
        self._failures.calls_retried += 1
        if self._failures.should_log(f"retry of {self._label}"):
            logger.warning(
                "subscriber %s raised %s in attempt %d on message %s; retrying in %.1f s",
                *(self._label, type(error).__name__, message.attempt, message.id, delay_s),
                extra={"event": "subscriber.retry"},
            )
        return await self._caller.pause(delay_s)

    async def give_up(self, message: Message, error: BaseException) -> None:
        """Report a message's last error, dead-letter it, and acknowledge it if that is safe."""
        failures, topic = self._failures, self._options.dead_letter
        if isinstance(error, RejectedPayload):
            failures.on_invalid_payload(f"subscriber {self._label}", message.origin, error)
            error_type, should_ack = "InvalidPayload", True
        else:
            self._health.record_error(error, time.monotonic())
            log_subscriber_error(self._label, message.topic, error)
            error_type, should_ack = type(error).__name__, False
        # Dead-lettering a dead letter could loop forever.
        if topic is not None and SOURCE_TOPIC_HEADER not in message.headers:
            should_ack = await self._publish(message, topic, error_type)
        elif not should_ack:
            failures.messages_given_up += 1
        if should_ack and message._acknowledge is not None:
            with contextlib.suppress(PlumtreeError):  # the message is then delivered again
                await message.ack()

    async def _publish(self, message: Message, topic: str, error_type: str) -> bool:
        try:
            await self._caller.publish(message, topic, dead_letter_headers(message, error_type))
        except PlumtreeError as error:
            self._failures.dead_letters_unsent += 1
            self._health.record_dead_letter_error(error, time.monotonic())
            if self._failures.should_log(f"dead letter of {self._label}"):
                outcome = "is dropped" if message._acknowledge is None else "stays unacknowledged"
                logger.error(
                    "subscriber %s cannot dead-letter message %s, which %s: %s",
                    *(self._label, message.id, outcome, error),
                    extra={"event": "subscriber.dead_letter"},
                )
            return False
        self._failures.dead_letters_published += 1
        return True
