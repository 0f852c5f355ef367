"""Runs two regions of node processes under load, with faults on the link between them.

``python -m tests.soak.regions`` (``scripts/soak regions``) starts nodes without stores in two
regions (border.py). While all of them publish, it runs four phases: a partition, packet loss, a
bandwidth limit, and a rolling restart of one region. The cluster must converge after each phase.
Finally all logs are checked (log_checker.py).
"""

import asyncio
import contextlib
import sys
import tempfile
import time

import attrs

from plumtree_quic.cli.bench.processes import local_cluster
from tests.soak import cli
from tests.soak.border import Border, BorderError, cut, limit, lose
from tests.soak.cli import option
from tests.soak.fleet import Fleet
from tests.soak.log_checker import Record

STABLE_REGION, RESTARTED_REGION = "eu", "us"
DELAY_MS = 45
JITTER_MS = 5
LOSS = 0.03
# Less than the default load, but enough for a member not to be left behind.
SLOW_KBYTES_PER_S = 40
# The time limit for declaring the other region failed, and again for reporting it in the health.
DETECTION_TIMEOUT_S = 40.0


@attrs.frozen(kw_only=True)
class Plan(cli.Plan):
    nodes: int = option(6, "node processes, half of them in each region")
    seconds: float = option(25.0, "duration of the fault in each phase")
    rate: float = option(100.0, "total messages per second")

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        if self.nodes % 2:
            # With unequal regions, the larger one is a majority and stays healthy when partitioned.
            raise ValueError("--nodes: must be even")

    @property
    def limit_s(self):
        return 3 * self.seconds + super().limit_s

    def regions(self):
        """Return {region: names of its nodes}."""
        numbers = range(1, self.nodes // 2 + 1)
        return {
            region: [f"{region}{number}" for number in numbers]
            for region in (STABLE_REGION, RESTARTED_REGION)
        }


@attrs.define(kw_only=True)
class RegionRecord(Record):
    """The record of a two-region run."""

    healthy_when_cut: list[str] = attrs.field(factory=list)
    have_stores: bool = False

    def counts_for_latency(self, name, origin):
        return region_of(name) != region_of(origin)

    def broken_scenario_rules(self):
        return [
            f"{name} reported itself healthy during the partition" for name in self.healthy_when_cut
        ]


def region_of(name):
    return name.rstrip("0123456789")


# --- the run ------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def two_regions(regions, delay_ms, jitter_ms):
    """Yield (border, cluster). Both are removed on exit, or by the next run after a kill."""
    with Border(regions, delay_ms, jitter_ms) as border:
        # Make the cluster create its certificate directory inside the border's.
        tempfile.tempdir = str(border.directory)
        try:
            async with local_cluster() as cluster:
                yield border, cluster
        finally:
            tempfile.tempdir = None


class RegionFleet(Fleet):
    """Nodes in a border's namespaces, with the `wan` preset, their region's zone and no store."""

    def __init__(self, plan, cluster, border, record, report):
        super().__init__(plan, cluster, record, report)
        self.border = border
        for name in record.names:
            self.prepare(name, border.address(name), border.address(name))

    def options(self, name):
        return {"preset": "wan", "settings": {"zone": region_of(name)}}

    def command(self, name):
        command, environ = super().command(name)
        return (*self.border.command(name), *command), environ


class _Regions(RegionFleet):
    async def execute(self):
        await self.start()
        self.publish_all()
        await self.phase("cut", self.cut)
        await self.phase("loss", self.loss)
        await self.phase("slow", self.slow)
        await self.phase(
            "rolling", lambda: self.restart_each(self.plan.regions()[RESTARTED_REGION])
        )
        self.report("draining: publishing has stopped")
        await self.stop_publishing()
        await self.wait_for_delivery()
        self.record.figures["border_mb"] = round(self.border.carried_bytes() / 1e6, 1)

    async def phase(self, name, action):
        async def apply_then_clear():
            await action()
            self.border.set_rules()

        await super().phase(name, apply_then_clear)

    async def cut(self):
        """Cut the border until both regions detect it, and for at least `seconds`."""
        self.report("cut: nothing crosses the border")
        self.border.set_rules(cut())
        heals_at = time.monotonic() + self.plan.seconds
        local_peers = self.plan.nodes // 2 - 1
        undetected = await self.wait_while(
            DETECTION_TIMEOUT_S, lambda _, each: each["peers"] > local_peers
        )
        if undetected:
            self.record.failures.append(
                f"{', '.join(undetected)} did not declare the other region failed"
            )
        await asyncio.sleep(heals_at - time.monotonic())
        self.record.healthy_when_cut = await self.wait_while(
            DETECTION_TIMEOUT_S, lambda _, each: each["health"] == "healthy"
        )

    async def loss(self):
        self.report(f"loss: the border loses {LOSS:.0%} of all packets")
        self.border.set_rules(lose(LOSS))
        await asyncio.sleep(self.plan.seconds)

    async def slow(self):
        self.report(f"slow: the border carries {SLOW_KBYTES_PER_S} KB/s each way")
        self.border.set_rules(limit(SLOW_KBYTES_PER_S))
        await asyncio.sleep(self.plan.seconds)


async def run(plan, report=lambda text: None, keep=None):
    """Run the phases until all finish or one fails, and return the record."""
    regions = plan.regions()
    record = RegionRecord(names=[name for nodes in regions.values() for name in nodes])
    async with two_regions(regions, DELAY_MS, JITTER_MS) as (border, cluster):
        await _Regions(plan, cluster, border, record, report).finish(plan.limit_s, keep)
    return record


def main():
    description = (
        "Run two regions of node processes under load, over a border that is cut, loses packets "
        "and becomes slow. Needs root, vde2, nftables and iproute2."
    )
    try:
        return cli.command("regions", description, Plan(), run)
    except BorderError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
