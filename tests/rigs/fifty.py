"""Fifty real node processes through what a cluster meets: a start, kill -9, a partition.

``python -m tests.rigs.fifty`` (``scripts/soak fifty``) starts them behind a relay (relay.py) and
lets all of them publish, while some are killed at once, and while the others are parted into two
halves. After each phase the cluster must converge, and its links must come to rest. At the end the
logs of all nodes are judged (verdict.py).
"""

import asyncio
import random
import sys
import time

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.overlay.neighbors import MESH_MEMBERS_MAX
from plumtree_quic.proto.overlay.rings import SPARE_DIALS_MAX
from tests.rigs import soak
from tests.rigs.fleet import Fleet, run_fleet
from tests.rigs.soak import option
from tests.rigs.verdict import Member, Record

SEEDS = 3


@attrs.frozen(kw_only=True)
class Plan(soak.Plan):
    """settings: of the preset `lan`."""

    nodes: int = option(50, "node processes")
    kill: int = option(10, "kill -9 of so many at once")
    apart_s: float = option(60.0, "seconds that the partition lasts, at least")
    calm_s: float = option(10.0, "seconds of nothing but messages, before and after all that")
    rate: float = option(20.0, "messages a second, of all nodes together")
    patience_s: float = option(300.0, "seconds to wait for anything that must happen")
    settings: dict = attrs.field(factory=dict)

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        if self.kill < 1 or self.nodes - self.kill < 4:
            raise ValueError("--kill: at least one, and four nodes must stay")

    @property
    def limit_s(self):
        return self.start_s + 2 * self.calm_s + self.apart_s + 5 * self.patience_s


@attrs.define(kw_only=True)
class Survivors(Record):
    """What happened. halves: the survivors, parted from parted_at to healed_at.

    links_most: the most links that any node was seen with.
    """

    halves: list[list[str]] = attrs.field(factory=list)
    parted_at: float | None = None
    healed_at: float | None = None
    links_most: int = 0
    links_max: int = 0
    have_stores: bool = False

    def broken_by_plan(self):
        broken = [
            f"{name} declared {each.origin} failed, which lived and was in reach"
            for name, each in self.each(Member)
            if each.event == "failed" and self.is_wrong(name, each)
        ]
        if self.links_most > self.links_max:
            broken.append(
                f"a node had {self.links_most} links at once; the most is {self.links_max}"
            )
        return broken

    def is_wrong(self, name, failure):
        """Whether `name` could have reached the node that it declared failed."""
        if failure.origin in self.killed:
            return failure.at < self.killed[failure.origin]
        if self.parted_at is None or failure.at < self.parted_at:
            return True
        if self.healed_at is not None and failure.at > self.healed_at:
            return True
        return any({name, failure.origin} <= set(half) for half in self.halves)


def links_at_rest(config, members):
    """The most links that the overlay lets one of `members` nodes keep."""
    if members <= (config.max_peers or MESH_MEMBERS_MAX):
        return members - 1
    most = 2 * _rings(config) + 2
    return min(most, members - 1, config.max_peers or most)


def links_at_once(config, members):
    """The most links at any moment: who failed keeps a place beside those that fill it."""
    mesh = (config.max_peers or MESH_MEMBERS_MAX) - 1
    return min(members - 1, max(mesh, (1 + SPARE_DIALS_MAX) * (2 * _rings(config) + 2)))


def _rings(config):
    return -(-(config.eager_fanout + config.lazy_fanout) // 2)


# --- the run ------------------------------------------------------------------------------------


class _Fifty(Fleet):
    def options(self, name):
        seeds = [self.addresses[each] for each in self.record.names[:SEEDS] if each != name]
        return {"preset": "lan", "settings": self.plan.settings, "seeds": seeds}

    def waits_of(self, status):
        """As for every fleet, but the killed stay lost, and links must come to rest."""
        self.record.links_most = max(self.record.links_most, status["links"])
        most = links_at_rest(PlumtreeConfig.lan(**self.plan.settings), len(self.running))
        waits = []
        if status["peers"] != len(self.running) - 1:
            waits.append(f"it knows {status['peers']} living members")
        if not 0 < status["links"] <= most:
            waits.append(f"it has {status['links']} links, and {most} are the most")
        return waits

    async def go(self):
        await self.place()
        await self.start()
        self.publish_all()
        await self.phase("stream", lambda: asyncio.sleep(self.plan.calm_s))
        await self.phase("kill", self.kill_some)
        await self.phase("apart", self.part)
        await self.phase("together", lambda: asyncio.sleep(self.plan.calm_s))
        record = self.record
        record.figures["links_at_once"] = {"most": record.links_most, "bound": record.links_max}
        self.say("calm: nothing is published")
        await self.hush()
        await self.agree()

    async def kill_some(self):
        victims = random.Random(self.plan.seed).sample(self.record.names, self.plan.kill)
        self.say(f"kill: kill -9 of {', '.join(sorted(victims))}")
        self.record.killed = dict.fromkeys(victims, time.monotonic())
        await asyncio.gather(*map(self.kill, victims))

    async def part(self):
        record = self.record
        names = record.living()
        half = len(names) // 2
        record.halves = [names[:half], names[half:]]
        self.say(f"apart: {half} and {len(names) - half} nodes hear nothing of each other")
        record.parted_at = time.monotonic()
        await self.relay.ask("part", some=record.halves[0], others=record.halves[1])
        # Healed a moment too early, a node declares somebody failed whom it can reach again.
        own = {name: len(each) - 1 for each in record.halves for name in each}
        unaware = await self.still(
            self.plan.patience_s, lambda name, each: each["peers"] > own[name]
        )
        if unaware:
            record.unmet.append(f"{', '.join(unaware)} did not declare the other half failed")
        await asyncio.sleep(record.parted_at + self.plan.apart_s - time.monotonic())
        await self.relay.ask("heal")
        record.figures["relay"] = (await self.relay.ask("counts"))["counts"]
        record.healed_at = time.monotonic()


async def run(plan, say=lambda text: None, keep=None):
    """Go through all phases, or up to the one that fails; return the record."""
    record = Survivors(names=[f"n{number}" for number in range(plan.nodes)])
    record.links_max = links_at_once(PlumtreeConfig.lan(**plan.settings), plan.nodes)
    return await run_fleet(_Fifty, plan, record, say, keep)


def main():
    about = "Real node processes through a start, kill -9 and a partition."
    return soak.command("fifty", about, Plan(), run)


if __name__ == "__main__":
    sys.exit(main())
