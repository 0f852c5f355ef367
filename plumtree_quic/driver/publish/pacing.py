"""Decides when pieces of large messages may leave, so that small messages keep their share. No I/O.

A few pieces leave. When they have arrived at the neighbours, REST_SHARE times as long passes
without any. So that share of paths and processors is left for small messages, however few there
are. All large messages of a node share one pace.
"""

from collections.abc import Callable

# Send one piece for each such part of a round trip before a rest, within these limits. Otherwise a
# long path would be idle most of the time.
PIECE_PER_ROUND_TRIP_S = 0.01
BURST_PIECES = (1, 8)
REST_SHARE = 1.0


class Pace:
    """The pace of one node's pieces.

    Args:
        wait_s: after this time, do not wait any longer for a neighbour's acknowledgement.
    """

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        # The pieces that may still leave in this burst, and when the first one left.
        self._left = 0
        self._began_at = float("-inf")
        # The burst has left, and has not arrived yet.
        self._is_underway = False
        self._rests_until = float("-inf")

    def may_send(
        self, now: float, arrived: Callable[[], bool], slowest_rtt_s: Callable[[], float]
    ) -> bool:
        """Whether a piece may leave. If it does, call `sent`.

        arrived: whether the last burst has arrived at the neighbours.
        slowest_rtt_s: the longest round trip to them.
        """
        if self._left:
            return True
        if self.awaits(now, arrived) or now < self._rests_until:
            return False
        least, most = BURST_PIECES
        self._left = min(max(least, int(slowest_rtt_s() / PIECE_PER_ROUND_TRIP_S)), most)
        self._began_at = now
        return True

    def awaits(self, now: float, arrived: Callable[[], bool]) -> bool:
        """Whether the last burst is still on its way. Its rest begins when this first says no.

        So ask also while no piece waits, or idle time would count as the time that the burst took.
        """
        if self._is_underway and (now >= self._began_at + self._wait_s or arrived()):
            self._is_underway = False
            self._rests_until = now + min(REST_SHARE * (now - self._began_at), self._wait_s)
        return self._is_underway

    def sent(self) -> bool:
        """Note that a piece has left. Return whether it was the last one before a rest."""
        self._left -= 1
        self._is_underway = not self._left
        return self._is_underway

    def next_deadline(self, now: float) -> float | None:
        """Return when a piece may leave if nothing happens until then; None if that is unknown."""
        due = self._began_at + self._wait_s if self._is_underway else self._rests_until
        return due if due > now else None
