"""Declared groups: their work is kept until it is handled, retried or discarded."""

import asyncio
import logging

import pytest

from plumtree_quic import (
    ConfigError,
    GiveUp,
    LocalProtocolError,
    MemoryStore,
    NodeClosed,
    OutboxFull,
    PlumtreeConfig,
    StorageConfig,
    Topic,
)
from plumtree_quic.queues.job_store.failed_jobs import FailedJobs
from plumtree_quic.security.cert_cache import SignatureVerdict
from plumtree_quic.sim.keys import SimCertificateCache
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_keepers import private, stop  # noqa: F401
from tests.rigs import inside
from tests.rigs.durable import (
    Shop,
    kept,
    number_of,
    problems,
    refusal,
    stream_of,
)
from tests.rigs.effects import shows_effect_of
from tests.rigs.private import policy_text, quiet_config, virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow

DAY_S = 86_400


async def declare(shop, name="web", *, topics=None, replicas="/node/billing", **options):
    web = await shop.open(name, **options)
    web.keep_for("g", topics=topics or shop.topic, replicas=replicas)
    return web


def fail_on(shop, numbers):
    async def before_call(worker, message):
        if number_of(message) in numbers:
            raise GiveUp("a bug")

    shop.before_call = before_call


def skip_time(seconds):
    """Only while no node runs."""
    asyncio.get_running_loop()._wall_offset_s += seconds


def outbox_of(store):
    contents = store._outbox.contents()
    kinds = sorted(name.split()[0] for name in contents.values)
    return len(contents.rows), [kind for kind in kinds if kind not in ("epoch", "notice")]


def lost(shop):
    return +shop.losses


@pytest.mark.parametrize(
    "arguments",
    [
        {"group": ""},
        {"group": "a:b"},
        {"topics": None},
        {"topics": []},
        {"topics": 3},
        {"topics": [f"t{number}" for number in range(300)]},
        {"replicas": None},
        {"replicas": "billing"},
        {"replicas": []},
    ],
)
@virtual
async def test_invalid_declaration_is_rejected(arguments):
    async with cluster(0) as net:
        web = net.node("web", store=MemoryStore())
        with pytest.raises(ConfigError):
            web.keep_for(**{"group": "g", "topics": "t", "replicas": "/node/b"} | arguments)


@virtual
async def test_declaration_requires_an_outbox_and_cannot_conflict():
    in_memory = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))
    async with cluster(0) as net:
        for options in ({}, {"config": in_memory}):
            with pytest.raises(ConfigError, match="keep_for requires a store"):
                net.node("web", **options).keep_for("g", topics="t", replicas="/node/b")
        web = net.node("web", store=MemoryStore())
        web.keep_for("g", topics=["a", Topic("b.*")], replicas="/node/b")
        async with web:
            web.keep_for("g", topics=[Topic("b.*"), "a"], replicas=["/node/b"])
            with pytest.raises(ConfigError, match="already declared"):
                web.keep_for("g", topics="a", replicas="/node/b")
        with pytest.raises(NodeClosed):
            await web.failed("g")


@pytest.mark.parametrize("has_met_a_replica", [False, True])
@virtual
async def test_private_and_large_work_outlives_the_store_and_restarts(has_met_a_replica, private):  # noqa: F811
    config = quiet_config(max_message_size=1 << 20)
    async with cluster(0, policy=private, config=config) as net:
        shop, store = Shop(net, "pay.new"), MemoryStore()
        await declare(shop, "web#1", store=store)
        if has_met_a_replica:
            await shop.add(1)
            await shop.publish(3)
            await asyncio.sleep(1)
            await shop.stop()
        for padding in (0, 300_000, 0, 0):
            await shop.publish(1, padding=padding)
        net.crash(shop.web)  # before the last jobs are in a saved ledger
        skip_time(3 * DAY_S)
        web = await shop.open("web#2", store=store)  # the declaration is stored
        await shop.publish(2)
        await asyncio.sleep(10)
        assert (kept(web).pending, kept(web).is_declared) == (6, True)
        assert kept(web).oldest_s > 3 * DAY_S
        assert "has no replica" in problems(web)
        await shop.add()
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, shop.is_ordered, lost(shop)) == ([], 0, True, {})
        assert (problems(web), outbox_of(store)) == ("", (0, ["declared"]))


