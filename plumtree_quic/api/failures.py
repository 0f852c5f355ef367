"""Counts the failed calls of subscribers, and the payloads that `typed` has rejected."""

import logging
import time
from collections import Counter
from collections.abc import Mapping

import attrs

from plumtree_quic import structs
from plumtree_quic.errors import escape
from plumtree_quic.ids import NodeId
from plumtree_quic.rates import Throttle

logger = logging.getLogger("plumtree_quic")

# Any member can send invalid payloads, so they are logged at most this often.
LOG_INTERVAL_S = 10.0
LOSS_REASONS = ("messages_failed", "messages_abandoned", "dead_letters_unsent")
"""The counters of messages that a subscriber will never handle."""


@attrs.define(eq=False, repr=False)
class Failures:
    """The counters of one node or client subscriber. Their names are keys of `Node.stats`."""

    payloads_invalid: int = 0
    key_errors: int = 0
    calls_retried: int = 0
    dead_letters_published: int = 0
    dead_letters_unsent: int = 0
    dead_letters_skipped: int = 0
    messages_given_up: int = 0
    messages_failed: int = 0
    messages_abandoned: int = 0
    _throttle: Throttle = attrs.field(factory=lambda: Throttle(LOG_INTERVAL_S))

    def stats(self) -> dict[str, int]:
        """Return the counters."""
        counters = structs.as_dict(self)
        del counters["_throttle"]
        return counters

    def losses(self) -> Counter[str]:
        """Return the counters in LOSS_REASONS."""
        return Counter({reason: getattr(self, reason) for reason in LOSS_REASONS})

    def add_losses(self, losses: Mapping[str, int]) -> None:
        """Add the `losses` of a client."""
        for reason, count in losses.items():
            setattr(self, reason, getattr(self, reason) + count)

    def should_log(self, subject: str) -> bool:
        """Return True for each `subject` at most once per LOG_INTERVAL_S."""
        return self._throttle.allow(time.monotonic(), subject)

    def on_invalid_payload(
        self,
        label: str,
        origin: NodeId,
        reason: object,
        fields: dict[str, str] | None = None,
        *,
        is_job: bool = False,
    ) -> None:
        """Count a payload that the subscriber or handler `label` never saw. Logs `fields` too.

        A job of a durable group is always logged, so that it can be found by its ID.
        """
        self.payloads_invalid += 1
        if is_job or self.should_log(f"payload for {label}"):
            extra = {"event": "payload.invalid", "peer": origin, **(fields or {})}
            reason = escape(str(reason))
            logger.warning("%s rejected a payload from %s: %s", label, origin, reason, extra=extra)

    def on_key_error(self, label: str, error_type: type[BaseException]) -> None:
        """Count an error in a subscriber's `key`. Its text could quote the payload."""
        self.key_errors += 1
        if self.should_log(f"key of {label}"):
            logger.warning(
                "the key function of subscriber %s raised %s; using the message ID as the key",
                label,
                error_type.__name__,
                extra={"event": "subscriber.key_error"},
            )
