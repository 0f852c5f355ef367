"""The failed jobs of a group that nobody has declared."""

import asyncio

import pytest

from plumtree_quic import ConfigError, MemoryStore, NotAllowed, PlumtreeConfig, StorageConfig
from plumtree_quic.queues.protocol.job_store import refusals
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.sim.keys import SimCertificateCache
from tests.queues.job_store.test_declared import skip_time
from tests.rigs import inside
from tests.rigs.copies import Disk
from tests.rigs.durable import kept, logged, number_of, problems, refusal
from tests.rigs.failures import SETTLED_S, failing, listed
from tests.rigs.instances import ADOPTED_S, instances, stop
from tests.rigs.marks import matrix, scaled, sweep
from tests.rigs.private import policy_text, virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow

LARGE = 200_000


def limited(**limits):
    return PlumtreeConfig.lan(max_message_size=1 << 20, storage=StorageConfig(**limits))


async def decline_all(_worker, _message):
    raise ValueError("declined")


# --- the list -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("store", "durable", "padding"),
    sweep(
        [(None, None, 0), (MemoryStore, True, 0), (None, None, LARGE)],
        ci=[(MemoryStore, True, 0), (None, None, LARGE)],
    ),
)
@virtual
async def test_failed_jobs_are_listed_read_retried_and_discarded(store, durable, padding, caplog):
    async with failing(durable=durable) as shop:
        shop.declined = {1, 3, 4}
        await shop.begin(2, store=store and store())
        await shop.fail(6, padding=padding)
        web = shop.web
        await asyncio.sleep(600)  # only the outbox has them now
        jobs = await web.failed("g")
        assert await listed(web) == [1, 3, 4]
        assert await web.failed("g", limit=2) == jobs[:2]
        assert all(str(job.id) in " ".join(logged(caplog, "group.failed")) for job in jobs)
        assert (await web.pending("g"), kept(web).failed) == ([], 3)
        shop.declined = ()
        assert await web.discard_failed("g", [str(jobs[0].id)]) == 1
        with pytest.raises(ConfigError, match="is not a failed job"):
            await web.retry_failed("g", [jobs[1].id, jobs[0].id])
        assert await web.retry_failed("g") == 2
        await asyncio.sleep(SETTLED_S)
        assert (shop.missing, shop.repeats, await listed(web)) == ([1], 0, [])
        assert web.stats()["outbox_undeclared_bytes"] == 0
    assert not shop.losses


@virtual
async def test_pending_jobs_are_listed_and_read_but_not_canceled():
    async with failing() as shop:
        await shop.begin()
        await shop.stop()
        await shop.publish(3)
        ids = [job.id for job in await shop.web.pending("g")]
        assert list(map(number_of, await shop.web.read_jobs("g", ids))) == [0, 1, 2]
        with pytest.raises(ConfigError, match="has not declared"):
            await shop.web.cancel_pending("g")
        with pytest.raises(ConfigError, match="knows no durable group named 'typo'"):
            await shop.web.failed("typo")


@virtual
async def test_retry_runs_only_in_its_group_and_is_listed_if_it_fails_again():
    async with failing() as shop:
        await shop.begin()
        mail = Worker(shop.node("mail"), group="mail")
        await mail.node.start()
        await asyncio.sleep(5)
        await shop.fail(3)
        before = await shop.web.failed("g")
        assert await shop.web.retry_failed("g") == 3
        await asyncio.sleep(SETTLED_S)
        assert await listed(shop.web) == [0, 1, 2]
        assert not {job.id for job in before} & {job.id for job in await shop.web.failed("g")}
        assert (len(mail.handled), await listed(shop.web, "mail")) == (3, [])
    assert shop.losses == {"kept_dropped": 3}


@pytest.mark.parametrize("readers", [("billing", "web"), ("billing",)])
@virtual
async def test_private_job_is_retried_also_by_a_publisher_that_may_not_read_it(readers, tmp_path):
    (policy := tmp_path / "policy.toml").write_text(policy_text(readers))
    async with failing(policy, topic="pay.cards") as shop:
        await shop.begin()
        await shop.fail(2)
        await asyncio.sleep(600)
        if "web" in readers:
            assert await listed(shop.web) == [0, 1]
        else:
            with pytest.raises(NotAllowed, match="cannot read job"):
                await listed(shop.web)
        shop.declined = ()
        assert await shop.web.retry_failed("g") == 2
        await asyncio.sleep(SETTLED_S)
        assert sorted(shop.calls) == [0, 1]
    assert not shop.losses