@virtual
async def test_late_declaration_takes_the_retained_work_that_is_not_finished():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open(store=MemoryStore(retention_s=30))
        await shop.add(1)
        await shop.publish(3)
        await asyncio.sleep(1)
        await shop.stop()
        await shop.publish(4)
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await asyncio.sleep(100)
        assert (kept(web).pending, web.stats()["outbox_messages"]) == (4, 4)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats, lost(shop)) == ([], 0, {})


@pytest.mark.parametrize("limit", ["messages", "bytes"])
@virtual
async def test_full_outbox_rejects_only_declared_work(limit):
    limits = {"messages_max": 30} if limit == "messages" else {"bytes_max": 330_000}
    async with cluster(1) as net:
        shop = Shop(net)
        web = await declare(shop, store=MemoryStore(**limits))
        with pytest.raises(OutboxFull):
            await web.broadcast_many([bytes(11_000)] * 31, "orders")
        await shop.publish(9, padding=10_000)
        await asyncio.sleep(1)
        assert "a third full" not in problems(web)
        with pytest.raises(OutboxFull, match=r"group 'g'.*nothing was sent"):
            await shop.publish(100, padding=10_000, interval_s=0)
        shop.sent -= 1
        assert 29 <= shop.sent <= 36
        await web.broadcast(b"", "other")
        await asyncio.sleep(1)
        assert "a third full" in problems(web)
        await shop.add(1)
        await asyncio.sleep(5)
        await shop.publish(20, padding=10_000)
        await asyncio.sleep(5)
        assert (shop.missing, len(shop.calls), lost(shop), problems(web)) == ([], shop.sent, {}, "")


@virtual
async def test_undeclared_work_yields_and_its_loss_is_reported():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await declare(shop, store=MemoryStore(messages_max=20))
        async with Worker(net.node("other"), "mail", group="mail", durable=True).node:
            await asyncio.sleep(5)
        for _ in range(15):
            await web.broadcast(b"", "mail")
            await asyncio.sleep(0.1)
        await shop.publish(20)
        await asyncio.sleep(60)
        assert lost(shop) == {"kept_expired": 15}
        await shop.add(1)
        await asyncio.sleep(5)
        assert shop.missing == []


@shows_effect_of("storage.work_retention")
@pytest.mark.parametrize(
    ("retention_s", "work_retention", "is_kept"),
    [(300, None, True), (60, None, False), (60, 1_000, True), (300, 310, False)],
)
@virtual
async def test_work_retention_bounds_undeclared_work(retention_s, work_retention, is_kept):
    config = quiet_config(storage=StorageConfig(work_retention=work_retention))
    async with cluster(0, config=config) as net:
        shop, store = Shop(net), MemoryStore(retention_s=retention_s)
        await shop.open(store=store)
        await shop.add(1)
        await shop.stop()
        await shop.publish(3)
        await asyncio.sleep(400)
        await shop.add(1)
        await asyncio.sleep(5)
        expected = ([], {}) if is_kept else ([0, 1, 2], {"kept_expired": 3})
        assert (shop.missing, lost(shop), outbox_of(store)) == (*expected, (0, []))


@virtual
async def test_only_matching_identities_finish_the_work():
    async with cluster(1) as net:
        shop, impostors = Shop(net), Shop(net)
        web = await declare(shop)
        impostors.names = shop.names
        await impostors.add(1, "evil", replicas="/node/*")
        await shop.publish(5)
        await asyncio.sleep(10)
        assert (len(impostors.calls), kept(web).pending, kept(web).replicas) == (5, 5, 0)
        assert "replicas=/node/billing, so" in problems(web)
        assert "its replicas are spiffe://test/node/evil" in problems(web)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.missing, kept(web).pending) == ([], 0)


