"""Keepers and publishers with jobs that sleep: delayed ones, and retries of `retry_for`."""

import asyncio
import logging
import time
from collections import Counter

import pytest

from plumtree_quic import MemoryStore, NotCovered, PlumtreeConfig, StorageConfig
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.queues.protocol.job_store import ledger
from plumtree_quic.queues.protocol.replica import answers
from plumtree_quic.queues.replica.offers import Offers
from plumtree_quic.security import cert_cache
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.sim.keys import SimCertificateCache
from plumtree_quic.testing import cluster
from plumtree_quic.wire.job_stores import read_offer
from tests.queues.job_store.test_declared import skip_time
from tests.rigs import inside
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.durable import Shop, expiring, kept, logged, number_of, problems
from tests.rigs.marks import matrix, scaled
from tests.rigs.private import drop_keys, policy_text, virtual

DAY_S = 86_400
UNKEYED = {"key": None, "order": None}
LARGE = 200_000
LARGE_CONFIG = PlumtreeConfig.lan(max_message_size=2 * LARGE)


async def delay(shop, seconds, count=1, *, padding=0):
    """Publish the next numbers with a delay, and return the last receipt."""
    headers = {DUE_HEADER: str(int(1000 * (time.time() + seconds)))}
    for _ in range(count):
        payload = b"%d" % shop.sent + b" " * padding
        shop.sent += 1
        receipt = await shop.web.broadcast(payload, shop.topic, headers=headers)
    return receipt


async def interleave(shop, seconds, count):
    """Publish delayed jobs with even numbers, and ordinary ones between them."""
    for _ in range(count):
        await delay(shop, seconds)
        await shop.publish(1, interval_s=0)


def state(node):
    stats = kept(node)
    return stats.pending, stats.scheduled, problems(node)


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.fixture
def offers(monkeypatch):
    """The offers that replicas have received."""
    received = []
    on_offer = Offers.on_offer

    def record(self, keeper, payload):
        received.append(read_offer(payload))
        return on_offer(self, keeper, payload)

    monkeypatch.setattr(Offers, "on_offer", record)
    return received


# --- alarms ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("had_worker", [False, True])
@virtual
async def test_queue_without_workers_raises_the_alarm_only_once_a_job_is_due(had_worker, caplog):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        if had_worker:
            await vault.add(1)
        await delay(vault, 100)
        await delay(vault, 1_000, 2)
        await asyncio.sleep(5)
        await vault.stop()
        await vault.keeper("a")
        await asyncio.sleep(85)
        assert [state(each) for each in vault.keepers.values()] == [(0, 3, "")] * 2
        assert (problems(vault.web), logged(caplog, "group.unserved")) == ("", [])
        assert vault.counts("oldest_s") == [0, 0]
        assert all(0 < each <= 10 for each in vault.counts("next_due_s"))
        await asyncio.sleep(20)
        for keeper in vault.keepers.values():
            assert state(keeper)[:2] == (1, 2)
            assert "has no replica" in problems(keeper)
            assert 10 <= kept(keeper).oldest_s < 20
        await vault.add(1)
        await net.converged()
        await asyncio.sleep(2)
        assert (vault.calls, state(vault.keepers["a"])) == ([0], (0, 2, ""))


@virtual
async def test_ordinary_job_raises_the_alarm_beside_older_sleeping_ones():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await delay(vault, 1_000, 5)
        await asyncio.sleep(60)
        await vault.publish(1, interval_s=10)
        assert "has no replica" in problems(keeper := vault.keepers["a"])
        assert (*state(keeper)[:2], round(kept(keeper).oldest_s)) == (1, 5, 10)


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, LARGE])
@virtual
async def test_times_of_private_jobs_are_read_even_if_the_key_is_late(padding, tmp_path):
    (policy := tmp_path / "policy.toml").write_text(policy_text(["billing", "keeper"]))
    async with cluster(0, config=LARGE_CONFIG, policy=policy) as net:
        vault = Vault(net, topic="pay.new")
        keeper = await vault.keeper("a", topics="pay.new")
        await vault.open("web#1", store=None)
        await vault.add(1)
        undo = drop_keys(keeper)
        await delay(vault, 60, padding=padding)
        await asyncio.sleep(3)
        undo()
        await asyncio.sleep(15)
        assert [state(keeper), state(vault.web)] == [(0, 1, ""), (0, 0, "")]
        await vault.stop()
        keeper = await vault.keeper("a", topics="pay.new")
        await asyncio.sleep(10)
        assert state(keeper) == (0, 1, "")