@virtual
async def test_each_failure_degrades_health_for_a_minute():
    async with failing() as shop:
        await shop.begin()
        for _ in range(2):
            await shop.publish(1)
            await asyncio.sleep(55)
            assert "has failed jobs" in problems(shop.web)
            await asyncio.sleep(10)
            assert shop.web.health().reasons == ()
        assert (await listed(shop.web), shop.losses) == ([0, 1], {})


@virtual
async def test_accepted_by_raises_for_a_job_that_has_failed():
    async with failing() as shop:
        await shop.begin()
        assert await refusal(await shop.fail(1))


# --- jobs that no replica accepts -----------------------------------------------------------------


@virtual
async def test_job_that_every_replica_rejects_is_listed(monkeypatch):
    monkeypatch.setattr(refusals, "CHECK_INTERVAL_S", 70.0)
    async with failing() as shop:
        shop.declined = ()
        await shop.open(store=None)
        await shop.add(2, node_options={"rejected": [b"1"]})
        await shop.fail(3)
        await asyncio.sleep(220)
        assert (sorted(shop.calls), await listed(shop.web)) == ([0, 2], [1])
        await shop.stop()
        await shop.add(1)
        assert await shop.web.retry_failed("g") == 1
        await asyncio.sleep(SETTLED_S)
        assert sorted(shop.calls) == [0, 1, 2]


@pytest.mark.parametrize(("age_s", "is_failed"), [(23 * 3_600, False), (25 * 3_600, True)])
@virtual
async def test_day_old_job_with_an_expired_certificate_is_listed(age_s, is_failed, monkeypatch):
    disk = Disk()
    async with failing(durable=True) as shop:
        shop.declined = ()
        await shop.begin(store=disk)
        await shop.stop()
        await shop.fail(3)
        verdicts = {inside.keys(shop.web).signer.key_id: SignatureVerdict.OUT_OF_DATES}
        monkeypatch.setattr(  # simulated certificates have no dates
            SimCertificateCache,
            "_check_trusted_now",
            lambda _, key_id: verdicts.get(key_id, SignatureVerdict.GOOD),
        )
        shop.net.crash(shop.web)
        skip_time(age_s)
        await shop.open(store=disk)
        await shop.add(1)
        await shop.fail(1)
        assert shop.missing == await listed(shop.web) == ([0, 1, 2] if is_failed else [])
        await shop.web.retry_failed("g")
        await asyncio.sleep(SETTLED_S)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


# --- the list outlives changes --------------------------------------------------------------------


@matrix(crashes=[False, True], padding=[0, LARGE], ci=[(False, LARGE), (True, 0)])
@virtual
async def test_list_survives_restarts_and_cleared_jobs_stay_cleared(crashes, padding):
    disk = Disk()
    async with failing() as shop:
        await shop.begin(store=disk)
        await shop.fail(4, padding=padding)
        await shop.stop()  # so that no replica remembers the results
        await shop.restart(disk, crashes=crashes)
        assert await listed(shop.web) == [0, 1, 2, 3]
        assert problems(shop.web) == ""
        shop.declined = ()
        jobs = await shop.web.failed("g")
        await shop.web.discard_failed("g", [jobs[0].id])
        await shop.web.retry_failed("g", [jobs[1].id])
        await shop.restart(disk, crashes=crashes)
        await shop.add(1)
        await asyncio.sleep(SETTLED_S)
        assert (shop.calls, await listed(shop.web)) == ([1], [2, 3])
    assert not shop.losses


