"""`kept_by` with reused message IDs, jobs that predate the keepers, and large bursts."""

import asyncio
import random
import time

import pytest

from plumtree_quic import IdentityConflict, NodeClosed, PlumtreeConfig
from plumtree_quic.messages.copies import Verdict
from plumtree_quic.queues.job_store.copies import Copies
from plumtree_quic.queues.publisher import confirmations
from plumtree_quic.queues.publisher.confirmations import GONE, GONE_S, Confirmations
from plumtree_quic.testing import cluster
from plumtree_quic.wire import copies
from tests.rigs.copies import KEEPER, Vault, record_of
from tests.rigs.durable import logged, stream_of
from tests.rigs.marks import matrix
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

SHORT_CACHE = PlumtreeConfig.lan(message_cache_ttl=10)


def spy(monkeypatch, owner, name):
    """Return a list that gets the arguments of each call of a method."""
    calls, method = [], getattr(owner, name)

    def record(self, *arguments):
        calls.append(arguments)
        return method(self, *arguments)

    monkeypatch.setattr(owner, name, record)
    return calls


# --- reused IDs -----------------------------------------------------------------------------------


@pytest.mark.parametrize("informed", ["abc", "c"])
@virtual
async def test_publisher_stops_if_a_keeper_has_ids_that_it_has_not_sent(informed, caplog):
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.confirm(3)
        for name in informed:  # as if the original of a snapshot had finished ten more jobs
            record_of(vault.keepers[name]).close(stream_of(vault.web), [(4, 13)])
        receipt = await vault.publish(1, interval_s=0)
        waits = [receipt.kept_by(KEEPER, group="g", copies=3) for _ in range(2)]
        errors = await asyncio.gather(*waits, return_exceptions=True)
        assert [type(each) for each in errors] == [IdentityConflict] * 2
        assert any(f"the keeper {vault.keepers[name].id} " in str(errors[0]) for name in informed)
        assert logged(caplog, "identity.conflict").count(str(errors[0])) == 1
        with pytest.raises(IdentityConflict):
            await vault.publish(1)


@virtual
async def test_ids_of_an_earlier_process_do_not_stop_a_restarted_publisher():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.confirm(20)
        await vault.web.shutdown()
        await vault.open("web#1", store=None)
        receipt = await vault.confirm(1, copies=3)
        assert receipt.id.seq == 1


def test_verdict_survives_a_round_trip():
    verdict = Verdict(((1, 2),), ((4, 4),), "reason", highest=9, lacking=((6, 7),))
    assert copies.read_verdict(copies.pack_verdict(verdict)) == verdict


# --- jobs from before the keepers -----------------------------------------------------------------


async def open_without_keepers(net, **options):
    vault = Vault(net, **options)
    await vault.open("web#1", store=None)
    await net.node("seed").start()
    await asyncio.sleep(3)
    return vault


async def start_keepers(vault, names="abc"):
    await asyncio.sleep(2)
    for name in names:
        await vault.keeper(name, topics=vault.topic)
    await asyncio.sleep(3)


@matrix(
    topic=["orders", "pay.orders"], size=[0, 200_000], ci=[("orders", 0), ("pay.orders", 200_000)]
)
@virtual
async def test_keepers_fetch_only_the_earlier_job_that_they_are_asked_about(topic, size, tmp_path):
    (policy := tmp_path / "policy.toml").write_text(policy_text(["billing", "keeper"]))
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with cluster(0, config=config, policy=policy) as net:
        vault = await open_without_keepers(net, topic=topic)
        await vault.publish(5)
        receipt = await vault.web.broadcast(b"5 " + random.Random(0).randbytes(size), topic)
        vault.sent += 1
        await asyncio.sleep(1)
        await vault.publish(5)
        await start_keepers(vault)
        await receipt.kept_by(KEEPER, group="g", copies=3)
        await asyncio.sleep(10)
        assert vault.counts("pending") == [1, 1, 1]
        net.crash(vault.web)
        await asyncio.sleep(400)  # so that no cache or store retains the others
        await vault.add(1)
        await asyncio.sleep(10)
        assert (vault.calls, vault.losses) == ([5], {})


@virtual
async def test_keeper_fetches_a_bundle_for_one_of_its_jobs_from_its_only_peer():
    async with cluster(0) as net:
        vault = Vault(net)
        await vault.open("web#1", store=None)
        await asyncio.sleep(20)
        receipts = await asyncio.gather(*(vault.web.broadcast(b"1", "orders") for _ in range(5)))
        await start_keepers(vault, "a")
        await receipts[3].kept_by(KEEPER, group="g", copies=1)
        assert vault.counts("pending")[0] > 1


