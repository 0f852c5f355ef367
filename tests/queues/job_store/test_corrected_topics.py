"""A keeper's topics can change while it holds no job."""

import asyncio

import pytest

from plumtree_quic import ConfigError
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers
from plumtree_quic.testing import cluster
from tests.rigs.copies import DECLARATION, KEEPER, Disk, Vault, record_of
from tests.rigs.durable import problems
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

BOTH = ["orders", "refunds"]


def stop_saving(patch):
    patch.setattr(SavedLedgers, "save_declared", lambda *_: 0)


@pytest.mark.parametrize(
    ("how", "retention_s"), [("restart", 300), ("restart", 5), ("crash", 5), ("running", 5)]
)
@virtual
async def test_corrected_keeper_copies_the_jobs_of_the_others(monkeypatch, how, retention_s):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab", retention_s=retention_s)
        await vault.keeper("c", Disk(retention_s=retention_s), topics="order")
        await vault.add(1)
        await vault.confirm(5)
        await asyncio.sleep(5)
        await vault.stop()
        await vault.confirm(5)
        net.crash(vault.web)
        await asyncio.sleep(15)
        if how == "crash":
            with monkeypatch.context() as patch:
                patch.setattr(JobIndexer, "load", lambda _: asyncio.Event().wait())
                await vault.keeper("c")
                await asyncio.sleep(10)
                vault.kill("c")
        if how == "running":
            await vault.keepers["c"].shutdown()
            keeper = vault.keepers["c"] = vault.node("keeper#c", store=vault.disks["c"])
            await keeper.start()
            await asyncio.sleep(10)
            keeper.keep_for("g", **DECLARATION)
        else:
            await vault.keeper("c")
        await asyncio.sleep(20)
        assert vault.counts("pending") == [5] * 3
        assert "other topics" not in problems(vault.keepers["a"])
        vault.kill("a", "b")
        await vault.add(1)
        await asyncio.sleep(15)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})


@virtual
async def test_shared_mistake_is_corrected_after_crashes_under_load(monkeypatch):
    async with cluster(0) as net:
        vault = Vault(net)
        for name in "ab":
            await vault.keeper(name, topics="order")
        await vault.open("web#1", store=None)
        await vault.add(1)
        for name in "ab":
            await vault.publish(3)
            await asyncio.sleep(10)
            with monkeypatch.context() as patch:
                stop_saving(patch)
                await vault.publish(3)
                vault.kill(name)
            await vault.keeper(name)
        await vault.confirm(3)
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
        assert vault.counts("pending") == vault.counts("failed") == [0, 0]


@pytest.mark.parametrize("crashes", [False, True])
@virtual
async def test_closed_jobs_stay_closed(monkeypatch, crashes):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(2, copies=1)
        await vault.publish(1, topic="refunds")
        assert await vault.keepers["a"].cancel_pending("g") == 2
        if crashes:
            with monkeypatch.context() as patch:
                patch.setattr(JobIndexer, "load", lambda _: asyncio.Event().wait())
                await vault.keeper("a", topics=["orders", "refund"])
                vault.kill("a")
        keeper = await vault.keeper("a", topics=BOTH)
        await asyncio.sleep(10)
        assert [job.topic for job in await keeper.pending("g")] == ["refunds"]
        assert not record_of(keeper).earlier_seen


@pytest.mark.parametrize("change", [{"topics": BOTH}, {"topics": "x", "publishers": None}], ids=str)
@virtual
async def test_keeper_with_a_job_refuses_until_it_is_gone(change):
    async def assert_refused():
        with pytest.raises(ConfigError, match="failed jobs; run this node with the stored topics"):
            await vault.keeper("a", **change)
        return await vault.keeper("a")

    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(1, copies=1)
        await assert_refused()
        vault.declined = {0}
        await vault.add(1)
        await asyncio.sleep(10)
        assert await (await assert_refused()).discard_failed("g") == 1
        keeper = await vault.keeper("a", **change)
        await asyncio.sleep(10)
        assert await keeper.pending("g") == await keeper.failed("g") == []


@virtual
async def test_keeper_refuses_if_its_record_predates_a_confirmed_job(monkeypatch):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(1, copies=1)
        await vault.keepers["a"].cancel_pending("g")
        with monkeypatch.context() as patch:
            stop_saving(patch)
            receipt = await vault.publish(1)
            await receipt.kept_by(KEEPER, group="g", copies=1)
            vault.kill("a")
        with pytest.raises(ConfigError, match="arrived after its record was last saved"):
            await vault.keeper("a", topics="refunds")
        keeper = await vault.keeper("a")
        await asyncio.sleep(5)
        assert [job.id for job in await keeper.pending("g")] == [receipt.id]
