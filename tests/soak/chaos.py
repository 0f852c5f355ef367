"""Runs node processes with stores under simultaneous packet loss, kill -9 and partitions.

``python -m tests.soak.chaos`` (``scripts/soak chaos``) starts the nodes behind a UDP relay.
All of them publish and subscribe while a seeded fault schedule runs. Then the faults and the
publishing stop, and every log must contain every accepted message (log_checker.py).
"""

import asyncio
import math
import random
import sys
import time
from collections import Counter

import attrs

from tests.soak import cli
from tests.soak.cli import option
from tests.soak.fleet import Fleet, run_fleet
from tests.soak.log_checker import ERROR_COUNTERS, Record

LOSS = 0.2
DELAY_S = 0.1
JITTER_S = 0.05
# The range of durations of an outage and of a partition. In short runs, the maximum is capped at a
# fraction of the run.
DOWN_S = (0.5, 20.0)
PARTITION_S = (1.0, 60.0)
LONGEST_FRACTION = 0.25
# Mean intervals.
KILL_INTERVAL_S = 8.0
PARTITION_INTERVAL_S = 15.0
# The probability that a restarted node is killed again while catching up, and the delay.
REKILL_PROBABILITY = 0.3
REKILL_DELAY_S = (0.5, 5.0)
# (fraction of the nodes that are killed at once, weight). At least one node is killed.
KILL_FRACTIONS = ((0.0, 0.6), (0.3, 0.25), (0.6, 0.1), (1.0, 0.05))
# No fault starts in this last fraction of the run.
QUIET_END_FRACTION = 0.05


@attrs.frozen(kw_only=True)
class Plan(cli.Plan):
    minutes: float = option(10.0, "duration of the faults")
    timeout_s: float = option(120.0, "seconds to wait for the last deliveries")

    @property
    def duration_s(self):
        return self.minutes * 60.0

    @property
    def limit_s(self):
        return 2 * self.start_timeout_s + self.duration_s + self.timeout_s + 30.0


# --- the fault schedule ---------------------------------------------------------------------------


@attrs.frozen
class Kill:
    """Kill `name` with SIGKILL `at` seconds into the run, and restart it after `down_s`."""

    at: float
    name: str
    down_s: float


@attrs.frozen
class Partition:
    """Partition `group` from the other nodes, starting `at` seconds into the run."""

    at: float
    group: tuple[str, ...]
    duration_s: float


def fault_schedule(plan, names):
    """Return the faults of a run in chronological order. The plan's seed determines them."""
    rng = random.Random(plan.seed)
    end = plan.duration_s * (1.0 - QUIET_END_FRACTION)
    longest_s = LONGEST_FRACTION * plan.duration_s
    down_max_s, partition_max_s = (min(most, longest_s) for _, most in (DOWN_S, PARTITION_S))
    faults = []
    up_at = dict.fromkeys(names, 0.0)
    at = rng.expovariate(1 / KILL_INTERVAL_S)
    while at < end:
        fraction = rng.choices(*zip(*KILL_FRACTIONS, strict=True))[0]
        running = [name for name in names if up_at[name] < at]
        count = min(len(running), max(1, round(fraction * len(names))))
        for name in rng.sample(running, count):
            kill = Kill(at, name, rng.uniform(DOWN_S[0], down_max_s))
            faults.append(kill)
            if rng.random() < REKILL_PROBABILITY:
                again_at = kill.at + kill.down_s + rng.uniform(*REKILL_DELAY_S)
                kill = Kill(again_at, name, rng.uniform(DOWN_S[0], down_max_s))
                faults.append(kill)
            up_at[name] = kill.at + kill.down_s
        at += rng.expovariate(1 / KILL_INTERVAL_S)
    at = rng.expovariate(1 / PARTITION_INTERVAL_S)
    while at < end:
        some = rng.sample(names, rng.randint(1, len(names) - 1))
        # Log-uniform, so that each order of magnitude is equally likely.
        duration_s = math.exp(rng.uniform(math.log(PARTITION_S[0]), math.log(partition_max_s)))
        faults.append(Partition(at, tuple(sorted(some)), duration_s))
        at += rng.expovariate(1 / PARTITION_INTERVAL_S)
    return sorted((each for each in faults if each.at < end), key=lambda each: each.at)


# --- the run ------------------------------------------------------------------------------------


class _Chaos(Fleet):
    """Nodes behind the relay, and the faults that are applied to them."""

    partitions = ()

    def options(self, name):
        # Mix both packet engines.
        return {"engine": ("aioquic", "qh3")[self.record.names.index(name) % 2]}

    async def execute(self):
        plan = self.plan
        await self.assign_addresses()
        await self.start()
        await self.relay.call("faults", loss=LOSS, delay_s=DELAY_S, jitter_s=JITTER_S)
        counts_before = await self.relay_counts()
        self.publish_all()
        self.report(f"faults: {plan.duration_s:g} s")
        self.partitions = []
        await self.apply_faults(fault_schedule(plan, self.record.names))
        self.record.figures["relay"] = dict(await self.relay_counts() - counts_before)
        self.report("recovery: no faults, all nodes running, no publishing")
        await self.recover()

    async def relay_counts(self):
        return Counter((await self.relay.call("counts"))["counts"])

    async def apply_faults(self, faults):
        started = time.monotonic()
        recoveries = []

        async def sleep_until(at):
            await asyncio.sleep(max(0.0, started + at - time.monotonic()))

        async def restart(kill):
            await sleep_until(kill.at + kill.down_s)
            if kill.name not in self.running:
                await self.spawn(kill.name)

        async def heal(cut):
            await sleep_until(cut.at + cut.duration_s)
            self.partitions.remove(cut)
            await self.update_partitions()

        async with asyncio.TaskGroup() as group:
            for each in faults:
                await sleep_until(each.at)
                if isinstance(each, Kill):
                    self.report(f"   kill -9 of {each.name}, for {each.down_s:.1f} s")
                    await self.kill(each.name)
                    recoveries.append(group.create_task(restart(each)))
                else:
                    names = ", ".join(each.group)
                    self.report(
                        f"   {names} partitioned from the others for {each.duration_s:.1f} s"
                    )
                    self.counts["partitions"] += 1
                    self.partitions.append(each)
                    await self.update_partitions()
                    recoveries.append(group.create_task(heal(each)))
            await sleep_until(self.plan.duration_s)
            # End the remaining faults now.
            for task in recoveries:
                task.cancel()

    async def update_partitions(self):
        """Apply the current partitions to the relay."""
        await self.relay.call("heal")
        for cut in self.partitions:
            others = [name for name in self.record.names if name not in cut.group]
            await self.relay.call("part", some=list(cut.group), others=others)

    async def recover(self):
        self.partitions.clear()
        await self.relay.call("heal")
        await self.relay.call("faults")
        self.publishing = False
        for name in self.record.names:
            if name not in self.running:
                await self.spawn(name)
        await self.stop_publishing()
        await self.wait_for_delivery()


async def run(plan, report=lambda text: None, keep=None):
    """Run the plan until it finishes or fails, and return the record."""
    record = Record(
        names=[f"n{number}" for number in range(plan.nodes)], zero_counters=ERROR_COUNTERS
    )
    return await run_fleet(_Chaos, plan, record, report, keep)


def main():
    description = "Run node processes with stores under packet loss, kill -9 and partitions."
    return cli.command("chaos", description, Plan(), run)


if __name__ == "__main__":
    sys.exit(main())
