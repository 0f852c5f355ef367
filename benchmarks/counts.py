"""Deterministic operation counts per message and per request, independent of machine and load.

    python -m benchmarks.counts            count, and report changes against the baseline
    python -m benchmarks.counts --write    store the counts as the new baseline

One node publishes or sends requests, and three subscribe or reply. In one case, all nodes of a
cluster too large for a full mesh publish. All run in one process, with virtual time, an in-memory
network and seeded randomness. Each count is per node, for one message or one request with its
reply:

    datagrams          datagrams sent
    turns              event loop wakeups
    signed, verified   signature operations
    calls              Python and built-in function calls, including the application's loop
                       (a proxy for CPU time)
    kept               small memory blocks still allocated after the last message (mean of nodes)
"""

import argparse
import asyncio
import contextvars
import cProfile
import datetime
import gc
import json
import multiprocessing
import os
import selectors
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import ClassVar

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare.run import Case

BASELINE = Path(__file__).with_suffix(".json")
WRITE = "python -m benchmarks.counts --write"


@attrs.frozen
class Requests(Case):
    """Requests instead of broadcasts, round-robin or with `request_any`."""

    at_once: int = 1
    to_any: bool = False
    awaits: bool = False

    def __str__(self) -> str:
        name = "request_any" if self.to_any else "requests"
        return f"{name}, {self.at_once} at once{', handler awaits' if self.awaits else ''}"


@attrs.frozen
class AllPublish(Case):
    """Broadcasts from all nodes in turn, once their trees have settled."""

    nodes: int = 18

    def __str__(self) -> str:
        return f"{self.nodes} nodes, all publishing"


# Each entry is a packet engine and the cases that run on one cluster.
CLUSTERS = (
    ("aioquic", (AllPublish(100, 90, 100.0),)),
    (
        "aioquic",
        (
            Case(100, 200, 100.0),
            Case(1_024, 200, 100.0),
            Case(100, 10_000),
            Case(1_024, 2_000),
            Requests(100, 300),
            Requests(100, 3_000, at_once=60),
        ),
    ),
    (
        "qh3",
        (
            Case(100, 200, 100.0),
            Case(1_024, 2_000),
            Requests(100, 300, to_any=True),
            Requests(100, 2_000, at_once=100, to_any=True),
            Requests(100, 2_000, at_once=100, to_any=True, awaits=True),
        ),
    ),
)
READERS = 3
WARM_UP_MESSAGES = 100
# Enough to settle a publisher's tree (CONVERGENCE_BUNDLES in proto/broadcast/streams.py).
SETTLING_MESSAGES = 16
SETTLE_S = 2.0
DRAIN_S = 0.1
# The same between all nodes, so that the publisher's tree is always a star.
LATENCY_S = 0.0005
# (relative, absolute) tolerances. Counts are reproducible except for a few turns with qh3. Other
# random seeds or Python versions change them by less than this.
TOLERANCES = {
    "datagrams": (0.05, 0.002),
    "turns": (0.1, 0.006),
    "signed": (0.01, 0.002),
    "verified": (0.01, 0.002),
    "calls": (0.03, 0.1),
    "kept": (0.2, 0.02),
}
# The busiest node's counts depend on the shape of the trees, which any change can reshuffle.
BUSIEST_TOLERANCE_FACTOR = 4

Counts = dict[str, dict[str, float]]
"""Counts by role (publisher and reader, or busiest and mean; each), then by metric."""


class Clock(selectors.DefaultSelector):
    """A selector that advances virtual time instead of sleeping."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1_000.0
        self.turn = 0
        # A whole minute, because anti-entropy rounds timestamps to minutes.
        self._wall = time.time() // 60 * 60

    def select(self, timeout: float | None = None) -> list:
        self.turn += 1
        ready = super().select(0)
        if not ready:
            self.now += timeout or 0.0
        return ready

    def utc_now(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self._wall + self.now, datetime.UTC)

    def install(self) -> None:
        """Replace the clocks of this process with the virtual one."""
        time.monotonic = lambda: self.now
        time.clock_gettime = lambda _: self.now
        time.time = lambda: self._wall + self.now
        time.time_ns = lambda: int(1e9 * time.time())


class Tally:
    """Counts one node's operations in the event loop callbacks that run in its context."""

    current: contextvars.ContextVar["Tally"] = contextvars.ContextVar("tally")
    # Profiling is slow, so it is off while nodes join and trees settle.
    is_counting = False

    def __init__(self, clock: Clock) -> None:
        self.datagrams = 0
        self.turns = 0
        self.calls = cProfile.Profile()
        self._clock = clock
        self._turn = 0

    @classmethod
    def patch_event_loop(cls) -> None:
        """Start attributing every callback to the current tally."""
        run = asyncio.Handle._run

        def _run(handle: asyncio.Handle) -> None:
            tally = handle._context.get(cls.current)
            if tally is None or not cls.is_counting:
                return run(handle)
            if tally._turn != tally._clock.turn:
                tally._turn = tally._clock.turn
                tally.turns += 1
            tally.calls.enable()
            try:
                return run(handle)
            finally:
                tally.calls.disable()

        asyncio.Handle._run = _run

    def totals(self) -> dict[str, int]:
        found = {"datagrams": self.datagrams, "turns": self.turns}
        found |= dict.fromkeys(("signed", "verified", "calls"), 0)
        for entry in self.calls.getstats():
            name = entry.code if isinstance(entry.code, str) else ""
            if "_lsprof" not in name:
                found["calls"] += entry.callcount
            if name.startswith("<method 'sign' of 'cryptography."):
                found["signed"] += entry.callcount
            if name.startswith("<method 'verify' of 'cryptography."):
                found["verified"] += entry.callcount
        return found


