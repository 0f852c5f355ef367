"""Answered against offered requests, from half to three times a handler's capacity.

    python -m benchmarks.overload                                    print the table
    python -m benchmarks.overload --plot docs/images/overload.png    also draw it

Two callers use `request_any`, with the default timeout of 10 s, on two members that each serve a
handler with `concurrency=2`. Requests arrive at random (a Poisson process), whether or not earlier
ones were answered. Capacity is the number of slots divided by the mean duration of a call.

The nodes are real, and run in virtual time, so the figures show what is queued and shed, and not
the cost in CPU. Each run lasts for 2,000 calls at capacity, after a minute in which queues fill.
"""

import argparse
import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from random import Random

import attrs
lazy from matplotlib.figure import Figure

from plumtree_quic import LinkError, Node, Request
from plumtree_quic.testing import cluster, run_in_virtual_time

LOADS = (0.5, 0.75, 1.0, 1.25, 1.5, 2.0, 2.5, 3.0)
WARM_UP_S = 60.0


@attrs.frozen
class Workload:
    """A handler and its callers.

    Attributes:
        spread: returns the duration of a call as a multiple of `mean_s`.
        is_cancelable: if not, a call holds its slot until it ends, as a plain `def` does.
        attempts: how often a caller tries each request, without any backoff.
        cancel_after_s: when a caller cancels a request that is still pending, if ever.
    """

    mean_s: float
    spread: Callable[[Random], float] = lambda _: 1.0
    is_cancelable: bool = True
    attempts: int = 1
    cancel_after_s: float | None = None
    servers: int = 2
    concurrency: int = 2

    @property
    def capacity(self) -> float:
        return self.servers * self.concurrency / self.mean_s


def exponential(rng: Random) -> float:
    return rng.expovariate(1.0)


WORKLOADS = {
    "0.5 s": Workload(0.5),
    "0.5 s, three attempts": Workload(0.5, attempts=3),
    "0.5 s on average, not cancelable": Workload(0.5, exponential, is_cancelable=False),
    "6 s": Workload(6.0),
}


async def measure(workload: Workload, load: float, calls: int = 2_000, seed: int = 1) -> float:
    """Offer `load` times the capacity, and return the answered requests as a share of capacity."""
    rng = Random(seed)
    loop = asyncio.get_running_loop()
    answered_at = []

    async def work(_: Request) -> bytes:
        ends_at = loop.time() + workload.mean_s * workload.spread(rng)
        try:
            await asyncio.sleep(ends_at - loop.time())
        except asyncio.CancelledError:
            if workload.is_cancelable:
                raise
            await asyncio.sleep(ends_at - loop.time())
        return b""

    async def ask(caller: Node) -> None:
        for _ in range(workload.attempts):
            with contextlib.suppress(LinkError, TimeoutError):
                async with asyncio.timeout(workload.cancel_after_s):
                    await caller.request_any(b"", handler="work")
                answered_at.append(loop.time())
                return

    async with cluster(2 + workload.servers) as net:
        for server in net[2:]:
            server.handler("work", work, concurrency=workload.concurrency)
        await net.converged()
        start = loop.time() + WARM_UP_S
        end = start + calls / workload.capacity
        async with asyncio.TaskGroup() as tasks:
            while loop.time() < end:
                tasks.create_task(ask(net[rng.randrange(2)]))
                await asyncio.sleep(rng.expovariate(load * workload.capacity))
    return sum(start <= each < end for each in answered_at) / calls


def draw(path: Path, curves: dict[str, list[float]]) -> None:
    figure = Figure(figsize=(7, 4))
    axes = figure.subplots()
    axes.plot([0.5, 1, 3], [0.5, 1, 1], color="gray", linestyle=":", label="Ideal")
    for name, shares in curves.items():
        axes.plot(LOADS, shares, marker="o", markersize=4, label=f"Calls take {name}")
    axes.set(xlabel="Offered requests / capacity", ylabel="Answered requests / capacity")
    axes.set_ylim(0, 1.1)
    axes.grid(color="#eaeef2")
    axes.legend(loc="lower right")
    figure.savefig(path, dpi=110, bbox_inches="tight")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.overload",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--plot", type=Path, metavar="FILE", help="a .png or .svg file to write")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    print("| Calls take |", *(f"{load:g}× |" for load in LOADS))
    print("| --- |", *("--- |" for _ in LOADS))
    curves = {}
    for name, workload in WORKLOADS.items():
        curves[name] = [run_in_virtual_time(measure(workload, load), seed=1) for load in LOADS]
        print(f"| {name} |", *(f"{share:.0%} |" for share in curves[name]), flush=True)
    if options.plot:
        draw(options.plot, curves)


if __name__ == "__main__":
    main()
