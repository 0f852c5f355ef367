"""Counts the `kept_by` calls of a node and its clients, and tells when they keep failing.

A call is unconfirmed if it raises NotCovered, is canceled, or has waited for OVERDUE_S. Times are
monotonic seconds.
"""

from math import inf

import attrs

from plumtree_quic.observe.application import ConfirmationStats
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.observe.calls import OTHER, CallStats

# The default timeout. A call without a timeout would otherwise never be reported.
OVERDUE_S = 10.0
# Unconfirmed calls must begin this far apart, so that a burst or a restart raises no alarm.
FAILING_S = 30.0
# Without further calls, nothing shows whether the keepers have recovered.
EXPIRY_S = 300.0
# Each name costs about 20 Prometheus series. Further names share OTHER.
MAX_GROUP_NAMES = 100


@attrs.define(eq=False, repr=False)
class _Group:
    """The calls for one group.

    Attributes:
        starts: when the first and last unconfirmed calls since `confirmed_at` began.
        unconfirmed_at, reason: when and why one of them was last found to be unconfirmed.
    """

    calls: CallStats = attrs.field(factory=lambda: CallStats.zero(["unconfirmed"]))
    confirmed_count: int = 0
    confirmed_at: float = -inf
    starts: tuple[float, float] = (inf, -inf)
    unconfirmed_at: float = -inf
    reason: str = ""

    def is_failing(self, now: float) -> bool:
        first, last = self.starts
        return last - first >= FAILING_S and now < self.unconfirmed_at + EXPIRY_S


@attrs.define(eq=False, repr=False)
class MonitoredCall:
    """One call of `kept_by`. It counts once, under its first outcome."""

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
        group.confirmed_at = now
        group.starts = (inf, -inf)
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
        if self._started_at >= group.confirmed_at:
            group.reason = reason
            group.unconfirmed_at = now
            first, last = group.starts
            group.starts = (min(first, self._started_at), max(last, self._started_at))


@attrs.define(eq=False, repr=False)
class ConfirmationMonitor:
    """The calls of one node, by group."""

    _groups: dict[str, _Group] = attrs.field(factory=dict)

    def begin(self, name: str, now: float) -> MonitoredCall:
        """Note a new call for a group."""
        if name not in self._groups and len(self._groups) >= MAX_GROUP_NAMES:
            name = OTHER
        if name not in self._groups:
            self._groups[name] = _Group()
        return MonitoredCall(self._groups[name], now)

    def issues(self, now: float) -> list[HealthIssue]:
        """Return the problems for `Node.health`. Thread-safe."""
        issues = []
        for name, group in self._groups.copy().items():
            if group.is_failing(now):
                age_s = max(0.0, now - group.unconfirmed_at)
                problem = f"had unconfirmed jobs, most recently {age_s:.0f} s ago: {group.reason}"
                issues.append(HealthIssue(f"group {name!r}", problem=problem))
        return issues

    def stats(self, now: float) -> list[ConfirmationStats]:
        """Return a copy of each group's counters. Thread-safe."""
        return [
            ConfirmationStats(
                name=name,
                calls=group.calls.snapshot(),
                confirmed=group.confirmed_count,
                is_failing=group.is_failing(now),
            )
            for name, group in self._groups.copy().items()
        ]