class Socket:
    """In-memory replacement for `UdpSocket`. Simultaneous datagrams arrive as one batch."""

    is_loopback = False
    dropped = 0
    all: ClassVar[dict[tuple[str, int], "Socket"]] = {}

    def __init__(self, address: tuple[str, int], on_datagrams: Callable[[list], None]) -> None:
        self.address = address
        self._on_datagrams = on_datagrams
        self._tally = Tally.current.get()
        self._context = contextvars.copy_context()
        self._arriving: dict[float, list] = {}

    @classmethod
    def bind(cls, host: str, _port: int, on_datagrams: Callable[[list], None]) -> "Socket":
        address = (host, 10_000 + len(cls.all))
        cls.all[address] = cls(address, on_datagrams)
        return cls.all[address]

    def send(self, datagrams: list) -> None:
        self._tally.datagrams += len(datagrams)
        # Do not count the in-memory network's own calls.
        counting = Tally.current.get(None) if Tally.is_counting else None
        if counting is not None:
            counting.calls.disable()
        for data, to in datagrams:
            self.all[to]._enqueue(data, self.address)
        if counting is not None:
            counting.calls.enable()

    def _enqueue(self, data: bytes, source: tuple[str, int]) -> None:
        loop = asyncio.get_running_loop()
        at = loop.time() + LATENCY_S
        if at not in self._arriving:
            self._arriving[at] = []
            loop.call_at(at, self._arrive, at, context=self._context)
        self._arriving[at].append((data, source))

    def _arrive(self, at: float) -> None:
        self._on_datagrams(self._arriving.pop(at))

    def close(self) -> None:
        self._on_datagrams = len


def count(engine: str, cases: Sequence[Case]) -> dict[str, Counts]:
    """Count each case in order. This patches globals, so it needs a dedicated process."""
    clock = Clock()
    clock.install()
    os.urandom = Random(1).randbytes
    gc.disable()
    Tally.patch_event_loop()
    from plumtree_quic.node import lifecycle
    from plumtree_quic.runtime import instance

    async def run_inline(step: Callable[[], object]) -> object:
        return step()

    instance.UdpSocket = Socket
    # `datetime.now` reads the real clock. On a slow machine, it would appear to jump.
    lifecycle.Endpoint = partial(lifecycle.Endpoint, wall_clock=clock.utc_now)
    lifecycle._run_blocking = run_inline  # the virtual clock would not wait for a thread
    loop = asyncio.SelectorEventLoop(clock)
    with tempfile.TemporaryDirectory() as keys:
        return loop.run_until_complete(_count(engine, cases, clock, keys))


