"""Publishes the node's metadata: the values from `Node.describe`, and its handler names.

Both are part of the node's signed membership record. Every change produces a new record that all
members must fetch, so changes in quick succession are coalesced.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from typing import Any, override

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.auth.app_data import AppData
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.messages.builtin_names import (
    MAP_PREFIX,
    is_builtin_name,
    subject_of,
)
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.rates import TokenBucket
from plumtree_quic.runtime.feature import Feature, Startup
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.wire.signed import SHORTER_CHAIN_ADVICE

logger = logging.getLogger("plumtree_quic")

UPDATE_INTERVAL_S = 10.0
UPDATE_BURST = 20
"""New records are limited to one per UPDATE_INTERVAL_S, with bursts of up to UPDATE_BURST.

Each record raises the SWIM incarnation number, which must grow by less than MAX_INCARNATION_STEP
per day, including refutations. Member data and handler names have separate budgets (token buckets),
so frequent data updates never delay the announcement of a handler.
"""
# Changes within this interval share one record, so that rapid updates do not exhaust the burst.
COALESCE_INTERVAL_S = 0.25


@attrs.define(eq=False, repr=False)
class Metadata(Feature):
    """A node's own metadata. `current` holds the values for its next membership record."""

    _state: NodeState
    current: AppData = attrs.field(factory=AppData)
    _budgets: dict[str, TokenBucket] = attrs.field(
        factory=lambda: {
            name: TokenBucket(1 / UPDATE_INTERVAL_S, UPDATE_BURST)
            for name in attrs.fields_dict(AppData)
        }
    )
    _changed_fields: set[str] = attrs.field(factory=set)
    _published_at: float = float("-inf")
    _timer: asyncio.TimerHandle | None = None
    _has_started: bool = False

    @override
    def start(self, startup: Startup) -> None:
        """Start checking for room. The declared groups must be advertised by now."""
        self._has_started = True

    def check_room(self, **changes: Any) -> None:
        """Raise ConfigError if a running node's record has no room for an update."""
        if self._has_started and self._state.is_live():
            self._state.driver().check_app_data(attrs.evolve(self.current, **changes))

    def describe(self, data: Mapping[str, object]) -> None:
        """Merge `data` into the member data (`meta`), removing keys whose value is None.

        Raises ConfigError, and changes nothing, if the data is too large or not JSON serializable.
        """
        data = {**wire.read_data(self.current.meta), **data}
        meta = wire.pack_data({name: value for name, value in data.items() if value is not None})
        if meta != self.current.meta:
            self.check_room(meta=meta)
            self.update(meta=meta)

    def update(self, **changes: Any) -> None:
        """Update a field of `AppData`, and schedule a new record if the node is running.

        Withdrawing handlers is exempt from the rate limit.
        """
        updated = attrs.evolve(self.current, **changes)
        try:
            driver = self._state.driver()
        except PlumtreeError:
            self.current = updated  # The node's first record will include the change.
            return
        driver.set_app_data(updated)
        is_withdrawal = len(updated.handlers) < len(self.current.handlers)
        self._changed_fields.update(
            name for name in changes if changes[name] != getattr(self.current, name)
        )
        self.current = updated
        if is_withdrawal:
            # The node is leaving, so RPC callers must stop choosing it immediately.
            self._publish()
        else:
            self._schedule()

    def _schedule(self) -> None:
        """Schedule the next record for the earliest time that any changed field has a token."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._changed_fields:
            loop = asyncio.get_running_loop()
            now = loop.time()
            budget = self._fullest_budget(now)
            wait_s = max(
                (1.0 - budget.level) / budget.rate, self._published_at + COALESCE_INTERVAL_S - now
            )
            self._timer = loop.call_later(max(0.0, wait_s), self._publish)

    def _fullest_budget(self, now: float) -> TokenBucket:
        budgets = [self._budgets[name] for name in sorted(self._changed_fields)]
        for budget in budgets:
            budget.refill(now)
        return max(budgets, key=lambda budget: budget.level)

    def _publish(self) -> None:
        try:
            driver = self._state.driver()
        except PlumtreeError:
            return
        now = self._published_at = asyncio.get_running_loop().time()
        self._fullest_budget(now).spend(1, now)
        try:
            driver.renew_record()
            self._changed_fields.clear()
        finally:
            self._schedule()  # Schedules a retry if publishing failed.

    # --- names that members cannot see ------------------------------------------------------------

    @override
    def health_issues(self, now: float) -> list[HealthIssue]:
        """Return the names that members cannot see, for `Node.health`."""
        driver = self._state.started_driver
        if driver is None or not driver.omitted_names:
            return []
        problem = (
            f"does not advertise {_summarize(driver.omitted_names)}, because its certificate chain "
            f"leaves too little room in its record; {SHORTER_CHAIN_ADVICE}"
        )
        return [HealthIssue("this node", problem=problem)]


def _summarize(handlers: Iterable[str]) -> str:
    """Count the handlers, groups and maps, and give an example of each."""
    by_kind: dict[str, set[str]] = {}
    for handler in handlers:
        if is_builtin_name(handler):
            kind = "map" if handler.startswith(MAP_PREFIX) else "group"
            by_kind.setdefault(kind, set()).add(subject_of(handler))
        else:
            by_kind.setdefault("handler", set()).add(handler)
    return " and ".join(
        f"{len(names)} {kind}s (such as {min(names)!r})"
        if len(names) > 1
        else f"1 {kind} ({min(names)!r})"
        for kind, names in sorted(by_kind.items())
    )