@virtual
async def test_work_stays_when_replicas_or_the_declaration_drop_its_topic():
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore(retention_s=30)
        await declare(shop, topics=["orders", "refunds"], store=store)
        await shop.add(1, topic=["orders", "refunds"])
        await shop.stop()
        await shop.publish(2, topic="refunds")
        await shop.publish(2)
        await shop.add(1)
        await asyncio.sleep(60)
        assert "do not subscribe to" in problems(shop.web)
        for _ in range(2):
            net.crash(shop.web)
            await declare(shop, store=store)
            await shop.web.broadcast(b"not kept", "refunds")
            await asyncio.sleep(60)
        assert (shop.missing, kept(shop.web).pending) == ([0, 1], 2)
        await shop.stop()
        await shop.add(1, topic=["orders", "refunds"])
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats, lost(shop)) == ([], 0, {})


@virtual
async def test_failed_jobs_survive_restarts_and_are_retried_for_their_readers(private):  # noqa: F811
    config = quiet_config(max_message_size=1 << 20)
    async with cluster(0, policy=private, config=config) as net:
        shop, store = Shop(net, "pay.new"), MemoryStore(messages_max=13)
        await declare(shop, "web#1", store=store)  # it may not read the topic
        fail_on(shop, broken := {1, 2, 3})
        await shop.add(1)
        ids = [(await shop.publish(1, padding=300_000 * (n == 2))).id for n in range(4)]
        await asyncio.sleep(5)
        await shop.stop()
        net.crash(shop.web)
        skip_time(3 * DAY_S)
        private.write_text(policy_text(["billing", "archive", "newcomer"]))
        web = await shop.open("web#2", store=store)
        newcomer = Worker(net.node("newcomer"), "pay.new", group=None)
        await newcomer.node.start()
        await shop.add(1)
        assert [(job.id, job.topic) for job in await web.failed("g")] == [
            (each, "pay.new") for each in ids[1:]
        ]
        assert [job.id for job in await web.failed("g", limit=1)] == ids[1:2]
        assert (kept(web).failed, "has failed jobs" in problems(web)) == (3, True)
        assert await web.retry_failed("g", [str(ids[1])]) == 1  # it fails again
        await asyncio.sleep(5)
        broken.clear()
        assert await web.discard_failed("g", [ids[3], ids[3]]) == 1
        assert await asyncio.gather(web.retry_failed("g"), web.retry_failed("g")) == [2, 0]
        await asyncio.sleep(5)
        headers = [dict(message.headers) for message in shop.replicas[0].started[1:]]
        assert sorted(headers, key=lambda each: each["replay.id"]) == [
            {"replay.id": str(ids[1]), "replay.count": "2", "replay.group": "g"},
            {"replay.id": str(ids[2]), "replay.count": "1", "replay.group": "g"},
        ]
        assert (shop.missing, shop.repeats, newcomer.started, lost(shop)) == ([3], 0, [], {})
        assert (problems(web), outbox_of(store)) == ("", (0, ["declared"]))


@pytest.mark.parametrize("event", ["subscriber.retry", "subscriber.error"])
@virtual
async def test_job_is_listed_if_logging_its_failure_raises(event, monkeypatch):
    def broken_filter(record):
        if getattr(record, "event", None) == event:
            raise KeyError("tenant")
        return True

    async def before_call(worker, message):
        if number_of(message) == 1:
            raise ConnectionError

    monkeypatch.setattr(logging.getLogger("plumtree_quic"), "filters", [broken_filter])
    async with cluster(0) as net:
        shop = Shop(net)
        web = await declare(shop, store=MemoryStore())
        shop.before_call = before_call
        await shop.add(1, retries=1)
        await shop.publish(3)
        await asyncio.sleep(5)
        assert len(await web.failed("g")) == 1


