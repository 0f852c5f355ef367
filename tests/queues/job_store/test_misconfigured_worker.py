"""One worker has a wrong or missing `keepers=`, while the others name the keepers."""

import asyncio

import pytest

from plumtree_quic.queues.protocol.job_store import refusals
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.durable import logged, problems
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

TYPO = {"keepers": "/queues/job_store"}
MISSING = {"keepers": None, "durable": None}
DURABLE = {"keepers": None}


def degraded(vault):
    nodes = [*vault.keepers.values(), *(each.node for each in vault.replicas)]
    return [each for each in nodes if problems(each)]


def assert_all_done(vault):
    assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
    assert vault.counts("pending") == vault.counts("refused") == [0] * len(vault.keepers)


@pytest.mark.parametrize(
    ("mistake", "is_newest"), [(TYPO, True), (MISSING, True), (DURABLE, False)], ids=str
)
@virtual
async def test_jobs_are_confirmed_and_only_that_worker_is_degraded(mistake, is_newest, caplog):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.add(int(is_newest))
        (wrong,) = await vault.add(1, **mistake)
        await vault.add(int(not is_newest))
        await vault.confirm(20)
        await asyncio.sleep(15)
        assert_all_done(vault)
        assert wrong.handled
        assert degraded(vault) == [wrong.node]
        assert ("has no keepers=" in problems(wrong.node)) is (mistake is not TYPO)
        assert f"pass keepers={KEEPER!r}" in problems(wrong.node)
        assert len(logged(caplog, "group.unkept")) == 1


@pytest.mark.parametrize("mistake", [TYPO, MISSING], ids=str)
@virtual
async def test_backlog_waits_while_only_that_worker_runs_and_is_then_shared(mistake, monkeypatch):
    monkeypatch.setattr(refusals, "CHECK_INTERVAL_S", 35.0)
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.add(1)
        await asyncio.sleep(3)
        await vault.stop()
        await vault.confirm(20, copies=1)
        await vault.web.shutdown()
        await asyncio.sleep(400)
        (wrong,) = await vault.add(1, **mistake)
        await asyncio.sleep(110)
        assert (vault.calls, vault.counts("pending")) == ([], [20])
        await vault.add(1)
        await asyncio.sleep(10)
        assert_all_done(vault)
        assert wrong.handled
        assert vault.is_ordered


@pytest.mark.parametrize("is_replaced", [False, True], ids=["restarted", "replaced"])
@virtual
async def test_starting_keeper_refuses_nothing_although_it_greets_that_worker_first(is_replaced):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        (right,) = await vault.add(1)
        (wrong,) = await vault.add(1, **TYPO)
        await asyncio.sleep(12)
        with net.delay(0.1, right.node):
            await vault.keeper("b", Disk() if is_replaced else None)
            receipt = await vault.publish(30, interval_s=0.05)
        await receipt.kept_by(KEEPER, group="g")
        await asyncio.sleep(6)
        assert degraded(vault) == [wrong.node]
        assert_all_done(vault)


@virtual
async def test_new_publisher_leaves_failed_jobs_to_the_keepers():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.add(1)
        await vault.add(1, **MISSING)
        await vault.open("web#2", store=None)
        vault.declined = set(range(10))
        await vault.confirm(10)
        await asyncio.sleep(20)
        assert (vault.counts("failed"), await vault.web.failed("g")) == ([10, 10], [])
        vault.declined = set()
        await vault.keepers["a"].retry_failed("g")
        await asyncio.sleep(10)
        assert_all_done(vault)


@virtual
async def test_publisher_relies_on_the_keepers_after_all_workers_have_stopped():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.add(1)
        await vault.add(1, **TYPO)
        await asyncio.sleep(10)
        await vault.stop()
        async with vault.node("web#2") as vault.web:  # raises if nobody has taken its jobs
            await vault.web.ready()
            await asyncio.sleep(10)
            await vault.confirm(5)
        await vault.add(1)
        await asyncio.sleep(10)
        assert_all_done(vault)


@virtual
async def test_job_is_canceled_on_that_worker_too():
    async with cluster(0) as net:
        vault = await Vault(net, call_s=5, concurrency=1).open_all("ab")
        await vault.add(1)
        await vault.add(1, **TYPO)
        await asyncio.sleep(3)
        await vault.confirm(20)
        await vault.keepers["a"].cancel_pending("g")
        await asyncio.sleep(20)
        assert (len(vault.calls), vault.counts("pending")) == (2, [0, 0])


@virtual
async def test_moving_to_keepers_and_restarting_them_blames_no_worker(caplog):
    async with cluster(0) as net:
        vault = Vault(net)
        await vault.open(store=Disk())
        vault.web.keep_for("g", topics="orders", replicas="/node/billing")
        (old,) = await vault.add(1, **MISSING)
        await vault.add(1)
        await asyncio.sleep(15)
        assert not problems(old.node)
        await vault.stop(old)
        for name in "abab":
            await vault.keeper(name)
            await asyncio.sleep(12)
            assert degraded(vault) == []
        assert not any("is declared by" in each for each in logged(caplog, "group.unkept"))


@virtual
async def test_worker_that_names_running_keepers_is_not_blamed_for_omitting_others():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        other = vault.node("archive", store=Disk())
        other.keep_for("g", topics="orders", replicas="/node/billing", publishers="/node/shop")
        await other.start()
        (worker,) = await vault.add(1)
        await asyncio.sleep(15)
        assert not problems(worker.node)
