"""Work is reported as lost only if no job store has it, and then it always is."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.errors import NoHandler
from plumtree_quic.messages.builtin_names import INQUIRY_HANDLER
from plumtree_quic.messages.job_stores import MAX_RANGES, Inquiry, Question
from plumtree_quic.queues.protocol.job_store.other_job_stores import CLAIM_TIMEOUT_S
from plumtree_quic.rpc.requests import OutgoingRequest
from plumtree_quic.testing import cluster
from plumtree_quic.wire.job_stores import pack_inquiry, read_claim
from tests.queues.job_store.test_keepers import stop
from tests.rigs.copies import Disk
from tests.rigs.durable import Shop, expiring, kept, stream_of
from tests.rigs.marks import matrix
from tests.rigs.private import filter_frames, policy_text, virtual

COUNT = 5
# How long a publisher without a store keeps its jobs here.
RETENTION_S = 30
# Longer than that, and than the sweeps that follow.
OUTAGE_S = RETENTION_S + 30


@pytest.fixture
def disk():
    return Disk()


def keeper_of(node):
    return node._runtime.queues.job_store


async def begin_outage(
    net, *, web_store=None, archive_store=None, name="archive", topic="orders", **settings
):
    """Return a shop whose publisher knows the group, which has no replica, and its named keeper."""
    shop = Shop(net, topic, keepers="/node/archive")
    archive = shop.node(name, store=archive_store or MemoryStore())
    await archive.start()
    await shop.open(
        store=web_store, config=None if web_store else expiring(RETENTION_S, **settings)
    )
    await shop.add(1)
    await shop.publish(1, interval_s=2)
    await shop.stop()
    return shop, archive


async def recover(shop):
    await shop.add(1)
    await asyncio.sleep(20)
    return shop.missing, shop.repeats, +shop.losses


@pytest.mark.slow
@pytest.mark.parametrize("first_to_expire", ["web", "archive"])
@virtual
async def test_message_that_expires_at_one_keeper_is_not_lost(first_to_expire):
    async with cluster(0) as net:
        stores = {"web_store": MemoryStore(), "archive_store": MemoryStore(retention_s=20)}
        shop, archive = await begin_outage(net, **stores if first_to_expire == "archive" else {})
        await shop.publish(COUNT, interval_s=3)
        await asyncio.sleep(OUTAGE_S)
        assert await recover(shop) == ([], 0, {})
        assert kept(shop.web).pending == kept(archive).pending == 0


@pytest.mark.slow
@pytest.mark.parametrize("first_to_stop", ["web", "archive"])
@virtual
async def test_keeper_that_stops_leaves_its_messages_to_another(first_to_stop):
    async with cluster(0) as net:
        shop, archive = await begin_outage(net)
        await shop.publish(COUNT, interval_s=0)
        if first_to_stop == "archive":
            await asyncio.sleep(1)
        await stop(shop.web if first_to_stop == "web" else archive)
        assert await recover(shop) == ([], 0, {})


@pytest.mark.slow
@virtual
async def test_claim_can_span_several_calls():
    async with cluster(0) as net:
        shop, _ = await begin_outage(net)
        for _ in range(MAX_RANGES + 50):
            await shop.publish(1, interval_s=0)
            await shop.web.broadcast(b"", "other")
        await stop(shop.web)
        assert await recover(shop) == ([], 0, {})


@pytest.mark.slow
@virtual
async def test_claim_outlasts_a_restart_of_its_keeper(disk):
    async with cluster(0) as net:
        shop, archive = await begin_outage(net, archive_store=disk)
        await shop.publish(COUNT)
        await asyncio.sleep(OUTAGE_S)
        await stop(archive)
        await asyncio.sleep(CLAIM_TIMEOUT_S / 2)
        await shop.node("archive", store=disk).start()
        await asyncio.sleep(2 * CLAIM_TIMEOUT_S)
        assert await recover(shop) == ([], 0, {})


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["crashes", "stops", "evicts it"])
@virtual
async def test_loss_is_reported_once_the_other_keeper_loses_the_message_too(fate):
    async with cluster(0) as net:
        retention_s = OUTAGE_S + 10 if fate == "evicts it" else 3_600
        shop, archive = await begin_outage(net, archive_store=MemoryStore(retention_s=retention_s))
        await shop.publish(COUNT)
        await asyncio.sleep(OUTAGE_S)
        assert not +shop.losses
        if fate == "crashes":
            net.crash(archive)
        elif fate == "stops":
            await stop(archive)
        await asyncio.sleep(CLAIM_TIMEOUT_S + 25)
        assert shop.web.stats()["kept_expired"] == COUNT


@virtual
async def test_keepers_that_stop_together_do_not_rely_on_each_other():
    async with cluster(0) as net:
        shop, archive = await begin_outage(net)
        await shop.publish(COUNT, interval_s=0.2)
        await asyncio.gather(stop(shop.web), stop(archive))
        assert shop.losses["kept_abandoned"] >= COUNT


@pytest.mark.slow
@pytest.mark.parametrize("why", ["never got them", "is not named", "may not relay", "is older"])
@pytest.mark.parametrize("reason", ["kept_expired", "kept_abandoned"])
@virtual
async def test_loss_is_reported_if_the_other_keeper_cannot_help(why, reason, tmp_path):
    rule = '[[deny]]\nidentities = ["/node/archive"]\nmay = ["relay"]\n'
    (policy := tmp_path / "policy.toml").write_text(policy_text([], rule * ("relay" in why)))
    async with cluster(0, policy=policy) as net:
        shop, archive = await begin_outage(net, name="backup" if "named" in why else "archive")
        if why == "never got them":
            filter_frames(archive, lambda _, frame: not hasattr(frame, "bundle"))
        elif why == "is older":
            archive._runtime.rpc.handlers._builtins.unadvertised.clear()
        await shop.publish(COUNT)
        await (asyncio.sleep(OUTAGE_S) if reason == "kept_expired" else stop(shop.web))
        assert shop.losses[reason] == COUNT


@pytest.mark.slow
@virtual
async def test_keeper_answers_only_the_publisher_and_only_about_the_same_group():
    async with cluster(1) as net:
        shop, archive = await begin_outage(net)
        await shop.publish(COUNT, interval_s=0.2)
        ledger = keeper_of(archive).directory.groups[0].ledger

        async def held(caller, identity=ledger.identity, target=archive):
            questions = (Question(stream_of(shop.web), 1, 100),)
            inquiry = Inquiry(ledger.handler, identity, ("/**",), questions)
            request = OutgoingRequest(INQUIRY_HANDLER, pack_inquiry(inquiry), b"", 5.0)
            reply = await caller._runtime.rpc.requests.request(target.id, request)
            return [each.held for each in read_claim(reply)]

        assert await held(shop.web) == [((2, COUNT + 1),)]
        assert await held(net[0]) == []
        assert await held(shop.web, identity=net[0].id.identity) == []
        with pytest.raises(NoHandler):
            await held(shop.web, target=net[0])


@pytest.mark.slow
@matrix(keeper=["web", "archive"], replica_count=[1, 3], ci=[("web", 3), ("archive", 1)])
@virtual
async def test_last_replicas_report_nothing_that_a_restarted_keeper_has(
    keeper, replica_count, disk
):
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000, keepers="/node/archive")
        if keeper == "archive":
            await (node := shop.node("archive", store=disk)).start()
        web = await shop.open(store=disk if keeper == "web" else None)
        await shop.add(replica_count)
        await shop.publish(20, interval_s=0.1)
        await stop(web)
        if keeper == "archive":
            await stop(node)
        await shop.node(keeper, store=disk).start()
        await shop.stop()
        shop.call_s = 0.0
        assert await recover(shop) == ([], 0, {})


@pytest.mark.slow
@pytest.mark.parametrize("may_read", [False, True])
@virtual
async def test_keeper_claims_private_jobs_only_with_their_key(may_read, tmp_path):
    readers = ["web", "billing", *(["archive"] if may_read else [])]
    (policy := tmp_path / "policy.toml").write_text(policy_text(readers))
    async with cluster(0, policy=policy) as net:
        shop, _ = await begin_outage(net, topic="pay.eu")
        await shop.publish(COUNT, interval_s=0.3)
        await stop(shop.web)
        assert +shop.losses == ({} if may_read else {"kept_abandoned": COUNT})


@pytest.mark.slow
@virtual
async def test_keeper_does_not_claim_a_job_that_lacks_a_chunk():
    async with cluster(0, config=PlumtreeConfig.lan(max_message_size=1 << 20)) as net:
        shop, archive = await begin_outage(net, max_message_size=1 << 20)
        filter_frames(
            archive, lambda _, frame: not hasattr(frame, "bundle") or frame.bundle.chunk_index != 1
        )
        await shop.publish(1, interval_s=1, padding=300_000)
        await stop(shop.web)
        assert +shop.losses == {"kept_abandoned": 1}