@virtual
async def test_job_that_fails_while_its_publisher_is_down_is_listed_on_its_return():
    disk = Disk()
    async with failing() as shop:
        await shop.begin(store=disk)
        gate = asyncio.Event()
        decline = shop.before_call

        async def decline_later(worker, message):
            await gate.wait()
            await decline(worker, message)

        shop.before_call = decline_later
        await shop.publish(2, interval_s=2)
        shop.net.crash(shop.web)
        await asyncio.sleep(20)
        gate.set()
        await shop.open(store=disk)
        await asyncio.sleep(SETTLED_S)
        assert await listed(shop.web) == [0, 1]
    assert not shop.losses


@pytest.mark.parametrize("declares", [False, True])
@virtual
async def test_sibling_adopts_the_list_without_the_cleared_jobs(tmp_path, declares):
    async with instances(tmp_path, durable=None) as shop:

        async def decline(_worker, message):
            if number_of(message) in declined:
                raise ValueError("declined")

        declined = {0, 1, 2}
        shop.before_call = decline
        first = await shop.start(1, topics="orders" if declares else None)
        second = await shop.start(2, topics=None)
        await shop.add(1)
        await asyncio.sleep(5)
        await shop.publish(4, node=second)
        await asyncio.sleep(SETTLED_S)
        await second.discard_failed("g", [(await second.failed("g"))[0].id])
        await stop(second)
        await asyncio.sleep(ADOPTED_S)
        assert (await listed(first), shop.rows(2)) == ([1, 2], [])
        second = await shop.start(2, topics=None)
        declined = ()
        assert await first.retry_failed("g") == 2
        await asyncio.sleep(SETTLED_S)
        assert (await listed(first), await listed(second)) == ([], [])
        assert sorted(shop.calls) == [1, 2, 3]
    assert not shop.losses


@virtual
async def test_sibling_adopts_the_failed_jobs_of_a_corrupt_declaration(tmp_path):
    async with instances(tmp_path, durable=None) as shop:
        shop.before_call = decline_all
        first = await shop.start(1)
        second = await shop.start(2)
        await shop.add(1)
        await shop.publish(2, node=second, interval_s=5)
        await shop.stop()
        await stop(second)
        shop.disk(2).put_outbox_value("declared g", b"")
        await asyncio.sleep(ADOPTED_S)
        assert await listed(first) == [0, 1]


@pytest.mark.parametrize("is_rolling", [False, True])
@virtual
async def test_list_survives_a_change_of_topics(is_rolling):
    async with failing(topic=["orders", "old"]) as shop:
        await shop.begin()
        await shop.publish(3, topic="orders")
        await shop.fail(1, topic="old")
        await shop.web.discard_failed("g", [(await shop.web.failed("g"))[0].id])
        shop.declined = ()
        (old,) = shop.replicas
        if not is_rolling:
            await shop.stop(old)
        await shop.add(1, topic=["orders", "new"])
        await asyncio.sleep(10)
        assert (await listed(shop.web), kept(shop.web).failed) == ([1, 2, 3], 3)
        if is_rolling:
            await shop.stop(old)
        await asyncio.sleep(SETTLED_S)
        with pytest.raises(ConfigError, match=r"1 of 3 .* 'old' is no longer one of the group's"):
            await shop.web.retry_failed("g")
        await asyncio.sleep(SETTLED_S)
        assert (sorted(shop.calls), await listed(shop.web)) == ([1, 2], [3])
        assert not shop.losses


@pytest.mark.parametrize("restarts", [False, True])
@virtual
async def test_later_declaration_takes_over_the_list(restarts):
    disk = Disk(messages_max=20)
    async with failing() as shop:
        await shop.begin(store=disk)
        await shop.fail(4)
        jobs = await shop.web.failed("g")
        shop.declined = {2, 3}
        await shop.web.discard_failed("g", [jobs[0].id])
        await shop.web.retry_failed("g", [jobs[1].id])
        await asyncio.sleep(120)
        if restarts:
            await stop(shop.web)
            shop.web = shop.node("web", store=disk)
        shop.web.keep_for("g", topics="orders", replicas="/node/billing")
        if restarts:
            await shop.web.start()
        await asyncio.sleep(120)
        assert (shop.calls, await listed(shop.web)) == ([1], [2, 3])
        assert shop.web.stats()["outbox_messages"] == 2
        assert "has failed jobs" in problems(shop.web)
        await shop.web.discard_failed("g")
        await shop.restart(disk)
        assert (shop.calls, await listed(shop.web)) == ([1], [])
    assert not shop.losses