@virtual
async def test_expired_job_that_all_keepers_lack_fails_early_with_that_reason():
    async with cluster(0, config=SHORT_CACHE) as net:
        vault = await open_without_keepers(net)
        receipt = await vault.publish(1)
        await asyncio.sleep(30)
        await start_keepers(vault)
        started_at = time.monotonic()
        text = await vault.refusal(receipt, timeout=300)
        assert text.count(GONE) == 3
        assert GONE_S <= time.monotonic() - started_at < 2 * GONE_S
        assert GONE in await vault.refusal(receipt, timeout=1)
        await asyncio.sleep(90)
        assert vault.losses == {}
        assert [each.health().reasons for each in vault.keepers.values()] == [()] * 3


@virtual
async def test_keepers_ordered_reader_does_not_wait_for_an_expired_job_that_was_asked_about():
    async with cluster(0, config=SHORT_CACHE) as net:
        vault = await open_without_keepers(net)
        receipts = [await vault.publish(1) for _ in range(5)]
        await asyncio.sleep(30)
        await start_keepers(vault, "a")
        assert GONE in await vault.refusal(receipts[2], copies=1)
        orders = vault.keepers["a"].subscribe("orders", order="fifo")
        await vault.publish(1)
        async with asyncio.timeout(6):
            assert (await anext(orders)).payload == b"5"


@virtual
async def test_expired_job_is_awaited_while_too_few_keepers_are_live():
    async with cluster(0, config=SHORT_CACHE) as net:
        vault = await open_without_keepers(net)
        await vault.keeper("a")
        receipt = await vault.confirm(1, copies=1)
        vault.kill("a")
        await asyncio.sleep(30)
        await vault.keeper("b")
        waiting = asyncio.create_task(vault.refusal(receipt, timeout=300))
        await asyncio.sleep(60)
        await vault.keeper("a")
        assert await waiting == ""


@virtual
async def test_retained_job_is_awaited_although_all_keepers_lack_it(monkeypatch):
    async with cluster(0, config=PlumtreeConfig.lan(message_cache_ttl=120)) as net:
        vault = await open_without_keepers(net)
        receipt = await vault.publish(1)
        await start_keepers(vault)
        with monkeypatch.context() as patch:
            patch.setattr("plumtree_quic.driver.streams.Streams.fetch_earlier", lambda *_: None)
            assert "keeper#a: it has not received the job;" in await vault.refusal(receipt)
            waiting = asyncio.create_task(vault.refusal(receipt, timeout=300))
            await asyncio.sleep(3 * GONE_S)
        assert await waiting == ""


# --- bursts ---------------------------------------------------------------------------------------


@virtual
async def test_burst_of_waits_shares_few_calls_and_does_not_poll(monkeypatch):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        count = 5_000
        receipts = await asyncio.gather(*(vault.web.broadcast(b"", "orders") for _ in range(count)))
        await asyncio.sleep(1)
        calls = spy(monkeypatch, Copies, "_on_confirm")
        await asyncio.gather(*(each.kept_by(KEEPER, group="g") for each in receipts))
        assert len(calls) <= 8
        checks = spy(monkeypatch, Confirmations, "_instances")
        refusals = (vault.refusal(each, copies=3, timeout=30) for each in receipts[:100])
        assert all(await asyncio.gather(*refusals))
        assert len(checks) <= 4 * 100


@virtual
async def test_waits_that_stay_undecided_do_not_starve_later_ones(monkeypatch):
    monkeypatch.setattr(confirmations, "MAX_WAITS", 5)
    async with cluster(0, config=SHORT_CACHE) as net:
        vault = await open_without_keepers(net)
        expired = [await vault.publish(1) for _ in range(12)]
        await asyncio.sleep(30)
        await start_keepers(vault)
        waiting = asyncio.gather(*(vault.refusal(each, timeout=8) for each in expired))
        await asyncio.sleep(1)
        assert await vault.refusal() == ""
        assert all(await waiting)


@virtual
async def test_wait_without_keepers_ends_when_its_node_stops():
    async with cluster(0) as net:
        vault = await open_without_keepers(net)
        waiting = asyncio.create_task(vault.refusal(timeout=float("inf")))
        await asyncio.sleep(5)
        await vault.web.shutdown()
        with pytest.raises(NodeClosed):
            await waiting
