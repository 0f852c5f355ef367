"""Deterministic operation counts per message and per request, independent of machine and load.

    python -m benchmarks.counts            count, and report changes against the baseline
    python -m benchmarks.counts --write    store the counts as the new baseline

One node publishes or sends requests, and three subscribe or reply. All run in one process, with
virtual time, an in-memory network and seeded randomness. Each count is per node, for one message or
one request with its reply:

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
from pathlib import Path
from random import Random
from typing import ClassVar

import attrs

from benchmarks.compare.run import Case

BASELINE = Path(__file__).with_suffix(".json")
WRITE = "python -m benchmarks.counts --write"


@attrs.frozen
class Requests(Case):
    """Round-robin requests instead of broadcasts, with `at_once` in flight."""

    at_once: int = 1

    def __str__(self) -> str:
        return f"requests, {self.at_once} at once"


# By packet engine.
CASES = {
    "aioquic": (
        Case(100, 200, 100.0),
        Case(1_024, 200, 100.0),
        Case(100, 10_000),
        Case(1_024, 2_000),
        Requests(100, 300),
        Requests(100, 3_000, at_once=60),
    ),
    "qh3": (Case(100, 200, 100.0), Case(1_024, 2_000)),
}
READERS = 3
WARM_UP_MESSAGES = 100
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

Counts = dict[str, dict[str, float]]
"""Counts by role (publisher, reader, each), then by metric."""


class Clock(selectors.DefaultSelector):
    """A selector that advances virtual time instead of sleeping."""

    def __init__(self) -> None:
        super().__init__()
        self.now, self.turn, self._wall = 1_000.0, 0, time.time()

    def select(self, timeout: float | None = None) -> list:
        self.turn += 1
        ready = super().select(0)
        if not ready:
            self.now += timeout or 0.0
        return ready

    def install(self) -> None:
        """Replace the clocks of this process with the virtual one."""
        time.monotonic = lambda: self.now
        time.clock_gettime = lambda _: self.now
        time.time = lambda: self._wall + self.now
        time.time_ns = lambda: int(1e9 * time.time())


class Tally:
    """Counts one node's operations in the event loop callbacks that run in its context."""

    current: contextvars.ContextVar["Tally"] = contextvars.ContextVar("tally")

    def __init__(self, clock: Clock) -> None:
        self.datagrams = self.turns = 0
        self.calls = cProfile.Profile()
        self._clock, self._turn = clock, 0

    @classmethod
    def patch_event_loop(cls) -> None:
        """Start attributing every callback to the current tally."""
        run = asyncio.Handle._run

        def _run(handle: asyncio.Handle) -> None:
            tally = handle._context.get(cls.current)
            if tally is None:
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
        self.address, self._on_datagrams = address, on_datagrams
        self._tally, self._context = Tally.current.get(), contextvars.copy_context()
        self._arriving: dict[float, list] = {}

    @classmethod
    def bind(cls, host: str, _port: int, on_datagrams: Callable[[list], None]) -> "Socket":
        address = (host, 10_000 + len(cls.all))
        cls.all[address] = cls(address, on_datagrams)
        return cls.all[address]

    def send(self, datagrams: list) -> None:
        self._tally.datagrams += len(datagrams)
        # Do not count the in-memory network's own calls.
        counting = Tally.current.get(None)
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
    from plumtree_quic.node import instance

    instance.UdpSocket = Socket
    loop = asyncio.SelectorEventLoop(clock)
    with tempfile.TemporaryDirectory() as keys:
        return loop.run_until_complete(_count(engine, cases, clock, keys))


async def _count(engine: str, cases: Sequence[Case], clock: Clock, keys: str) -> dict[str, Counts]:
    from benchmarks.compare.systems.plumtree import protocol
    from plumtree_quic import Node, QuicConfig, Request
    from plumtree_quic.security.certs import DevCa

    authority, nodes, arrived = DevCa.create(keys), [], 0

    async def run_node(number: int) -> None:
        nonlocal arrived
        Tally.current.set(tallies[number])
        # Ed25519 signatures have a fixed length.
        authority.issue(name := f"node{number}", key_type="ed25519")
        quic = QuicConfig(f"{keys}/{name}.crt", f"{keys}/{name}.key", f"{keys}/ca.crt")
        nodes.append(node := Node(quic, protocol(engine), listen="127.0.0.1:0"))
        node.handler("echo", echo)
        await node.start()
        if number:
            await node.join([nodes[0].address])
            async for _ in node.subscribe():
                arrived += 1

    async def echo(request: Request) -> bytes:
        return request.payload

    async def send_requests(numbers: Iterator[int], payload: bytes) -> None:
        nonlocal arrived
        for each in numbers:
            reader = nodes[1 + each % READERS]
            await nodes[0].request(reader.id, payload, handler="echo")
            arrived += READERS

    async def publish(case: Case, number: int) -> None:
        Tally.current.set(tallies[0])
        if isinstance(case, Requests):
            numbers = iter(range(number))
            await asyncio.gather(
                *(send_requests(numbers, bytes(case.size)) for _ in range(case.at_once))
            )
            return
        started_at, payload = clock.now, bytes(case.size)
        for each in range(number):
            if case.rate is not None:
                await asyncio.sleep(started_at + each / case.rate - clock.now)
            await nodes[0].broadcast(payload)

    def snapshot() -> tuple[list[dict[str, int]], int]:
        totals = [each.totals() for each in tallies]
        gc.collect()
        return totals, sys.getallocatedblocks()

    tallies = [Tally(clock) for _ in range(1 + READERS)]
    tasks = [asyncio.create_task(run_node(number)) for number in range(1 + READERS)]
    await asyncio.sleep(SETTLE_S)
    found = {}
    for case in cases:
        await asyncio.create_task(publish(case, WARM_UP_MESSAGES))
        await asyncio.sleep(SETTLE_S)
        before, blocks_before = snapshot()
        arrived = 0
        await asyncio.create_task(publish(case, case.count))
        await asyncio.sleep(DRAIN_S)
        after, blocks = snapshot()
        if arrived != READERS * case.count:
            raise RuntimeError(f"{case}: {arrived} deliveries, not {READERS * case.count}")
        pairs = zip(before, after, strict=True)
        spent = [{metric: new[metric] - old[metric] for metric in new} for old, new in pairs]
        found[f"{engine}, {case}"] = {
            "publisher": _mean(spent[:1], case.count),
            "reader": _mean(spent[1:], case.count),
            "each": {"kept": (blocks - blocks_before) / case.count / len(nodes)},
        }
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
        by_engine = pool.map(count, CASES, CASES.values())
        return {name: counts for found in by_engine for name, counts in found.items()}


def compare(stored: dict[str, Counts], found: dict[str, Counts]) -> tuple[list[str], list[str]]:
    """Describe each count that rose, and each that fell, by more than its tolerance."""
    rose, fell = [], []
    for case, nodes in found.items():
        for node, counts in nodes.items():
            for metric, now in counts.items():
                before = stored.get(case, {}).get(node, {}).get(metric, 0.0)
                change = f"{case}, {node}: {metric} from {before:.4g} to {now:.4g} per message"
                relative, absolute = TOLERANCES[metric]
                tolerance = relative * before + absolute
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
    print(f"{'per message and node':43}" + "".join(f"{metric:>10}" for metric in TOLERANCES))
    for case, nodes in found.items():
        for node, counts in nodes.items():
            cells = (
                f"{counts[metric]:10.4g}" if metric in counts else " " * 10 for metric in TOLERANCES
            )
            print(f"{f'{case}, {node}':43}" + "".join(cells))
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
    main()