async def _count(engine: str, cases: Sequence[Case], clock: Clock, keys: str) -> dict[str, Counts]:
    from benchmarks.compare.systems.plumtree import protocol
    from plumtree_quic import Node, QuicConfig, Request
    from plumtree_quic.security.certs import DevCa

    authority = DevCa.create(keys)
    nodes = []
    arrived = 0
    all_publish = isinstance(cases[0], AllPublish)
    node_count = cases[0].nodes if all_publish else 1 + READERS

    async def run_node(number: int) -> None:
        nonlocal arrived
        Tally.current.set(tallies[number])
        # Ed25519 signatures have a fixed length.
        authority.issue(name := f"node{number}", key_type="ed25519")
        quic = QuicConfig(f"{keys}/{name}.crt", f"{keys}/{name}.key", f"{keys}/ca.crt")
        nodes.append(node := Node(quic, protocol(engine), listen="127.0.0.1:0"))
        node.handler("echo", echo)
        node.handler("wait", wait)
        await node.start()
        if number:
            await node.join([nodes[0].address])
        if number or all_publish:
            async for _ in node.subscribe():
                arrived += 1

    async def echo(request: Request) -> bytes:
        return request.payload

    async def wait(request: Request) -> bytes:
        await asyncio.sleep(0)
        return request.payload

    async def send_requests(case: Requests, numbers: Iterator[int]) -> None:
        nonlocal arrived
        Tally.current.set(tallies[0])
        payload = bytes(case.size)
        handler = "wait" if case.awaits else "echo"
        for each in numbers:
            if case.to_any:
                await nodes[0].request_any(payload, handler=handler)
            else:
                await nodes[0].request(nodes[1 + each % READERS].id, payload, handler=handler)
            arrived += READERS

    async def publish(case: Case, publisher: int, numbers: range) -> None:
        Tally.current.set(tallies[publisher])
        started_at = clock.now
        payload = bytes(case.size)
        for each in numbers:
            if case.rate is not None:
                await asyncio.sleep(started_at + each / case.rate - clock.now)
            await nodes[publisher].broadcast(payload)

    async def send(case: Case, total: int) -> None:
        if isinstance(case, Requests):
            numbers = iter(range(total))
            senders = [send_requests(case, numbers) for _ in range(case.at_once)]
        else:
            step = node_count if all_publish else 1
            senders = [publish(case, each, range(each, total, step)) for each in range(step)]
        await asyncio.gather(*senders)

    def snapshot() -> tuple[list[dict[str, int]], int]:
        totals = [each.totals() for each in tallies]
        sys._clear_internal_caches()  # what they hold depends on memory addresses
        gc.collect()
        return totals, sys.getallocatedblocks()

    tallies = [Tally(clock) for _ in range(node_count)]
    tasks = [asyncio.create_task(run_node(number)) for number in range(node_count)]
    await asyncio.sleep(SETTLE_S)
    while any(node.unsettled() for node in nodes):
        await asyncio.sleep(SETTLE_S)
    if all_publish:
        # The faster this is, the more bundles share an IHAVE.
        await send(attrs.evolve(cases[0], rate=300.0), node_count * SETTLING_MESSAGES)
    Tally.is_counting = True
    found = {}
    for case in cases:
        await send(case, node_count if all_publish else WARM_UP_MESSAGES)
        await asyncio.sleep(SETTLE_S)
        before, blocks_before = snapshot()
        arrived = 0
        expected = (node_count - 1) * case.count
        await send(case, case.count)
        await asyncio.sleep(DRAIN_S)
        after, blocks = snapshot()
        if arrived != expected:
            raise RuntimeError(f"{case}: {arrived} deliveries, not {expected}")
        pairs = zip(before, after, strict=True)
        spent = [{metric: new[metric] - old[metric] for metric in new} for old, new in pairs]
        if all_publish:
            most = {metric: max(each[metric] for each in spent) for metric in spent[0]}
            roles = {"busiest": [most], "mean": spent}
        else:
            roles = {"publisher": spent[:1], "reader": spent[1:]}
        counts = {role: _mean(each, case.count) for role, each in roles.items()}
        counts["each"] = {"kept": (blocks - blocks_before) / case.count / node_count}
        found[f"{engine}, {case}"] = counts
    Tally.is_counting = False
    for each in tasks:
        each.cancel()
    for node in nodes:
        await node.shutdown()
    return found


def _mean(nodes: list[dict[str, int]], messages: int) -> dict[str, float]:
    return {
        metric: sum(each[metric] for each in nodes) / len(nodes) / messages for metric in nodes[0]
    }


def count_all() -> dict[str, Counts]:
    # Set order depends on the hash seed, which must be fixed before a process starts.
    os.environ["PYTHONHASHSEED"] = "0"
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(2, context, max_tasks_per_child=1) as pool:
        by_cluster = pool.map(count, *zip(*CLUSTERS, strict=True))
        return {name: counts for found in by_cluster for name, counts in found.items()}


def compare(stored: dict[str, Counts], found: dict[str, Counts]) -> tuple[list[str], list[str]]:
    """Describe each count that rose, and each that fell, by more than its tolerance."""
    rose = []
    fell = []
    for case, nodes in found.items():
        for node, counts in nodes.items():
            for metric, now in counts.items():
                before = stored.get(case, {}).get(node, {}).get(metric, 0.0)
                change = f"{case}, {node}: {metric} from {before:.4g} to {now:.4g} per message"
                relative, absolute = TOLERANCES[metric]
                tolerance = relative * abs(before) + absolute
                if node == "busiest":
                    tolerance *= BUSIEST_TOLERANCE_FACTOR
                if now > before + tolerance:
                    rose.append(change)
                # Report only improvements that are clearly not noise.
                elif now < before - 2 * tolerance:
                    fell.append(change)
    return rose, fell


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.counts",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--write", action="store_true", help=f"write {BASELINE.name}")
    options = parser.parse_args()
    found = count_all()
    print(f"{'per message and node':20}" + "".join(f"{metric:>10}" for metric in TOLERANCES))
    for case, nodes in found.items():
        print(case)
        for node, counts in nodes.items():
            cells = (
                f"{counts[metric]:10.4g}" if metric in counts else " " * 10 for metric in TOLERANCES
            )
            print(f"  {node:18}{''.join(cells)}".rstrip())
    if options.write:
        rounded = {
            case: {
                node: {metric: float(f"{value:.4g}") for metric, value in counts.items()}
                for node, counts in nodes.items()
            }
            for case, nodes in found.items()
        }
        BASELINE.write_text(json.dumps(rounded, indent=1) + "\n")
        return
    rose, fell = compare(json.loads(BASELINE.read_text()), found)
    for title, changes in (("rose", rose), ("fell", fell)):
        for change in changes:
            print(f"{title}: {change}")
    if rose or fell:
        print(f"to make these counts the baseline: {WRITE}")
    sys.exit(bool(rose))


if __name__ == "__main__":
    with clean_exit():
        main()
