"""docs/monitoring.md has every metric, alert and health reason of the code, and no other.

The alerts and the dashboard use metrics that exist, with their labels.
"""

import ast
import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from plumtree_quic import SqliteStore
from plumtree_quic.admin.metrics import _STATS_METRICS, NodeMetrics, render
from plumtree_quic.config import HealthConfig
from tests.docs.test_delivery_page import rows as delivery_rows
from tests.docs.test_page_names import anchors, is_printed, printed_texts, text_of
from tests.rigs.nodes import node
from tests.rigs.pages import is_like

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "monitoring.md").read_text()
FOLDER = ROOT / "deploy" / "monitoring"
ALERTS = FOLDER / "alerts.yaml"
# What memberlist-plumtree's guide has (its monitoring page, and what its source emits).
GUIDE = [
    "messages_broadcast_total",
    "messages_delivered_total",
    "messages_duplicate_total",
    "gossip_sent_total",
    "ihave_sent_total",
    "graft_sent_total",
    "prune_sent_total",
    "peer_promotions_total",
    "peer_demotions_total",
    "peer_added_total",
    "peer_removed_total",
    "graft_success_total",
    "graft_failed_total",
    "graft_retries_total",
    "seen_map_evictions_total",
    "compression_bytes_in_total",
    "compression_bytes_saved_total",
    "compression_messages_total",
    "compression_skipped_total",
    "priority_enqueued_total",
    "priority_dequeued_total",
    "priority_dropped_total",
    "chaos_events_total",
    "quic_bytes_sent_total",
    "quic_bytes_received_total",
    "quic_streams_opened_total",
    "quic_datagrams_sent_total",
    "quic_datagrams_received_total",
    "quic_disconnections_total",
    "quic_migrations_total",
    "quic_zero_rtt_total",
    "graft_latency_seconds",
    "message_size_bytes",
    "message_hops",
    "ihave_batch_size",
    "eager_peers",
    "lazy_peers",
    "peer_count",
    "cache_size",
    "ihave_queue_size",
    "pending_grafts",
    "seen_map_size",
    "priority_critical",
    "priority_high",
    "priority_normal",
    "priority_low",
    "peers_healthy",
    "peers_degraded",
    "peers_zombie",
    "quic_connections",
]
# Prometheus puts these on everything that it collects.
OF_PROMETHEUS = {"job", "instance", "le"}


def metrics():
    """Name -> (type, labels), as the code has them."""
    return {
        family.name + ("_total" if family.type == "counter" else ""): (
            family.type,
            tuple(family._labelnames),
        )
        for family in NodeMetrics(None).describe()
    }


def parts():
    """The page as it explains what is there, and what is not."""
    there, _, not_here = PAGE.partition("## Names in memberlist-plumtree")
    return there, not_here


def section(name):
    return PAGE.partition(f"\n## {name}\n")[2].partition("\n## ")[0]


def first_cells(text):
    """What stands in code in the first column of the tables."""
    cells = re.findall(r"^\| (`.*?) \|", text, re.MULTILINE)
    return [code for cell in cells for code in re.findall(r"`([^`]+)`", cell)]


def test_the_page_has_every_metric_with_its_type_and_labels():
    table = re.findall(
        r"^\| `(\w+)` \| (counter|gauge|histogram) \| (.*?) ?\| (.+) \|$", PAGE, re.MULTILINE
    )
    assert len(table) == len({name for name, *_ in table})
    explained = {
        name: (kind, tuple(re.findall(r"`(\w+)`", labels))) for name, kind, labels, _ in table
    }
    assert explained == metrics()


