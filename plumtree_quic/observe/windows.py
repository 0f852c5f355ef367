"""Remembers the last minute: how much counters grew, the largest value, and which nodes were noted.

Reads no clock.
"""

from collections import deque
from collections.abc import Mapping

import attrs

from plumtree_quic.ids import NodeId

WINDOW_S = 60.0
"""How long a node remembers for its health."""

# A window moves on in this many steps.
STEPS = 12


@attrs.define(eq=False)
class Recent:
    """By how much counters have grown in about the last `window_s` seconds.

    Counting costs nothing extra: `look` keeps the values of all counters now and then, and `growth`
    subtracts the values of one window ago. began_at: when all counters were 0.
    """

    window_s: float
    began_at: float
    _before: Mapping[str, int] = attrs.field(factory=dict)
    _looks: deque[tuple[float, Mapping[str, int]]] = attrs.field(factory=deque)

    def look(self, counters: Mapping[str, int], now: float) -> None:
        """Remember these values. Call this at least 12 times in a window."""
        last = self._looks[-1][0] if self._looks else self.began_at
        if now - last >= self.window_s / STEPS:
            self._looks.append((now, counters))
        self._move_on(now)

    def growth(self, counters: Mapping[str, int], now: float) -> tuple[dict[str, int], float]:
        """Return by how much each counter has grown, and in how many seconds. That is the window's
        length, up to one step more, or less soon after `began_at`. A counter that was reset has not
        grown.
        """
        self._move_on(now)
        grown = {
            name: max(0, count - self._before.get(name, 0)) for name, count in counters.items()
        }
        return grown, now - self.began_at

    def _move_on(self, now: float) -> None:
        while self._looks and now - self._looks[0][0] >= self.window_s:
            self.began_at, self._before = self._looks.popleft()


@attrs.define(eq=False)
class Peak:
    """The largest value of the last `window_s` seconds."""

    window_s: float
    # Without values before a larger one, which can never be the largest again.
    _values: deque[tuple[float, float]] = attrs.field(factory=deque)

    def note(self, value: float, now: float) -> None:
        """Add a value."""
        while self._values and self._values[-1][1] <= value:
            self._values.pop()
        self._values.append((now, value))

    def largest(self, now: float) -> float:
        """Return the largest value, or 0 when there is none."""
        while self._values and now - self._values[0][0] >= self.window_s:
            self._values.popleft()
        return self._values[0][1] if self._values else 0.0


@attrs.define(eq=False)
class Noted:
    """Nodes that were noted in the last `window_s` seconds."""

    window_s: float
    _noted_at: dict[NodeId, float] = attrs.field(factory=dict)

    def note(self, node_id: NodeId, now: float) -> None:
        """Add a node, or keep it for another window."""
        self._noted_at.pop(node_id, None)
        self._noted_at[node_id] = now

    def nodes(self, now: float) -> tuple[NodeId, ...]:
        """Return these nodes. The one that was noted longest ago is the first."""
        while self._noted_at and now - next(iter(self._noted_at.values())) >= self.window_s:
            del self._noted_at[next(iter(self._noted_at))]
        return tuple(self._noted_at)
