"""Sliding windows over the last minute: counter growth, peak values and recently seen nodes."""

from collections import deque
from collections.abc import Mapping

import attrs

from plumtree_quic.ids import NodeId

WINDOW_S = 60.0
"""The period that health checks consider."""

# A window slides in this many steps.
STEPS_PER_WINDOW = 12


@attrs.define(eq=False, repr=False)
class CounterWindow:
    """Measures how much counters have grown in roughly the last `window_s` seconds.

    Incrementing a counter costs nothing extra: `sample` takes periodic snapshots, and `growth`
    subtracts the snapshot from a window ago. `started_at` is initially when all counters were 0.
    """

    window_s: float
    started_at: float
    _baseline: Mapping[str, int] = attrs.field(factory=dict)
    _samples: deque[tuple[float, Mapping[str, int]]] = attrs.field(factory=deque)

    def sample(self, counters: Mapping[str, int], now: float) -> None:
        """Take a snapshot if one is due. Call at least STEPS_PER_WINDOW times per window."""
        last_sampled_at = self._samples[-1][0] if self._samples else self.started_at
        if now - last_sampled_at >= self.window_s / STEPS_PER_WINDOW:
            self._samples.append((now, counters))
        self._slide(now)

    def growth(self, counters: Mapping[str, int], now: float) -> tuple[dict[str, int], float]:
        """Return each counter's growth, and the length of the period in seconds.

        The period is up to one step longer than the window, or shorter just after startup. A
        counter that was reset reports no growth.
        """
        self._slide(now)
        baseline = self._baseline
        growth = {name: max(0, count - baseline.get(name, 0)) for name, count in counters.items()}
        return growth, now - self.started_at

    def _slide(self, now: float) -> None:
        while self._samples and now - self._samples[0][0] >= self.window_s:
            self.started_at, self._baseline = self._samples.popleft()


@attrs.define(eq=False, repr=False)
class Peak:
    """The largest value of the last `window_s` seconds."""

    window_s: float
    # A monotonic queue: a value followed by a larger one can never be the maximum again.
    _values: deque[tuple[float, float]] = attrs.field(factory=deque)

    def observe(self, value: float, now: float) -> None:
        """Add a value."""
        while self._values and self._values[-1][1] <= value:
            self._values.pop()
        self._values.append((now, value))

    def largest(self, now: float) -> float:
        """Return the largest value, or 0 when there is none."""
        while self._values and now - self._values[0][0] >= self.window_s:
            self._values.popleft()
        return self._values[0][1] if self._values else 0.0


@attrs.define(eq=False, repr=False)
class RecentNodes:
    """The nodes that were added in the last `window_s` seconds."""

    window_s: float
    _added_at: dict[NodeId, float] = attrs.field(factory=dict)

    def add(self, node_id: NodeId, now: float) -> None:
        """Add a node, or refresh its timestamp."""
        while self._added_at and now - next(iter(self._added_at.values())) >= self.window_s:
            del self._added_at[next(iter(self._added_at))]
        self._added_at.pop(node_id, None)
        self._added_at[node_id] = now

    def nodes(self, now: float) -> tuple[NodeId, ...]:
        """Return the nodes, least recently added first. Thread-safe."""
        entries = self._added_at.copy().items()
        return tuple(node_id for node_id, added_at in entries if now - added_at < self.window_s)
