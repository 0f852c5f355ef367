"""docs/monitoring.md matches the code, and the alerts and the dashboard use only real metrics."""

import fnmatch
import json
import re
import shutil
import subprocess
import sys
import time

import pytest
import yaml

from plumtree_quic import SqliteStore
from plumtree_quic.admin.metrics import render
from plumtree_quic.config import HealthConfig
from tests.rigs.incident import incident
from tests.rigs.marks import needs_prometheus
from tests.rigs.nodes import node
from tests.rigs.pages import ROOT, anchors
from tests.rigs.prometheus import prometheus
from tests.rigs.source import metrics, occurs_in, scan
from tests.rigs.waiting import WAIT_S

PAGE = (ROOT / "docs" / "monitoring.md").read_text()
DIRECTORY = ROOT / "deploy" / "monitoring"
ALERTS = DIRECTORY / "alerts.yaml"
# The metrics of memberlist-plumtree, from the monitoring page of its guide and from its source.
UPSTREAM_METRICS = [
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
# Prometheus adds these labels itself.
PROMETHEUS_LABELS = {"job", "instance", "le"}


def upstream_section():
    """Return the section of docs/migrating.md that maps memberlist-plumtree's metrics to ours."""
    page = (ROOT / "docs" / "migrating.md").read_text()
    return page.partition("\n## memberlist-plumtree\n")[2].partition("\n#")[0]


def upstream_metrics_in(text):
    """Return the upstream metrics that `text` names, directly or with a wildcard."""
    names = [f"plumtree_{name}" for name in UPSTREAM_METRICS]
    matches = [fnmatch.filter(names, each) for each in re.findall(r"plumtree_[\w*]+", text)]
    assert all(matches)
    return set().union(*matches)


def section(name):
    return PAGE.partition(f"\n## {name}\n")[2].partition("\n## ")[0]


def first_column(text):
    """Return the inline code in the first column of the tables in `text`."""
    cells = re.findall(r"^\| (`.*?) \|", text, re.MULTILINE)
    return [code for cell in cells for code in re.findall(r"`([^`]+)`", cell)]


@pytest.mark.parametrize("name", ["monitoring", "metrics", "troubleshooting"])
def test_named_metrics_exist(name):
    named = set(re.findall(r"plumtree_\w+", (ROOT / "docs" / f"{name}.md").read_text()))
    buckets = {f"{name}_bucket" for name, (kind, _) in metrics().items() if kind == "histogram"}
    assert named - set(metrics()) - buckets - {"plumtree_quic"} == set()


def test_unsupported_upstream_metrics_are_mapped_to_existing_ones():
    cells = re.findall(r"^\| (`plumtree_.*?) \| (.*) \|$", upstream_section(), re.MULTILINE)
    assert cells
    for old, new in cells:
        assert upstream_metrics_in(old) & set(metrics()) == set()
        assert set(re.findall(r"plumtree_\w+", new)) - set(metrics()) == set()


def test_every_upstream_metric_exists_or_is_listed_as_unsupported():
    missing = upstream_metrics_in(" ".join(first_column(upstream_section())))
    assert {f"plumtree_{name}" for name in UPSTREAM_METRICS} - set(metrics()) == missing


@pytest.mark.slow
def test_quoted_health_reasons_exist():
    text = section("Health")
    quotes = [*first_column(text), *re.findall(r"^- `(.*?)`", text, re.MULTILINE)]
    assert len(quotes) > 7
    assert [quote for quote in quotes if not occurs_in(quote, scan().strings)] == []


def test_page_lists_every_health_threshold():
    named = set(re.findall(r"\w+", section("Health")))
    assert {field.name for field in HealthConfig.__attrs_attrs__} - named == set()


# --- alerts and dashboard -----------------------------------------------------------------------


def rules(kind="alert"):
    groups = yaml.safe_load(ALERTS.read_text())["groups"]
    return [rule for group in groups for rule in group["rules"] if kind in rule]


def recording_rules():
    """Return each recording rule's expression, by name."""
    return {rule["record"]: rule["expr"] for rule in rules("record")}


def alerts():
    """Return each alert's expression, by name."""
    return {rule["alert"]: rule["expr"] for rule in rules()}


def test_alerts_and_runbook_sections_match():
    documented = re.findall(r"^### (.*)", section("Alerts"), re.MULTILINE)
    assert sorted(documented) == sorted(alerts())
    for rule in rules():
        page, _, anchor = rule["annotations"]["runbook"].partition("#")
        assert anchor == rule["alert"].lower()
        assert anchor in anchors(ROOT / page)


def panels():
    """Return each panel's expressions by title, with the Grafana variables substituted."""
    dashboard = json.loads((DIRECTORY / "dashboard.json").read_text())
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
    recorded = recording_rules()

    def with_sources(expression):
        """Replace each recorded series with the metric that it comes from, to check its labels."""
        return re.sub(r"plumtree:[\w:]+", lambda match: source_of(match[0]), expression)

    def source_of(name):
        first = re.search(r"plumtree[_:][\w:]+", recorded[name])[0]
        return source_of(first) if first in recorded else first

    for name, expression in (recorded | alerts()).items():
        yield name, with_sources(expression)
    for title, shown in panels().items():
        yield from ((title, each) for each in shown)


def test_alerts_and_dashboard_use_existing_metrics_and_labels():
    known = metrics()
    for title, expression in expressions():
        labels = set()
        for name, selector in re.findall(r"\b((?:plumtree|process)_\w+)(?:\{(.*?)\})?", expression):
            if name.startswith("process_"):
                assert f"`{name}`" in (ROOT / "docs" / "metrics.md").read_text(), title
                continue
            base = re.sub(r"_(bucket|sum|count)$", "", name)
            name = base if base in known and known[base][0] == "histogram" else name
            assert name in known, (title, name)
            labels |= set(known[name][1])
            assert set(re.findall(r"(\w+)[!=]", selector)) <= labels | PROMETHEUS_LABELS, title
        grouped = re.findall(r"\w+", " ".join(re.findall(r"by \((.*?)\)", expression)))
        assert set(grouped) <= labels | PROMETHEUS_LABELS, title


def test_key_metrics_are_on_the_dashboard_or_in_alerts():
    names = first_column(section("Key metrics"))
    text = (DIRECTORY / "dashboard.json").read_text() + ALERTS.read_text()
    assert len(names) >= 7
    assert [name for name in names if name not in text] == []


def promtool(*arguments, **options):
    tool = shutil.which("promtool")
    if tool is None:
        pytest.skip("promtool is not installed (Debian's package prometheus has it)")
    result = subprocess.run(
        [tool, *arguments], capture_output=True, text=True, check=False, **options
    )
    return "" if result.returncode == 0 else result.stdout + result.stderr


@pytest.mark.slow
def test_promtool_accepts_the_alert_rules():
    assert not promtool("check", "rules", str(ALERTS))


@pytest.mark.slow
def test_alerts_fire_on_time_and_not_earlier():
    assert not promtool("test", "rules", str(DIRECTORY / "alerts_test.yaml"))


@pytest.mark.slow
def test_promtool_accepts_every_dashboard_query(tmp_path):
    rules = [
        {"record": f"panel:{number}", "expr": expression}
        for number, expression in enumerate(each for shown in panels().values() for each in shown)
    ]
    assert len(rules) > 30
    path = tmp_path / "panels.yaml"
    path.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    assert not promtool("check", "rules", str(path))


@pytest.mark.slow
def test_promtool_accepts_the_documented_scrape_configs(tmp_path):
    blocks = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
    assert len(blocks) == 1
    shutil.copy(ALERTS, tmp_path)
    for number, block in enumerate(blocks):
        path = tmp_path / f"prometheus-{number}.yml"
        # Debian builds Prometheus without its discovery of Kubernetes pods.
        path.write_text(re.sub(r"kubernetes_sd_configs:\n.*\n", "static_configs: []\n", block))
        assert not promtool("check", "config", str(path))


@pytest.mark.slow
async def test_promtool_flags_only_the_upstream_metric_name_in_a_scrape(pki, tmp_path):
    store = SqliteStore(tmp_path / "messages.db")
    async with node(pki, store=store) as a:
        body, _ = render(a)
    (problem,) = promtool("check", "metrics", input=body.decode()).splitlines()
    assert problem.startswith("plumtree_peer_count ")


def test_every_alert_on_the_application_has_a_promtool_test():
    tests = yaml.safe_load((DIRECTORY / "alerts_test.yaml").read_text())["tests"]
    checks = [check for test in tests for check in test["alert_rule_test"]]
    names = list(alerts())
    in_own_groups = {"PlumtreeTooFewKeepers", "PlumtreePublisherMissing"}
    on_application = {*names[: names.index("PlumtreeUnhealthy")], *in_own_groups}
    assert len(on_application) > 10
    assert on_application <= {check["alertname"] for check in checks if check["exp_alerts"]}
    assert on_application <= {check["alertname"] for check in checks if not check["exp_alerts"]}


def has_number(result):
    """A quantile or a ratio without observations is NaN, which Grafana shows as no data."""
    return any(series["value"][1] != "NaN" for series in result)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the process metrics exist only on Linux")
@needs_prometheus
async def test_prometheus_answers_every_dashboard_query_with_data(pki, tmp_path):
    # These panels hide series that are 0, and the incident does not raise them.
    quiet = ("Delays by", "Disconnections by", "Rejections by", "Members by", "Map problems")
    pending = set()
    for title, shown in panels().items():
        suffix = " > 0" if title.startswith(quiet) else " or vector(0)"
        pending |= {(title, each.removesuffix(suffix)) for each in shown}
    async with incident(pki, tmp_path) as shop, prometheus(tmp_path, shop.addresses) as server:
        await shop.schedule_a_job()
        deadline = time.monotonic() + WAIT_S
        while pending and time.monotonic() < deadline:
            await shop.cause_trouble()
            await shop.miss_a_confirmation()
            shop.orders.measures().grafts.latency.observe(0.01)  # loopback loses nothing
            pending = {
                (title, each) for title, each in pending if not has_number(await server.query(each))
            }
        assert pending == set()
        for _, expression in expressions():
            await server.query(expression)


def test_dashboard_panels_have_unique_ids_and_do_not_overlap():
    dashboard = json.loads((DIRECTORY / "dashboard.json").read_text())
    occupied = set()
    for panel in dashboard["panels"]:
        at = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(at["x"], at["x"] + at["w"])
            for y in range(at["y"], at["y"] + at["h"])
        }
        assert not cells & occupied, panel["title"]
        assert at["x"] + at["w"] <= 24, panel["title"]
        occupied |= cells
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])
