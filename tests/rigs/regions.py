"""Two regions of real node processes under load, and what can happen between them.

``python -m tests.rigs.regions`` (``scripts/soak regions``) starts nodes without stores in two
regions (border.py), lets all of them publish, and goes through four phases: the border is cut, it
loses packets, it becomes slow, one region is restarted node by node. After each phase the cluster
must converge. At the end the logs of all nodes are judged (verdict.py).
"""

import asyncio
import contextlib
import sys
import tempfile
import time

import attrs

from plumtree_quic.cli.bench.cluster import local_cluster
from tests.rigs import soak
from tests.rigs.border import Border, BorderError, cut, limit, lose
from tests.rigs.fleet import Fleet
from tests.rigs.soak import option
from tests.rigs.verdict import Record

STAYS, ROLLS = "eu", "us"
DELAY_MS = 45
JITTER_MS = 5
LOSS = 0.03
# Less than the default load, and more than one member needs in order not to be left behind.
SLOW_KBYTES_PER_S = 40
# Within this time, a node must declare the other region failed; then its health must say so.
NOTICING_S = 40.0


@attrs.frozen(kw_only=True)
class Plan(soak.Plan):
    nodes: int = option(6, "node processes, half of them in each region")
    seconds: float = option(25.0, "how long the border is bad in each phase")
    rate: float = option(100.0, "messages a second, of all nodes together")

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        if self.nodes % 2:
            # Of two unequal regions, the larger one is a majority and stays healthy during the cut.
            raise ValueError("--nodes: an even number")

    @property
    def limit_s(self):
        return 3 * self.seconds + super().limit_s

    def regions(self):
        """Return {region: names of its nodes}."""
        numbers = range(1, self.nodes // 2 + 1)
        return {region: [f"{region}{number}" for number in numbers] for region in (STAYS, ROLLS)}


@attrs.define(kw_only=True)
class Crossing(Record):
    """What happened. unaware: nodes that were healthy while the border was cut."""

    unaware: list[str] = attrs.field(factory=list)
    have_stores: bool = False

    def is_far(self, name, origin):
        return region_of(name) != region_of(origin)

    def broken_by_plan(self):
        return [f"{name} said during the cut that it was healthy" for name in self.unaware]


def region_of(name):
    return name.rstrip("0123456789")


# --- the run ------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def two_regions(regions, delay_ms, jitter_ms):
    """(border, swarm): both are removed afterwards, or by the next run if this one is killed."""
    with Border(regions, delay_ms, jitter_ms) as border:
        # The swarm makes its directory with the certificates in here.
        tempfile.tempdir = str(border.directory)
        try:
            async with local_cluster() as made:
                yield border, made
        finally:
            tempfile.tempdir = None


class RegionFleet(Fleet):
    """Nodes in the namespaces of a border, with the preset `wan`, a zone each and no store."""

    def __init__(self, plan, made, border, record, say):
        super().__init__(plan, made, record, say)
        self.border = border
        for name in record.names:
            self.prepare(name, border.address(name), border.address(name))

    def options(self, name):
        return {"preset": "wan", "settings": {"zone": region_of(name)}}

    def command(self, name):
        words, environ = super().command(name)
        return (*self.border.command(name), *words), environ


class _Regions(RegionFleet):
    async def go(self):
        await self.start()
        self.publish_all()
        await self.phase("cut", self.cut)
        await self.phase("loss", self.loss)
        await self.phase("slow", self.slow)
        await self.phase("rolling", lambda: self.roll(self.plan.regions()[ROLLS]))
        self.say("calm: nothing is published")
        await self.hush()
        await self.agree()
        self.record.figures["border_mb"] = round(self.border.carried_bytes() / 1e6, 1)

    async def phase(self, name, happen):
        async def happen_for_a_while():
            await happen()
            self.border.weather()

        await super().phase(name, happen_for_a_while)

    async def cut(self):
        """Cut the border until each region knows that it is alone, and for `seconds` at least."""
        self.say("cut: nothing crosses the border")
        self.border.weather(cut())
        heals_at = time.monotonic() + self.plan.seconds
        neighbours = self.plan.nodes // 2 - 1
        unaware = await self.still(NOTICING_S, lambda _, each: each["peers"] > neighbours)
        if unaware:
            self.record.unmet.append(f"{', '.join(unaware)} declared nobody failed across the cut")
        await asyncio.sleep(heals_at - time.monotonic())
        self.record.unaware = await self.still(
            NOTICING_S, lambda _, each: each["health"] == "healthy"
        )

    async def loss(self):
        self.say(f"loss: the border loses {LOSS:.0%} of all packets")
        self.border.weather(lose(LOSS))
        await asyncio.sleep(self.plan.seconds)

    async def slow(self):
        self.say(f"slow: the border carries {SLOW_KBYTES_PER_S} KB/s each way")
        self.border.weather(limit(SLOW_KBYTES_PER_S))
        await asyncio.sleep(self.plan.seconds)


async def run(plan, say=lambda text: None, keep=None):
    """Go through all phases, or up to what fails; return the record."""
    regions = plan.regions()
    record = Crossing(names=[name for nodes in regions.values() for name in nodes])
    async with two_regions(regions, DELAY_MS, JITTER_MS) as (border, made):
        await _Regions(plan, made, border, record, say).finish(plan.limit_s, keep)
    return record


def main():
    about = (
        "Two regions of real node processes under load, and a border that is cut, loses packets "
        "and becomes slow. Needs root, vde2, nftables and iproute2."
    )
    try:
        return soak.command("regions", about, Plan(), run)
    except BorderError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
