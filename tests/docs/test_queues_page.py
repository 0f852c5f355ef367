"""Runs the recipe for recurring jobs in docs/queues.md, with a period of a minute."""

import asyncio
import contextlib
import time
from datetime import datetime

import pytest

from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.pages import ROOT, blocks

(RECIPE,) = [
    block.text
    for block in blocks(ROOT / "docs" / "queues.md")
    if block.text.startswith("# nightly.py")
]
PERIOD_S = 60
LEAD_S = 20
START = 1_750_000_020  # a multiple of the period


class Scenario:
    """The recipe's queue and loop. All times are seconds since START."""

    def __init__(self, net):
        self._net = net
        self._recipe = {}
        exec(RECIPE, self._recipe)
        self._recipe |= {"PERIOD_S": PERIOD_S, "LEAD_S": LEAD_S}
        self.queue = self._recipe["REPORTS"]
        self.runs = []

    async def start_worker(self):
        node = self._net.node("reporter")

        @self.queue.worker(node)
        async def report(run: str) -> None:
            due = datetime.fromisoformat(run).timestamp()
            self.runs.append((due - START, time.time() - START))

        await node.start()

    @contextlib.asynccontextmanager
    async def publisher(self, name):
        async with self._net.node(name) as node, asyncio.TaskGroup() as tasks:
            loop = tasks.create_task(self._recipe["schedule_reports"](node))
            yield node
            loop.cancel()

    def first_starts(self):
        """Return when each run first started. No copy of it may have started early."""
        assert [(due, started) for due, started in self.runs if started < due] == []
        return dict(reversed(self.runs))


async def sleep_until(seconds):
    await asyncio.sleep(START + seconds - time.time())


def play(script):
    async def main():
        async with cluster(0) as net:
            scenario = Scenario(net)
            keepers = await net.keepers(scenario.queue)
            await scenario.start_worker()
            await script(scenario, net, keepers)
            return scenario

    return run_in_virtual_time(main(), seed=1, start_time=START)


@pytest.mark.slow
def test_each_publisher_enqueues_each_run_once_and_it_starts_on_time_without_them():
    async def script(scenario, net, keepers):
        async with scenario.publisher("api#1"), scenario.publisher("api#2"):
            await sleep_until(110)
        await sleep_until(130)

    scenario = play(script)
    assert sorted(due for due, _ in scenario.runs) == [0, 0, 60, 60, 120, 120]
    starts = scenario.first_starts()
    assert starts[60] < 61
    assert starts[120] < 121


def test_restarted_publisher_catches_up_on_the_run_that_it_missed():
    async def script(scenario, net, keepers):
        async with scenario.publisher("api#1"):
            await sleep_until(30)
        await sleep_until(70)
        async with scenario.publisher("api#2"):
            await sleep_until(130)

    starts = play(script).first_starts()
    assert sorted(starts) == [0, 60, 120]
    assert starts[60] > 70


@pytest.mark.slow
def test_runs_that_fall_into_an_outage_are_late_but_not_skipped():
    async def script(scenario, net, keepers):
        async with scenario.publisher("api#1") as publisher:
            await sleep_until(20)
            with net.partition(publisher):
                await sleep_until(130)
            await sleep_until(190)

    starts = play(script).first_starts()
    assert sorted(starts) == [0, 60, 120, 180]
    assert starts[60] > 130