@virtual
async def test_declaration_during_a_retry_does_not_list_the_jobs_again():
    disk = Disk()
    async with failing() as shop:
        await shop.begin(store=disk)
        await shop.fail(3)
        shop.declined = ()
        disk.stall()
        retry = asyncio.create_task(shop.web.retry_failed("g"))
        await asyncio.sleep(0.1)
        shop.web.keep_for("g", topics="orders", replicas="/node/billing")
        await asyncio.sleep(1)
        disk.resume()
        assert await retry == 3
        await asyncio.sleep(SETTLED_S)
        assert (sorted(shop.calls), await listed(shop.web)) == ([0, 1, 2], [])


# --- limits ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("batch", [1, 10])
@virtual
async def test_given_up_jobs_never_block_and_each_is_listed_or_reported(batch):
    async with failing() as shop:
        shop.declined = range(1, 200, 2)
        await shop.begin(config=limited(max_messages=40))
        for first in range(0, 200, batch):
            payloads = [b"%d" % number for number in range(first, first + batch)]
            await shop.web.broadcast_many(payloads, "orders", timeout=0.1)
            await asyncio.sleep(0.1 * batch)
        await asyncio.sleep(120)
        assert sorted(shop.calls) == list(range(0, 200, 2))
        remaining = await listed(shop.web)
        assert 20 <= len(remaining) <= 40
        assert remaining == list(shop.declined)[-len(remaining) :]
        assert shop.losses == {"kept_dropped": 100 - len(remaining)}
    assert shop.losses == {"kept_dropped": 100}


@pytest.mark.parametrize(
    ("limits", "padding"), [({"max_messages": 20}, 0), ({"max_bytes": 4 * 21 * LARGE}, LARGE)]
)
@virtual
async def test_failed_jobs_are_evicted_before_fewer_and_older_pending_ones(limits, padding):
    async with failing() as shop:
        await shop.begin(config=limited(**limits))
        mail = Worker(shop.node("mail#1"), "mails", group="mail")
        await mail.node.start()
        await asyncio.sleep(5)
        await mail.stop()
        await shop.publish(4, topic="mails", padding=padding)
        await shop.fail(16, padding=padding)
        await shop.publish(5, topic="mails", padding=padding)
        await asyncio.sleep(300)
        assert await listed(shop.web) == list(range(9, 20))
        assert len(await shop.web.pending("mail")) == 9
        assert shop.losses == {"kept_dropped": 5}


@pytest.mark.parametrize("has_worker", [True, False])
@virtual
async def test_retry_in_a_full_outbox_evicts_nothing(has_worker):
    async with failing() as shop:
        await shop.begin(config=limited(max_messages=300))
        await shop.fail(300)
        await asyncio.sleep(120)
        shop.declined = ()
        if not has_worker:
            await shop.stop()
        assert await shop.web.retry_failed("g") == 300
        await asyncio.sleep(120)
        await shop.add(1)
        await asyncio.sleep(SETTLED_S)
        assert (shop.missing, shop.repeats) == ([], 0)
    assert not shop.losses


@virtual
async def test_failed_job_expires_with_one_alarm():
    async with failing() as shop:
        await shop.begin(config=limited(work_retention=300))
        await shop.fail(2)
        assert (await listed(shop.web), shop.losses) == ([0, 1], {})
        await asyncio.sleep(400)
        assert await listed(shop.web) == []
    assert shop.losses == {"kept_dropped": 2}


# --- with keepers ---------------------------------------------------------------------------------


async def with_keepers(shop, names="ab", **web_options):
    for name in names:
        await shop.keeper(name)
    await shop.begin(**web_options)


@matrix(confirms=[True, False], padding=[0, LARGE], ci=[(True, LARGE), (False, 0)])
@virtual
async def test_job_that_keepers_hold_is_listed_only_there(confirms, padding):
    async with failing(keepers="/node/keeper") as shop:
        await with_keepers(shop)
        await (shop.confirm if confirms else shop.publish)(3, padding=padding)
        for _ in range(40):
            await asyncio.sleep(0.5)
            assert (await shop.web.failed("g"), problems(shop.web)) == ([], "")
        assert [await listed(each) for each in shop.keepers.values()] == [[0, 1, 2]] * 2
        assert shop.web.stats()["outbox_undeclared_bytes"] == 0
        await stop(shop.web)
        assert not shop.losses