@virtual
async def test_call_that_fails_at_shutdown_runs_again_although_its_publisher_was_down():
    async def fail_later(worker, message):
        await asyncio.sleep(3)
        raise ConnectionError("the database is closed")

    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        web = await declare(shop, store=store)
        shop.before_call = fail_later
        await shop.add(1)
        await shop.publish(1)
        await stop(web)
        await shop.stop()
        fail_on(shop, ())
        web = await shop.open(store=store)
        await shop.add(1)
        await asyncio.sleep(10)
        assert (shop.missing, await web.failed("g")) == ([], [])
        assert "messages_failed" not in lost(shop)


@virtual
async def test_unknown_group_or_id_changes_nothing():
    async with cluster(1) as net:
        shop = Shop(net)
        with pytest.raises(ConfigError, match="knows no durable group"):
            await net[0].failed("g")
        web = await declare(shop)
        fail_on(shop, {0})
        await shop.add(1)
        failed, handled = [(await shop.publish(1, interval_s=1)).id for _ in range(2)]
        for call in (web.retry_failed, web.discard_failed):
            with pytest.raises(ConfigError, match="knows no durable group"):
                await call("other")
            with pytest.raises(ConfigError, match="not a failed job"):
                await call("g", [failed, handled])
            for bad in ("nonsense", f"{str(failed)[:-1]}²", ""):
                with pytest.raises(ConfigError, match="not a message ID"):
                    await call("g", [failed, bad])
            with pytest.raises(ConfigError, match="list of message IDs"):
                await call("g", str(failed))
            assert await call("g", []) == 0
        assert [job.id for job in await web.failed("g")] == [failed]


@virtual
async def test_job_that_cannot_be_retried_stays_and_does_not_block_the_others():
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        await declare(shop, topics=["orders", "refunds"], store=store)
        fail_on(shop, broken := {0, 1})
        await shop.add(1, topic=["orders", "refunds"])
        receipt = await shop.publish(1, topic="refunds")
        await shop.publish(1, interval_s=3)
        net.crash(shop.web)
        broken.clear()
        web = await declare(shop, store=store)
        with pytest.raises(ConfigError, match=r"1 of 2 failed jobs.*no longer declared"):
            await web.retry_failed("g")
        await asyncio.sleep(10)
        assert (shop.calls, [job.id for job in await web.failed("g")]) == ([1], [receipt.id])


@virtual
async def test_job_is_accepted_only_if_its_headers_leave_room_for_a_retry():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await declare(shop)
        fail_on(shop, broken := {0})
        await shop.add(1)
        with pytest.raises(ConfigError, match="the limit is 930"):
            await web.broadcast(b"0", "orders", headers={"a": "x" * 928})
        await web.broadcast(b"", "other", headers={"a": "x" * 1_000})
        await web.broadcast(b"0", "orders", headers={"a": "x" * 927})
        await asyncio.sleep(2)
        broken.clear()
        assert await web.retry_failed("g") == 1
        await asyncio.sleep(2)
        assert shop.calls == [0]


@pytest.mark.parametrize("is_taken", [False, True])
@virtual
async def test_job_that_every_replica_rejects_has_failed(is_taken, monkeypatch, caplog):
    monkeypatch.setattr("plumtree_quic.queues.protocol.job_store.refusals.CHECK_INTERVAL_S", 70.0)
    async with cluster(0, config=quiet_config()) as net:
        shop = Shop(net, call_s=1_000 * is_taken, key=None, order="unordered")
        web = await declare(shop)
        await shop.add(2, node_options={"rejected": [b"0"]})
        await shop.add(int(is_taken))
        receipt = await shop.publish(1, interval_s=60)
        assert await web.failed("g") == []
        await asyncio.sleep(160)
        assert [job.id for job in await web.failed("g")] == ([] if is_taken else [receipt.id])
        lines = [each for each in caplog.messages if each.endswith(f"them: {receipt.id}")]
        assert ["every replica rejects" in each for each in lines] == ([] if is_taken else [True])


