"""docs/metrics.md lists every metric with its label values, and every loss counter."""

import re

from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic import SqliteStore
from plumtree_quic.admin.metrics import _STATS_METRICS, render
from plumtree_quic.observe.losses import DELAYS, LOSSES
from tests.rigs.nodes import node
from tests.rigs.pages import ROOT
from tests.rigs.source import metrics

PAGE = (ROOT / "docs" / "metrics.md").read_text()
ROWS = re.findall(r"^\| `(\w+)` \| (counter|gauge|histogram) \| (.*?) \|", PAGE, re.MULTILINE)
# Matches the names of counters for messages that did not get through.
LOSS_COUNTER = re.compile(
    r"lost|dropped|refused|stale|expired|clipped|oversized|malformed|not_allowed|overflow|gaps|late$"
    r"|failed|evicted|corrupt|unserved|store_full|(commit|read)_errors|busy|over_|throttled|congested|equivocations|_cut$|demoted|filtered|rejected|keys_(?!"
    r"chains|signatures|good|learnt|forgotten)"
)
# Not exported: `peers_cut` and `frames_throttled` cover the first, and the rest are packets.
NOT_EXPORTED = {"peers_demoted", "net_rejected", "net_hard_dropped"}
# Counters for membership, links, certificates, RPC, logs and duplicates. None is a loss.
UNRELATED = re.compile(
    r"swim_|gate_certificates_refused|security_|net_links_over|tree_repairs_late"
    r"|net_refused|links_down|dials_|requests_refused|pieces_dropped|topic_keys"
)


def test_page_lists_every_metric_with_its_type_and_labels():
    documented = {
        name: (kind, tuple(re.findall(r"`(\w+)`:", labels))) for name, kind, labels in ROWS
    }
    assert len(ROWS) == len(documented)
    assert documented == metrics()


async def test_page_lists_every_label_value_in_a_scrape(pki, tmp_path):
    async with node(pki, store=SqliteStore(tmp_path / "messages.db")) as a:
        body, _ = render(a)
    documented = {name: labels for name, _, labels in ROWS} | {
        "plumtree_losses_total": PAGE.partition("## Loss counters")[2],
        "plumtree_loss_alarms_total": PAGE.partition("## Loss counters")[2],
        "plumtree_delays_total": PAGE.partition("## Delay counters")[2],
    }
    for family in text_string_to_metric_families(body.decode()):
        for sample in family.samples if family.type != "histogram" else ():
            for value in filter(None, sample.labels.values()):
                assert f"`{value}`" in documented[sample.name], sample


async def test_every_loss_counter_is_documented_and_exported(pki, tmp_path):
    async with node(pki, store=SqliteStore(tmp_path / "messages.db")) as a:
        stats = set(a.stats())
    losses = {name for name in stats if LOSS_COUNTER.search(name) and not UNRELATED.search(name)}
    assert len(losses) > 30
    assert {*LOSSES, *DELAYS} - stats == set()
    assert losses - set(re.findall(r"`(\w+)`", PAGE.partition("## Loss counters")[2])) == set()
    exported = {
        key
        for metric in _STATS_METRICS
        for key in ([metric.source] if isinstance(metric.source, str) else metric.source.values())
    }
    assert losses - exported == NOT_EXPORTED
