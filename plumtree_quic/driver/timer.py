"""Wakes a node when something is due, and notices when that comes late.

A timer is late when the process or its machine stood still. In that time the node could hear from
nobody, so its core must not hold the silence against others.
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

# The timer fires at least this often, so that a stalled loop notices its own lateness.
HEARTBEAT_S = 1.0
LATE_S = 0.1
# Pause after an internal error, so that a timer that keeps failing does not spin the event loop.
PAUSE_S = 0.1
# Two turns within BUSY_S make a third one likely, so it may also handle what is due within SOON_S.
BUSY_S, SOON_S = 0.03, 0.012


@attrs.define(eq=False)
class Alarm:
    """The timer of one node.

    Args:
        loop: the event loop.
        clocks: detect that the machine slept, or that its wall clock was set.
        core: returns the node's core. A higher epoch needs a new one.
        endpoint: has the links.
        idle_s: how long a peer keeps a silent link.
        measures: note how late the timer was.
        due: returns when something is due if nothing happens until then.
        ring: called when the timer fires; must call `rang`.
        paused: called with the seconds for which the process, or its machine, stood still.
        stepped: called with the seconds by which the wall clock was set; negative if backwards.

    Attributes:
        at: when the timer fires.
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
    # When the timer fires if nothing is due, and the same after the turn before the last.
    _beat: float = 0.0
    _before: float = 0.0
    _resume_at: float = 0.0

    def set(self) -> None:
        """Set the timer to what is due next."""
        now = self._loop.time()
        before, self._before, self._beat = self._before, self._beat, now + HEARTBEAT_S
        if now - (before - HEARTBEAT_S) > BUSY_S or (
            (self._endpoint.next_deadline() or 0.0) < now + SOON_S
        ):
            # While turns follow each other closely, the next one handles what is due until then.
            self._endpoint.settle_timers()
            self._core().swim.settle_timers(now)
        at = self._next(now)
        if self._timer is not None:
            if self.at == at:
                return
            # Waking up without work costs far more than a new timer.
            self._timer.cancel()
        self.at = max(at, now)
        self._timer = self._loop.call_at(self.at, self._ring)

    def _next(self, now: float) -> float:
        return max(min(self._beat, self._due(now)), self._resume_at)

    def rang(self, now: float) -> bool:
        """The timer has fired. Return whether anything is still due."""
        self._timer, self.at = None, inf
        self._endpoint.settle_timers()
        return self._next(now) <= now

    def pause(self, now: float) -> None:
        """Handle nothing for a moment, then ring: an error has ended a turn."""
        self.close()
        self.at = self._resume_at = now + PAUSE_S
        self._timer = self._loop.call_at(self.at, self._ring)

    def close(self) -> None:
        """Ring no more."""
        if self._timer is not None:
            self._timer.cancel()

    # --- lateness -------------------------------------------------------------------------------

    def look_at_clocks(self, now: float) -> None:
        """Detect pauses of this process, in each turn, because packets arrive before late timers.

        Garbage collection and other threads can block the interpreter. A pause without a due timer
        has changed no verdict of this node. Otherwise the timer's lateness shows it. `gc.callbacks`
        would cost more and show no more.
        """
        late = now - self.at
        if late >= 0.0:
            self._measures.loop_lag.observe(late)
        if late > LATE_S:
            self._measures.pauses.note(late, now)
            self._core().late(late, now)
            self._paused(late)
        jump = self._clocks.look()
        if jump is not None:
            self._on_jump(jump, now)

    def _on_jump(self, jump: Jump, now: float) -> None:
        """Allow for time that has passed for the peers, but not for this node's timers."""
        slept_s = max(jump.slept_s, abs(jump.stepped_s))
        logger.warning(
            "clocks jumped: asleep for %.1f s, wall clock stepped by %.1f s",
            jump.slept_s,
            jump.stepped_s,
            extra={"event": "clock.jumped", "slept_s": jump.slept_s, "stepped_s": jump.stepped_s},
        )
        self._core().swim.slept(slept_s, now)
        self._paused(jump.slept_s)
        self._stepped(jump.stepped_s)
        if jump.slept_s >= self._idle_s:
            # The peers have given up these links, while this node's idle timers stood still.
            for link in self._endpoint.links():
                self._endpoint.replace(link.peer, now)
