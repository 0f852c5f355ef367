"""What a publisher's errors and warnings tell its user during an outage."""

import asyncio

import pytest

from plumtree_quic import GiveUp, MemoryStore
from plumtree_quic.queues.notices import Notices
from plumtree_quic.testing import cluster
from tests.rigs.durable import Shop, expiring, logged, number_of, problems, refusal
from tests.rigs.marks import matrix
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

STILL_KEPT = "this node still keeps it"
CONFIG = expiring(30, max_message_size=1 << 20)


@virtual
async def test_timeout_says_that_the_message_is_still_kept():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        unsent = await web.broadcast(b"0", "orders")
        assert STILL_KEPT in await refusal(unsent, timeout=0)
        assert "on topic 'orders'" in await refusal(unsent)
        await shop.add()
        await shop.stop()
        assert STILL_KEPT in await refusal(await shop.publish(1))


@matrix(has_store=[True, False], padding=[0, 200_000], ci=[(True, 200_000), (False, 0)])
@virtual
async def test_accepted_by_without_a_timeout_fails_once_the_message_expires(has_store, padding):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net)
        store = MemoryStore(retention_s=30) if has_store else None
        await shop.open(store=store, config=CONFIG)
        await shop.add(1, node_options={"config": CONFIG})
        handled = await shop.publish(1, padding=padding)
        assert await refusal(handled) == ""
        await shop.stop()
        lost = await shop.publish(1, padding=padding)
        reason = await asyncio.wait_for(refusal(lost, timeout=None), 90)
        assert "it expired on this node" in reason
        assert await refusal(handled) == ""


@virtual
async def test_accepted_by_fails_for_a_message_that_expired_before_the_group_was_known():
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.open(store=None, config=CONFIG)
        receipt = await shop.publish(1)
        assert STILL_KEPT not in await refusal(receipt, timeout=60)
        await shop.add(1)
        assert "expired" in await asyncio.wait_for(refusal(receipt, timeout=None), 10)


@virtual
async def test_accepted_by_waits_for_an_evicted_message_that_a_replica_holds():
    async with cluster(1) as net:
        shop = Shop(net, call_s=100)
        await shop.open(store=None, config=CONFIG)
        await shop.add(1)
        receipt = await shop.publish(1, interval_s=60)
        assert await refusal(receipt) == ""


@pytest.mark.parametrize("durable", [True, False])
@virtual
async def test_first_publication_in_an_outage_warns_according_to_the_kind_of_group(
    durable, caplog, monkeypatch
):
    monkeypatch.setattr(Notices, "add_group", lambda *_: None)  # like the replicas of 0.4.0
    async with cluster(1) as net:
        shop = Shop(net, durable=durable)
        await shop.open(store=None)
        await shop.add()
        await shop.stop()
        await shop.publish(5, interval_s=1)
        (warning,) = logged(caplog, "group.deserted")
        assert ("without durable=False" in warning) is not durable
        assert ("durable group" in warning) is durable
        await shop.add()
        await asyncio.sleep(10)
        assert (shop.missing == []) == durable


@virtual
async def test_forget_group_logs_the_group_and_its_pending_messages(caplog):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.add(1)
        await shop.stop()
        await shop.publish(3)
        web.forget_group("g")
        (line,) = logged(caplog, "group.forgotten")
        assert "group 'g' was retired; giving up 3 pending or failed jobs" in line


@virtual
async def test_health_reasons_say_what_to_do():
    async with cluster(1) as net:
        shop = Shop(net, call_s=100)
        web = await shop.open(store=MemoryStore(retention_s=60))
        await shop.add(1)
        await shop.publish(1, interval_s=25)
        assert problems(web).endswith("check the health of its replicas, or add more")
        await shop.stop()
        await asyncio.sleep(5)
        assert problems(web).endswith(
            "; start a replica, or end the group with `plumtree-quic forget-group g` on a node "
            "with the identity spiffe://test/node/billing"
        )


@pytest.mark.parametrize("had_replicas", [False, True])
@virtual
async def test_outage_warning_counts_the_jobs_and_repeats_only_as_they_multiply(
    had_replicas, caplog
):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        web.keep_for("g", topics="orders", replicas="/node/billing")
        if had_replicas:
            await shop.add(1)
            await shop.stop()
        for count in (3, 4, 94, 5):
            await web.broadcast_many([b"0"] * count, "orders")
            await asyncio.sleep(10)
        first, second = logged(caplog, "group.unserved")
        assert "outbox (3 pending); start " in first
        assert "(101 pending)" in second
        assert "(106 pending)" in problems(web)
        assert "forget" not in first + problems(web)


@virtual
async def test_health_counts_failed_and_pending_jobs_separately():
    async def fail_or_hang(_worker, message):
        if number_of(message) < 6:
            raise GiveUp
        await asyncio.sleep(20)

    async with cluster(1) as net:
        shop = Shop(net)
        shop.before_call = fail_or_hang
        web = await shop.open()
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.add(1)
        await shop.publish(6, interval_s=1)
        await asyncio.sleep(2)
        assert "has failed jobs (6 failed); retry" in problems(web)
        await shop.publish(1, interval_s=3)
        assert "has failed jobs (6 failed, 1 pending); retry" in problems(web)
