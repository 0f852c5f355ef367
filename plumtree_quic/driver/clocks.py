"""Detects system suspend and wall clock steps by comparing the machine's clocks.

Timers use the monotonic clock, which on Linux and macOS stops during suspend, so timers cannot
reveal a suspend. Both systems also have a boot-time clock that keeps running. The wall clock can be
set at any time, but it is the only clock that reveals a paused or migrated virtual machine. None of
these clocks says anything about other nodes.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Protocol

from plumtree_quic import structs, system

# The clocks are read in sequence, and a busy machine can preempt the process in between. A reading
# is trusted if it took at most MAX_READ_DURATION_S, or was the fastest of MAX_READS attempts.
MAX_READ_DURATION_S = 0.01
MAX_READS = 5
MIN_SUSPEND_S = 0.5
# Ignore smaller wall clock steps, such as a leap second, or NTP's steps (from 0.128 s upward).
MIN_STEP_S = 1.5


class Timer(Protocol):
    """A handle to a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the call."""


class Loop(Protocol):
    """The subset of the asyncio event loop that a node uses. The simulator also implements it."""

    def time(self) -> float:
        """Return monotonic seconds."""

    def call_soon(self, callback: Callable[..., object], /, *args: Any) -> Timer:
        """Schedule `callback` to run after the current one."""

    def call_at(self, when: float, callback: Callable[..., object], /, *args: Any) -> Timer:
        """Schedule `callback` for the monotonic time `when`."""

    def call_soon_threadsafe(self, callback: Callable[..., object], /, *args: Any) -> Timer:
        """Like `call_soon`, but callable from any thread."""

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future attached to this loop."""


def wall_ms() -> int:
    """Return Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


@structs.frozen
class ClockJump:
    """How far the clocks diverged since the last check.

    Attributes:
        suspended_s: how long the machine was suspended, with the monotonic clock stopped.
        stepped_s: how far the wall clock moved beyond `suspended_s`, negative if backward.
    """

    suspended_s: float
    stepped_s: float


@structs.frozen
class _Reading:
    """A reading of all clocks, bracketed by two readings of the monotonic clock."""

    before: float
    wall: float
    boot: float
    after: float

    @property
    def duration_s(self) -> float:
        return self.after - self.before


def _boottime() -> Callable[[], float] | None:
    clock = system.SLEEP_CLOCK
    return None if clock is None else lambda: time.clock_gettime(clock)


class Clocks:
    """Detects jumps between the machine's clocks.

    All clocks return seconds. `boottime` keeps running during suspend, and is None if unavailable.
    """

    def __init__(
        self,
        monotonic: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
        boottime: Callable[[], float] | None = _boottime(),  # noqa: B008 - safe to share
    ) -> None:
        self._monotonic = monotonic
        self._wall = wall
        self._boottime = boottime
        reading = self._read_precisely()
        self._wall_offset = reading.wall - reading.before
        self._boot_offset = reading.boot - reading.before

    def check(self) -> ClockJump | None:
        """Return the jump since the last check, or None."""
        # Fast path: this runs in every iteration of the driver and almost never finds a jump.
        now = self._monotonic()
        boot_offset = self._boottime() - now if self._boottime is not None else self._boot_offset
        stepped_s = self._wall() - now - self._wall_offset
        was_suspended = boot_offset - self._boot_offset >= MIN_SUSPEND_S
        if not was_suspended and -MIN_STEP_S < stepped_s < MIN_STEP_S:
            self._boot_offset = min(self._boot_offset, boot_offset)
            return None
        # Read again, in case the process was preempted between the reads above.
        reading = self._read_precisely()
        suspended_s, stepped_s = self._compare(reading)
        if self._boottime is not None:
            offset = reading.boot - reading.before
            # Preemption can only inflate the offset, so the smallest offset is the most accurate.
            self._boot_offset = offset if suspended_s else min(self._boot_offset, offset)
        if not suspended_s and not stepped_s:
            return None
        self._wall_offset = reading.wall - reading.before
        return ClockJump(suspended_s, stepped_s)

    def _compare(self, reading: _Reading) -> tuple[float, float]:
        """Return (time suspended, wall clock step) since the last check. Small values become 0."""
        suspended_s = 0.0
        if self._boottime is not None:
            suspended_s = reading.boot - reading.before - self._boot_offset
            if suspended_s < MIN_SUSPEND_S:
                suspended_s = 0.0
        stepped_s = reading.wall - reading.before - self._wall_offset - suspended_s
        return suspended_s, stepped_s if abs(stepped_s) >= MIN_STEP_S else 0.0

    def _read(self) -> _Reading:
        before = self._monotonic()
        boot = self._boottime() if self._boottime is not None else 0.0
        return _Reading(before, self._wall(), boot, self._monotonic())

    def _read_precisely(self) -> _Reading:
        fastest = self._read()
        for _ in range(MAX_READS - 1):
            if fastest.duration_s <= MAX_READ_DURATION_S:
                break
            fastest = min(fastest, self._read(), key=lambda reading: reading.duration_s)
        return fastest