@virtual
async def test_finished_and_failed_jobs_of_a_bundle_do_not_run_again():
    async with cluster(1) as net:
        shop, store = Shop(net, call_s=0, key=None, order="unordered", retries=9), MemoryStore()
        await declare(shop, store=store)
        await shop.web.broadcast(b"", "other")
        started = []

        async def before_call(worker, message):
            started.append(number := number_of(message))
            if number % 2 and len(shop.calls) < 1_200:
                await asyncio.Event().wait()
            if number % 10 == 0:
                raise GiveUp("a bug")

        shop.before_call = before_call
        await shop.add(1, concurrency=1_000)
        await shop.web.broadcast_many([b"%d" % number for number in range(1_900)], "orders")
        await asyncio.sleep(5)
        shop.crash()
        net.crash(shop.web)
        started.clear()
        shop.calls += range(1_200)
        web = await shop.open(store=store)
        await shop.add(1, concurrency=1_000)
        await asyncio.sleep(60)
        assert sorted(started) == list(range(1, 1_900, 2))
        assert (kept(web).pending, kept(web).failed) == (0, 190)


@virtual
async def test_named_keeper_passes_a_failure_on_to_a_returning_publisher():
    async with cluster(0) as net:
        shop, store = Shop(net, call_s=1, keepers="/node/archive"), MemoryStore()
        await net.node("archive", store=MemoryStore()).start()
        await declare(shop, store=store)
        await shop.add(1)

        attempts = []

        async def fail_later(worker, message):
            attempts.append(message.id)
            await asyncio.sleep(3)
            raise GiveUp("a bug")

        shop.before_call = fail_later
        receipt = await shop.publish(1, interval_s=2)
        net.crash(shop.web)
        await asyncio.sleep(10)
        await shop.stop()
        await shop.add(1)
        web = await shop.open(store=store)
        await asyncio.sleep(40)
        assert [job.id for job in await web.failed("g")] == [receipt.id]
        assert len(attempts) == 1


@pytest.mark.parametrize("is_replaced", [False, True])
@virtual
async def test_jobs_that_may_have_run_during_a_restart_are_marked(is_replaced):
    async with cluster(1) as net:
        shop, store = Shop(net, call_s=10), MemoryStore()
        await shop.open(store=store)
        await shop.add(1, concurrency=1)
        await shop.publish(3, interval_s=1)
        await stop(shop.web)
        if is_replaced:
            await asyncio.sleep(30)
            await shop.stop()
            await shop.add(1)
        await shop.open(store=store)
        await shop.publish(1)
        await asyncio.sleep(60)
        marked = [each.redelivered for each in shop.replicas[0].started]
        assert sorted(marked) == [False, *[is_replaced] * 3]


@virtual
async def test_accepted_by_waits_for_a_job_that_only_the_outbox_has():
    async with cluster(1) as net:
        shop = Shop(net)
        await declare(shop, store=MemoryStore(retention_s=1))
        receipt = await shop.publish(1, interval_s=60)
        assert "still keeps it" in await refusal(receipt)
        await shop.add(1)
        assert await refusal(receipt, timeout=10) == ""


@virtual
async def test_forget_group_discards_the_work_and_the_declaration():
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        web = await declare(shop, store=store)
        fail_on(shop, {0})
        await shop.add(1)
        await shop.publish(2, interval_s=1)
        with pytest.raises(LocalProtocolError):
            web.forget_group("g")
        await shop.stop()
        await shop.publish(3, interval_s=1)
        assert web.forget_group("g") == 4
        await shop.publish(1, interval_s=3)
        assert (lost(shop), outbox_of(store), problems(web)) == ({"kept_abandoned": 4}, (0, []), "")


@virtual
async def test_outbox_in_memory_reports_its_jobs_at_shutdown():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await declare(shop)
        await shop.publish(3)
        await stop(web)
        assert lost(shop) == {"kept_abandoned": 3}


