"""Tracks the download of the member list after a node's first link. Readiness waits for it."""

from math import inf

import attrs

from plumtree_quic.proto.core import Core

# A seed that has just started may know no members, so slower seeds get this long to respond.
OTHER_SEEDS_S = 0.25
# Give up after this long without a new member. Longer than one timeout in record_fetch.py.
STALLED_S = 3.0
SYNC_MAX_S = 10.0


@attrs.define(eq=False)
class MemberSync:
    """A node's initial member sync, which is pending until it completes or times out."""

    is_pending: bool = False
    _began_at: float = 0.0
    _grew_at: float = 0.0
    _members: int = 0
    _seeds_until: float = inf

    def begin(self, now: float) -> None:
        """Start the sync. Called when a joining node's first link comes up."""
        self.is_pending, self._members = True, 0
        self._began_at = self._grew_at = now
        self._seeds_until = now + OTHER_SEEDS_S

    def advance(self, core: Core, now: float, *, is_dialling: bool) -> None:
        """End the sync if it is complete or has timed out. Pending seed dials delay completion."""
        members = core.table.alive_count()
        if members > self._members:
            self._members, self._grew_at = members, now
        if now >= self._seeds_until:
            self._seeds_until = inf
        awaits_seeds = is_dialling and self._seeds_until < inf
        is_complete = not awaits_seeds and core.is_informed and core.has_met_seeds
        self.is_pending = not is_complete and now < self._ends_at

    @property
    def _ends_at(self) -> float:
        return min(self._grew_at + STALLED_S, self._began_at + SYNC_MAX_S)

    def next_deadline(self) -> float:
        """Return when `advance` must next be called while the sync is pending."""
        return min(self._seeds_until, self._ends_at)
