"""Finds clocks that disagree, by the time stamps of what other members sign.

A node refuses data that is dated more than a minute in the future. So nobody accepts what a member
sends whose clock is ahead, though all its links work: neither side would notice. That member sees
the opposite: all that arrives is more than a minute old. Reads no clock.
"""

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.observe.windows import Noted

OFF_S = 60.0
"""By how much clocks may differ (security/cert_cache.py refuses what is further ahead)."""
# A member is reported when its messages have been late for OLD_FOR_S, all by the same time, give or
# take STEADY_S. What a node fetches after a restart is late by a different time each. Guesses.
OLD_FOR_S = 5.0
STEADY_S = 2.0
# A clock that was set is doubted for this long, unless a message agrees with it. A guess.
DOUBT_S = 600.0


@attrs.define
class _Old:
    """A member whose messages are too old when they arrive, all by about `age_s` seconds.

    first_at, last_at: when the first and the last of them arrived.
    """

    first_at: float
    last_at: float
    age_s: float


class Timestamps:
    """Members whose time stamps were off in the last `window_s` seconds."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._future = Noted(window_s)
        self._old: dict[NodeId, _Old] = {}
        # By how many seconds this machine's clock was set, and when.
        self._jump = (0.0, float("-inf"))

    def jump(self, by_s: float, now: float) -> None:
        """This machine's clock was set ahead by `by_s` seconds; negative: back."""
        self._jump = (by_s, now)

    def jumped_s(self, now: float) -> float:
        """Return by how much the clock was set, or 0 once a message has agreed with it."""
        by_s, at = self._jump
        return by_s if now - at < DOUBT_S else 0.0

    def refuse(self, signer: NodeId, now: float) -> None:
        """This node refused data that `signer` signed, because its date is in the future."""
        self._future.note(signer, now)

    def arrive(self, origin: NodeId, age_s: float, now: float) -> None:
        """A message arrived `age_s` seconds after its origin signed it, by the two clocks."""
        if age_s <= OFF_S:
            self._jump = (0.0, 0.0)
            if self._old:
                self._old.pop(origin, None)
            return
        old = self._old.get(origin)
        if old is None or abs(age_s - old.age_s) > STEADY_S or now - old.last_at >= self._window_s:
            self._old[origin] = _Old(now, now, age_s)
        else:
            old.last_at = now

    def ahead(self, now: float) -> tuple[NodeId, ...]:
        """Return the members whose clocks are ahead of this machine's by more than OFF_S."""
        return self._future.nodes(now)

    def behind(self, now: float) -> tuple[NodeId, ...]:
        """Return the members whose clocks are behind this machine's by more than OFF_S."""
        for origin, old in tuple(self._old.items()):
            if now - old.last_at >= self._window_s:
                del self._old[origin]
        return tuple(
            origin for origin, old in self._old.items() if old.last_at - old.first_at >= OLD_FOR_S
        )