@pytest.mark.parametrize("is_restarted", [False, True])
@virtual
async def test_missing_row_does_not_block_the_others(is_restarted):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore(retention_s=1)
        await declare(shop, store=store)
        await shop.add(1)
        await shop.stop()
        receipt = await shop.publish(3, interval_s=20)
        await asyncio.sleep(40)
        store.forget_outbox_rows(next(iter(store._seen)), [(receipt.id.seq - 1,) * 2])
        if is_restarted:
            net.crash(shop.web)
            await shop.open(store=store)
        await shop.add(1)
        await asyncio.sleep(20)
        assert (shop.missing, lost(shop), kept(shop.web).pending) == ([1], {"kept_expired": 1}, 0)


@virtual
async def test_corrupt_declaration_keeps_the_work_until_it_is_declared_again():
    async with cluster(0) as net:
        shop, store = Shop(net), MemoryStore()
        await declare(shop, store=store)
        fail_on(shop, {0})
        await shop.add(1)
        await shop.publish(2, interval_s=1)
        await shop.stop()
        await shop.publish(2, interval_s=1)
        net.crash(shop.web)
        store.put_outbox_value("declared g", b"")
        skip_time(3 * DAY_S)
        web = await shop.open(store=store)
        await asyncio.sleep(20)
        assert "corrupt record" in problems(web)
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats, kept(web).failed, lost(shop)) == ([0], 0, 1, {})


@pytest.mark.parametrize(("age_s", "is_failed"), [(DAY_S - 600, False), (DAY_S + 600, True)])
@virtual
async def test_day_old_job_with_an_expired_certificate_has_failed(age_s, is_failed, monkeypatch):
    async with cluster(0) as net:
        shop, store = Shop(net), MemoryStore()
        await declare(shop, store=store)
        await shop.publish(3)
        verdicts = {inside.keys(shop.web).signer.key_id: SignatureVerdict.OUT_OF_DATES}
        monkeypatch.setattr(  # simulated certificates have no dates
            SimCertificateCache,
            "_check_trusted_now",
            lambda _, key_id: verdicts.get(key_id, SignatureVerdict.GOOD),
        )
        net.crash(shop.web)
        skip_time(age_s)
        web = await shop.open(store=store)
        await shop.add(1)
        await shop.publish(1, interval_s=10)
        expected = [0, 1, 2] if is_failed else []
        assert (shop.missing, len(await web.failed("g"))) == (expected, len(expected))
        await web.retry_failed("g")
        await asyncio.sleep(2)
        assert (shop.missing, shop.repeats, +shop.losses, problems(web)) == ([], 0, {}, "")


@pytest.mark.parametrize("steps", range(6))
@virtual
async def test_topic_that_is_declared_while_the_ledgers_load_keeps_its_work(steps):
    async with cluster(0, config=quiet_config()) as net:
        shop, store = Shop(net), MemoryStore()
        await declare(shop, store=store)
        await shop.add(1, topic=["orders", "refunds"])
        await shop.stop()
        await shop.publish(3, topic="refunds", interval_s=1)
        net.crash(shop.web)
        async with shop.node("web", store=store) as web:
            for _ in range(steps):
                await asyncio.sleep(0)
            web.keep_for("g", topics=["orders", "refunds"], replicas="/node/billing")
            await shop.add(1, topic=["orders", "refunds"])
            await asyncio.sleep(20)
            assert shop.missing == []


