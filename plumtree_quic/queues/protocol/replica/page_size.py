"""Chooses how many bytes of bundles go into one report or offer.

One page is in flight at a time, and the receiver takes it whole or not at all, which keeps the
messages in order. Small pages would leave a high-latency path idle, so on such a path they grow to
what it delivers in a few round trips.
"""

from math import inf

import attrs

from plumtree_quic.messages.direct import MAX_BUILTIN_BYTES

# Small enough for one frame. A larger bundle travels alone.
PAGE_BYTES = 40_000
# The remainder, in bytes, is for the other fields of the call.
MAX_PAGE_BYTES = MAX_BUILTIN_BYTES - 160_000
# On a shorter path, small pages reach several MB/s, and do not delay the node's other traffic.
LONG_PATH_RTT_S = 0.005
# A page should take TARGET_S plus TARGET_ROUND_TRIPS, because the next page, and a job store's next
# poll, wait for it. MAX_TARGET_S is half of the shortest timeout for a call with bundles.
TARGET_S = 0.2
TARGET_ROUND_TRIPS = 3
MAX_TARGET_S = 1.5
# After a large page fails, pages stay small for this multiple of the time that the attempt took.
BACKOFF_RATIO = 3


@attrs.define(eq=False, repr=False)
class PageSize:
    """The page size for one receiver. Call `on_sent` after each call with bundles."""

    _bytes_per_s: float = 0.0
    _small_until: float = -inf

    def limit(self, rtt_s: float, now: float) -> int:
        """Return the size of the next page. `rtt_s` is 0 if there is no link."""
        if rtt_s < LONG_PATH_RTT_S or now < self._small_until:
            return PAGE_BYTES
        target_s = min(TARGET_S + TARGET_ROUND_TRIPS * rtt_s, MAX_TARGET_S)
        return max(PAGE_BYTES, min(int(self._bytes_per_s * target_s), MAX_PAGE_BYTES))

    def on_sent(self, size: int, sent_at: float, now: float, *, is_taken: bool) -> None:
        """Note the outcome of a page."""
        elapsed_s = now - sent_at
        self._bytes_per_s = size / max(elapsed_s, LONG_PATH_RTT_S) if is_taken else 0.0
        if not is_taken and size > PAGE_BYTES:
            self._small_until = now + BACKOFF_RATIO * elapsed_s
