"""Health, `status` and the live page name a stuck call for as long as it runs."""

import asyncio
import contextlib
import threading

import pytest

from plumtree_quic.admin import dashboard, reports
from plumtree_quic.cli.status import show_status, stdout_console
from plumtree_quic.observe import callback_health
from plumtree_quic.testing import cluster
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S, until

OPTIONS = [{}, {"concurrency": 5}, {"group": "g"}, {"group": "g", "concurrency": 5}]


@pytest.mark.slow
@pytest.mark.parametrize("has_backlog", [False, True])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
@virtual
async def test_health_names_a_stuck_call_until_it_ends(options, has_backlog):
    reply = asyncio.Event()

    async def bill(message):
        await reply.wait()

    async with cluster(2) as net:
        web, node = net
        node.subscriber("charges", bill, key=lambda _: "", **options)
        await net.converged()
        receipt = await web.broadcast(b"", "charges")
        if has_backlog:
            await web.broadcast(b"", "charges")
        await asyncio.sleep(29.0 if has_backlog else 599.0)
        assert node.health().reasons == ()
        await asyncio.sleep(2.0)
        (reason,) = node.health().reasons
        assert f"bill (topic 'charges') is stuck on message {receipt.id}" in reason
        page = dashboard.view(node, dashboard.HistoryRecorder(node))
        assert page["health"]["reasons"] == [reason]
        reply.set()
        await asyncio.sleep(0.1)
        assert node.health().reasons == ()


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"group": "g"}], ids=str)
@virtual
async def test_call_is_stuck_only_once_it_has_outlasted_its_timeout(options):
    async def bill(message):
        while not reply.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await reply.wait()

    reply = asyncio.Event()
    async with cluster(2) as net:
        web, node = net
        node.subscriber("charges", bill, timeout=120, **options)
        await net.converged()
        await web.broadcast_many([b""] * 2, "charges")
        await asyncio.sleep(119.0)
        before = node.health().reasons
        await asyncio.sleep(2.0)
        after = node.health().reasons
        reply.set()
    assert before == ()
    assert "after 121 s: its timeout of 120 s has not ended it" in after[0]


@pytest.mark.parametrize("options", OPTIONS, ids=str)
async def test_status_names_a_call_that_is_stuck_in_a_thread(options, monkeypatch, capsys):
    monkeypatch.setattr(callback_health, "STUCK_WITHOUT_BACKLOG_S", 0.0)
    reply = threading.Event()

    def bill(message):
        reply.wait(WAIT_S)

    def is_stuck():
        return "is stuck" in str(node.health().reasons)

    async with cluster(1) as (node,):
        node.subscriber("charges", bill, own=True, **options)
        receipt = await node.broadcast(b"", "charges")
        await until(is_stuck)
        show_status(stdout_console(), reports.status(node))
        assert f"is stuck on message {receipt.id}" in " ".join(capsys.readouterr().out.split())
        reply.set()
        await until(lambda: not is_stuck())


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"group": "g"}], ids=str)
@virtual
async def test_message_that_waits_for_a_retry_is_not_stuck(options):
    async def bill(message):
        await asyncio.sleep(20.0)
        raise ConnectionError

    async with cluster(1) as (node,):
        node.subscriber("charges", bill, own=True, retries=100, **options)
        await node.broadcast_many([b""] * 2, "charges")
        for _ in range(140):
            await asyncio.sleep(5.0)
            assert "stuck" not in str(node.health().reasons)