@pytest.mark.slow
@virtual
async def test_retries_sleep_at_keepers_until_their_workers_are_replaced(monkeypatch):
    monkeypatch.setattr(answers, "MAX_RETRIES", 3)

    async def fail(_worker, _message):
        raise OSError("down")

    async with cluster(0) as net:
        vault = await Vault(net, retry_for=DAY_S, **UNKEYED).open_all("a")
        keeper = vault.keepers["a"]
        vault.before_call = fail
        await vault.add(1)
        await vault.publish(7, interval_s=0)
        await asyncio.sleep(60)
        await vault.add(1)
        for _ in range(20):
            await asyncio.sleep(1)
            assert kept(keeper).oldest_s < 1
        while kept(keeper).pending:
            await asyncio.sleep(0.5)
        assert (*state(keeper), kept(keeper).oldest_s) == (0, 7, "", 0)
        assert all(job.due_at > time.time() for job in await keeper.pending("g"))
        await vault.stop()
        vault.before_call = None
        await vault.add(1)
        await asyncio.sleep(5)
        assert (vault.missing, vault.repeats, state(keeper)) == ([], 0, (0, 0, ""))


# --- waiting and polling --------------------------------------------------------------------------


@matrix(store=[None, Disk], durable=[None, True], ci=[(None, None), (Disk, True)])
@virtual
async def test_sleeping_jobs_delay_neither_convergence_nor_a_publishers_shutdown(
    store, durable, caplog
):
    async with cluster(0) as net:
        shop = Shop(net, durable=durable)
        web = await shop.open(store=store and store())
        await shop.add(1)
        await interleave(shop, 60, 5)
        started_at = time.monotonic()
        await net.converged()
        await web.leave()
        await web.shutdown()
        assert time.monotonic() - started_at < 3
        await asyncio.sleep(60)
        assert (shop.missing, +shop.losses, warnings(caplog)) == ([], {}, [])


@virtual
async def test_publisher_without_workers_warns_only_if_its_sleeping_jobs_end_with_it(caplog):
    async with cluster(0) as net:
        shop = Shop(net)
        await shop.add(1)
        nodes = [await shop.open("disk", store=Disk()), await shop.open("memory", store=None)]
        await asyncio.sleep(3)
        await shop.stop()
        for shop.web in nodes:
            await delay(shop, 600)
        await asyncio.sleep(20)
        await nodes[0].leave()
        await nodes[0].shutdown()
        assert warnings(caplog) == []
        with pytest.raises(NotCovered, match="1 of group 'g'"):
            await nodes[1].__aexit__(None, None, None)


@pytest.mark.slow
@virtual
async def test_keeper_polls_slowly_but_follows_new_due_and_canceled_jobs_at_once(offers):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        keeper = vault.keepers["a"]
        (worker,) = await vault.add(1)
        await interleave(vault, 1_000, 500)
        await vault.web.shutdown()
        await vault.open("web#2", store=None)
        due_at = time.time() + 101.1
        await delay(vault, 101.1)
        await vault.web.shutdown()
        await vault.open("web#3", store=None)
        await asyncio.sleep(30)
        offers.clear()
        await asyncio.sleep(60)
        assert len(offers) < 40
        assert sum(bool(each.questions) for each in offers) < 10
        await asyncio.sleep(due_at + 0.4 - time.time())
        assert (vault.calls[-1], state(keeper)) == (1_000, (0, 500, ""))
        await vault.publish(1, interval_s=0.7)
        assert (vault.calls[-1], state(keeper)) == (1_001, (0, 500, ""))
        started_at = time.monotonic()
        assert await keeper.cancel_pending("g") == 500
        assert time.monotonic() - started_at < 0.5
        assert (inside.group_stats(worker.node)[0].scheduled, state(keeper)) == (0, (0, 0, ""))


@pytest.mark.slow
@virtual
async def test_canceled_job_never_runs_and_leaves_its_publisher():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.add(2)
        due_at = time.time() + 30
        await delay(vault, 30, 3)
        await asyncio.sleep(2)
        jobs = await vault.keepers["a"].pending("g")
        assert [job.due_at for job in jobs] == pytest.approx([due_at] * 3, abs=0.01)
        assert await vault.keepers["a"].cancel_pending("g", [jobs[1].id]) == 1
        await asyncio.sleep(5)
        assert (vault.counts("scheduled"), kept(vault.web).scheduled) == ([2, 2], 2)
        await asyncio.sleep(30)
        assert (vault.missing, +vault.losses) == ([1], {})


