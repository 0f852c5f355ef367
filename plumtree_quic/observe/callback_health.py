"""Monitors an application callback (an RPC handler or a subscriber) for `Node.health`."""

from collections.abc import Iterable
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MessageId
from plumtree_quic.observe.windows import WINDOW_S

# Report a callback after this many consecutive errors (not tuned). A single error is normal,
# because a handler may raise to reject a bad request.
MIN_CONSECUTIVE_ERRORS = 5
# The same number of jobs that still have retries count only if they span this long. Retries are
# meant to absorb a shorter outage.
MIN_RELEASED_S = 10.0
# Report a callback that spends this long on one message while other messages wait. Not tuned.
STUCK_S = 30.0
# Report it after this long even if no message waits. Not tuned.
STUCK_WITHOUT_BACKLOG_S = 600.0
# Report saturation only after requests have queued this long, so that bursts raise no alarm.
SATURATED_S = 2.0


@structs.frozen
class HealthIssue:
    """The current problems of a callback, or of another part of the node, such as a job store.

    Attributes:
        label: the callback's kind and name, as shown in health reports.
        error_type: the type of the last exception if the callback keeps failing, otherwise "".
        blocked_s: how long the callback blocked the event loop.
        is_stuck: whether a handler is still running long after its caller has given up.
        concurrency: the maximum number of concurrent calls.
        queued_requests: the number of requests queued because that maximum is reached.
        dead_letter_error: why a subscriber recently failed to publish a dead letter.
        problem: any other problem, as the rest of a sentence that starts with `label`.
    """

    label: str
    error_type: str = ""
    blocked_s: float = 0.0
    is_stuck: bool = False
    concurrency: int = 0
    queued_requests: int = 0
    dead_letter_error: str = ""
    problem: str = ""


@attrs.define(eq=False, repr=False)
class CallbackMonitor:
    """Tracks a callback's recent behavior. Times are monotonic seconds."""

    label: str
    _consecutive_errors: int = 0
    _released_count: int = 0
    _released_since: float = 0.0
    _error_type: str = ""
    _raised_at: float = 0.0
    _blocked_s: float = 0.0
    _blocked_at: float = float("-inf")
    _dead_letter_error: str = ""
    _dead_letter_failed_at: float = float("-inf")

    def record_success(self) -> None:
        """Record a successful call."""
        self._consecutive_errors = 0
        self._released_count = 0

    def record_error(self, error: BaseException, now: float) -> None:
        """Record a call that raised or returned an invalid result."""
        self._consecutive_errors += 1
        self._error_type = type(error).__name__
        self._raised_at = now

    def record_released(self, error: BaseException, now: float) -> None:
        """Record a job that has failed, but has retries left."""
        if not self._released_count:
            self._released_since = now
        self._released_count += 1
        is_lasting = now >= self._released_since + MIN_RELEASED_S
        if is_lasting and self._released_count >= MIN_CONSECUTIVE_ERRORS:
            self.record_error(error, now)
            self._consecutive_errors = max(self._consecutive_errors, MIN_CONSECUTIVE_ERRORS)

    def record_dead_letter_error(self, error: BaseException, now: float) -> None:
        """Record that a dead letter could not be published."""
        self._dead_letter_error = str(error)
        self._dead_letter_failed_at = now

    def record_blocked(self, duration_s: float, now: float) -> None:
        """Record a call that blocked the event loop."""
        if now - self._blocked_at > WINDOW_S or duration_s > self._blocked_s:
            self._blocked_s = duration_s
            self._blocked_at = now

    def check(
        self, now: float, *, is_overdue: bool = False, problem: str = ""
    ) -> HealthIssue | None:
        """Return the callback's current problems, or None.

        `is_overdue` means that the callback is still running calls whose callers have given up.
        See `HealthIssue` for `problem`.
        """
        raised_recently = now - self._raised_at <= WINDOW_S
        is_failing = raised_recently and self._consecutive_errors >= MIN_CONSECUTIVE_ERRORS
        blocked_recently = now - self._blocked_at <= WINDOW_S
        lost_dead_letter = now - self._dead_letter_failed_at <= WINDOW_S
        if not (is_failing or blocked_recently or is_overdue or problem or lost_dead_letter):
            return None
        return HealthIssue(
            self.label,
            self._error_type if is_failing else "",
            self._blocked_s if blocked_recently else 0.0,
            is_overdue,
            dead_letter_error=self._dead_letter_error if lost_dead_letter else "",
            problem=problem,
        )


def describe_stuck_calls(
    calls: Iterable[tuple[float, MessageId | None]],
    now: float,
    *,
    has_backlog: bool,
    timeout_s: float | None = None,
) -> str:
    """Return a subscriber's `HealthIssue.problem`, or "" if none of its calls is stuck.

    `calls` has the start time and message (None for `on_gap`) of each attempt in progress.
    `timeout_s` is the subscriber's, which does not apply to `on_gap`.
    """
    limit_s = STUCK_S if has_backlog else STUCK_WITHOUT_BACKLOG_S
    timeout_s = timeout_s if timeout_s is not None and timeout_s < inf else 0.0
    stuck = [
        (started_at, message_id)
        for started_at, message_id in calls
        if now - started_at > max(limit_s, 0.0 if message_id is None else timeout_s)
    ]
    if not stuck:
        return ""
    started_at, message_id = min(stuck, key=lambda call: call[0])
    subject = "in on_gap" if message_id is None else f"on message {message_id}"
    others = f" (and {len(stuck) - 1} more)" if len(stuck) > 1 else ""
    advice = "add a timeout to whatever it is waiting for"
    if timeout_s and message_id is not None:
        advice = f"its timeout of {timeout_s:g} s has not ended it, so check what it awaits"
    return f"is stuck {subject}{others}, after {now - started_at:.0f} s: {advice}"
