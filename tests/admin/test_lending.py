"""Lent, borrowed and retrying jobs in the metrics, `status` and the live page's data."""

import asyncio
from collections import defaultdict

import pytest
from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status_application import application_lines
from plumtree_quic.testing import cluster
from tests.rigs.private import virtual
from tests.rigs.workers import publish, start

METRICS = {
    "lent": "plumtree_group_lent_total",
    "borrowed": "plumtree_group_borrowed_total",
    "retrying": "plumtree_group_retrying",
}
GROUP = {
    "name": "g",
    "replicas": 2,
    "backlog": 4,
    "oldest_s": 1.5,
    "handled": 9,
    "taken_over": 0,
    "dropped": {"overflow": 0, "poison": 0, "abandoned": 0, "declined": 0},
    "is_durable": False,
    "waits_for": (),
    "scheduled": 0,
}


def group_line(response):
    (line,) = [each.plain for each in application_lines(response) if each.plain.startswith("group")]
    return line


@pytest.mark.parametrize(
    ("fields", "suffix"),
    [
        ({"lent": 0, "borrowed": 0, "retrying": 0}, ""),
        ({"lent": 0, "borrowed": 3, "retrying": 0}, ", borrowed 3"),
        (
            {"lent": 1200, "borrowed": 3, "retrying": 2, "is_durable": True},
            ", lent 1,200, borrowed 3, waiting for a retry 2 (durable)",
        ),
    ],
)
def test_status_omits_counts_that_are_zero(fields, suffix):
    line = "group g: replicas 2, backlog 4 (oldest 1.5 s), handled here 9, dropped 0"
    assert group_line(defaultdict(list, groups=[GROUP | fields])) == line + suffix


def counts(node):
    """Return the counts of the node's only group, on which all three outputs must agree."""
    samples = {
        sample.name: sample.value
        for family in text_string_to_metric_families(render(node)[0].decode())
        for sample in family.samples
        if sample.labels == {"group": "g"}
    }
    scraped = {field: samples[name] for field, name in METRICS.items()}
    for document in (reports.status(node), ApplicationRecorder(node, 0.0).view(1.0)):
        (group,) = document["groups"]
        assert {field: group[field] for field in METRICS} == scraped
    return scraped


@pytest.mark.slow
@virtual
async def test_jobs_behind_a_hung_call_count_as_lent_and_borrowed():
    async with cluster(1) as net:
        (web,) = net
        hung = await start(net, "worker#hung", is_open=False)
        free = await start(net, "worker#free")
        await asyncio.sleep(5)
        assert counts(hung.node) == {"lent": 0, "borrowed": 0, "retrying": 0}

        await publish(web, 40)
        await asyncio.sleep(10)
        assert len(free.handled) == 39
        lent = int(counts(hung.node)["lent"])
        assert 0 < lent < 39
        assert counts(hung.node) == {"lent": lent, "borrowed": 0, "retrying": 0}
        assert counts(free.node) == {"lent": 0, "borrowed": lent, "retrying": 0}
        assert group_line(reports.status(hung.node)).endswith(f"dropped 0, lent {lent} (durable)")
        assert group_line(reports.status(free.node)).endswith(f"borrowed {lent} (durable)")
        hung.gate.set()


@pytest.mark.slow
@pytest.mark.parametrize(("options", "waiting"), [({}, 1), ({"max_retrying": 2}, 3)])
@virtual
async def test_failing_jobs_count_as_waiting_for_a_retry_until_they_succeed(options, waiting):
    is_broken = True

    async def work(_worker, _message):
        if is_broken:
            raise ConnectionError

    async with cluster(1) as net:
        (web,) = net
        worker = await start(net, "hooks", work=work, retries=3, **options)
        await asyncio.sleep(5)
        payloads = await publish(web, 5)
        while not worker.started:
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.01)  # less than the first backoff
        # One job holds the only slot, and `max_retrying` more wait without one.
        assert counts(worker.node) == {"lent": 0, "borrowed": 0, "retrying": waiting}
        assert group_line(reports.status(worker.node)).endswith(f"a retry {waiting} (durable)")

        is_broken = False
        await asyncio.sleep(30)
        assert sorted(worker.handled) == payloads
        assert counts(worker.node)["retrying"] == 0
        assert group_line(reports.status(worker.node)).endswith("here 5, dropped 0 (durable)")
