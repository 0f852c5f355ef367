"""Tells whether the scrapers of a node's metrics have seen a change yet.

Prometheus judges a stopped node by its last scrape. If that preceded `forget_group`, the discarded
jobs look stranded, and the keeper looks lost.
"""

import threading
from collections.abc import Hashable
from math import inf

import attrs

# Prometheus's default, and the longest that the supplied alerts allow for.
MAX_INTERVAL_S = 60.0
# How late a scrape can be before its scraper counts as gone.
MAX_DELAY_S = 3.0
# The longest that a change can remain unseen.
MAX_WAIT_S = MAX_INTERVAL_S + 2 * MAX_DELAY_S
# The endpoint is unauthenticated, so anyone can pose as a new scraper.
MAX_SCRAPERS = 32


@attrs.frozen
class _Scrape:
    served_at: float
    collected_at: float
    next_by: float


@attrs.define(eq=False, repr=False)
class Scrapes:
    """The latest scrape of each scraper. Thread-safe."""

    _latest: dict[Hashable, _Scrape] = attrs.field(factory=dict)  # oldest first
    _changed_at: float = -inf
    _lock: threading.Lock = attrs.field(factory=threading.Lock)

    def on_scrape(
        self, scraper: Hashable, now: float, *, collected_at: float, is_periodic: bool = False
    ) -> None:
        """Note a scrape, whose values can come from a cache.

        A scraper is expected back after its last interval. After its first scrape, it is expected
        back only if it is known to be periodic.
        """
        with self._lock:
            previous = self._latest.pop(scraper, None)
            interval_s = inf if previous is None else now - previous.served_at
            if interval_s > MAX_INTERVAL_S + MAX_DELAY_S:
                interval_s = MAX_INTERVAL_S if is_periodic else -inf
            self._latest[scraper] = _Scrape(now, collected_at, now + interval_s + MAX_DELAY_S)
            if len(self._latest) > MAX_SCRAPERS:
                del self._latest[next(iter(self._latest))]

    def on_change(self, now: float) -> None:
        """Note a change that the scrapers must see before the node stops."""
        self._changed_at = now

    def is_change_unseen(self, now: float) -> bool:
        """Whether a scraper that has not seen the last change is expected back."""
        if now >= self._changed_at + MAX_WAIT_S:
            return False
        with self._lock:
            return any(
                each.collected_at <= self._changed_at and now < each.next_by
                for each in self._latest.values()
            )