@pytest.mark.parametrize("confirms", [True, False])
@virtual
async def test_job_that_fails_while_its_keepers_are_away_is_left_to_them(confirms):
    async with failing(keepers="/node/keeper") as shop:
        await with_keepers(shop)
        await shop.stop()
        await (shop.confirm if confirms else shop.publish)(3)
        await asyncio.sleep(1)
        shop.kill("a", "b")
        await shop.add(1)
        for _ in range(12):
            await asyncio.sleep(10)
            assert (await shop.web.failed("g"), shop.losses) == ([], {})
        for name in "ab":
            await shop.keeper(name)
        await asyncio.sleep(400)
        assert await listed(shop.web) == []
        assert [await listed(each) for each in shop.keepers.values()] == [[0, 1, 2]] * 2
    assert not shop.losses


@virtual
async def test_publisher_lists_failures_only_during_a_long_absence_of_the_keepers():
    async with failing(keepers="/node/keeper") as shop:
        await with_keepers(shop, "a", store=Disk())
        await shop.stop()
        await shop.publish(2, interval_s=0.5)
        shop.kill("a")
        await shop.add(1)
        await asyncio.sleep(400)
        assert await listed(shop.web) == [0, 1]
        await shop.keeper("a")
        await asyncio.sleep(120)
        assert (await listed(shop.web), await listed(shop.keepers["a"])) == ([], [0, 1])
    assert not shop.losses


@pytest.mark.parametrize("reason", ["is full", "admits other publishers"])
@virtual
async def test_job_that_the_keepers_refuse_is_listed_by_its_publisher(reason):
    async with failing(keepers="/node/keeper") as shop:
        if reason == "is full":
            await shop.keeper("a", Disk(messages_max=5))
        else:
            await shop.keeper("a", publishers="/node/other")
        await shop.begin()
        await shop.fail(8, interval_s=0.5)
        await asyncio.sleep(120)
        count = 5 if reason == "is full" else 0
        assert await listed(shop.keepers["a"]) == list(range(count))
        assert await listed(shop.web) == list(range(count, 8))
        assert not shop.losses


@pytest.mark.parametrize("is_kept", [True, False])
@virtual
async def test_failure_that_is_evicted_early_is_reported_unless_keepers_have_it(is_kept):
    async with failing(keepers="/node/keeper") as shop:
        await shop.keeper("a", publishers="/node/web" if is_kept else "/node/other")
        await shop.begin(config=limited(max_messages=10))
        await shop.fail(30, interval_s=0.1)
        await asyncio.sleep(120)
        assert len(await listed(shop.web)) == (0 if is_kept else 10)
        assert shop.losses == ({} if is_kept else {"kept_dropped": 20})


@pytest.mark.parametrize("is_kept", [True, False])
@virtual
async def test_failure_just_before_an_exit_is_reported_unless_keepers_have_it(is_kept):
    async with failing(keepers="/node/keeper") as shop:
        await shop.keeper("a", publishers="/node/web" if is_kept else "/node/other")
        await shop.begin()
        await shop.publish(3)
        await asyncio.sleep(0.3)
        await stop(shop.web)
        await asyncio.sleep(120)
        assert shop.losses == ({} if is_kept else {"kept_dropped": 3})


@matrix(
    confirms=[True, False],
    clear=["cancel_pending", "discard_failed"],
    ci=[(True, "cancel_pending"), (False, "discard_failed")],
)
@virtual
async def test_publisher_does_not_revive_what_a_keeper_has_cleared(clear, confirms):
    async with failing(keepers="/node/keeper") as shop:
        await with_keepers(shop, "a")
        if clear == "cancel_pending":
            await shop.stop()
        await (shop.confirm(5, copies=1) if confirms else shop.publish(5))
        await asyncio.sleep(180)
        assert await getattr(shop.keepers["a"], clear)("g") == 5
        await stop(shop.keepers.pop("a"))
        shop.declined = ()
        await shop.add(1)
        await asyncio.sleep(400)
        await shop.keeper("a")
        await asyncio.sleep(SETTLED_S)
        assert (shop.calls, await listed(shop.web), await shop.web.pending("g")) == ([], [], [])
    assert not shop.losses


