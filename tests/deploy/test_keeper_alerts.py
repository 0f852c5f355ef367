"""When PlumtreeTooFewKeepers fires, and what `forget-group` and `forget-keeper` do to the alerts.

promtool evaluates the supplied rules on the scrapes of real nodes, which run in virtual time.
"""

import asyncio
import contextlib
import json
import subprocess
from collections import defaultdict

import pytest
import yaml
from prometheus_client import CollectorRegistry

from plumtree_quic import MemoryStore
from plumtree_quic.admin.metrics import NodeMetrics
from plumtree_quic.testing import cluster
from tests.rigs.marks import needs_prometheus
from tests.rigs.pages import ROOT
from tests.rigs.private import virtual
from tests.rigs.workers import start

pytestmark = [pytest.mark.slow, needs_prometheus]

RULES = yaml.safe_load((ROOT / "deploy" / "monitoring" / "alerts.yaml").read_text())["groups"]
TOO_FEW = "PlumtreeTooFewKeepers"
MISSING = "PlumtreePublisherMissing"
KEEPERS = "/node/keeper"
SCRAPE_INTERVAL_S = 15
# Without this, a store in memory passes for one on disk.
ON_DISK = {"plumtree_outbox_in_memory"}


def evaluate(alert, series, expected, *, scrape_s=SCRAPE_INTERVAL_S, evaluation_s=None):
    """`expected` has triples: whether the alert fires throughout or never, from when, to when."""
    (group,) = (each for each in RULES if alert in [rule.get("alert") for rule in each["rules"]])
    step_s = evaluation_s or int(group["interval"].removesuffix("s"))
    firing = f'(count(ALERTS{{alertname="{alert}", alertstate="firing"}}) or vector(0))'
    queries = [
        {
            "expr": f"{'min' if fires else 'max'}_over_time({firing}[{end - begin}s:{step_s}s])",
            "eval_time": f"{end}s",
            "exp_samples": [{"labels": "{}", "value": int(fires)}],
        }
        for fires, begin, end in expected
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": f"{scrape_s}s", "input_series": inputs, "promql_expr_test": queries}
    document = {"rule_files": ["rules.yaml"], "evaluation_interval": f"{step_s}s", "tests": [test]}
    with open("rules.yaml", "w") as rules, open("test.yaml", "w") as tests:
        json.dump({"groups": [group]}, rules)
        json.dump(document, tests)
    subprocess.run(["promtool", "test", "rules", "test.yaml"], check=True)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Site:
    """A cluster without traffic, and a Prometheus that scrapes it."""

    def __init__(self, net):
        self.net = net
        self.nodes = {}
        self.stores = defaultdict(MemoryStore)
        self._scrapes = []
        self._expected = defaultdict(list)
        self._started_at = asyncio.get_running_loop().time()

    @property
    def now(self):
        return round(asyncio.get_running_loop().time() - self._started_at)

    async def scrape(self):
        while True:
            samples = {}
            for instance, node in self.nodes.items():
                registry = CollectorRegistry()
                registry.register(NodeMetrics(node))
                for family in registry.collect():
                    for name, labels, value, *_ in family.samples:
                        pairs = {"job": "c", "instance": instance, **labels}.items()
                        samples[name, ",".join(f'{k}="{v}"' for k, v in pairs)] = float(value)
            self._scrapes.append(samples)
            await asyncio.sleep(SCRAPE_INTERVAL_S)

    async def start_keepers(self, *numbers):
        for number in numbers:
            node = self.net.node(f"keeper#{number}", store=self.stores[number])
            node.keep_for("g", topics="orders", replicas="/node/billing", publishers="/node/web")
            await node.start()
            self.nodes[number] = node

    async def start_worker(self, instance):
        worker = await start(self.net, f"billing#{instance}", keepers=KEEPERS, durable=True)
        self.nodes[instance] = worker.node

    async def stop(self, *instances):
        for instance in instances:
            await self.nodes[instance].shutdown()
            del self.nodes[instance]

    def crash(self, *instances):
        for instance in instances:
            self.net.crash(self.nodes.pop(instance))

    def expect(self, fires, *, since, alert=TOO_FEW):
        self._expected[alert].append((fires, since, self.now))

    def check(self, *, without=()):
        text = json.dumps(RULES)
        keys = {key for scrape in self._scrapes for key in scrape}
        series = {
            f"{name}{{{labels}}}": " ".join(
                str(scrape.get((name, labels), "stale")) for scrape in self._scrapes
            )
            for name, labels in keys
            if name in text and name not in without and "_timestamp_" not in name
        }
        for alert, expected in self._expected.items():
            evaluate(alert, series, expected)


@contextlib.asynccontextmanager
async def running(keeper_count):
    async with cluster(0) as net:
        site = Site(net)
        scraper = asyncio.create_task(site.scrape())
        try:
            await site.start_keepers(*range(keeper_count))
            await asyncio.sleep(50)
            yield site
        finally:
            scraper.cancel()


@virtual
async def test_outage_fires_within_two_minutes_until_two_keepers_are_back():
    async with running(3) as site:
        site.crash(2)
        await asyncio.sleep(150)
        site.expect(False, since=0)

        site.crash(1)
        due_at = site.now + 120
        await asyncio.sleep(480)
        await site.stop(0)
        await site.start_keepers(0)
        await asyncio.sleep(480)
        site.crash(0)
        for instance in ("w1", "w2"):
            await site.start_worker(instance)
            await asyncio.sleep(30)
            await site.stop(instance)
            await asyncio.sleep(30)
        site.expect(True, since=due_at)

        await site.start_keepers(0, 1)
        await asyncio.sleep(90)
        site.expect(False, since=site.now - 45)
    site.check()


@virtual
async def test_keeper_that_returns_alone_on_an_empty_volume_does_not_end_the_outage():
    async with running(3) as site:
        site.crash(0, 1, 2)
        due_at = site.now + 120
        site.stores.clear()
        await asyncio.sleep(30)
        await site.start_keepers(0)
        await asyncio.sleep(600)
        site.expect(True, since=due_at)
    site.check()


@pytest.mark.parametrize("keeper_count", [1, pytest.param(2, marks=pytest.mark.soak), 3])
@virtual
async def test_rolling_restart_is_quiet_but_losing_all_keepers_is_not(keeper_count):
    async with running(keeper_count) as site:
        for number in range(keeper_count):
            await site.stop(number)
            await asyncio.sleep(40)
            await site.start_keepers(number)
            await asyncio.sleep(20)
        site.expect(False, since=0)
        site.crash(*range(keeper_count))
        await asyncio.sleep(180)
        site.expect(True, since=site.now - 60)
    site.check()


@virtual
async def test_reduction_to_one_keeper_is_quiet_until_that_one_stops():
    async with running(3) as site:
        for number in (2, 1):
            await site.stop(number)
            await asyncio.sleep(10)
            for keeper in site.nodes.values():
                await keeper.forget_keeper("g", str(number))
        await site.stop(0)
        await site.start_keepers(0)
        await asyncio.sleep(300)
        site.expect(False, since=0)
        site.crash(0)
        await asyncio.sleep(180)
        site.expect(True, since=site.now - 60)
    site.check()


@virtual
async def test_forget_keeper_resolves_the_alert():
    async with running(2) as site:
        site.crash(1)
        due_at = site.now + 120
        await asyncio.sleep(480)
        site.expect(True, since=due_at)
        await site.nodes[0].forget_keeper("g", "1")
        await asyncio.sleep(90)
        site.expect(False, since=site.now - 60)
    site.check()


@pytest.mark.parametrize("pause_s", [pytest.param(0, marks=pytest.mark.soak), 400])
@virtual
async def test_forget_group_and_an_immediate_stop_are_quiet(pause_s):
    async with running(3) as site:
        for number in range(3):
            # The next scrape is within the shutdown timeout, but after an undelayed shutdown.
            await asyncio.sleep((10 - site.now) % SCRAPE_INTERVAL_S)
            site.nodes[number].forget_group("g")
            await site.stop(number)
            await asyncio.sleep(pause_s if number == 1 else 0)
        await asyncio.sleep(180)
        site.expect(False, since=0)
    site.check()


@pytest.mark.parametrize("is_forgotten", [False, True])
@virtual
async def test_jobs_of_a_stopped_keeper_are_missing_unless_it_forgot_them(is_forgotten):
    async with running(1) as site:
        async with site.net.node("web") as web:
            await (await web.broadcast(b"job", "orders")).kept_by(KEEPERS, group="g", copies=1)
        await asyncio.sleep(30 + (10 - site.now) % SCRAPE_INTERVAL_S)
        if is_forgotten:
            assert site.nodes[0].forget_group("g") == 1
        await site.stop(0)
        await asyncio.sleep(420)
        site.expect(not is_forgotten, since=site.now - 60, alert=MISSING)
    site.check(without=ON_DISK)


@pytest.mark.parametrize(("identity", "is_retired"), [("billing", True), ("web", False)])
@virtual
async def test_only_the_workers_identity_retires_a_group_whose_keepers_are_lost(
    identity, is_retired
):
    async with running(1) as site:
        await site.start_worker("w")
        async with site.net.node("web#1") as web, site.net.node(f"{identity}#2") as admin:
            site.nodes["admin"] = admin
            await asyncio.sleep(10)
            await site.stop("w")
            await (await web.broadcast(b"job", "orders")).kept_by(KEEPERS, group="g", copies=1)
            await asyncio.sleep(30)
            site.crash(0)
            await asyncio.sleep(420 + (10 - site.now) % SCRAPE_INTERVAL_S)
            for alert in (TOO_FEW, MISSING):
                site.expect(True, since=site.now - 30, alert=alert)
            admin.forget_group("g")
            await site.stop("admin")
        await asyncio.sleep(120)
        for alert in (TOO_FEW, MISSING):
            site.expect(not is_retired, since=site.now - 60, alert=alert)
    site.check(without=ON_DISK)


def test_outage_fires_for_days():
    hour_s = 3600
    series = {
        'plumtree_kept_group_has_publishers{job="c", instance="k", group="g"}': "1 1 stale",
        'up{job="c", instance="k"}': "1 1 0x240 stale",
    }
    expected = [(True, 3 * hour_s, 264 * hour_s), (False, 270 * hour_s, 280 * hour_s)]
    evaluate(TOO_FEW, series, expected, scrape_s=hour_s, evaluation_s=hour_s)