def test_no_other_name_is_on_the_page_but_those_that_it_says_are_not_here():
    there, not_here = parts()
    prefixes = {"plumtree_quic"}
    buckets = {f"{name}_bucket" for name, (kind, _) in metrics().items() if kind == "histogram"}
    assert set(re.findall(r"plumtree_\w+", there)) - set(metrics()) - buckets - prefixes == set()
    cells = re.findall(r"^\| (`plumtree_.*?) \| (.*) \|$", not_here, re.MULTILINE)
    for old, new in cells:
        assert set(re.findall(r"plumtree_\w+", old)) & set(metrics()) == set()
        assert set(re.findall(r"plumtree_\w+", new)) - set(metrics()) == set()


def test_every_name_of_the_guide_is_a_metric_or_said_not_to_be_here():
    missing = set(re.findall(r"`(plumtree_\w+)`", parts()[1])) - set(metrics())
    assert {f"plumtree_{name}" for name in GUIDE} - set(metrics()) == missing


def test_every_value_of_a_label_that_needs_words_has_them():
    for reading in _STATS_METRICS:
        if reading.label and reading.label != "reason":
            (row,) = re.findall(rf"^\| `{reading.name}` .*$", PAGE, re.MULTILINE)
            values = set(reading.source) if reading.label != "lane" else set()
            assert values - set(re.findall(r"`(\w+)`", row)) == set(), reading.name
    for name in ("handshakes_refused", "dials_failed", "refusals"):
        (reading,) = [each for each in _STATS_METRICS if each.name == f"plumtree_{name}_total"]
        (row,) = re.findall(rf"^\| `{reading.name}` .*$", PAGE, re.MULTILINE)
        assert set(reading.source) - set(re.findall(r"`(\w+)`", row)) == set()


