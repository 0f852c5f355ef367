"""Tells a frozen node from a busy one, without I/O.

Any byte from a node shows that its event loop runs, so a silent node gets a ping. A node that
applies backpressure does not read the ping, so if that is possible, it also gets a probe: a second
connection, which it only has to close. A node that answers neither is frozen.
"""

import math
from typing import Literal

Step = Literal["ping", "probe", "wait", "freeze"]

PING_AFTER_S = 3.0
# Each step, and the seconds before it. A delay starts when the previous step is taken, so a pause
# of the client skips none. "wait" gives a node that was paused with the client time to answer.
# The 8 s after the ping leave a call time to fail over within the default timeout.
_STEPS: tuple[tuple[float, Step], ...] = (
    (PING_AFTER_S, "ping"),
    (2.0, "probe"),
    (5.0, "wait"),
    (1.0, "freeze"),
)


class Liveness:
    """The steps to take while one node is silent. They repeat until it answers."""

    def __init__(self) -> None:
        self.deadline = math.inf
        self._index = 0
        self._probed_at = 0.0

    def on_heard(self, now: float) -> None:
        """Record that the node was running at `now`."""
        self._index = 0
        self.deadline = now + _STEPS[0][0]

    def on_probe_answered(self) -> None:
        """Record an answer to the probe. The node may have frozen right after giving it."""
        self.on_heard(self._probed_at)

    def advance(self, now: float) -> Step | None:
        """Return the step that is due, if any. Report all of the node's answers first."""
        if now < self.deadline:
            return None
        step = _STEPS[self._index][1]
        self._index = (self._index + 1) % len(_STEPS)
        self.deadline = now + _STEPS[self._index][0]
        if step == "probe":
            self._probed_at = now
        return step
