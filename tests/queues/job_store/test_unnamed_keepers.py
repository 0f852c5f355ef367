"""Keepers that declare a group with `publishers`, while its workers do not name them."""

import asyncio

import pytest

from plumtree_quic.queues.job_store.intake import NOT_NAMED
from plumtree_quic.testing import cluster
from tests.rigs.copies import DECLARATION, KEEPER, Disk, Vault
from tests.rigs.durable import problems
from tests.rigs.marks import scaled
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
@scaled("names", ci="ab", soak="abc")
@virtual
async def test_jobs_that_finish_before_the_workers_name_the_keepers_do_not_repeat(
    is_restarted, names
):
    async with cluster(0) as net:
        vault = await Vault(net).open_all(names)
        await vault.add(1)
        await vault.confirm(1)  # so that the keepers follow this publisher after a restart
        await asyncio.sleep(3)
        await vault.stop()
        await vault.add(1, keepers=None)
        await asyncio.sleep(3)
        assert NOT_NAMED in await vault.refusal(await vault.publish(20))
        for name in names if is_restarted else ():
            await vault.keeper(name)
        await asyncio.sleep(5)
        assert vault.counts("pending") == [0] * len(names)
        assert vault.counts("refused") == [20] * len(names)
        assert f"refused, because {NOT_NAMED}" in problems(vault.keepers["a"])
        await vault.web.shutdown()
        await asyncio.sleep(400)
        await vault.stop()
        await vault.add(1)
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats, vault.losses) == ([], 0, {})


@virtual
async def test_refused_job_is_not_confirmed_as_if_it_had_finished():
    async with cluster(0) as net:
        vault = await Vault(net, call_s=1_000).open_all()
        await vault.add(1, keepers=None)
        await asyncio.sleep(3)
        receipt = await vault.publish(1)
        await asyncio.sleep(1)
        vault.crash()
        await asyncio.sleep(20)
        assert NOT_NAMED in await vault.refusal(receipt)
        await vault.confirm(1, copies=3)


@scaled("names", ci="ab", soak="abc")
@virtual
async def test_unnamed_keepers_reload_and_copy_confirmed_jobs(names):
    async with cluster(0) as net:
        vault = await Vault(net).open_all(names)
        await vault.confirm(10)
        await vault.web.shutdown()
        await asyncio.sleep(400)
        await vault.add(1, keepers=None)
        await vault.keeper("a")
        for name in names[1:]:
            await vault.keeper(name, Disk())
        await asyncio.sleep(20)
        assert vault.counts("pending") == [10] * len(names)
        vault.kill("a")
        await vault.stop()
        await vault.add(1)
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats) == ([], 0)


@virtual
async def test_group_that_does_not_name_the_keepers_leaves_another_on_its_topic_alone():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        for keeper in vault.keepers.values():
            keeper.keep_for("other", **DECLARATION)
        await vault.add(1, keepers=None)
        await asyncio.sleep(3)
        receipt = await vault.publish(5)
        await receipt.kept_by(KEEPER, group="other", copies=3)
        vault.crash()
        await asyncio.sleep(20)
        assert NOT_NAMED in await vault.refusal(receipt)