def test_every_counter_of_a_loss_is_a_metric():
    read = set()
    for reading in _STATS_METRICS:
        read |= (
            {reading.source} if isinstance(reading.source, str) else set(reading.source.values())
        )
    losses = {name for row in delivery_rows() for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert len(losses) > 30
    assert losses - read == set()


def reasons():
    """Every sentence of health and readiness, with a NUL for each value that is put in."""
    folder = ROOT / "plumtree_quic" / "node" / "observe"
    for path in (folder / "health.py", folder / "readiness.py"):
        for found in ast.walk(ast.parse(path.read_text())):
            if isinstance(found, ast.Yield):
                is_pair = isinstance(found.value, ast.Tuple)
                text = text_of(found.value.elts[1] if is_pair else found.value)
                # The first words of this one are in lost.py.
                yield text.replace("\0, so", "this node has lost \0 of \0 members \0, so")


def test_the_page_has_every_reason_of_health_and_readiness_and_no_other():
    # The store words its reasons itself.
    quotes, worded = first_cells(section("Health")), list(filter(None, reasons()))
    assert len(worded) > 30
    assert [each for each in worded if not any(is_like(quote, each) for quote in quotes)] == []
    texts = [*worded, *printed_texts()]
    assert [quote for quote in quotes if not is_printed(quote, texts)] == []


def test_the_page_has_every_threshold_of_health():
    named = set(re.findall(r"\w+", section("Health")))
    assert {field.name for field in HealthConfig.__attrs_attrs__} - named == set()


# --- alerts and dashboard -----------------------------------------------------------------------


def rules():
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    return group["rules"]


def alerts():
    """Name -> expression."""
    return {rule["alert"]: rule["expr"] for rule in rules()}


def test_every_alert_leads_to_its_section_of_the_page_and_every_section_has_its_alert():
    explained = re.findall(r"^### (.*)", section("Alerts"), re.MULTILINE)
    assert sorted(explained) == sorted(alerts())
    for rule in rules():
        page, _, anchor = rule["annotations"]["runbook"].partition("#")
        assert anchor == rule["alert"].lower()
        assert anchor in anchors(ROOT / page)


def panels():
    """Title -> expressions, with values where Grafana has variables."""
    dashboard = json.loads((FOLDER / "dashboard.json").read_text())
    values = {"$job": "plumtree", "$instance": ".*", "$__rate_interval": "1m"}
    shown = {}
    for panel in dashboard["panels"]:
        for target in panel.get("targets", ()):
            expression = target["expr"]
            for variable, value in values.items():
                expression = expression.replace(variable, value)
            shown.setdefault(panel["title"], []).append(expression)
    return shown


def expressions():
    yield from alerts().items()
    for title, shown in panels().items():
        yield from ((title, each) for each in shown)


def test_alerts_and_dashboard_use_metrics_that_exist_and_labels_that_they_have():
    known = metrics()
    for where, expression in expressions():
        labels = set()
        for name, selector in re.findall(r"\b((?:plumtree|process)_\w+)(?:\{(.*?)\})?", expression):
            if name.startswith("process_"):
                assert f"`{name}`" in PAGE, where
                continue
            base = re.sub(r"_(bucket|sum|count)$", "", name)
            name = base if base in known and known[base][0] == "histogram" else name
            assert name in known, (where, name)
            labels |= set(known[name][1])
            assert set(re.findall(r"(\w+)[!=]", selector)) <= labels | OF_PROMETHEUS, where
        grouped = re.findall(r"\w+", " ".join(re.findall(r"by \((.*?)\)", expression)))
        assert set(grouped) <= labels | OF_PROMETHEUS, where


def test_what_is_worth_a_first_look_is_on_the_dashboard():
    first = PAGE.partition("### First look")[2].partition("###")[0]
    text = (FOLDER / "dashboard.json").read_text() + ALERTS.read_text()
    shown = [name for name in re.findall(r"^\| `(\w+)`", first, re.MULTILINE) if name in text]
    assert len(shown) >= 7


def promtool(*arguments, **options):
    tool = shutil.which("promtool")
    if tool is None:
        pytest.skip("promtool is not installed (Debian's package prometheus has it)")
    done = subprocess.run(
        [tool, *arguments], capture_output=True, text=True, check=False, **options
    )
    return "" if done.returncode == 0 else done.stdout + done.stderr


def test_prometheus_takes_the_alerts():
    assert not promtool("check", "rules", str(ALERTS))


def test_alerts_fire_when_they_should_and_not_before():
    assert not promtool("test", "rules", str(FOLDER / "alerts_test.yaml"))


def test_prometheus_understands_every_panel_of_the_dashboard(tmp_path):
    rules = [
        {"record": f"panel:{number}", "expr": expression}
        for number, expression in enumerate(each for shown in panels().values() for each in shown)
    ]
    assert len(rules) > 30
    path = tmp_path / "panels.yaml"
    path.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    assert not promtool("check", "rules", str(path))


def test_prometheus_takes_the_configuration_on_the_page(tmp_path):
    blocks = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
    assert len(blocks) == 2
    shutil.copy(ALERTS, tmp_path)
    for number, block in enumerate(blocks):
        path = tmp_path / f"prometheus-{number}.yml"
        # Debian builds Prometheus without its discovery of Kubernetes pods.
        path.write_text(re.sub(r"kubernetes_sd_configs:\n.*\n", "static_configs: []\n", block))
        assert not promtool("check", "config", str(path))


async def test_prometheus_finds_no_fault_with_a_scrape_but_one_name_of_the_guide(pki, tmp_path):
    store = SqliteStore(tmp_path / "messages.db")
    async with node(pki, store=store) as a:
        body, _ = render(a)
    (fault,) = promtool("check", "metrics", input=body.decode()).splitlines()
    assert fault.startswith("plumtree_peer_count ")


def test_no_two_panels_of_the_dashboard_share_a_place_or_a_number():
    dashboard = json.loads((FOLDER / "dashboard.json").read_text())
    taken = set()
    for panel in dashboard["panels"]:
        at = panel["gridPos"]
        places = {
            (x, y)
            for x in range(at["x"], at["x"] + at["w"])
            for y in range(at["y"], at["y"] + at["h"])
        }
        assert not places & taken, panel["title"]
        assert at["x"] + at["w"] <= 24, panel["title"]
        taken |= places
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])
