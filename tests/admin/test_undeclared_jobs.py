"""The jobs of a group that nobody has declared, as clients, commands and metrics show them."""

import asyncio
import json
import shutil

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, MemoryStore, PlumtreeError, SqliteStore
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.admin.metrics import render
from tests.admin.test_failed_jobs import client, command, failed_ids  # noqa: F401
from tests.rigs import inside, nodes
from tests.rigs.browser import CHROMIUM, browser
from tests.rigs.failed_jobs import broken_replica, declaring, fail_jobs
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import publish

pytestmark = pytest.mark.slow
# ruff: noqa: F811 (the fixtures are imported)


def publisher(pki, state_dir, **options):
    return declaring(pki, state_dir, declares=False, **options)


async def until_known(*publishers):
    await until(lambda: all(map(inside.kept_group_stats, publishers)))


@pytest.mark.parametrize("kind", ["AsyncClient", "Client", "BlockingNode"])
async def test_failed_jobs_are_listed_read_retried_and_discarded(pki, tmp_path, client, kind):
    async with publisher(pki, tmp_path) as node, broken_replica(pki, node) as worker:
        ids = await fail_jobs(node, 3)
        worker.work = None
        with Client(tmp_path, timeout=WAIT_S) as blocking:
            callers = {"AsyncClient": client, "Client": blocking, "BlockingNode": node.blocking}
            caller = callers[kind]

            def call(name, *arguments):
                method = getattr(caller, name)
                is_async = isinstance(caller, AsyncClient)
                return method(*arguments) if is_async else asyncio.to_thread(method, *arguments)

            assert [job.id for job in await call("failed", "g")] == ids
            assert [job.payload for job in await call("read_jobs", "g", ids[:1])] == [b"000"]
            assert await call("pending", "g") == []
            assert await call("retry_failed", "g", ids[1:2]) == 1
            assert await call("discard_failed", "g") == 2
            with pytest.raises(ConfigError, match="has not declared"):
                await call("cancel_pending", "g")
            with pytest.raises(ConfigError, match="knows no durable group"):
                await call("failed", "typo")
        await until(lambda: worker.handled == [b"001"])


async def test_status_and_metrics_count_failed_jobs(pki, tmp_path, command):
    async with publisher(pki, tmp_path) as node, broken_replica(pki, node):
        await fail_jobs(node, 3)
        assert "group g: replicas 1, pending 0, failed 3, " in (await command("status"))[1]
        (group,) = json.loads((await command("status", "--json"))[1])["kept_groups"]
        assert (group["failed"], group["is_declared"]) == (3, False)
        await until(lambda: b'plumtree_kept_group_failed{group="g"} 3.0' in render(node)[0])


@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
async def test_live_page_shows_failed_jobs(pki, tmp_path):
    async with (
        publisher(pki, tmp_path / "state") as node,
        broken_replica(pki, node),
        browser(tmp_path / "profile") as tab,
    ):
        server = HttpServer(node, "127.0.0.1:0")
        await server.start()
        await fail_jobs(node, 2)
        await tab.show(f"http://{server.address}/", width=360)
        await tab.wait_for("document.querySelector('#jobs td:nth-child(3)')?.innerText === '2'")
        assert (await tab.value("document.querySelector('#jobs td').innerText")).startswith("g\n")
        await server.close()


@pytest.mark.parametrize("kind", ["none", "memory", "disk"])
async def test_metrics_say_whether_the_outbox_is_in_memory(pki, tmp_path, kind):
    stores = {"none": None, "memory": MemoryStore()}
    store = stores[kind] if kind in stores else SqliteStore(tmp_path / "messages.db")
    async with nodes.node(pki, store=store) as node:
        assert b"\nplumtree_outbox_in_memory %d.0" % (kind != "disk") in render(node)[0]


async def test_commands_cover_instances_that_know_the_group_or_not(pki, tmp_path, client, command):
    async with (
        declaring(pki, tmp_path, instance="declared") as first,
        publisher(pki, tmp_path, instance="undeclared") as second,
        broken_replica(pki, first, second) as worker,
    ):
        await until_known(first, second)
        ids = await fail_jobs(first, 2) + await fail_jobs(second, 2)
        worker.work = None
        async with publisher(pki, tmp_path, instance="alone") as third:
            assert inside.kept_group_stats(third) == []
            assert await failed_ids(client) == ids
            code, output, _ = await command("failed", "g", "--payloads")
            assert (code, [line.split()[-1] for line in output.splitlines()]) == (
                0,
                ["000", "001"] * 2,
            )
            assert "total for group g: pending 0, failed 4" in (await command("status"))[1]
            code, output, _ = await command("failed", "g", "--retry", ids[0], ids[3])
            assert (code, output) == (0, "failed jobs of group 'g' retried: 2\n")
            await until(lambda: sorted(worker.handled) == [b"000", b"001"])
            assert await client.discard_failed("g") == 2
            code, _, errors = await command("failed", "typo")
            assert (code, "knows no durable group named 'typo'" in errors) == (1, True)


async def test_cancel_fails_only_for_the_jobs_of_an_instance_without_a_declaration(
    pki, tmp_path, client, command
):
    async with (
        declaring(pki, tmp_path, instance="declared") as first,
        publisher(pki, tmp_path, instance="undeclared") as second,
    ):
        async with broken_replica(pki, first, second):
            await until_known(first, second)
        await publish(first, 2)
        assert (await command("pending", "g", "--cancel", "--all"))[0] == 0
        await publish(first, 2)
        await publish(second, 1)
        ids = [job.id for job in await client.pending("g")]
        assert await client.cancel_pending("g", ids[:1]) == 1
        with pytest.raises(PlumtreeError, match=r"has not declared.*other instances: 1"):
            await client.cancel_pending("g")
        assert (await command("pending", "g", "--cancel", ids[2]))[0] == 1
        assert [job.id for job in await client.pending("g")] == ids[2:]


async def test_cancel_fails_if_no_instance_has_a_declaration(pki, tmp_path, client, command):
    async with (
        publisher(pki, tmp_path, instance="one") as first,
        publisher(pki, tmp_path, instance="two") as second,
        broken_replica(pki, first, second),
    ):
        await until_known(first, second)
        with pytest.raises(ConfigError, match="has not declared"):
            await client.cancel_pending("g")
        code, output, errors = await command("pending", "g", "--cancel", "--all")
        assert (code, output, "has not declared" in errors) == (1, "", True)


@pytest.mark.parametrize("crashes", [False, True])
async def test_list_survives_in_sqlite(pki, tmp_path, crashes):
    state_dir = tmp_path / "state"
    async with publisher(pki, state_dir) as node, broken_replica(pki, node):
        ids = await fail_jobs(node, 3)
        await node.discard_failed("g", ids[:1])
        if crashes:  # a kill leaves the files of the running node
            files = shutil.ignore_patterns("*.sock")
            state_dir = await asyncio.to_thread(
                shutil.copytree, state_dir, tmp_path / "killed", ignore=files
            )
    async with publisher(pki, state_dir) as node:
        assert await failed_ids(node) == ids[1:]
        assert await node.retry_failed("g", ids[1:2]) == 1
    async with publisher(pki, state_dir) as node, broken_replica(pki, node) as worker:
        await until(lambda: inside.kept_group_stats(node)[0].failed == 2)
        assert [job.payload for job in worker.started] == [b"001"]