@virtual
async def test_retry_that_has_failed_in_another_group_does_not_run_there(monkeypatch):
    # As in an outbox of 0.9.0, where a retry is pending for every group on its topic.
    monkeypatch.setattr(FailedJobs, "_close_in_other_groups", lambda *_: None)
    async with cluster(0) as net:
        shop, shipping = Shop(net), Shop(net, group="shipping")
        web = await declare(shop)
        web.keep_for("shipping", topics="orders", replicas="/node/shipping")
        fail_on(shop, broken := {0})
        await shop.add(1)
        await shipping.add(1, "shipping")
        await shop.publish(1, interval_s=3)
        await shipping.stop()
        broken.clear()
        await web.retry_failed("g")
        await asyncio.sleep(3)
        declared = web._runtime.queues.job_store.directory.declared["shipping"]
        declared.finish(stream_of(web), [(2, 2)], [(2, 2)])  # as when its certificate expires
        await shipping.add(1, "shipping")
        assert await web.retry_failed("shipping") == 1
        await asyncio.sleep(3)
        assert (shop.calls, shipping.calls, await web.failed("shipping")) == ([0], [0], [])


@virtual
async def test_canceled_retry_does_not_leave_a_job_both_published_and_listed():
    async with cluster(0, config=quiet_config(max_message_size=1 << 20)) as net:
        shop = Shop(net)
        web = await declare(shop)
        fail_on(shop, broken := {0})
        await shop.add(1)
        await shop.publish(1, padding=900_000, interval_s=3)
        broken.clear()
        retry = asyncio.create_task(web.retry_failed("g"))
        while not inside.publisher(web).is_sending_large:
            await asyncio.sleep(0)
        retry.cancel()
        assert await web.retry_failed("g") == 0
        await asyncio.sleep(3)
        assert shop.calls == [0]


@virtual
async def test_waiting_broadcasts_reserve_room_until_they_are_sent_or_canceled():
    async with cluster(1, config=quiet_config(max_message_size=1 << 20)) as net:
        shop = Shop(net)
        web = await declare(shop, store=MemoryStore(bytes_max=3_000_000))
        for is_canceled in (True, False):
            calls = [
                asyncio.create_task(web.broadcast(bytes(500_000), "orders")) for _ in range(20)
            ]
            await asyncio.sleep(0)
            for call in calls if is_canceled else ():
                call.cancel()
            results = await asyncio.gather(*calls, return_exceptions=True)
            await asyncio.sleep(2)
        assert 13 <= sum(isinstance(each, OutboxFull) for each in results) <= 16


@virtual
async def test_large_job_that_has_lost_a_chunk_is_reported_and_removed():
    async with cluster(0, config=quiet_config(max_message_size=1 << 20)) as net:
        shop, store = Shop(net), MemoryStore(retention_s=1)
        web = await declare(shop, store=store)
        await shop.add(1)
        await shop.stop()
        receipt = await shop.publish(1, padding=300_000, interval_s=60)
        store.forget_outbox_rows(stream_of(web), [(receipt.id.seq + 1,) * 2])
        await shop.add(1)
        await asyncio.sleep(30)
        assert (lost(shop), problems(web)) == ({"kept_expired": 1}, "")
        assert outbox_of(store) == (0, ["declared"])


@virtual
async def test_late_declaration_omits_a_partly_evicted_message():
    async with cluster(0, config=quiet_config(max_message_size=1 << 20)) as net:
        shop = Shop(net)
        web = await shop.open(store=MemoryStore(bytes_max=1_000_000))
        await shop.publish(4, padding=300_000, interval_s=15)
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.add(1)
        await asyncio.sleep(30)
        assert (shop.missing, kept(web).pending, problems(web)) == ([0], 0, "")


@virtual
async def test_retried_job_is_not_listed_again_when_its_topic_is_declared_again():
    async with cluster(0) as net:
        shop, store = Shop(net), MemoryStore()
        web = await declare(shop, store=store)
        fail_on(shop, broken := {0})
        await shop.add(1)
        await shop.publish(1, interval_s=3)
        broken.clear()
        await web.retry_failed("g")
        for topics in ("other", "orders"):
            await asyncio.sleep(3)
            await stop(web)
            web = await declare(shop, store=store, topics=topics)
        assert await web.failed("g") == []


