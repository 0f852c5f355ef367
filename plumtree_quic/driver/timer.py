"""The driver's single timer, which also detects process stalls and clock jumps.

The timer fires late when the process or machine was paused. The node could not receive anything
during that time, so the core must not blame its peers for the silence.
"""

import logging
from collections.abc import Callable
from math import inf

import attrs

from plumtree_quic.driver.clocks import ClockJump, Clocks, Loop, Timer
from plumtree_quic.net.interface import EndpointProtocol
from plumtree_quic.observe.measures import Measures
from plumtree_quic.proto.core import Core

logger = logging.getLogger("plumtree_quic")

# The timer fires at least this often, so that a stalled event loop is always detected.
HEARTBEAT_S = 1.0
STALL_THRESHOLD_S = 0.1
# Back off after an internal error, so that a repeated failure does not spin the event loop.
ERROR_BACKOFF_S = 0.1
# Two turns within BUSY_S make a third likely, which can also handle anything due within SOON_S.
BUSY_S, SOON_S = 0.03, 0.012


@attrs.define(eq=False)
class DriverTimer:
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
    _endpoint: EndpointProtocol
    _idle_s: float
    _measures: Measures
    _next_deadline: Callable[[float], float]
    _on_fire: Callable[[], None]
    _on_pause: Callable[[float], None]
    _on_clock_step: Callable[[float], None]
    fires_at: float = inf
    _handle: Timer | None = None
    # The heartbeat deadlines set by the last turn and by the one before it.
    _heartbeat_at: float = 0.0
    _previous_heartbeat_at: float = 0.0
    _resume_at: float = 0.0

    def set(self) -> None:
        """Arm the timer for the next deadline."""
        now = self._loop.time()
        previous, self._previous_heartbeat_at, self._heartbeat_at = (
            self._previous_heartbeat_at,
            self._heartbeat_at,
            now + HEARTBEAT_S,
        )
        if now - (previous - HEARTBEAT_S) > BUSY_S or (
            (self._endpoint.next_deadline() or 0.0) < now + SOON_S
        ):
            # Recompute exact deadlines. Skipped under load, since another turn follows soon.
            self._endpoint.reschedule_timers()
            self._core().swim.refresh_timer(now)
        deadline = self._next_fire_time(now)
        if self._handle is not None:
            if self.fires_at == deadline:
                return
            # A spurious wakeup costs far more than a new timer.
            self._handle.cancel()
        self.fires_at = max(deadline, now)
        self._handle = self._loop.call_at(self.fires_at, self._on_fire)

    def _next_fire_time(self, now: float) -> float:
        return max(min(self._heartbeat_at, self._next_deadline(now)), self._resume_at)

    def mark_fired(self, now: float) -> bool:
        """Record that the timer fired, and return whether anything is still due."""
        self._handle, self.fires_at = None, inf
        self._endpoint.reschedule_timers()
        return self._next_fire_time(now) <= now

    def back_off(self, now: float) -> None:
        """Delay the next firing by ERROR_BACKOFF_S, after an error aborted a turn."""
        self.close()
        self.fires_at = self._resume_at = now + ERROR_BACKOFF_S
        self._handle = self._loop.call_at(self.fires_at, self._on_fire)

    def close(self) -> None:
        """Cancel the timer."""
        if self._handle is not None:
            self._handle.cancel()

    # --- stalls and clock jumps -------------------------------------------------------------------

    def check_clocks(self, now: float) -> None:
        """Detect process stalls and clock jumps.

        Called in every turn, because after a stall packets are processed before overdue timers.
        Garbage collection and other threads can stall the interpreter. A stall matters only if a
        timer came due during it, and then the timer's lateness reveals it, so `gc.callbacks` would
        add cost but no information.
        """
        late_s = now - self.fires_at
        if late_s >= 0.0:
            self._measures.loop_lag.observe(late_s)
        if late_s > STALL_THRESHOLD_S:
            self._measures.pauses.observe(late_s, now)
            self._core().on_stall(late_s, now)
            self._on_pause(late_s)
        jump = self._clocks.check()
        if jump is not None:
            self._on_jump(jump, now)

    def _on_jump(self, jump: ClockJump, now: float) -> None:
        """Account for time that passed for the peers but not for this node's timers."""
        slept_s = max(jump.slept_s, abs(jump.stepped_s))
        logger.warning(
            "clock jump detected: suspended for %.1f s, wall clock stepped by %.1f s",
            jump.slept_s,
            jump.stepped_s,
            extra={"event": "clock.jumped", "slept_s": jump.slept_s, "stepped_s": jump.stepped_s},
        )
        self._core().swim.on_suspend(slept_s, now)
        self._on_pause(jump.slept_s)
        self._on_clock_step(jump.stepped_s)
        if jump.slept_s >= self._idle_s:
            # The peers have timed out these links, but the local idle timers were frozen.
            for link in self._endpoint.links():
                self._endpoint.replace(link.peer, now)
