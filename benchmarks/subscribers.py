"""CPU cost per message of a subscriber that never fails, with and without `retries`.

    python -m benchmarks.subscribers                   about 15 seconds

One node publishes messages of 100 B to its own empty subscribers, which take short turns. CPU
includes publishing and all threads. Each result is the median of its turns. The exit status is 1
if `retries=1` costs more than 1.2 times the default.
"""

import argparse
import asyncio
import statistics
import sys
import time

from benchmarks.cleanup import clean_exit
from benchmarks.compare.report import positive
from plumtree_quic import Message, Node
from plumtree_quic.testing import cluster

MAX_RATIO = 1.2
FORMS = ("def", "async def")


class Counter:
    """A subscriber that signals when `expected` messages have arrived."""

    def __init__(self, expected: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._expected = expected
        self._count = 0
        self.done = asyncio.Event()

    def handle(self, _message: Message) -> None:
        self._count += 1
        if self._count % self._expected == 0:
            self._loop.call_soon_threadsafe(self.done.set)

    async def handle_async(self, message: Message) -> None:
        self.handle(message)


async def take_turn(node: Node, topic: str, counter: Counter, count: int) -> float:
    counter.done.clear()
    started_at = time.process_time()
    await node.broadcast_many([bytes(100)] * count, topic)
    await counter.done.wait()
    return 1e6 * (time.process_time() - started_at) / count


async def measure(count: int, repeats: int) -> dict[tuple[str, int], float]:
    """Return the microseconds of CPU per message, by form and number of retries."""
    counters = {(form, retries): Counter(count) for form in FORMS for retries in (0, 1)}
    turns: dict[tuple[str, int], list[float]] = {case: [] for case in counters}
    async with cluster(1) as (node,):
        for (form, retries), counter in counters.items():
            function = counter.handle if form == "def" else counter.handle_async
            node.subscriber(f"{form} {retries}", function, own=True, retries=retries)
        for _ in range(1 + repeats):
            for (form, retries), counter in counters.items():
                cost_us = await take_turn(node, f"{form} {retries}", counter, count)
                turns[form, retries].append(cost_us)
    # The first turn is a warm-up.
    return {case: statistics.median(costs[1:]) for case, costs in turns.items()}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.subscribers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--messages", type=positive, default=5_000, help="per turn")
    parser.add_argument("--repeats", type=positive, default=41, help="turns per subscriber")
    options = parser.parse_args()
    costs = asyncio.run(measure(options.messages, options.repeats))
    ratios = {form: costs[form, 1] / costs[form, 0] for form in FORMS}
    print(f"{'':10}{'default':>12}{'retries=1':>12}{'ratio':>8}")
    for form, ratio in ratios.items():
        print(f"{form:10}{costs[form, 0]:9.1f} µs{costs[form, 1]:9.1f} µs{ratio:8.2f}")
    sys.exit(max(ratios.values()) > MAX_RATIO)


if __name__ == "__main__":
    with clean_exit():
        main()
