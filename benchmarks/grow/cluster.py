"""Starts and crashes the nodes, and records what each of them reports."""

import asyncio
import contextvars
import logging
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import attrs

from benchmarks.grow import process
from plumtree_quic import Delegate, Message, Node, NodeId, PlumtreeConfig, QuicConfig
from plumtree_quic.driver.driver import Driver, make_driver
from plumtree_quic.net.udp import UdpSocket
from plumtree_quic.node import lifecycle
from plumtree_quic.node.node import runtime_of
from plumtree_quic.runtime import instance
from plumtree_quic.security.certs import DevCa

TOPIC = "news"
SEEDS = 3
POLL_INTERVAL_S = 0.1
# In virtual time. Detecting a crash takes the longest: up to three suspicion timeouts of 8 s.
TIMEOUT_S = 60.0


class Failed(Exception):
    """The cluster misbehaved, or the run exceeded a limit."""


@attrs.frozen
class Limits:
    cpu_minutes: float
    memory_gb: float

    def check(self) -> None:
        if time.process_time() > 60 * self.cpu_minutes:
            raise Failed(f"the run exceeded {self.cpu_minutes:g} minutes of CPU time")
        if process.peak_memory_bytes() > 1e9 * self.memory_gb:
            raise Failed(f"the run exceeded {self.memory_gb:g} GB of memory")


class Socket(UdpSocket):
    """A UDP socket that counts its datagrams, and can be cut off."""

    current: ClassVar[contextvars.ContextVar["Socket"]] = contextvars.ContextVar("socket")
    datagrams_sent = 0
    _is_cut = False

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.current.set(self)

    def send(self, datagrams: Any) -> None:
        if not self._is_cut:
            Socket.datagrams_sent += len(datagrams)
            super().send(datagrams)

    def cut(self) -> None:
        """Stop sending and receiving."""
        self._is_cut = True
        self._unsent.clear()
        self._loop.remove_reader(self._socket.fileno())

    def close(self) -> None:
        """Keep the port, so that the survivors' retries cannot reach another program."""


class Observer(Delegate):
    """What one node has told its application."""

    def __init__(self) -> None:
        self.joined: set[NodeId] = set()
        self.suspected: set[NodeId] = set()
        self.failed: set[NodeId] = set()
        self.left: set[NodeId] = set()
        self.received: Counter[bytes] = Counter()

    def on_member_joined(self, node_id: NodeId) -> None:
        self.joined.add(node_id)

    def on_member_suspected(self, node_id: NodeId) -> None:
        self.suspected.add(node_id)

    def on_member_failed(self, node_id: NodeId) -> None:
        self.failed.add(node_id)

    def on_member_left(self, node_id: NodeId) -> None:
        self.left.add(node_id)

    async def receive(self, message: Message) -> None:
        self.received[message.payload] += 1


class Member:
    """A node, with the context that selects its caches."""

    def __init__(self, directory: Path, name: str, seeds: list[str]) -> None:
        self.observer = Observer()
        self._context = contextvars.copy_context()
        self._context.run(process.use_new_caches)
        self.node = self._context.run(self._create_node, directory, name, seeds)

    def _create_node(self, directory: Path, name: str, seeds: list[str]) -> Node:
        # With any factory but the default one, a node starts without a thread, for which the
        # virtual clock would not wait.
        make_driver.set(partial(Driver))
        node = Node(
            QuicConfig(directory / f"{name}.crt", directory / f"{name}.key", directory / "ca.crt"),
            PlumtreeConfig.large_cluster(),
            listen="127.0.0.1:0",
            seeds=seeds,
            delegate=self.observer,
        )
        node.subscriber(TOPIC)(self.observer.receive)
        return node

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run `coroutine` as part of this node."""
        return asyncio.create_task(coroutine, context=self._context)

    def crash(self) -> None:
        """Stop the node, without a leave announcement or a CONNECTION_CLOSE reaching anyone."""
        self._context[Socket.current].cut()
        self._context.run(LogCounter.is_muted.set, True)
        self._context.run(runtime_of(self.node).abort)


class LogCounter(logging.Handler):
    """Counts the warnings and errors of running nodes by event, and keeps an example of each."""

    is_muted: ClassVar[contextvars.ContextVar[bool]] = contextvars.ContextVar("is_muted")

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.counts: Counter[str] = Counter()
        self.examples: dict[str, str] = {}
        self.errors: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if self.is_muted.get(False):
            return
        event = getattr(record, "event", record.name)
        self.counts[event] += 1
        self.examples.setdefault(event, record.getMessage())
        if record.levelno >= logging.ERROR:
            self.errors.append(self.format(record))


class Cluster:
    """The nodes that have been started, out of `size`."""

    def __init__(self, directory: Path, size: int, limits: Limits) -> None:
        self.size = size
        self.members: list[Member] = []
        self.log = LogCounter()
        self._directory = directory
        self._limits = limits
        logging.getLogger().addHandler(self.log)
        instance.UdpSocket = Socket
        # `datetime.now` reads the real clock, which would appear to jump.
        lifecycle.Endpoint = partial(lifecycle.Endpoint, wall_clock=process.clock.utc_now)
        # Issue them all now: virtual time falls behind, so later ones would not be valid yet.
        authority = DevCa.create(directory)
        for number in range(size):
            authority.issue(f"n{number}")

    async def add(self, count: int) -> None:
        """Start `count` nodes at once, and wait until every node knows all the others."""
        seeds = [member.node.address for member in self.members[:SEEDS]]
        numbers = range(len(self.members), len(self.members) + count)
        wave = [Member(self._directory, f"n{number}", seeds) for number in numbers]
        self.members += wave
        await self.finish([member.spawn(member.node.start()) for member in wave], "starting")
        await self.finish([member.spawn(member.node.ready()) for member in wave], "joining")
        others = len(self.members) - 1
        await self.wait_until(
            lambda: all(len(member.observer.joined) == others for member in self.members),
            f"waiting for {len(self.members)} nodes to know each other",
        )

    async def finish(self, tasks: list[asyncio.Task[Any]], activity: str) -> None:
        """Wait for `tasks`, none of which may raise."""
        await self.wait_until(lambda: all(task.done() for task in tasks), activity)
        for task in tasks:
            if (error := task.exception()) is not None:
                raise Failed(f"{error!r} while {activity}")

    async def wait_until(self, condition: Callable[[], bool], activity: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline:
                raise Failed(f"timed out after {TIMEOUT_S:g} s of virtual time while {activity}")
            await self.sleep(POLL_INTERVAL_S)

    async def sleep(self, seconds: float) -> None:
        """Let the nodes run, and enforce the limits."""
        end = time.monotonic() + seconds
        while (remaining_s := end - time.monotonic()) > 0:
            await asyncio.sleep(min(remaining_s, POLL_INTERVAL_S))
            self._limits.check()
