"""docs/delivery.md lists every loss counter, each with a test that demonstrates it."""

import re
from pathlib import Path

from plumtree_quic import SqliteStore
from plumtree_quic.observe.losses import DELAYS, LOSSES
from tests.rigs.nodes import node

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "delivery.md").read_text()
# Matches the names of counters for messages that did not get through.
LOSS_COUNTER = re.compile(
    r"lost|dropped|refused|stale|expired|clipped|oversized|malformed|not_allowed|overflow|gaps|late$"
    r"|failed|evicted|corrupt|unserved|store_full|(commit|read)_errors|busy|over_|throttled|congested|equivocations|_cut$|demoted|filtered|rejected|keys_(?!"
    r"chains|signatures|good|learnt|forgotten)"
)
# Not reported as losses: a peer's own reply, and normal expiry from the store.
NOT_REPORTED = {"grafts_refused", "store_evicted"}
# Counters for membership, links, certificates, RPC, logging and duplicates. No message is lost.
UNRELATED = re.compile(
    r"swim_|gate_certificates_refused|security_|net_links_over|tree_repairs_late"
    r"|net_refused|links_down|dials_|requests_refused|pieces_dropped"
)


def rows():
    return [line for line in PAGE.splitlines() if line.startswith("| `")]


def test_every_row_cites_an_existing_test():
    assert len(rows()) > 20
    for row in rows():
        named = re.findall(r"`(tests/[\w/]+\.py)::(test_\w+)`", row)
        assert named, row
        for path, name in named:
            assert f"def {name}(" in (ROOT / path).read_text(), name


async def test_page_lists_exactly_the_loss_counters(pki, tmp_path):
    store = SqliteStore(tmp_path / "messages.db")
    async with node(pki, store=store) as a:
        stats = set(a.stats())
    losses = {name for name in stats if LOSS_COUNTER.search(name) and not UNRELATED.search(name)}
    assert len(losses) > 30
    named = set(re.findall(r"`([a-z]+_[a-z0-9_]+|congested)`", PAGE))
    assert losses - named == set()
    # A row may list several related counters, one of which is the reported loss reason.
    reported = set(LOSSES) | set(DELAYS)
    assert reported - stats == set()
    for row in rows():
        counters = set(re.findall(r"`(\w+)`", row.split("|")[1]))
        assert counters & reported or counters & NOT_REPORTED, row
    in_rows = {name for row in rows() for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert in_rows - stats == set()