@pytest.mark.slow
@virtual
async def test_publisher_hears_that_too_many_jobs_sleep_and_forgets_it():
    async with cluster(0, config=PlumtreeConfig.lan(group_max_messages=800)) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.add(1)
        refusals = []
        for count, seconds in [(99, 2), (1, 30), (0, 60)]:
            if count:
                await delay(shop, 60, count)
            await asyncio.sleep(seconds)
            (group,) = web._runtime.queues.job_store.directory.groups
            refusals.append(group.refuses_delays(time.monotonic()))
        assert refusals == [False, True, False]


# --- survival -------------------------------------------------------------------------------------


@pytest.mark.slow
@scaled("count", ci=25, soak=100)  # more ranges than an answer holds
@virtual
async def test_delayed_jobs_among_ordinary_ones_survive_every_restart(monkeypatch, count):
    monkeypatch.setattr(answers, "MAX_RANGES", 10)
    async with cluster(0) as net:
        vault = await Vault(net, concurrency=20).open_all("ab")
        (old,) = await vault.add(1)
        await interleave(vault, 3_600, count)
        await vault.add(1)
        await vault.stop(old)
        for outage_s in (1_800, 1_700):
            await asyncio.sleep(10)
            await vault.stop()
            await vault.web.shutdown()
            vault.kill("a", "b")
            skip_time(outage_s)
            await vault.keeper("a")
            await vault.keeper("b")
            await vault.add(1)
            await vault.open("web#1", store=None)
            await vault.publish(1, interval_s=2)
            assert vault.missing == list(range(0, 2 * count, 2))
            assert [state(each) for each in vault.keepers.values()] == [(0, count, "")] * 2
        await asyncio.sleep(100)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
        assert vault.counts("pending") == vault.counts("scheduled") == [0, 0]


@pytest.mark.slow
@virtual
async def test_publisher_leaves_confirmed_sleeping_jobs_to_the_keepers(monkeypatch):
    monkeypatch.setattr(ledger, "MAX_RANGES", 5)
    async with cluster(0) as net:
        vault, disk = Vault(net), Disk(retention_s=5)
        await vault.keeper("a")
        await vault.add(1)
        await vault.open("web#1", store=disk)
        await asyncio.sleep(3)
        for _ in range(10):
            await (await delay(vault, 100)).kept_by(KEEPER, group="g", copies=1)
            await vault.confirm(1, copies=1)
        await asyncio.sleep(30)
        assert state(vault.web) == (0, 0, "")
        await vault.web.shutdown()
        await vault.open("web#1", store=disk)
        await asyncio.sleep(20)
        assert (kept(vault.web).pending, problems(vault.web), +vault.losses) == (0, "", {})
        await asyncio.sleep(55)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})


@pytest.mark.slow
@pytest.mark.parametrize("store", [None, Disk])
@virtual
async def test_retention_counts_from_the_due_time(store):
    async with cluster(0, config=expiring(30, max_message_size=2 * LARGE)) as net:
        shop = Shop(net)
        web = await shop.open(store=store and store(retention_s=10))
        await shop.add(1)
        await shop.stop()
        await delay(shop, 100, padding=LARGE)
        await asyncio.sleep(1)
        await delay(shop, 200)
        await asyncio.sleep(90)
        assert (state(web), kept(web).used, +shop.losses) == ((0, 2, ""), 0, {})
        await asyncio.sleep(25)
        assert "used a third of their time" in problems(web)
        await asyncio.sleep(40)
        assert (state(web), +shop.losses) == ((0, 1, ""), {"kept_expired": 1})
        await shop.add(1)
        await asyncio.sleep(50)
        assert shop.calls == [1]


@pytest.mark.slow
@virtual
async def test_group_with_only_sleeping_jobs_is_not_taken_for_hung_and_loses_none():
    async with cluster(
        0, config=PlumtreeConfig.lan(storage=StorageConfig(max_messages=100))
    ) as net:
        shop = Shop(net, call_s=0.5)
        await shop.open(store=None)
        await shop.add(1)
        await delay(shop, 150, 20)
        await asyncio.sleep(60)
        await shop.publish(150, interval_s=0.001)  # these wait for room
        await asyncio.sleep(40)
        await shop.stop()
        await shop.add(1)
        await asyncio.sleep(60)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@pytest.mark.slow
