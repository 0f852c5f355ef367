"""Runs docs/production.md, and then checks its API's answers, its checklist and its alerts."""

import asyncio
import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from types import ModuleType

import pytest
import yaml
from fastapi import HTTPException

from plumtree_quic import MemoryStore, Node
from plumtree_quic.queues.enqueuer import PAUSE_S
from plumtree_quic.testing import cluster
from tests.rigs.marks import needs_prometheus
from tests.rigs.pages import ROOT, Block, PageRunner, blocks
from tests.rigs.private import virtual
from tests.rigs.prometheus import prometheus
from tests.rigs.relay import consecutive_ports
from tests.rigs.waiting import SPARE_HOST

PAGE = ROOT / "docs" / "production.md"
ALERTS = ROOT / "deploy" / "monitoring" / "alerts.yaml"
PORTS = (
    *("7946", "7947", "7948", "9464", "9465", "9466"),
    *("7970", "7971", "9490", "9491"),
    *("7981", "7982", "7983", "9481", "9482", "9483"),
)
# These checks depend on the machine and its load, and not on the recipe.
HOST_CHECKS = {"clock", "open files", "receive buffer", "send buffer", "timeouts"}
# Without a state, this also matches an alert that is still pending.
TOO_FEW = 'ALERTS{alertname="PlumtreeTooFewKeepers"}'
SETTINGS = {"api": ["api"], "billing": ["billing"], "keeper-1": ["keeper", "keeper-1"]}


def stop(runner, *names):
    for name in names:
        runner.run(Block("text", "", f"Ctrl-C in {name}", 0))


def check_against_checklist(runner, folder):
    """With all seeds running, `config check --strict` must pass."""
    for service, files in SETTINGS.items():
        source = "".join(f". ./{name}.env; " for name in ("common", *files))
        runner.shell(f"set -a; {source} plumtree-quic config check --json > check.json")
        findings = json.loads((folder / "check.json").read_text())["findings"]
        warnings = [each for each in findings if each["verdict"] != "pass"]
        assert [each for each in warnings if each["check"] not in HOST_CHECKS] == []
        assert (folder / "state" / service / "security.log").exists()


async def check_monitoring(runner, folder):
    (job,) = yaml.safe_load((folder / "prometheus.yaml").read_text())["scrape_configs"]
    targets = [target for config in job["static_configs"] for target in config["targets"]]
    # Without their own intervals, all rules are evaluated every second.
    groups = yaml.safe_load(ALERTS.read_text())["groups"]
    for group in groups:
        group.pop("interval", None)
    rules = folder / "all-alerts.yaml"
    rules.write_text(yaml.safe_dump({"groups": groups}))

    async with prometheus(folder, targets, rules=rules) as server:
        await server.until("count(plumtree_health_status) == 7")
        await server.until(f'up{{instance="{targets[2]}"}} == 1')  # the reload used the spare port
        await server.until(f"max(plumtree_kept_group_pending) == 0 unless on () {TOO_FEW}")

        stop(runner, "keeper-3", "keeper-2")
        await server.until(TOO_FEW)
        answer = runner.shell("curl -s -w ' %{http_code}' -X POST 127.0.0.1:8000/charges/order-3")
        assert answer == '{"detail":"not sent"} 503'
        assert await server.rule_problems() == []


@pytest.mark.slow
@needs_prometheus
def test_recipe_survives_a_lost_disk_and_bills_each_order_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ports = dict(zip(PORTS, consecutive_ports(SPARE_HOST, len(PORTS)), strict=True))
    with PageRunner(tmp_path, ports) as runner:
        for block in blocks(PAGE):
            runner.run(block)
        runner.run(Block("text", "billed order-2", "shown by billing", 0))
        shutil.copy(ALERTS, tmp_path)
        subprocess.run(["promtool", "check", "config", "prometheus.yaml"], check=True)
        check_against_checklist(runner, tmp_path)
        asyncio.run(check_monitoring(runner, tmp_path))
    with closing(sqlite3.connect(tmp_path / "billing.db")) as database:
        orders = [order for (order,) in database.execute("SELECT * FROM charges ORDER BY 1")]
    assert orders == ["order-1", "order-2"]


@virtual
async def test_api_tells_not_sent_from_outcome_unknown(monkeypatch):
    texts = [block.text for block in blocks(PAGE) if block.language == "python"]
    programs = {text.split()[1]: text for text in texts}
    shop = ModuleType("shop")
    exec(programs["shop.py"], vars(shop))
    monkeypatch.setitem(sys.modules, "shop", shop)
    async with cluster(0) as net:
        keepers = [net.node(f"keeper#{n}", store=MemoryStore(messages_max=1)) for n in (1, 2, 3)]
        for keeper in keepers:
            shop.CHARGES.keep(keeper)
            await keeper.start()
        node = net.node("api")
        await node.start()
        monkeypatch.setattr(Node, "from_env", lambda: node)
        api = {}
        exec(programs["api.py"], api)
        published = node.subscribe("charges", own=True)

        async def charge():
            """Return the answer, and how many charges the request has published."""
            before = published.pending
            try:
                answer = await api["charge"]("order")
            except HTTPException as error:
                answer = (error.status_code, error.detail)
            await asyncio.sleep(1)
            return answer, published.pending - before

        await net.converged()
        assert await charge() == ("accepted", 1)
        # The keepers are full, which the API finds out again after each pause.
        for _ in range(2):
            assert await charge() == ((504, "outcome unknown"), 1)
            assert await charge() == ((503, "not sent"), 0)
            await asyncio.sleep(PAUSE_S)

        await keepers[0].cancel_pending("charges")
        net.crash(keepers[2])
        await asyncio.sleep(10)
        assert await charge() == ("accepted", 1)
        net.crash(keepers[1])
        await asyncio.sleep(10)
        assert await charge() == ((503, "not sent"), 0)
