"""Real node processes with stores in bad weather: loss, kill -9 and restarts, partitions, at once.

``python -m tests.rigs.chaos`` (``scripts/soak chaos``) starts them behind a relay (relay.py), lets
all of them publish and read, and goes through what `weather_of` draws from the seed. Then the
weather clears, publishing stops, and all logs must agree (verdict.py).
"""

import asyncio
import math
import random
import sys
import time

import attrs

from tests.rigs import soak
from tests.rigs.fleet import Fleet, run_fleet
from tests.rigs.soak import option
from tests.rigs.verdict import NEVER, Record

LOSS = 0.2
DELAY_S = 0.1
JITTER_S = 0.05
# How long a node is down, and the weather of a whole run lasts at its longest; a short run has
# shorter ones, in proportion to its length.
DOWN_S = (0.5, 20.0)
APART_S = (1.0, 60.0)
LONGEST_SHARE = 0.25
# On the average, between two of them.
KILL_EVERY_S = 8.0
PART_EVERY_S = 15.0
# Who was killed is killed once more while it catches up, so often and so soon.
AGAIN_SHARE = 0.3
AGAIN_S = (0.5, 5.0)
# How many die at once: this share of the nodes, and at least one.
AT_ONCE = ((0.0, 0.6), (0.3, 0.25), (0.6, 0.1), (1.0, 0.05))
# The last of the weather comes so long before its end.
QUIET_END_SHARE = 0.05


@attrs.frozen(kw_only=True)
class Plan(soak.Plan):
    minutes: float = option(10.0, "of bad weather")
    patience_s: float = option(120.0, "seconds to wait for agreement at the end")

    @property
    def storm_s(self):
        return self.minutes * 60.0

    @property
    def limit_s(self):
        return 2 * self.start_s + self.storm_s + self.patience_s + 30.0


# --- the weather --------------------------------------------------------------------------------


@attrs.frozen
class Kill:
    """kill -9 of `name` at this time, in seconds of the storm; started again after down_s."""

    at: float
    name: str
    down_s: float


@attrs.frozen
class Cut:
    """Nothing passes between `some` and the others from this time on, for so long."""

    at: float
    some: tuple[str, ...]
    lasts_s: float


def weather_of(plan, names):
    """All kills and cuts of a run, in order of time; the same for the same plan."""
    rng = random.Random(plan.seed)
    end = plan.storm_s * (1.0 - QUIET_END_SHARE)
    longest_s = LONGEST_SHARE * plan.storm_s
    down_most, apart_most = (min(most, longest_s) for _, most in (DOWN_S, APART_S))
    out = []
    up_at = dict.fromkeys(names, 0.0)
    at = rng.expovariate(1 / KILL_EVERY_S)
    while at < end:
        share = rng.choices(*zip(*AT_ONCE, strict=True))[0]
        standing = [name for name in names if up_at[name] < at]
        count = min(len(standing), max(1, round(share * len(names))))
        for name in rng.sample(standing, count):
            kill = Kill(at, name, rng.uniform(DOWN_S[0], down_most))
            out.append(kill)
            if rng.random() < AGAIN_SHARE:
                again_at = kill.at + kill.down_s + rng.uniform(*AGAIN_S)
                kill = Kill(again_at, name, rng.uniform(DOWN_S[0], down_most))
                out.append(kill)
            up_at[name] = kill.at + kill.down_s
        at += rng.expovariate(1 / KILL_EVERY_S)
    at = rng.expovariate(1 / PART_EVERY_S)
    while at < end:
        some = rng.sample(names, rng.randint(1, len(names) - 1))
        # Short ones are as frequent as long ones, in the order of their length.
        lasts_s = math.exp(rng.uniform(math.log(APART_S[0]), math.log(apart_most)))
        out.append(Cut(at, tuple(sorted(some)), lasts_s))
        at += rng.expovariate(1 / PART_EVERY_S)
    return sorted((each for each in out if each.at < end), key=lambda each: each.at)


# --- the run ------------------------------------------------------------------------------------


class _Storm(Fleet):
    """The nodes behind the relay, and the weather there."""

    cuts = ()

    def options(self, name):
        # A cluster of both packet engines.
        return {"engine": ("aioquic", "qh3")[self.record.names.index(name) % 2]}

    async def go(self):
        plan = self.plan
        await self.place()
        await self.start()
        await self.relay.ask("faults", loss=LOSS, delay_s=DELAY_S, jitter_s=JITTER_S)
        self.publish_all()
        self.say(f"storm: {plan.storm_s:g} s")
        self.cuts = []
        await self.storm(weather_of(plan, self.record.names))
        self.say("calm: everything is carried, all nodes run, nothing is published")
        await self.calm()

    async def storm(self, weather):
        began = time.monotonic()
        restarts = []

        async def until(at):
            await asyncio.sleep(max(0.0, began + at - time.monotonic()))

        async def live_again(kill):
            await until(kill.at + kill.down_s)
            if kill.name not in self.running:
                await self.spawn(kill.name)

        async def mend(cut):
            await until(cut.at + cut.lasts_s)
            self.cuts.remove(cut)
            await self.part()

        async with asyncio.TaskGroup() as group:
            for each in weather:
                await until(each.at)
                if isinstance(each, Kill):
                    self.say(f"   kill -9 of {each.name}, for {each.down_s:.1f} s")
                    await self.kill(each.name)
                    restarts.append(group.create_task(live_again(each)))
                else:
                    names = ", ".join(each.some)
                    self.say(f"   {names} apart from the others, for {each.lasts_s:.1f} s")
                    self.counts["partitions"] += 1
                    self.cuts.append(each)
                    await self.part()
                    restarts.append(group.create_task(mend(each)))
            await until(self.plan.storm_s)
            # What has not ended ends now.
            for task in restarts:
                task.cancel()

    async def part(self):
        """Let the relay cut what is cut at the moment."""
        await self.relay.ask("heal")
        for cut in self.cuts:
            others = [name for name in self.record.names if name not in cut.some]
            await self.relay.ask("part", some=list(cut.some), others=others)

    async def calm(self):
        self.cuts.clear()
        await self.relay.ask("heal")
        self.record.figures["relay"] = (await self.relay.ask("counts"))["counts"]
        await self.relay.ask("faults")
        self.publishing = False
        for name in self.record.names:
            if name not in self.running:
                await self.spawn(name)
        await self.hush()
        await self.agree()


async def run(plan, say=lambda text: None, keep=None):
    """Go through all of it, or up to what fails; return the record."""
    record = Record(names=[f"n{number}" for number in range(plan.nodes)], never=NEVER)
    return await run_fleet(_Storm, plan, record, say, keep)


def main():
    about = "Real node processes with stores through loss, kill -9 and partitions."
    return soak.command("chaos", about, Plan(), run)


if __name__ == "__main__":
    sys.exit(main())