@pytest.mark.parametrize("is_kept", [True, False])
@virtual
async def test_failure_that_the_keepers_have_yet_to_claim_survives_a_restart(is_kept):
    disk = Disk()
    async with failing(keepers="/node/keeper") as shop:
        await shop.keeper("a", publishers="/node/web" if is_kept else "/node/other")
        await shop.begin(store=disk)
        await shop.publish(3)
        await asyncio.sleep(0.5)
        await shop.restart(disk)
        assert await listed(shop.web) == ([] if is_kept else [0, 1, 2])
        await shop.restart(disk)
        assert await listed(shop.web) == ([] if is_kept else [0, 1, 2])
    assert not shop.losses


@virtual
async def test_sibling_adopts_failures_that_the_keepers_have_yet_to_claim(tmp_path):
    async with instances(tmp_path, durable=None, keepers="/node/keeper") as shop:
        shop.before_call = decline_all
        first = await shop.start(1, topics=None)
        second = await shop.start(2, topics=None)
        await shop.add(1)
        await asyncio.sleep(5)
        await shop.publish(2, node=second, interval_s=5)
        assert (await listed(second), await second.pending("g")) == ([], [])
        await stop(second)
        await asyncio.sleep(ADOPTED_S + 330)
        assert await listed(first) == [0, 1]
    assert not shop.losses


# --- other arrangements ---------------------------------------------------------------------------


@virtual
async def test_worker_lists_the_failures_of_its_own_jobs():
    async with failing() as shop:
        (worker,) = await shop.add(1)
        await shop.fail(3, node=worker.node)
        assert await listed(worker.node) == [0, 1, 2]
        shop.declined = ()
        assert await worker.node.retry_failed("g") == 3
        await asyncio.sleep(SETTLED_S)
        assert sorted(shop.calls) == [0, 1, 2]
    assert not shop.losses


@virtual
async def test_failure_on_replicas_that_are_not_declared_is_retried_only_by_id():
    async with failing() as shop:
        await shop.begin(store=Disk())
        shop.web.keep_for("g", topics="orders", replicas="/node/shipping")
        await shop.fail(2)
        assert (await listed(shop.web), kept(shop.web).failed) == ([0, 1], 2)
        shop.declined = ()
        with pytest.raises(NotAllowed, match="keep_for does not admit"):
            await shop.web.retry_failed("g")
        assert await shop.web.retry_failed("g", [(await shop.web.failed("g"))[0].id]) == 1
        assert await shop.web.discard_failed("g") == 1
        await asyncio.sleep(SETTLED_S)
        assert (shop.calls, await listed(shop.web)) == ([0], [])


@virtual
async def test_failure_after_the_publisher_has_gone_is_reported_by_the_worker():
    async with failing() as shop:
        await shop.begin()
        shop.replicas[0].gate.clear()
        await shop.publish(3)
        await stop(shop.web)
        await asyncio.sleep(5)
        shop.replicas[0].gate.set()
        await asyncio.sleep(120)
    assert shop.losses.total() == 3


@pytest.mark.parametrize("dead_letter", [None, "failed.orders"])
@scaled("replacements", ci=2, soak=6)
@virtual
async def test_every_failure_is_listed_while_workers_are_replaced(dead_letter, replacements):
    async with failing(dead_letter=dead_letter, call_s=0.2) as shop:
        shop.declined = range(0, 50 * replacements, 3)
        await shop.begin(3)
        publishing = asyncio.create_task(shop.publish(50 * replacements, interval_s=0.1))
        for number in range(replacements):
            await asyncio.sleep(3)
            await shop.add(1)
            if number % 2:
                shop.crash(shop.replicas[0])
            else:
                await shop.stop(shop.replicas[0])
        await publishing
        await asyncio.sleep(120)
        assert shop.missing == await listed(shop.web) == list(shop.declined)
        assert not shop.losses
