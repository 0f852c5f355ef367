"""After each start, a keeper is unready until it has the other keepers' jobs."""

import asyncio
import random

import pytest

from plumtree_quic.admin import reports
from plumtree_quic.observe.readiness import STARTUP_UNREADY_S
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.durable import kept, logged, problems
from tests.rigs.marks import scaled
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

COUNT = 20
COPYING = f"group 'g' has jobs on other keepers that are still being copied ({COUNT} left)"

each_retention = scaled("retention_s", ci=5, soak=300)


async def with_jobs(net, retention_s, names="abc"):
    """Return keepers whose jobs have expired from gossip."""
    vault = await Vault(net).open_all(names, retention_s=retention_s)
    await vault.confirm(COUNT, copies=len(names))
    await asyncio.sleep(retention_s + 100)
    return vault


async def seconds_until_ready(node):
    for tenths in range(1_200):
        if not node.readiness():
            return tenths / 10
        await asyncio.sleep(0.1)
    pytest.fail(str(node.readiness()))


class SlowDisk(Disk):
    """Each read takes `read_s`."""

    read_s = 0

    def _later(self, read, *arguments):
        asyncio.get_running_loop().call_later(self.read_s, read, *arguments)

    def read(self, *arguments):
        self._later(super().read, *arguments)

    def read_outbox(self, *arguments):
        self._later(super().read_outbox, *arguments)


def stalled_disk():
    disk = Disk()
    disk.stall()
    return disk


@each_retention
@virtual
async def test_replacing_each_disk_as_soon_as_the_last_is_ready_loses_nothing(retention_s):
    async with cluster(0) as net:
        vault = await with_jobs(net, retention_s)
        for name in "abc":
            keeper = await vault.keeper(name, Disk())
            assert await seconds_until_ready(keeper) < 5
            assert kept(keeper).pending == COUNT
        await vault.add(1)
        await asyncio.sleep(10)
        assert (vault.missing, +vault.losses) == ([], {})


@each_retention
@virtual
async def test_copying_keeper_fails_only_the_readiness_checks(retention_s):
    async with cluster(0) as net:
        vault = await with_jobs(net, retention_s)
        keeper = await vault.keeper("a", stalled_disk())
        await keeper.ready(2)
        await asyncio.sleep(10)
        assert reports.unmet_conditions(keeper, "ready") == [COPYING]
        assert keeper.owner("key") is not None
        vault.disks["a"].resume()
        assert await seconds_until_ready(keeper) < 2


@each_retention
@virtual
async def test_keeper_that_cannot_copy_becomes_ready_and_says_so(caplog, retention_s):
    async with cluster(0) as net:
        vault = await with_jobs(net, retention_s)
        keeper = await vault.keeper("a", stalled_disk())
        assert 30 <= await seconds_until_ready(keeper) < 35
        assert f"({COUNT} left)" in logged(caplog, "group.uncopied")[0]
        assert "that this one has not copied" in problems(keeper)


@each_retention
@virtual
async def test_keeper_goes_on_waiting_while_its_only_source_restarts(retention_s):
    async with cluster(0) as net:
        vault = await with_jobs(net, retention_s, "ab")
        keeper = await vault.keeper("a", stalled_disk())
        await asyncio.sleep(5)
        await vault.keepers["b"].leave()
        await asyncio.sleep(15)
        assert keeper.readiness() == (COPYING,)
        await vault.keeper("b")
        vault.disks["a"].resume()
        await seconds_until_ready(keeper)
        assert kept(keeper).pending == COUNT


@each_retention
@virtual
async def test_keeper_waits_for_a_live_one_that_does_not_answer(retention_s):
    async with cluster(0) as net:
        vault = await with_jobs(net, retention_s)
        vault.keepers["c"]._runtime.queues.job_store.copies.close()
        keeper = await vault.keeper("a", Disk())
        await asyncio.sleep(100)
        assert keeper.readiness() == ("group 'g' has yet to be compared with keeper#c",)
        await vault.keepers["c"].leave()
        assert await seconds_until_ready(keeper) < 2


@virtual
async def test_ready_keeper_stays_ready_when_it_falls_behind_or_meets_another():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        keeper = vault.keepers["a"]
        await seconds_until_ready(keeper)
        vault.disks["a"].stall()
        await vault.keeper("c")
        for _ in range(20):
            await vault.confirm(1)
            await asyncio.sleep(1)
            assert keeper.readiness() == ()


@pytest.mark.parametrize("read_s", [(0, 0), (0.6, 0.6), (999, 0), (0, 999), (2, 0)], ids=str)
@virtual
async def test_each_job_is_fetched_once_and_a_slow_disk_delays_nothing(monkeypatch, read_s):
    fetched = []
    add_fetched = JobIndexer.add_fetched

    def count(self, declared, page, **options):
        fetched.extend(page)
        return add_fetched(self, declared, page, **options)

    async with cluster(0) as net:
        vault = Vault(net)
        for name in "ab":
            await vault.keeper(name, SlowDisk())
        rng = random.Random(0)
        for number in range(3):
            web = await vault.open(f"web#{number}", store=None)
            for _ in range(6):  # each is a page of its own
                receipt = await web.broadcast(rng.randbytes(31_000), "orders")
                await receipt.kept_by(KEEPER, group="g", copies=2)
            net.crash(web)
        await asyncio.sleep(10)
        vault.disks["a"].read_s, vault.disks["b"].read_s = read_s
        monkeypatch.setattr(JobIndexer, "add_fetched", count)
        keeper = await vault.keeper("c")
        assert await seconds_until_ready(keeper) < (30 if all(read_s) else 3.5)
        assert kept(keeper).pending == 18
        await asyncio.sleep(10)
        assert 18 <= len(fetched) <= 20


@virtual
async def test_new_volume_is_unready_until_it_reaches_a_member():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.confirm(COUNT)
        await vault.keepers["b"].leave()
        with net.partition("keeper#b"):
            for disk in (Disk(), None):  # a restart changes nothing
                keeper = await vault.keeper("b", disk)
                await asyncio.sleep(STARTUP_UNREADY_S + 10)
                assert "has not reached any member; check its seeds" in keeper.readiness()[0]
        await seconds_until_ready(keeper)
        assert kept(keeper).pending == COUNT


@virtual
async def test_first_or_last_keeper_is_ready_alone():
    async with cluster(0) as net:
        vault = Vault(net)
        assert await seconds_until_ready(await vault.keeper("a")) < 2
        await vault.keeper("b")
        await asyncio.sleep(15)
        net.partition("keeper#b")
        await seconds_until_ready(await vault.keeper("a"))


@virtual
async def test_only_keeper_is_ready_alone_once_it_has_had_jobs():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await (await vault.publish(1)).kept_by(KEEPER, group="g", copies=1)
        await vault.keepers["a"].leave()
        net.partition("keeper#a")
        keeper = await vault.keeper("a")
        await asyncio.sleep(STARTUP_UNREADY_S + 10)
        assert keeper.readiness() == ()


@virtual
async def test_only_keepers_of_the_same_group_and_identity_are_awaited():
    async with cluster(0) as net:
        await net.node("keeper#idle").start()
        stranger = net.node("stranger", store=Disk())
        stranger.keep_for("g", topics="orders", replicas="/node/billing", publishers=KEEPER)
        await stranger.start()
        assert await seconds_until_ready(stranger) < 2, "it is the only one"
        assert await seconds_until_ready(await Vault(net).keeper("a")) < 2
