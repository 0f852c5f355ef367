"""Separates catching up after an outage from the repairs that show an unstable broadcast tree.

Both fetch bundles as repairs (retransmissions). Catching up starts when this node or another member
connects or reconnects, and ends as soon as nothing from the outage is left to fetch. Bundles that
arrive in between say nothing about the tree.
"""

from math import inf

import attrs

# Time for the links to come up after a member has returned, and for their first sync. Not tuned.
MIN_CATCH_UP_S = 3.0


@attrs.define(eq=False, repr=False)
class CatchUpMonitor:
    """Tracks whether the node is catching up, and sorts the delivered bundles accordingly.

    Attributes:
        is_active: whether the node is catching up.
        caught_up: the repairs that arrived while it was.
        bundles, repaired: the bundles that arrived at other times, and the repairs among them.
    """

    is_active: bool = False
    caught_up: int = 0
    bundles: int = 0
    repaired: int = 0
    _connected_at: float = -inf
    _fetching_since: float = inf
    _totals: tuple[int, int] = (0, 0)

    def on_connected(self, now: float) -> None:
        """Record that a link came up, or that a member joined or refuted a suspicion."""
        self.is_active = True
        self._connected_at = now

    def update(self, bundles: int, repaired: int, now: float, *, is_fetching: bool) -> None:
        """Account for the node's counters. Call this once a second."""
        new_bundles = bundles - self._totals[0]
        new_repairs = max(0, repaired - self._totals[1])  # a new epoch resets this counter
        self._totals = (bundles, repaired)
        if not self.is_active:
            self.bundles += new_bundles
            self.repaired += new_repairs
            return
        self.caught_up += new_repairs
        self._fetching_since = min(self._fetching_since, now) if is_fetching else inf
        self.is_active = is_fetching or now - self._connected_at < MIN_CATCH_UP_S

    def fetching_s(self, now: float) -> float:
        """Return how long the node has been fetching missed messages, or 0 if it is not."""
        return max(0.0, now - self._fetching_since)
