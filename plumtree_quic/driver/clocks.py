"""Compares the clocks of a machine. Only a jump between them shows that it was asleep.

Timers use the monotonic clock. On Linux and macOS it stands still while the machine is suspended,
so no timer is late afterwards. Both have a second clock that keeps running. The wall
clock may be set at any time, but only this clock shows that a virtual machine was paused or moved.
None of them proves anything about other nodes.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Protocol

import attrs

from plumtree_quic import system

# The clocks are read one after the other. On a busy machine time passes between the readings, so a
# jump counts only if they are this close together, or are the closest of several.
CLOSE_S = 0.01
READS_MAX = 5
SLEPT_S_MIN = 0.5
# NTP slews differences below 0.128 s, and the kernel's slewing moves both clocks. A leap second is
# 1 s.
STEPPED_S_MIN = 1.5


class Timer(Protocol):
    """A call that an event loop will make."""

    def cancel(self) -> None:
        """Cancel the call."""


class Loop(Protocol):
    """What a node needs of its event loop, with asyncio's names. The simulator has one, too."""

    def time(self) -> float:
        """Return monotonic seconds."""

    def call_soon(self, callback: Callable[..., object], /, *args: Any) -> Timer:
        """Call `callback` after the current callback."""

    def call_at(self, when: float, callback: Callable[..., object], /, *args: Any) -> Timer:
        """Call `callback` when `time()` is `when`."""

    def call_soon_threadsafe(self, callback: Callable[..., object], /, *args: Any) -> Timer:
        """Like `call_soon`, from any thread."""

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future of this loop."""


def wall_ms() -> int:
    """Return the wall clock of this machine, in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


@attrs.frozen
class Jump:
    """The difference between clocks since the last look.

    slept_s: the seconds for which the monotonic clock stood still.
    stepped_s: how far the wall clock was set beyond that; negative if backwards.
    """

    slept_s: float
    stepped_s: float


@attrs.frozen
class _Reading:
    """One reading of all clocks, with the monotonic one before and after the others."""

    before: float
    wall: float
    boot: float
    after: float

    @property
    def width_s(self) -> float:
        return self.after - self.before


def _boottime() -> Callable[[], float] | None:
    clock = system.SLEEP_CLOCK
    return None if clock is None else lambda: time.clock_gettime(clock)


class Clocks:
    """Compares the clocks of this machine.

    Args:
        monotonic: seconds of the clock that timers use.
        wall: the wall clock in seconds.
        boottime: a clock that also counts sleep; None if there is none.
    """

    def __init__(
        self,
        monotonic: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
        boottime: Callable[[], float] | None = _boottime(),  # noqa: B008 - the same for all
    ) -> None:
        self._monotonic = monotonic
        self._wall = wall
        self._boottime = boottime
        at = self._read_closely()
        self._wall_ahead = at.wall - at.before
        self._boot_ahead = at.boot - at.before

    def look(self) -> Jump | None:
        """Return the jump since the last look, or None."""
        # This runs in each turn of the loop, and nearly always finds nothing.
        now = self._monotonic()
        boot_ahead = self._boottime() - now if self._boottime is not None else self._boot_ahead
        stepped_s = self._wall() - now - self._wall_ahead
        if (
            boot_ahead - self._boot_ahead < SLEPT_S_MIN
            and -STEPPED_S_MIN < stepped_s < STEPPED_S_MIN
        ):
            self._boot_ahead = min(self._boot_ahead, boot_ahead)
            return None
        # On a busy machine another process may have run between two of the readings.
        at = self._read_closely()
        slept_s, stepped_s = self._compare(at)
        if self._boottime is not None:
            ahead = at.boot - at.before
            # The closest of several readings is the most exact.
            self._boot_ahead = ahead if slept_s else min(self._boot_ahead, ahead)
        if not slept_s and not stepped_s:
            return None
        self._wall_ahead = at.wall - at.before
        return Jump(slept_s, stepped_s)

    def _compare(self, at: _Reading) -> tuple[float, float]:
        """Return (slept, stepped) in seconds since the last look; 0 for differences that are too
        small.
        """
        slept_s = 0.0
        if self._boottime is not None:
            slept_s = at.boot - at.before - self._boot_ahead
            if slept_s < SLEPT_S_MIN:
                slept_s = 0.0
        stepped_s = at.wall - at.before - self._wall_ahead - slept_s
        return slept_s, stepped_s if abs(stepped_s) >= STEPPED_S_MIN else 0.0

    def _read(self) -> _Reading:
        before = self._monotonic()
        boot = self._boottime() if self._boottime is not None else 0.0
        return _Reading(before, self._wall(), boot, self._monotonic())

    def _read_closely(self) -> _Reading:
        """Return the first reading that is close enough, or the closest of a few."""
        closest = self._read()
        for _ in range(READS_MAX - 1):
            if closest.width_s <= CLOSE_S:
                break
            closest = min(closest, self._read(), key=lambda each: each.width_s)
        return closest
