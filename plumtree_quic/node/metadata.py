"""Spreads what the application says of its node: member data, and the names of its handlers.

Both stand in the node's record. Each change makes a new record, which every member fetches, so
changes that follow one another closely share one.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.auth.signing import Said
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.rates import TokenBucket

SPREAD_EVERY_S = 10.0
SPREAD_BURST = 20
"""The sustained rate of new records, and their burst. Member data and handlers have a budget each,
so frequent data updates never delay a handler. Together with refutations, a day's records must stay
below INCARNATION_STEP_MAX."""
# Changes within this time share a record, so that a quick series does not use up the burst.
SPREAD_GAP_S = 0.25


@attrs.define(eq=False)
class Profile:
    """What one node says of itself.

    Args:
        running: returns the driver, or raises when the node does not run.

    Attributes:
        said: goes into the node's next record.
    """

    _running: Callable[[], Driver]
    said: Said = attrs.field(factory=Said)
    _budgets: dict[str, TokenBucket] = attrs.field(
        factory=lambda: {
            name: TokenBucket(1 / SPREAD_EVERY_S, SPREAD_BURST) for name in attrs.fields_dict(Said)
        }
    )
    # The fields that have changed since the last record.
    _changed: set[str] = attrs.field(factory=set)
    _spread_at: float = float("-inf")
    _planned: asyncio.TimerHandle | None = None

    def describe(self, data: Mapping[str, object]) -> None:
        """Set these member data, and remove those that are None. Others stay.

        Raises:
            ConfigError: a value has no JSON, or they take too much of it. Nothing has changed.
        """
        data = {**wire.read_data(self.said.meta), **data}
        meta = wire.pack_data({name: value for name, value in data.items() if value is not None})
        if meta != self.said.meta:
            self.change(meta=meta)

    def change(self, **changes: Any) -> None:
        """Say something else: the fields of `Said`. A running node spreads it soon.

        Withdrawing all handlers is exempt from the rate limit.

        Raises:
            ConfigError: the record would be too large. Nothing has changed.
        """
        said = attrs.evolve(self.said, **changes)
        try:
            author = self._running().author
        except PlumtreeError:
            self.said = said  # The node's first record will have it.
            return
        author.record_with(said)
        withdraws = bool(self.said.handlers) and not said.handlers
        self._changed.update(name for name in changes if changes[name] != getattr(self.said, name))
        author.said = self.said = said
        if withdraws:
            # The node is leaving, and callers must stop choosing it now.
            self._spread()
        else:
            self._plan()

    def _plan(self) -> None:
        """Schedule the next record for when the budget of one of its changes allows it."""
        if self._planned is not None:
            self._planned.cancel()
            self._planned = None
        if self._changed:
            loop = asyncio.get_running_loop()
            now = loop.time()
            budget = self._budget(now)
            wait_s = max((1.0 - budget.level) / budget.rate, self._spread_at + SPREAD_GAP_S - now)
            self._planned = loop.call_later(max(0.0, wait_s), self._spread)

    def _budget(self, now: float) -> TokenBucket:
        """Return the fullest budget of the fields that have changed."""
        budgets = [self._budgets[name] for name in sorted(self._changed)]
        for each in budgets:
            each.refill(now)
        return max(budgets, key=lambda each: each.level)

    def _spread(self) -> None:
        try:
            driver = self._running()
        except PlumtreeError:
            return
        now = self._spread_at = asyncio.get_running_loop().time()
        self._budget(now).spend(1, now)
        try:
            driver.renew_record()
            self._changed.clear()
        finally:
            self._plan()  # Retries after an error.
