"""Runs docs/production.md, and then checks its API's answers, its checklist and its alerts."""

import asyncio
import json
import shutil
import sqlite3
import subprocess
from contextlib import closing

import pytest
import yaml

from tests.rigs.marks import needs_prometheus
from tests.rigs.pages import ROOT, Block, PageRunner, blocks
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
# These checks depend on the machine, and not on the recipe.
HOST_CHECKS = {"clock", "open files", "receive buffer", "send buffer"}
# Without a state, this also matches an alert that is still pending.
TOO_FEW = 'ALERTS{alertname="TooFewKeepers"}'
SETTINGS = {"api": ["api"], "billing": ["billing"], "keeper-1": ["keeper", "keeper-1"]}


def stop(runner, *names):
    for name in names:
        runner.run(Block("text", "", f"Ctrl-C in {name}", 0))


def charge_until(runner, order, answer):
    """Repeat a request until its body and status are `answer`."""
    request = f"curl -s -w ' %{{http_code}}' -X POST 127.0.0.1:8000/charges/{order}"
    runner.shell(f"until {request} | grep -qF '{answer}'; do sleep 0.3; done")


def check_against_checklist(runner, folder):
    """With all seeds running, `config check --strict` must pass."""
    for service, files in SETTINGS.items():
        source = "".join(f". ./{name}.env; " for name in ("common", *files))
        runner.shell(f"set -a; {source} plumtree-quic config check --json > check.json")
        findings = json.loads((folder / "check.json").read_text())["findings"]
        warnings = [each for each in findings if each["verdict"] != "pass"]
        assert [each for each in warnings if each["check"] not in HOST_CHECKS] == []
        assert (folder / "state" / service / "security.log").exists()


def check_unknown_outcome(runner, folder):
    """Keepers refuse the jobs of a worker that does not name them, and it bills these anyway."""
    stop(runner, "billing-2", "billing")
    program = (folder / "billing.py").read_text()
    (folder / "careless.py").write_text(program.replace('keepers="/node/keeper",', ""))
    start = "set -a; . ./common.env; . ./billing.env; python {}.py"
    runner.start("billing", start.format("careless"))
    charge_until(runner, "order-3", '"outcome unknown"} 504')
    runner.run(Block("text", "billed order-3", "shown by billing", 0))

    stop(runner, "billing")
    runner.start("billing", start.format("billing"))
    charge_until(runner, "order-3", '"accepted" 200')
    runner.run(Block("text", "already billed order-3", "shown by billing", 0))


async def check_monitoring(runner, folder):
    (job,) = yaml.safe_load((folder / "prometheus.yaml").read_text())["scrape_configs"]
    targets = [target for config in job["static_configs"] for target in config["targets"]]
    own_rules = (folder / "billing-alerts.yaml").read_text().replace(job["job_name"], "plumtree")
    groups = yaml.safe_load(ALERTS.read_text())["groups"] + yaml.safe_load(own_rules)["groups"]
    rules = folder / "all-alerts.yaml"
    rules.write_text(yaml.safe_dump({"groups": groups}))

    async with prometheus(folder, targets, rules=rules) as server:
        await server.until("count(plumtree_health_status) == 7")
        await server.until(f'up{{instance="{targets[2]}"}} == 1')  # the reload used the spare port
        await server.until(f"max(plumtree_kept_group_pending) == 0 unless on () {TOO_FEW}")
        check_unknown_outcome(runner, folder)

        stop(runner, "keeper-3", "keeper-2")
        await server.until(TOO_FEW)
        charge_until(runner, "order-4", '"not sent"} 503')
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
    assert orders == ["order-1", "order-2", "order-3"]
