"""A publisher reports that its jobs are not being confirmed."""

import asyncio
import contextlib

import pytest
from prometheus_client.parser import text_string_to_metric_families

from plumtree_quic import HealthStatus, NodeClosed, NotCovered
from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status_application import application_lines
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Vault
from tests.rigs.durable import problems
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


def metrics(node):
    """Return the confirmed and unconfirmed calls of the group, and whether it is failing."""
    values = {
        sample.name.removeprefix("plumtree_kept_by_"): sample.value
        for family in text_string_to_metric_families(render(node)[0].decode())
        for sample in family.samples
        if sample.labels == {"group": "g"}
    }
    return [values[name] for name in ("confirmed_total", "unconfirmed_total", "failing")]


async def charge(vault, end):
    receipt = await vault.publish(1, interval_s=0)
    with contextlib.suppress(NotCovered, TimeoutError, NodeClosed):
        async with asyncio.timeout(2 if end == "canceled" else None):
            await receipt.kept_by(KEEPER, group="g", timeout=2 if end == "raises" else None)


@pytest.mark.parametrize("end", ["raises", "canceled", "waits"])
@virtual
async def test_publisher_is_degraded_until_the_keepers_confirm_again(end):
    async with cluster(0) as net, asyncio.TaskGroup() as tasks:
        vault = await Vault(net).open_all()
        web = vault.web
        await vault.confirm(3)
        assert metrics(web) == [3, 0, 0]
        for name in "ab":
            vault.disks[name].stall()
        for _ in range(2):
            assert problems(web) == ""
            tasks.create_task(charge(vault, end))
            await asyncio.sleep(31)
        assert problems(web).startswith("group 'g' had unconfirmed jobs")
        assert problems(web).endswith(
            "s ago: keeper#a: the job has not reached its disk yet; "
            "keeper#b: the job has not reached its disk yet"
        )
        assert (web.health().status, web.readiness()) == (HealthStatus.DEGRADED, ())
        assert metrics(web) == [3, 2, 1]
        vault.disks["a"].resume()
        await vault.confirm(1)
        await asyncio.sleep(1)
        assert (problems(web), metrics(web)) == ("", [4, 2, 0])


@virtual
async def test_status_and_live_page_show_both_outcomes():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        recorder = ApplicationRecorder(vault.web, 0.0)
        await vault.confirm(2)
        assert await vault.refusal(copies=3)
        lines = [each.plain for each in application_lines(reports.status(vault.web))]
        assert "jobs for group g: confirmed 2, unconfirmed 1" in lines
        (row,) = recorder.view(1.0)["confirmations"]
        assert (row["confirmed"], row["unconfirmed"], row["p99_ms"]) == (2, 1, 5_000)
        assert b'kept_by_duration_seconds_count{group="g"} 3.0' in render(vault.web)[0]


@virtual
async def test_jobs_whose_headers_are_too_large_are_unconfirmed():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        for _ in range(2):
            receipt = await vault.web.broadcast(b"0", "orders", headers={"a": "x" * 950})
            assert "a retry adds its own" in await vault.refusal(receipt)
            await asyncio.sleep(31)
        assert "s ago: a job's headers are" in problems(vault.web)
        await asyncio.sleep(270)
        assert problems(vault.web) == ""


@virtual
async def test_rolling_restart_of_the_keepers_leaves_no_call_unconfirmed():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.add(1)
        for name in "abc":
            await vault.keepers[name].leave()
            restart = asyncio.create_task(vault.keeper(name))
            for _ in range(20):
                await vault.confirm(1)
                await asyncio.sleep(1)
            await restart
        (stats,) = ApplicationStatus(vault.web).confirmations()
        assert (stats.confirmed, stats.unconfirmed) == (60, 0)


@virtual
async def test_error_does_not_say_that_nothing_was_sent_to_a_keeper_that_has_left():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        vault.disks["a"].stall()
        refusal = asyncio.create_task(vault.refusal(timeout=20))
        await asyncio.sleep(1)
        vault.kill("a")
        assert (await refusal).endswith(
            "it was sent and may still run; keeper#a: it has stopped, or this node cannot reach it"
        )
