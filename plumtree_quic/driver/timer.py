"""The driver's single timer, which also detects process stalls and clock jumps.

The timer fires late when the process or machine was paused. The node could not receive anything
during that time, so the core must not blame its peers for the silence.
"""

import logging
from collections.abc import Callable
from math import inf

import attrs

from plumtree_quic.driver.clocks import Clocks, Jump, Loop, Timer
from plumtree_quic.net.interface import EndpointFace
from plumtree_quic.observe.measures import Measures
from plumtree_quic.proto.core import Core

logger = logging.getLogger("plumtree_quic")

# The timer fires at least this often, so that a stalled event loop is always detected.
HEARTBEAT_S = 1.0
LATE_S = 0.1
# Back off after an internal error, so that a repeated failure does not spin the event loop.
PAUSE_S = 0.1
# Two turns within BUSY_S make a third likely, which can also handle anything due within SOON_S.
BUSY_S, SOON_S = 0.03, 0.012


@attrs.define(eq=False)
class Alarm:
    """Schedules a driver's next turn.

    Args:
        core: returns the current core, which a new epoch replaces.
        idle_s: the idle timeout of a link.
        next_deadline: returns when the next turn is due.
        on_fire: called when the timer fires. It must call `mark_fired`.
        on_pause: called with the seconds for which the process or machine was paused.
        on_clock_step: called with the size of a wall clock step in seconds, negative if backward.
    """

    _loop: Loop
    _clocks: Clocks
    _core: Callable[[], Core]
    _endpoint: EndpointFace
    _idle_s: float
    _measures: Measures
    _due: Callable[[float], float]
    _ring: Callable[[], None]
    _paused: Callable[[float], None]
    _stepped: Callable[[float], None]
    at: float = inf
    _timer: Timer | None = None
    # The heartbeat deadlines set by the last turn and by the one before it.
    _beat: float = 0.0
    _before: float = 0.0
    _resume_at: float = 0.0

    def set(self) -> None:
        """Arm the timer for the next deadline."""
        now = self._loop.time()
        previous, self._before, self._beat = self._before, self._beat, now + HEARTBEAT_S
        if now - (previous - HEARTBEAT_S) > BUSY_S or (
            (self._endpoint.next_deadline() or 0.0) < now + SOON_S
        ):
            # Recompute exact deadlines. Skipped under load, since another turn follows soon.
            self._endpoint.settle_timers()
            self._core().swim.settle_timers(now)
        deadline = self._next(now)
        if self._timer is not None:
            if self.at == deadline:
                return
            # A spurious wakeup costs far more than a new timer.
            self._timer.cancel()
        self.at = max(deadline, now)
        self._timer = self._loop.call_at(self.at, self._ring)

    def _next(self, now: float) -> float:
        return max(min(self._beat, self._due(now)), self._resume_at)

    def rang(self, now: float) -> bool:
        """Record that the timer fired, and return whether anything is still due."""
        self._timer, self.at = None, inf
        self._endpoint.settle_timers()
        return self._next(now) <= now

    def pause(self, now: float) -> None:
        """Delay the next firing by ERROR_BACKOFF_S, after an error aborted a turn."""
        self.close()
        self.at = self._resume_at = now + PAUSE_S
        self._timer = self._loop.call_at(self.at, self._ring)

    def close(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()

    # --- stalls and clock jumps -------------------------------------------------------------------

    def look_at_clocks(self, now: float) -> None:
        """Detect process stalls and clock jumps.

        Called in every turn, because after a stall packets are processed before overdue timers.
        Garbage collection and other threads can stall the interpreter. A stall matters only if a
        timer came due during it, and then the timer's lateness reveals it, so `gc.callbacks` would
        add cost but no information.
        """
        late_s = now - self.at
        if late_s >= 0.0:
            self._measures.loop_lag.observe(late_s)
        if late_s > LATE_S:
            self._measures.pauses.note(late_s, now)
            self._core().late(late_s, now)
            self._paused(late_s)
        jump = self._clocks.look()
        if jump is not None:
            self._on_jump(jump, now)

    def _on_jump(self, jump: Jump, now: float) -> None:
        """Account for time that passed for the peers but not for this node's timers."""
        slept_s = max(jump.slept_s, abs(jump.stepped_s))
        logger.warning(
            "clock jump detected: suspended for %.1f s, wall clock stepped by %.1f s",
            jump.slept_s,
            jump.stepped_s,
            extra={"event": "clock.jumped", "slept_s": jump.slept_s, "stepped_s": jump.stepped_s},
        )
        self._core().swim.slept(slept_s, now)
        self._paused(jump.slept_s)
        self._stepped(jump.stepped_s)
        if jump.slept_s >= self._idle_s:
            # The peers have timed out these links, but the local idle timers were frozen.
            for link in self._endpoint.links():
                self._endpoint.replace(link.peer, now)
