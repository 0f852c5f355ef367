"""Canceling jobs on a keeper that has not seen them."""

import asyncio

import attrs
import pytest

from plumtree_quic import NodeClosed, NotCovered
from plumtree_quic.ids import unique_text
from plumtree_quic.testing import cluster
from tests.rigs.copies import Disk, Vault, record_of
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


def later(job_id, count=1):
    """Return the ID that a publisher will give to a later message."""
    return attrs.evolve(job_id, seq=job_id.seq + count)


async def start_canceling(keeper, ids):
    call = asyncio.create_task(keeper.cancel_pending("g", ids))
    await asyncio.sleep(3)
    assert not call.done()
    return call


@pytest.mark.parametrize("form", [lambda each: each, str], ids=["MessageId", "text"])
@virtual
async def test_jobs_that_only_the_other_keepers_have_are_canceled(form):
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        far = vault.keepers["c"]
        net.delay(0.1, far)
        for _ in range(3):
            receipt = await vault.confirm(1)
            assert await far.cancel_pending("g", [form(receipt.id)]) == 1
        await vault.add(1)
        await asyncio.sleep(20)
        assert (vault.calls, +vault.losses) == ([], {})


@virtual
async def test_known_jobs_are_canceled_first_and_the_error_names_the_rest():
    async with cluster(0) as net:
        vault = await Vault(net, key=None, order="unordered", concurrency=1).open_all()
        await vault.add(1)
        finished = (await vault.confirm(1)).id
        await asyncio.sleep(3)
        gate = asyncio.Event()
        vault.before_call = lambda *_: gate.wait()
        waiting = (await vault.confirm(2, copies=3)).id
        arriving = later(waiting)
        unseen = [str(later(waiting, 9)), "gone/1767225600000/1"]
        call = await start_canceling(vault.keepers["a"], [*unseen, finished, waiting, arriving])
        assert vault.counts("canceled") == [1, 0, 0]
        await vault.confirm(2)
        await asyncio.sleep(1)
        gate.set()
        with pytest.raises(NotCovered, match="2 by this call") as raised:
            await call
        assert f"cannot cancel {' '.join(unseen)}:" in str(raised.value)
        assert (raised.value.missing, vault.calls) == ((), [0, 1, 4])


@virtual
async def test_job_that_arrives_is_canceled_while_a_keeper_cannot_be_told():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        known = (await vault.confirm(1, copies=3)).id
        await asyncio.sleep(10)
        vault.kill("c")
        call = await start_canceling(vault.keepers["a"], [known, later(known), later(known, 2)])
        await vault.confirm(1)
        with pytest.raises(
            NotCovered, match=rf"cancel {later(known, 2)}:.*2 by this call.*keeper#c"
        ):
            await call
        assert vault.counts("pending") == [0, 0]


@virtual
async def test_error_names_a_limited_number_of_ids():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        ids = [f"gone/1/{seq}" for seq in range(1, 3_001)]
        with pytest.raises(NotCovered, match="gone/1/100 and 2,900 more:"):
            await vault.keepers["a"].cancel_pending("g", ids + ids)


@virtual
async def test_shutdown_ends_the_wait_and_keeps_what_was_canceled():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        known = (await vault.confirm(1, copies=1)).id
        call = await start_canceling(vault.keepers["a"], [known, later(known)])
        restarted = await vault.keeper("a")
        with pytest.raises(NodeClosed):
            await call
        assert await restarted.pending("g") == []


@pytest.mark.parametrize("has_disk", [True, False], ids=["restarted", "replaced"])
@virtual
async def test_finished_jobs_of_a_forgotten_publisher_are_skipped(has_disk):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab", retention_s=5)
        await vault.add(1)
        finished = (await vault.confirm(3)).id
        await vault.web.leave()
        await vault.web.shutdown()
        await asyncio.sleep(30)
        await vault.stop()
        vault.kill(*"ab")
        await vault.keeper("b")
        keeper = await vault.keeper("a", None if has_disk else Disk())
        await asyncio.sleep(10)
        (stream,) = record_of(keeper).seen
        reader = keeper._job_store("g").indexer.reader
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(reader), "origin_of", lambda *_: None)
            assert await keeper.cancel_pending("g", [finished, str(finished)]) == 0
            stranger = unique_text(finished).replace("/web", "/other")
            with pytest.raises(NotCovered, match=r"/other#1/.* web#1/"):
                await keeper.cancel_pending("g", [stranger, f"web#1/{stream[1]}/4"])


@virtual
async def test_messages_on_other_topics_are_skipped():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.add(1)
        unlisted = await vault.open("other", store=None)
        ids = [(await each.broadcast(b"", "news")).id for each in (unlisted, vault.keepers["a"])]
        ids.append((await (await vault.open("web#2", store=None)).broadcast(b"", "news")).id)
        assert await vault.keepers["a"].cancel_pending("g", ids) == 0


@pytest.mark.parametrize(("publisher", "topic"), [("other", "orders"), ("web#2", "refunds")])
@virtual
async def test_extra_copy_is_reported_because_it_cannot_be_canceled(publisher, topic):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.add(1, topic=["orders", "refunds"])
        await vault.stop()
        await vault.open(publisher, store=None)
        receipt = await vault.publish(1, topic=topic, interval_s=3)
        with pytest.raises(NotCovered, match=str(receipt.id)):
            await vault.keepers["a"].cancel_pending("g", [receipt.id])
