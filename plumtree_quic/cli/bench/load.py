"""The payloads of a benchmark, and the times at which they are sent."""

import asyncio
import itertools
import os
import time
from collections.abc import Iterator

TIMESTAMP_BYTES = 8
# Both limits exceed those of a bundle, which is the unit of compression.
_POOL_BYTES = 256 << 10
_POOL_BODIES = 2_048
# epoll rounds timeouts up to whole milliseconds.
TIMER_RESOLUTION_NS = 1_000_000


def random_bodies(size: int) -> Iterator[bytes]:
    """Return endless incompressible bodies. They are generated now, so a run does not pay."""
    count = min(_POOL_BODIES, _POOL_BYTES // max(size, 1) + 1)
    return itertools.cycle([os.urandom(size) for _ in range(count)])


async def wait_until_due(due_ns: int) -> int:
    """Wait until a message is due, and return the monotonic time from which its latency counts.

    A late message counts from when it was due, which avoids coordinated omission. The timer is set
    early by its resolution, so that its rounding is not measured as latency. An early message
    counts from when it is sent.
    """
    pause_ns = due_ns - TIMER_RESOLUTION_NS - time.monotonic_ns()
    if pause_ns > 0:
        await asyncio.sleep(pause_ns / 1e9)
    return min(due_ns, time.monotonic_ns())
