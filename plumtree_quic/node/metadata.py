"""Publishes the node's metadata: the values from `Node.describe`, and its handler names.

Both are part of the node's signed membership record. Every change produces a new record that all
members must fetch, so changes in quick succession are coalesced.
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
"""The sustained rate and burst size for new records.

Member data and handler names have separate budgets, so frequent data updates never delay a handler.
A day's records, including refutations, must stay below INCARNATION_STEP_MAX.
"""
# Changes within this interval share a record, so that a quick series does not exhaust the burst.
SPREAD_GAP_S = 0.25


@attrs.define(eq=False)
class Profile:
    """A node's own metadata.

    Args:
        running: returns the driver, or raises if the node is not running.

    Attributes:
        current: the values for the node's next record.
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
        """Merge `data` into the member data, removing keys whose value is None.

        Raises:
            ConfigError: the data is too large or not JSON serializable. Nothing changes.
        """
        data = {**wire.read_data(self.said.meta), **data}
        meta = wire.pack_data({name: value for name, value in data.items() if value is not None})
        if meta != self.said.meta:
            self.change(meta=meta)

    def change(self, **changes: Any) -> None:
        """Update the `meta` or `handlers` field, and schedule a new record if the node is running.

        Withdrawing all handlers is exempt from the rate limit.

        Raises:
            ConfigError: the record would be too large. Nothing changes.
        """
        updated = attrs.evolve(self.said, **changes)
        try:
            signer = self._running().author
        except PlumtreeError:
            self.said = updated  # The node's first record will include it.
            return
        signer.record_with(updated)
        withdraws = bool(self.said.handlers) and not updated.handlers
        self._changed.update(name for name in changes if changes[name] != getattr(self.said, name))
        signer.said = self.said = updated
        if withdraws:
            # The node is leaving, and callers must stop choosing it now.
            self._spread()
        else:
            self._plan()

    def _plan(self) -> None:
        """Schedule the next record for when the budget of any changed field allows it."""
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
        budgets = [self._budgets[name] for name in sorted(self._changed)]
        for budget in budgets:
            budget.refill(now)
        return max(budgets, key=lambda budget: budget.level)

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
