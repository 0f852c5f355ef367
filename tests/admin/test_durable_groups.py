"""What the metrics, `status` and the live page's data report about durable groups."""

import asyncio
import contextlib
import time
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic import GiveUp, MemoryStore, PlumtreeConfig
from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.instances import Survey
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status import show_status, stdout_console
from plumtree_quic.cli.status_totals import summarize, summary_lines
from plumtree_quic.config import StorageConfig
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.private import virtual
from tests.rigs.workers import publish, start

CONFIG = PlumtreeConfig.lan(storage=StorageConfig(enabled=True, retention=100))


@contextlib.asynccontextmanager
async def served_group():
    """Yield a keeper and the only replica of "g", which has handled the keeper's messages."""
    async with cluster(0, config=CONFIG) as net:
        keeper = net.node("web")
        await keeper.start()
        worker = await start(net, "billing", durable=True)
        await (await keeper.broadcast(b"first", "orders")).accepted_by("g")
        await asyncio.sleep(5)
        yield keeper, worker


def kept_metrics(node):
    return {
        (sample.name.removeprefix("plumtree_"), *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(render(node)[0].decode())
        for sample in family.samples
        if "kept_" in sample.name + sample.labels.get("reason", "")
    }


def status_lines(capsys, response):
    show_status(stdout_console(), response)
    return capsys.readouterr().out.splitlines()


@pytest.mark.slow
@virtual
async def test_metrics_follow_messages_from_pending_to_expired():
    async with served_group() as (keeper, worker):
        # Prometheus sees the first loss as an increase only if the counter was there before.
        assert kept_metrics(keeper) == {
            ("kept_group_replicas", "g"): 1,
            ("kept_group_pending", "g"): 0,
            ("kept_group_scheduled", "g"): 0,
            ("kept_group_retention_used_ratio", "g"): 0,
            ("kept_group_failed", "g"): 0,
            ("kept_group_canceled_total", "g"): 0,
            ("kept_group_oldest_seconds", "g"): 0,
            ("kept_group_declared", "g"): 0,
            ("kept_group_has_publishers", "g"): 0,
            ("kept_group_refused_total", "g"): 0,
            ("kept_group_uncopied", "g"): 0,
            ("kept_group_missing_keepers", "g"): 0,
            ("kept_group_keepers", "g"): 0,
            ("kept_group_running_keepers", "g"): 0,
            ("kept_group_reduced", "g"): 0,
            ("losses_total", "kept_expired"): 0,
            ("losses_total", "kept_dropped"): 0,
            ("losses_total", "kept_abandoned"): 0,
            ("loss_alarms_total", "kept_expired"): 0,
            ("loss_alarms_total", "kept_dropped"): 0,
            ("loss_alarms_total", "kept_abandoned"): 0,
        }
        await worker.stop()
        await publish(keeper, 25)
        await asyncio.sleep(60)
        metrics = kept_metrics(keeper)
        assert metrics["kept_group_replicas", "g"] == 0
        assert metrics["kept_group_pending", "g"] == 25
        assert 0.55 < metrics["kept_group_retention_used_ratio", "g"] < 0.65
        await asyncio.sleep(200)
        metrics = kept_metrics(keeper)
        assert metrics["losses_total", "kept_expired"] == 25
        assert metrics["kept_group_pending", "g"] == 0
        assert metrics["kept_group_retention_used_ratio", "g"] == 0


@pytest.mark.slow
@virtual
async def test_declared_group_shows_its_failed_jobs_and_the_outbox(capsys):
    async def give_up(_worker, _message):
        raise GiveUp("card declined")

    async with cluster(0) as net:
        web = net.node("web", store=MemoryStore(messages_max=1_000))
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await web.start()
        worker = await start(net, "billing", durable=True, work=give_up)
        await publish(web, 3)
        await asyncio.sleep(10)
        await worker.stop()
        await publish(web, 597)
        await asyncio.sleep(190)
        metrics = kept_metrics(web)
        assert 195 < metrics["kept_group_oldest_seconds", "g"] < 210
        names = ("pending", "failed", "declared", "retention_used_ratio")
        assert [metrics[f"kept_group_{name}", "g"] for name in names] == [597, 3, 1, 0]
        lines = render(web)[0].decode().splitlines()
        assert {"plumtree_outbox_messages 600.0", "plumtree_outbox_max_messages 1000.0"} < set(
            lines
        )
        counts = "replicas 0, pending 597, failed 3, oldest 3 minutes, outbox 60% full"
        assert f"keeping messages for group g: {counts}" in status_lines(
            capsys, reports.status(web)
        )


@pytest.mark.slow
@virtual
async def test_scheduled_jobs_are_shown_apart_from_the_backlog(capsys):
    async with served_group() as (keeper, worker):
        headers = {DUE_HEADER: str(int(1000 * (time.time() + 605)))}
        await keeper.broadcast_many([b"a", b"b"], "orders", headers=headers)
        await asyncio.sleep(5)
        for node, prefix, backlog in [
            (keeper, "plumtree_kept_group", "pending"),
            (worker.node, "plumtree_group", "backlog"),
        ]:
            families = text_string_to_metric_families(render(node)[0].decode())
            values = {each.name: each.value for family in families for each in family.samples}
            names = (backlog, "oldest_seconds", "scheduled", "next_due_seconds")
            found = [values[f"{prefix}_{name}"] for name in names]
            assert found == [0, 0, 2, pytest.approx(600, abs=1.1)]
            text = " ".join(status_lines(capsys, reports.status(node)))
            assert "scheduled 2 (next due in 10 minutes)" in text
        jobs = inside.application(keeper).kept_jobs()
        response = reports.status(keeper) | {"jobs": jobs}
        summary = summarize(Survey({Path("a"): response, Path("b"): response}))
        total = "total for group g: pending 0, scheduled 2, failed 0"
        assert list(summary_lines(summary))[-1].plain == total


@pytest.mark.slow
@virtual
async def test_scrape_does_not_iterate_over_a_ledger(monkeypatch):
    """A scrape can run in another thread, while the event loop changes the ledger."""

    def changed_meanwhile(_self):
        raise RuntimeError("dictionary changed size during iteration")

    async with served_group() as (keeper, worker):
        await worker.stop()
        await publish(keeper, 3)
        await asyncio.sleep(5)
        with monkeypatch.context() as patch:
            patch.setattr(SeqSets, "items", changed_meanwhile)
            patch.setattr(SeqSets, "values", changed_meanwhile)
            assert kept_metrics(keeper)["kept_group_pending", "g"] == 3


@virtual
async def test_status_shows_a_kept_group_and_its_problem(capsys):
    async with served_group() as (keeper, worker):
        lines = status_lines(capsys, reports.status(keeper))
        assert "keeping messages for group g: replicas 1, pending 0, retention used 0%" in lines
        assert not any("no replica" in line for line in lines)
        await worker.stop()
        await publish(keeper, 1500)
        await asyncio.sleep(20.2)
        response = reports.status(keeper)
        lines = status_lines(capsys, response)
        line = (
            "keeping messages for group g: replicas 0, pending 1,500, oldest 20 s, "
            "retention used 20%"
        )
        (group,) = response["kept_groups"]
        assert "no replica" in group["problem"]
        assert line in lines
        assert [each for each in lines if "no replica" in each] == [
            f"  group 'g' {group['problem']}"
        ]
        assert ApplicationRecorder(keeper, 0.0).view(1.0)["kept_groups"] == [group]


@pytest.mark.slow
@virtual
async def test_status_marks_a_durable_group(capsys):
    async with served_group() as (_, worker):
        response = reports.status(worker.node)
    line = "group g: replicas 1, backlog 0 (oldest 0.0 s), handled here 1, dropped 0"
    assert f"{line} (durable)" in status_lines(capsys, response)
    response["groups"][0]["is_durable"] = False
    assert line in status_lines(capsys, response)


@pytest.mark.slow
@virtual
async def test_group_appears_once_on_a_replica_that_also_keeps_its_messages(capsys):
    async with served_group() as (_, worker):
        await (await worker.node.broadcast(b"own", "orders")).accepted_by("g")
        await asyncio.sleep(5)
        _, *lines = status_lines(capsys, reports.status(worker.node))
        view = ApplicationRecorder(worker.node, 0.0).view(1.0)
    assert lines[:3] == [
        "group g: replicas 1, backlog 0 (oldest 0.0 s), handled here 2, dropped 0 (durable)",
        "  subscriber tests.rigs.workers.Worker.handle: calls 2",
        "  keeping messages: pending 0, retention used 0%",
    ]
    assert not any("group" in line for line in lines[3:])
    assert view["subscribers"] == []
    assert view["groups"][0]["subscriber"]["patterns"] == ("orders",)


@pytest.mark.slow
@virtual
async def test_built_in_handlers_are_not_listed_as_the_applications():
    async with served_group() as (_, worker):
        worker.node.handler("price")(worker.handle)
        await asyncio.sleep(5)
        handlers = ApplicationRecorder(worker.node, 0.0).view(1.0)["handlers"]
        assert [each["name"] for each in handlers] == ["price"]
