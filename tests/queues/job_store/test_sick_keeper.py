"""A keeper whose disk hangs or is full, beside keepers that can confirm."""

import asyncio
import random
import time

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.driver.private.key_client import KeyClient
from plumtree_quic.queues.job_store.intake import MAX_WAIT_S
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.durable import logged
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


class CountingDisk(Disk):
    """Counts the writes of records and ledgers."""

    save_count = 0

    def put_outbox_value(self, name, value):
        self.save_count += name.startswith("declared")
        return super().put_outbox_value(name, value)

    def put_ledger(self, name, data):
        self.save_count += 1
        return super().put_ledger(name, data)


async def slowest_of(vault, count, copies=2):
    """Confirm ten jobs of 8 kB a second, and return the longest virtual time that one takes."""
    rng = random.Random(0)

    async def confirm(index):
        await asyncio.sleep(index / 10)
        started_at = time.monotonic()
        payload = b"%d " % vault.sent + rng.randbytes(8_000)
        vault.sent += 1
        receipt = await vault.web.broadcast(payload, "orders", timeout=100)
        await receipt.kept_by(KEEPER, group="g", copies=copies)
        return time.monotonic() - started_at

    return max(await asyncio.gather(*map(confirm, range(count))))


@virtual
async def test_publisher_leaves_a_hung_keeper_behind_which_catches_up_later(caplog):
    async with cluster(0, config=PlumtreeConfig()) as net:
        vault = await Vault(net).open_all()
        await slowest_of(vault, 30)
        vault.disks["c"].stall()
        assert await slowest_of(vault, 200) < 5
        (line,) = logged(caplog, "member.left_behind")
        assert "keeper#c" in line
        assert "keeper#c: the job has not reached its disk" in await vault.refusal(copies=3)
        await asyncio.sleep(MAX_WAIT_S + 10)
        assert vault.counts("pending") == [231, 231, 30]
        vault.disks["c"].resume()
        await asyncio.sleep(60)
        assert vault.counts("pending") == [231] * 3
        assert (vault.counts("refused"), vault.losses) == ([0] * 3, {})


@virtual
async def test_light_traffic_shows_that_a_keeper_has_recovered(monkeypatch):
    async with cluster(0, config=PlumtreeConfig()) as net:
        vault = await Vault(net).open_all()
        await slowest_of(vault, 30)
        vault.disks["c"].stall()
        await slowest_of(vault, 100)
        await asyncio.sleep(5)
        missed = vault.sent
        may_confirm = KeyClient.may_confirm

        def lacks_missed(client, origin, epoch, first, *arguments):
            return first > missed and may_confirm(client, origin, epoch, first, *arguments)

        monkeypatch.setattr(KeyClient, "may_confirm", lacks_missed)  # as if those had expired
        vault.disks["c"].resume()
        assert "no longer waits" in " ".join(vault.web.health().reasons)
        await vault.publish(12, interval_s=5)
        assert "no longer waits" not in " ".join(vault.web.health().reasons)


@pytest.mark.parametrize(("names", "hung"), [("ab", "b"), ("abc", "bc")])
@virtual
async def test_publisher_waits_for_hung_keepers_unless_most_answer(names, hung, caplog):
    async with cluster(0, config=PlumtreeConfig()) as net:
        vault = await Vault(net).open_all(names)
        await slowest_of(vault, 30)
        for name in hung:
            vault.disks[name].stall()
        publishing = asyncio.create_task(slowest_of(vault, 200, copies=1))
        await asyncio.sleep(22)
        assert logged(caplog, "member.left_behind") == []
        for name in hung:
            vault.disks[name].resume()
        assert await publishing > 8


@virtual
async def test_hung_keeper_queues_only_one_save_however_many_publishers_ask():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.keeper("c", disk := CountingDisk())
        await vault.add(1)
        await vault.confirm(3, copies=3)
        await asyncio.sleep(10)
        disk.stall()
        disk.save_count = 0
        for number in range(2, 6):
            await vault.open(f"web#{number}", store=None)
            receipt = await vault.confirm(2)
            await asyncio.sleep(8)  # the hung keeper learns from the others that it is closed
            assert "keeper#c" in await vault.refusal(receipt, copies=3, timeout=1)
        assert disk.save_count <= 2  # the record and one ledger
        disk.resume()
        await receipt.kept_by(KEEPER, group="g", copies=3)


@virtual
async def test_keeper_copies_the_jobs_that_its_full_disk_has_refused_once_it_has_room():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        vault.disks["c"].failing = "the disk is full"
        await vault.confirm(10)
        await asyncio.sleep(30)
        assert vault.counts("pending") == [10, 10, 0]
        vault.disks["c"].failing = ""
        await asyncio.sleep(10)
        assert vault.counts("pending") == [10] * 3
