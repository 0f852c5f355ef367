"""The commands `pending` and `failed` say where to ask, on a node that does not keep the jobs."""

import contextlib

import pytest

from plumtree_quic import GiveUp
from plumtree_quic.admin.control_server import ControlServer
from tests.admin.test_failed_jobs import command  # noqa: F401
from tests.rigs import inside, nodes
from tests.rigs.failed_jobs import declaring, fail_jobs
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow
# ruff: noqa: F811 (the fixture is imported)


@pytest.fixture
def other_dir(tmp_path_factory):
    """The commands would take a subdirectory for another instance."""
    return tmp_path_factory.mktemp("other")


async def give_up(_worker, _message):
    raise GiveUp("card declined")


@contextlib.asynccontextmanager
async def serving(node, state_dir):
    async with node:
        control = ControlServer(node, state_dir, ())
        await control.start()
        try:
            yield node
        finally:
            await control.close()


def worker(pki, seed, **options):
    node = nodes.node(pki, "w", seeds=[seed.address] if seed else [])
    Worker(node, work=give_up, durable=True, **options)
    return node


@contextlib.asynccontextmanager
async def keeper(pki, state_dir):
    async with declaring(pki, state_dir, declares=False) as node:
        node.keep_for("g", topics="orders", replicas="/node/w", publishers="/node/web")
        yield node


async def assert_referred(command, text):
    for name in ("pending", "failed"):
        for options in ((), ("--json",)):
            code, output, errors = await command(name, "g", *options)
            assert (code, output, "listed: 0" in errors) == (1, "", False)
            assert text in errors


async def assert_empty(command):
    for name in ("pending", "failed"):
        assert await command(name, "g") == (0, "", f"{name} jobs of group 'g' listed: 0\n")


async def test_worker_names_the_publishers(pki, tmp_path, other_dir, command):
    async with (
        declaring(pki, other_dir) as web,
        serving(worker(pki, web), tmp_path) as node,
    ):
        await node.ready(WAIT_S)
        await assert_referred(command, "on each of the group's publishers\n")
        await fail_jobs(web, 1)
        await node.broadcast(b"", "news")
        await assert_referred(command, "publishers (it has had jobs from /node/a)")
        assert await node.failed("g") == []
        code, output, errors = await command("failed", "g", "--retry", "--all", "--json")
        assert (code, output, "only a worker" in errors) == (0, '{"retried": 0}\n', True)


async def test_worker_that_has_published_is_the_right_node(pki, tmp_path, command):
    async with serving(worker(pki, None), tmp_path) as node:
        await fail_jobs(node, 1)
        await node.discard_failed("g")
        await assert_empty(command)


@pytest.mark.parametrize("declares", [True, False])
async def test_publisher_without_keepers_may_list_nothing(pki, tmp_path, command, declares):
    async with declaring(pki, tmp_path, declares=declares) as web, worker(pki, web):
        await until(lambda: inside.kept_group_stats(web))
        await assert_empty(command)


async def test_publisher_beside_extra_copies_may_list_nothing(pki, tmp_path, command):
    async with (
        declaring(pki, tmp_path, declares=False) as web,
        nodes.node(pki, "archive", seeds=[web.address]) as archive,
        worker(pki, web, keepers="/node/archive"),
    ):
        await archive.wait_for_peers(1, timeout=WAIT_S)
        await until(lambda: inside.kept_group_stats(web) and len(web.members()) >= 3)
        await assert_empty(command)


async def test_keeper_may_list_nothing(pki, tmp_path, command):
    async with keeper(pki, tmp_path) as node, worker(pki, node, keepers="/node/a"):
        await assert_empty(command)


async def test_worker_names_the_keepers(pki, tmp_path, other_dir, command):
    async with (
        keeper(pki, other_dir) as seed,
        serving(worker(pki, seed, keepers="/node/a"), tmp_path) as node,
    ):
        await node.ready(WAIT_S)
        await assert_referred(command, "one of its keepers (/node/a)")


async def test_worker_names_keepers_that_are_not_running(pki, tmp_path, command):
    async with serving(worker(pki, None, keepers="/node/a"), tmp_path):
        await assert_referred(command, "start one of its keepers (/node/a)")


async def test_publisher_lists_its_unconfirmed_jobs_and_names_the_keepers(
    pki, tmp_path, other_dir, command
):
    async with (
        keeper(pki, other_dir) as seed,
        serving(nodes.node(pki, "web", seeds=[seed.address]), tmp_path) as web,
    ):
        async with worker(pki, seed, keepers="/node/a"):
            receipt = await web.broadcast(b"", "orders")
            await receipt.accepted_by("g", timeout=WAIT_S)
            await receipt.kept_by("/node/a", group="g", copies=1, timeout=WAIT_S)
        await assert_referred(command, "one of its keepers (/node/a)")
        receipt = await web.broadcast(b"", "orders")
        code, output, errors = await command("pending", "g")
        assert (code, output.split()[0]) == (0, str(receipt.id))
        assert "one of its keepers (/node/a)" in errors
        await receipt.kept_by("/node/a", group="g", copies=1, timeout=WAIT_S)
