"""Counts the `enqueue` and `kept_by` calls of a node and its clients, and reports lasting failures.

A call is unconfirmed if it raises NotCovered, is canceled, or has waited for OVERDUE_S. It also
fails if it raises NotSent. Times are monotonic seconds.
"""

from math import inf

import attrs

from plumtree_quic.observe.application import ConfirmationStats
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.observe.calls import OTHER, CallStats

# The default timeout. A call without a timeout would otherwise never be reported.
OVERDUE_S = 10.0
# Failed calls must begin this far apart, so that a burst or a restart raises no alarm.
FAILING_S = 30.0
# Without further calls, nothing shows whether the keepers have recovered.
EXPIRY_S = 300.0
# Each name costs about 20 Prometheus series. Further names share OTHER.
MAX_GROUP_NAMES = 100
# How often to log a group's jobs that were not sent.
LOG_INTERVAL_S = 60.0


@attrs.define(eq=False, repr=False)
class _Group:
    """The calls for one group.

    Attributes:
        starts: when the first and last failed calls since `recovered_at` began.
        failed_at, reason, was_sent: when and why one of them last failed, and if it sent its job.
        logged_at: when a job that was not sent was last logged, by `is_failing` at the time.
    """

    calls: CallStats = attrs.field(factory=lambda: CallStats.zero(["unconfirmed", "not_sent"]))
    confirmed_count: int = 0
    recovered_at: float = -inf
    starts: tuple[float, float] = (inf, -inf)
    failed_at: float = -inf
    reason: str = ""
    was_sent: bool = True
    logged_at: dict[bool, float] = attrs.field(factory=dict)

    def is_failing(self, now: float) -> bool:
        first, last = self.starts
        return last - first >= FAILING_S and now < self.failed_at + EXPIRY_S

    def stats(self, name: str, now: float) -> ConfirmationStats:
        return ConfirmationStats(
            name=name,
            calls=self.calls.snapshot(),
            confirmed=self.confirmed_count,
            is_failing=self.is_failing(now),
        )

    def on_recovered(self, now: float) -> None:
        self.recovered_at = now
        self.starts = (inf, -inf)

    def on_failure(self, reason: str, started_at: float, now: float, *, was_sent: bool) -> None:
        if started_at >= self.recovered_at:
            self.reason = reason
            self.was_sent = was_sent
            self.failed_at = now
            first, last = self.starts
            self.starts = (min(first, started_at), max(last, started_at))


@attrs.define(eq=False, repr=False)
class MonitoredCall:
    """One wait for a confirmation. It counts once, under its first outcome."""

    _group: _Group
    _started_at: float
    _is_counted: bool = False

    @property
    def overdue_at(self) -> float:
        """When to call `on_unconfirmed`, if the call is still waiting."""
        return inf if self._is_counted else self._started_at + OVERDUE_S

    def on_confirmed(self, now: float) -> None:
        """End the call. Even an overdue one shows that the keepers work."""
        group = self._group
        group.confirmed_count += not self._is_counted
        group.on_recovered(now)
        group.calls.latency.observe(now - self._started_at)

    def on_failed(self, reason: str, now: float) -> None:
        """End a call that has raised NotCovered, or was canceled."""
        self.on_unconfirmed(reason, now)
        self._group.calls.latency.observe(now - self._started_at)

    def on_unconfirmed(self, reason: str, now: float) -> None:
        """Note that the call is unconfirmed."""
        group = self._group
        group.calls.failed["unconfirmed"] += not self._is_counted
        self._is_counted = True
        group.on_failure(reason, self._started_at, now, was_sent=True)


@attrs.define(eq=False, repr=False)
class ConfirmationMonitor:
    """The calls of one node, by group."""

    _groups: dict[str, _Group] = attrs.field(factory=dict)

    def begin(self, name: str, now: float) -> MonitoredCall:
        """Note a new call for a group."""
        return MonitoredCall(self._group(name), now)

    def on_not_sent(
        self, name: str, reason: str, started_at: float, now: float
    ) -> ConfirmationStats | None:
        """Count a call that has raised NotSent. Return the counters if it should be logged."""
        group = self._group(name)
        group.calls.failed["not_sent"] += 1
        group.on_failure(reason, started_at, now, was_sent=False)
        is_failing = group.is_failing(now)
        if now < group.logged_at.get(is_failing, -inf) + LOG_INTERVAL_S:
            return None
        group.logged_at[is_failing] = now
        return group.stats(name, now)

    def on_keepers_returned(self, name: str, now: float) -> None:
        """End a group's failures without waiting for a job to be confirmed."""
        self._group(name).on_recovered(now)

    def _group(self, name: str) -> _Group:
        if name not in self._groups and len(self._groups) >= MAX_GROUP_NAMES:
            name = OTHER
        if name not in self._groups:
            self._groups[name] = _Group()
        return self._groups[name]

    def issues(self, now: float) -> list[HealthIssue]:
        """Return the problems for `Node.health`. Thread-safe."""
        issues = []
        for name, group in self._groups.copy().items():
            if group.is_failing(now):
                age_s = max(0.0, now - group.failed_at)
                jobs = "unconfirmed jobs" if group.was_sent else "jobs that were not sent"
                problem = f"had {jobs}, most recently {age_s:.0f} s ago: {group.reason}"
                issues.append(HealthIssue(f"group {name!r}", problem=problem))
        return issues

    def stats(self, now: float) -> list[ConfirmationStats]:
        """Return a copy of each group's counters. Thread-safe."""
        return [group.stats(name, now) for name, group in self._groups.copy().items()]
