"""The description of a row, and the state that its processes share while it runs."""

import asyncio
import gc
import inspect
import mmap
import os
import resource
import struct
import time
from collections.abc import Awaitable, Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import attrs

from benchmarks.compare.run import process_cpu_s
from benchmarks.compare.servers import free_ports

TIMEOUT_S = 60.0
TIMESTAMP = struct.Struct("d")

Role = Callable[["Run"], Awaitable[None]]


@attrs.frozen
class Row:
    """One process per role. They start in order, and the last one measures.

    Attributes:
        baseline: The name of the row that this one is compared with.
        broker: A key of `servers.CONFIGS`, or "" for our own rows.
        servers: The size of the broker's cluster.
        size: Bytes per payload.
        window: Operations in flight in the bulk phase. 0 skips that phase.
        rate: If set, the first phase starts this many calls per second, and times only the calls.
        caller: The interface that sends: "node", "blocking", "aclient" or "client".
        worker: The interface that receives.
        style: How messages are read: "iterator", "async" or "def".
        options: The subscriber's keyword arguments.
        settings: PLUMTREE_ variables of all nodes, without that prefix.
        has_state_dir: Whether nodes have a state directory even without a store.
        feature: Selects a variant of the roles.
        count: The number of topics, subscriptions, keys or jobs.
    """

    roles: tuple[Role, ...]
    baseline: str = ""
    broker: str = ""
    servers: int = 1
    size: int = 100
    window: int = 1
    rate: int = 0
    caller: str = "node"
    worker: str = "node"
    style: str = "async"
    options: dict[str, Any] = attrs.field(factory=dict)
    settings: dict[str, str] = attrs.field(factory=dict)
    has_state_dir: bool = False
    feature: str = ""
    count: int = 0


async def resolve(result: Any) -> Any:
    """Await `result` if necessary, so that one role can use blocking and asyncio interfaces."""
    return await result if inspect.isawaitable(result) else result


class Run:
    """One run of a row. Its processes inherit this object by forking.

    Receivers count arrivals in shared memory, and wake the caller only for the last one that it
    expects, so counting adds little to the measured CPU time.
    """

    parent: Connection

    def __init__(self, row: Row, directory: Path, seconds: float) -> None:
        self.row = row
        self.directory = directory
        self.seconds = seconds
        self.ports = free_ports(len(row.roles))
        self.payload = os.urandom(row.size)
        self.broker_address = ""
        self.pids: list[int] = []  # of the brokers and the earlier roles
        self.index = 0  # of this process among the roles
        counters = memoryview(mmap.mmap(-1, 8 * (1 + len(row.roles)))).cast("q")
        self._expected = counters[:1]
        self._arrivals = counters[1:]  # one per role, so that none needs a lock
        self.wakeup_fd, self._wakeup_writer = os.pipe()

    def close(self) -> None:
        os.close(self.wakeup_fd)
        os.close(self._wakeup_writer)

    def expect(self, count: int) -> None:
        self._expected[0] += count

    def is_complete(self) -> bool:
        return sum(self._arrivals) >= self._expected[0]

    def arrived(self) -> None:
        self._arrivals[self.index] += 1
        if sum(self._arrivals) >= self._expected[0]:
            os.write(self._wakeup_writer, TIMESTAMP.pack(time.monotonic()))

    async def on_message(self, _message: object) -> None:
        self.arrived()

    def read_arrival_time(self) -> float:
        """Return when the last expected message arrived. `wakeup_fd` must be readable."""
        return TIMESTAMP.unpack(os.read(self.wakeup_fd, 4096)[-TIMESTAMP.size :])[0]

    def ready(self) -> None:
        """Let the next role start."""
        gc.freeze()  # as Node.run does
        self.parent.send(None)

    async def serve(self) -> None:
        self.ready()
        await asyncio.Event().wait()

    def cpu_s(self) -> float:
        """Return the CPU time of all processes, including the commands that this one has run."""
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        own_s = time.process_time() + children.ru_utime + children.ru_stime
        return own_s + sum(map(process_cpu_s, self.pids))
