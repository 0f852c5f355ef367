"""Runs docs/publisher-queues.md on a private topic, and then strands a charge on the publisher."""

import asyncio

import attrs
import pytest

from tests.rigs.marks import needs_prometheus
from tests.rigs.pages import ROOT, Block, PageRunner, blocks
from tests.rigs.prometheus import prometheus
from tests.rigs.relay import consecutive_ports
from tests.rigs.waiting import SPARE_HOST

PAGE = ROOT / "docs" / "publisher-queues.md"
ALERTS = ROOT / "deploy" / "monitoring" / "alerts.yaml"
PROBE_PORTS = ("9464", "9465", "9466", "9490")
PORTS = ("7946", "7947", "7948", "7970", *PROBE_PORTS)
KEY_WARNING = "no reader has fetched the key"
# Without a state, this also matches an alert that is still pending.
MISSING = 'ALERTS{alertname="PlumtreePublisherMissing"}'
POLICY = """
private_topics = ["charges"]
allow = [
    {identities = ["/node/*"], may = ["join", "relay"]},
    {identities = ["/node/web"], may = ["publish"], topics = ["charges"]},
    {identities = ["/node/billing"], may = ["read"], topics = ["charges"]},
]
"""
# The page leaves these out to keep its example short.
MORE_SETTINGS = {
    "# web.env": "PLUMTREE_POLICY=policy.toml\nPLUMTREE_HTTP_PROBES=127.0.0.1:9464\n",
    "# billing.env": "PLUMTREE_POLICY=policy.toml\n",
}


async def check_stranded_charge(runner, folder, ports):
    targets = [f"{SPARE_HOST}:{ports[port]}" for port in PROBE_PORTS]
    async with prometheus(folder, targets, rules=ALERTS) as server:
        await server.until("count(plumtree_health_status) == 2")
        await server.until("sum(plumtree_kept_group_pending) == 0")
        await server.until(f'up{{instance="{targets[2]}"}} == 1')  # the reload used the spare port
        runner.run(Block("text", "billed", "Ctrl-C in billing", 0))
        spare = f"state/web/{ports['7948']}"
        runner.shell(f"plumtree-quic publish --state-dir {spare} --topic charges order-2")
        await server.until('sum(plumtree:waiting_jobs{outbox!=""}) == 1')
        assert not await server.query(MISSING)

        runner.shell("kill $(cat web.pid)")
        await server.until(f"{MISSING} and on () sum(up) == 0")

        # This node has another target and the top-level directory, so it must adopt the charge.
        runner.start(
            "web",
            "set -a; . ./web.env; PLUMTREE_SHUTDOWN_TIMEOUT=1s "
            f"plumtree-quic node --http-probes {targets[3]}",
        )
        # Because billing stopped first, the charge that it finished is not pending again.
        adopted = f'plumtree:waiting_jobs{{instance="{targets[3]}"}} == 1'
        await server.until(f"{adopted} unless on () {MISSING}")
        assert await server.rule_problems() == []


@pytest.mark.slow
@needs_prometheus
def test_example_survives_a_reload_and_alerts_on_stranded_charges(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "policy.toml").write_text(POLICY)
    ports = dict(zip(PORTS, consecutive_ports(SPARE_HOST, len(PORTS)), strict=True))
    with PageRunner(tmp_path, ports) as runner:
        for block in blocks(PAGE):
            more = MORE_SETTINGS.get(block.text.partition("\n")[0], "")
            runner.run(attrs.evolve(block, text=block.text + more))
        assert f"`{KEY_WARNING}`" in PAGE.read_text()
        runner.run(Block("text", KEY_WARNING, "shown by web", 0))
        asyncio.run(check_stranded_charge(runner, tmp_path, ports))