@virtual
async def test_longest_delay_and_longest_retries_fit_in_a_publishers_outbox():
    async def fail(_worker, _message):
        raise OSError("down")

    async with cluster(0) as net:
        shop, disk = Shop(net, retry_for=7 * DAY_S, **UNKEYED), Disk()
        shop.before_call = fail
        await shop.open(store=disk)
        await shop.add(1)
        await delay(shop, 7 * DAY_S)
        found = []
        for days in (6.9, 1, 6.2, 6):
            await asyncio.sleep(5)
            await shop.stop()
            net.crash(shop.web)
            skip_time(days * DAY_S)
            await shop.add(1)
            web = await shop.open(store=disk)
            await asyncio.sleep(20)
            found.append((kept(web).scheduled, kept(web).failed))
            if kept(web).failed:
                break
        assert (found, +shop.losses) == ([(1, 0), (1, 0), (0, 1)], {})
        net.crash(web)
        web = await shop.open(store=disk)
        await asyncio.sleep(20)
        assert (len(await web.failed("g")), +shop.losses) == (1, {})


@pytest.mark.slow
@virtual
async def test_young_default_group_without_workers_is_kept_for_its_delayed_job():
    async with cluster(0) as net:
        shop, disk = Shop(net, durable=None), Disk()
        await shop.open(store=disk)
        await shop.add(1)
        await delay(shop, DAY_S)
        await asyncio.sleep(5)
        await shop.stop()
        net.crash(shop.web)
        skip_time(DAY_S - 100)
        await shop.open(store=disk)
        await asyncio.sleep(200)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.calls, +shop.losses) == ([0], {})


@pytest.mark.slow
@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("is_deployed", [False, True])
@virtual
async def test_job_whose_certificate_ends_runs_or_is_listed(is_revoked, is_deployed, monkeypatch):
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.add(1)
        await delay(vault, 70, 3)
        await asyncio.sleep(5)
        key_id = inside.keys(vault.web).signer.key_id
        await vault.web.shutdown()
        # Simulated certificates have neither dates nor revocation lists.
        verdict = SignatureVerdict.OUT_OF_DATES
        monkeypatch.setattr(
            SimCertificateCache,
            "_check_trusted_now",
            lambda _, each: verdict if each == key_id else SignatureVerdict.GOOD,
        )
        if is_revoked:
            monkeypatch.setattr(SimCertificateCache, "_is_distrusted", lambda _, at: at == key_id)
        monkeypatch.setattr(cert_cache, "LIFETIME_MS", 20_000)
        await asyncio.sleep(20)
        if is_deployed:
            await vault.stop()
            await vault.add(1)
        await asyncio.sleep(20)
        failed = await vault.keepers["a"].failed("g")
        assert len(failed) == (3 if is_deployed else 0)
        await vault.keepers["a"].retry_failed("g", [job.id for job in failed])
        await asyncio.sleep(10)
        assert (vault.calls, vault.counts("scheduled")) == ([], [3, 3])
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats) == ([], 0)


# --- poison ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0, 20])
@virtual
async def test_poison_takes_three_crashes_behind_sleeping_jobs(delay_s, offers, monkeypatch):
    monkeypatch.setattr(ledger, "MAX_TAKEN_OVER", 10)
    async with cluster(1) as net:
        shop = Shop(net)
        crashed = asyncio.Queue()
        flags = Counter()

        async def work(worker, message):
            if number_of(message) == 50:
                shop.crash(worker)
                crashed.put_nowait(None)
            else:
                flags[message.redelivered] += 1

        shop.before_call = work
        web = await shop.open(store=MemoryStore())
        await shop.add(1)
        await delay(shop, 400, 50)
        await asyncio.sleep(2)
        await delay(shop, delay_s)
        await delay(shop, 400, 5)
        for _ in range(3):
            await asyncio.wait_for(crashed.get(), 100)
            await asyncio.sleep(30)
            await asyncio.gather(shop.add(1), return_exceptions=True)
        await asyncio.sleep(20)
        assert (crashed.empty(), kept(web).failed, kept(web).scheduled) == (True, 1, 55)
        offers.clear()
        await asyncio.sleep(60)
        assert len(offers) <= 31
        await asyncio.sleep(300)
        assert (shop.missing, flags) == ([50], {False: 55})


@pytest.mark.parametrize("has_same_disk", [True, False])
@virtual
async def test_replicas_that_start_after_the_publishers_restart_know_its_disk(has_same_disk):
    async with cluster(0) as net:
        shop, disk = Shop(net, **UNKEYED), Disk()
        await shop.open(store=disk if has_same_disk else None)
        (old,) = await shop.add(1)
        await delay(shop, 3_600, count=20)
        await asyncio.sleep(2)
        await shop.web.__aexit__(None, None, None)
        await shop.open(store=disk)
        await shop.add(3)
        await shop.stop(old)
        await asyncio.sleep(5)
        await shop.stop()
        assert +shop.losses == ({} if has_same_disk else {"group_dropped_abandoned": 20})