@virtual
async def test_work_on_a_topic_without_a_ledger_degrades_health():
    async with cluster(0) as net:
        shop = Shop(net)
        web = await declare(shop, topics=["orders", "refunds"])
        await shop.add(1)
        await shop.stop()
        await shop.publish(2, topic="refunds", interval_s=5)
        assert "has no replica" in problems(web)


@virtual
async def test_old_declared_job_does_not_let_other_ledgers_grow():
    async with cluster(0, config=quiet_config()) as net:
        shop = Shop(net)
        web = await declare(shop, store=MemoryStore(messages_max=50))
        async with Worker(net.node("other"), "mail", group="mail", durable=True).node:
            await asyncio.sleep(5)
        await shop.publish(1, interval_s=1)
        for number in range(1_500):
            await web.broadcast(b"", "mail")
            await web.broadcast(b"", "other")
            await asyncio.sleep(0.5 * (number % 20 == 0))
        await asyncio.sleep(60)
        (group,) = web._runtime.queues.job_store.directory.named("mail")
        assert len(group.ledger.done[stream_of(web)]) < 800


@pytest.mark.parametrize("is_redeclared", [False, True])
@virtual
async def test_move_to_another_identity_raises_no_alarm(is_redeclared):
    async with cluster(1, config=quiet_config()) as net:
        shop, store = Shop(net, call_s=0.5), MemoryStore()
        web = await declare(
            shop, replicas="/node/blue" if is_redeclared else "/node/*", store=store
        )
        await shop.add(1, "blue")
        await shop.publish(1, interval_s=2)
        await shop.stop()
        await shop.publish(2, interval_s=1)
        if is_redeclared:
            net.crash(web)
            web = await declare(shop, replicas="/node/green", store=store)
        await shop.add(1, "green")
        await asyncio.sleep(10)
        for _ in range(25):
            await shop.publish(1, interval_s=0.4)
            assert problems(web) == ""
        await asyncio.sleep(2)
        assert (shop.missing, shop.repeats, lost(shop)) == ([], 0, {})
        with pytest.raises(LocalProtocolError):
            web.forget_group("g")


@virtual
async def test_forget_group_spares_a_declared_group_whose_name_another_identity_has_used():
    async with cluster(1) as net:
        shop, impostors = Shop(net), Shop(net)
        web = await declare(shop)
        await shop.add(1)
        await impostors.add(1, "evil")
        await impostors.stop()
        await shop.publish(2, interval_s=5)
        assert "of spiffe://test/node/evil has no replica" in problems(web)
        assert (web.forget_group("g"), kept(web).is_declared, problems(web)) == (2, True, "")


@virtual
async def test_forget_group_counts_the_jobs_of_a_corrupt_declaration():
    async with cluster(0) as net:
        shop, store = Shop(net), MemoryStore()
        await declare(shop, store=store)
        await shop.publish(3, interval_s=1)
        net.crash(shop.web)
        store.put_outbox_value("declared g", b"")
        web = await shop.open(store=store)
        await asyncio.sleep(2)
        assert (kept(web).is_declared, web.forget_group("g")) == (True, 3)
        await asyncio.sleep(2)
        assert (lost(shop), outbox_of(store)) == ({"kept_abandoned": 3}, (0, []))


@virtual
async def test_failure_on_an_undeclared_topic_of_a_declared_group_is_listed_too():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await declare(shop)
        fail_on(shop, {0, 1})
        await shop.add(1, topic=["orders", "refunds"])
        await shop.publish(1)
        await shop.publish(1, topic="refunds", interval_s=5)
        assert (kept(web).failed, lost(shop)) == (2, {})


@virtual
async def test_large_job_needs_room_for_each_chunk():
    async with cluster(0, config=quiet_config(max_message_size=1 << 20)) as net:
        web = await declare(Shop(net), store=MemoryStore(messages_max=10))
        with pytest.raises(OutboxFull):
            await web.broadcast(bytes(10 * 32_768 + 1), "orders")
        await web.broadcast(bytes(10 * 32_768), "orders")
