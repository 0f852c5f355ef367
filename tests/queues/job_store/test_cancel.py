"""Listing, reading and canceling the pending jobs of a declared group."""

import asyncio
import logging
import time

import attrs
import pytest

from plumtree_quic import (
    ConfigError,
    GiveUp,
    JobInfo,
    MemoryStore,
    MessageId,
    MessageTooLarge,
    NodeClosed,
    NodeId,
    NotAllowed,
    NotCovered,
    PlumtreeConfig,
)
from plumtree_quic.logs import Limit
from plumtree_quic.queues.job_store import jobs as jobs_module
from plumtree_quic.queues.protocol.replica import answers
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk, Vault, record_of
from tests.rigs.durable import Shop, kept, logged, number_of, problems
from tests.rigs.instances import ADOPTED_S, instances, stop
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

LARGE = PlumtreeConfig.lan(max_message_size=1 << 20)
KEYLESS = {"key": None, "order": "unordered", "concurrency": 1}


async def declaring(net, topic="orders", **options):
    """Return a shop whose publisher declares the group."""
    shop = Shop(net, topic, **options)
    await shop.open(store=Disk())
    shop.web.keep_for("g", topics=topic, replicas="/node/billing")
    return shop


async def burst(shop, count):
    """Publish jobs that share bundles."""
    numbers = range(shop.sent, shop.sent + count)
    shop.sent += count
    await shop.web.broadcast_many([b"%d" % number for number in numbers], shop.topic)
    await asyncio.sleep(3)


async def ids_of(node):
    return [job.id for job in await node.pending("g")]


def hold(shop):
    """Make calls wait until the returned event is set."""
    gate = asyncio.Event()
    shop.before_call = lambda _worker, _message: gate.wait()
    return gate


def started(shop):
    return [number_of(message) for worker in shop.replicas for message in worker.started]


def assert_only_these_are_missing(shop, numbers):
    assert (shop.missing, shop.repeats, +shop.losses) == (sorted(numbers), 0, {})


# --- listing and reading --------------------------------------------------------------------------


@virtual
async def test_jobs_are_listed_and_read_with_their_contents():
    async with cluster(0, config=LARGE) as net:
        shop = await declaring(net)
        web = shop.web
        payloads = [b"0", b"1" + b" " * 200_000, b"2"]
        ids = []
        for payload in payloads:
            ids.append((await web.broadcast(payload, "orders", headers={"n": "x"})).id)
            other = await web.broadcast(b"", "news")
        assert await web.pending("g") == [JobInfo(each, "orders") for each in ids]
        assert await web.pending("g", limit=1) == [JobInfo(ids[0], "orders")]
        chunk = attrs.evolve(ids[1], seq=ids[1].seq + 1)
        jobs = await web.read_jobs("g", [*ids, str(ids[0]), other.id, chunk, "gone/1/1"])
        assert [(job.id, job.payload, job.headers) for job in jobs] == [
            (each, payload, {"n": "x"}) for each, payload in zip(ids, payloads, strict=True)
        ]
        assert await web.read_jobs("g", []) == []
        assert await web.cancel_pending("g", [other.id, chunk]) == 0


@virtual
async def test_failed_jobs_can_be_read_and_survive_canceling_all():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        keeper = vault.keepers["a"]
        vault.declined = {0}
        await vault.add(1)
        receipt = await vault.confirm(1, copies=1)
        await asyncio.sleep(3)
        assert await keeper.pending("g") == []
        assert await keeper.cancel_pending("g") == 0
        assert [job.payload for job in await keeper.read_jobs("g", [receipt.id])] == [b"0"]


@virtual
async def test_bad_arguments_change_nothing():
    async with cluster(0) as net:
        shop = await declaring(net)
        web = shop.web
        good = (await shop.publish(1)).id
        stream = str(good).rpartition("/")[0]
        for bad in (
            *("", "42", "web/42", "web/1/x", "web/1/-1", 7, None),
            *(f"{each}{good}" for each in ("12:", "jobs.txt:", " ", '"', "\ufeff", "/node/")),
            *(f"{good}{each}" for each in (" ", "\r", "\n", ",")),
            *(f"{stream}/0", f"{stream}/{1 << 64}", f"web/0{good.epoch}/1", "web#A/1/1"),
        ):
            for method in (web.read_jobs, web.cancel_pending, web.retry_failed, web.discard_failed):
                with pytest.raises(ConfigError, match=r"message ID"):
                    await method("g", [bad, good])
            with pytest.raises(ConfigError):
                await web.cancel_pending("g", [good, bad])
        for call in (
            web.pending("h"),
            web.pending("g", limit=-1),
            web.read_jobs("g", None),
            web.cancel_pending("h", []),
            web.cancel_pending("g", str(good)),
            web.cancel_pending("g", ""),
        ):
            with pytest.raises(ConfigError):
                await call
        assert await web.cancel_pending("g", []) == 0
        assert await ids_of(web) == [good]


@virtual
async def test_reply_is_limited_unless_it_has_one_job(monkeypatch):
    monkeypatch.setattr(jobs_module, "MAX_READ_BYTES", 1_000)
    async with cluster(0) as net:
        shop = await declaring(net)
        await shop.publish(2, padding=2_000)
        ids = await ids_of(shop.web)
        with pytest.raises(MessageTooLarge, match="fewer"):
            await shop.web.read_jobs("g", ids)
        assert len(await shop.web.read_jobs("g", ids[:1])) == 1


@pytest.mark.threat("policy")
@pytest.mark.parametrize("padding", [0, 200_000], ids=["small", "large"])
@virtual
async def test_payload_is_shown_only_to_a_reader(tmp_path, padding):
    """A publisher that may not read its own private jobs asks for them. It gets an error."""
    (policy := tmp_path / "policy.toml").write_text(policy_text(["billing", "keeper"]))
    async with cluster(0, policy=policy, config=LARGE) as net:
        vault = Vault(net, topic="pay.orders")
        keeper = await vault.keeper("a", topics="pay.orders")
        web = await vault.open("web#1")
        web.keep_for("g", topics="pay.orders", replicas="/node/billing")
        await vault.confirm(2, copies=1, padding=padding)
        ids = await ids_of(web)
        with pytest.raises(NotAllowed, match=f"cannot read job {ids[0]}"):
            await web.read_jobs("g", ids)
        assert list(map(number_of, await keeper.read_jobs("g", ids))) == [0, 1]

        policy.write_text(policy_text(["billing"]))
        await asyncio.sleep(10)
        with pytest.raises(NotAllowed, match="cannot read job"):
            await keeper.read_jobs("g", ids)
        assert await keeper.cancel_pending("g", ids[:1]) == 1
        await vault.add(1)
        await asyncio.sleep(10)
        assert vault.calls == [1]


@virtual
async def test_id_that_fits_two_publishers_needs_the_full_node_id():
    async with cluster(0) as net:
        vault = Vault(net)
        keeper = await vault.keeper("a")
        await vault.open("web#1", store=None)
        genuine = (await vault.confirm(1, copies=1)).id
        twin = MessageId(NodeId(genuine.origin.replace("/node/", "/eu/")), genuine.epoch, 1)
        with pytest.raises(NotCovered, match="cannot cancel"):
            await keeper.cancel_pending("g", [twin])
        # Now the keeper has a job of that publisher too.
        archive = keeper._job_store("g").indexer.reader
        stream = (b"x" * 16, twin.epoch)
        record_of(keeper).adopt(stream, [(1, 1)], [(1, 1)], ())
        origin_of = archive.origin_of
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                type(archive),
                "origin_of",
                lambda _, at: twin.origin if at == stream else origin_of(at),
            )
            with pytest.raises(ConfigError, match="full node ID"):
                await keeper.cancel_pending("g", [str(genuine)])
            assert await keeper.cancel_pending("g", [f"{twin.origin}/{twin.epoch}/1"]) == 1
            with pytest.raises(ConfigError, match="full node ID"):
                await keeper.cancel_pending("g", [str(twin)])
        assert await ids_of(keeper) == [genuine]


# --- canceling ------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_running", [True, False], ids=["in-backlog", "no-worker"])
@virtual
async def test_scattered_jobs_of_one_batch_are_canceled(caplog, is_running):
    async with cluster(0) as net:
        shop = await declaring(net, call_s=0.001)
        gate = hold(shop)
        if is_running:
            await shop.add(2)
        await burst(shop, 3_000)
        ids = await ids_of(shop.web)
        unwanted = [each for each in range(0, 3_000, 3) if each not in started(shop)]
        caplog.handler.addFilter(limit := Limit())
        for _ in range(200):  # exhausts the rate limit, if there is one
            logging.getLogger("plumtree_quic").warning("", extra={"event": "group.canceled"})
        assert await shop.web.cancel_pending("g", [ids[each] for each in unwanted]) == len(unwanted)
        caplog.handler.removeFilter(limit)
        lines = (line.partition("canceled: ")[2] for line in logged(caplog, "group.canceled"))
        assert " ".join(lines).split() == [str(ids[each]) for each in unwanted]
        await asyncio.sleep(1)
        gate.set()
        if not is_running:
            await shop.add(2)
        await asyncio.sleep(20)
        assert_only_these_are_missing(shop, unwanted)
        assert shop.is_ordered
        stats = kept(shop.web)
        assert (stats.pending, stats.failed, stats.canceled) == (0, 0, len(unwanted))
        assert (shop.web.stats()["outbox_messages"], problems(shop.web)) == (0, "")
        assert not record_of(shop.web).untold


@virtual
async def test_canceling_all_spares_later_jobs_and_other_groups():
    async with cluster(0, config=LARGE) as net:
        shop = await declaring(net, **KEYLESS)
        shipping = Shop(net, group="shipping")
        await shipping.add(1, "shipping")
        gate = hold(shop)
        await shop.add(1)
        for padding in (0, 200_000, 0, 200_000):
            receipt = await shop.publish(1, padding=padding)
            await shop.web.broadcast(b"", "news")
        await asyncio.sleep(3)
        assert await shop.web.cancel_pending("g") == 4
        await receipt.accepted_by("g")
        await shop.publish(1)
        gate.set()
        await asyncio.sleep(10)
        assert_only_these_are_missing(shop, [1, 2, 3])  # the first had started
        assert sorted(shipping.calls) == list(range(5))


@pytest.mark.parametrize("options", [{}, {"max_retrying": 4}, {"dead_letter": "dead"}], ids=str)
@virtual
async def test_started_job_is_not_retried_or_listed(caplog, options):
    async with cluster(0) as net:
        shop = await declaring(net, retries=20, **options)
        gate = asyncio.Event()

        async def fail(_worker, message):
            if number_of(message):
                await gate.wait()
            raise GiveUp if number_of(message) == 2 else OSError

        shop.before_call = fail
        await shop.add(1)
        async with shop.web.subscribe("dead") as letters:
            await shop.publish(3)
            await asyncio.sleep(5)
            assert await shop.web.cancel_pending("g") == 3
            attempts = started(shop)
            gate.set()
            await asyncio.sleep(120)
            assert (started(shop), letters.pending) == (attempts, 0)
        errors = [
            each for each in caplog.records if getattr(each, "event", "") == "subscriber.error"
        ]
        assert [each.outcome for each in errors] == ["canceled"] * 3
        assert (await shop.web.failed("g"), +shop.losses) == ([], {})


@virtual
async def test_started_job_is_not_taken_over():
    async with cluster(0) as net:
        shop = await declaring(net)
        gate = hold(shop)
        workers = await shop.add(2)
        await shop.publish(1)
        await asyncio.sleep(2)
        assert await shop.web.cancel_pending("g") == 1
        shop.crash(next(each for each in workers if each.started))
        gate.set()
        await asyncio.sleep(60)
        assert_only_these_are_missing(shop, [0])


@virtual
async def test_borrowed_job_continues_and_the_others_are_not_lent():
    async with cluster(0) as net:
        shop = await declaring(net, **KEYLESS)
        gate = asyncio.Event()

        async def hang(worker, _message):
            if worker is lender or worker.group.stats().borrowed:
                await gate.wait()

        shop.before_call = hang
        lender, borrower = await shop.add(2)
        await burst(shop, 40)
        assert borrower.group.stats().borrowed == 1
        before = started(shop)
        assert await shop.web.cancel_pending("g") == 40 - len(shop.calls) > 2
        await asyncio.sleep(1)
        gate.set()
        await shop.publish(10)
        await asyncio.sleep(30)
        assert_only_these_are_missing(shop, set(range(40)) - set(before))


@virtual
async def test_backlog_costs_no_budget(monkeypatch):
    monkeypatch.setattr(answers, "RANGES_BURST", 50.0)
    async with cluster(0) as net:
        shop = await declaring(net, call_s=0.001, **KEYLESS)
        gate = hold(shop)
        await shop.add(1)
        await burst(shop, 1_000)
        assert await shop.web.cancel_pending("g", (await ids_of(shop.web))[1::2]) == 500
        gate.set()
        await asyncio.sleep(10)
        assert_only_these_are_missing(shop, range(1, 1_000, 2))


@virtual
async def test_worker_that_ignores_the_ranges_is_reported_and_told_again(monkeypatch):
    async with cluster(0) as net:
        shop = await declaring(net, **KEYLESS)
        gate = hold(shop)
        (worker,) = await shop.add(1)
        await burst(shop, 4)
        ids = await ids_of(shop.web)
        with monkeypatch.context() as patch:
            patch.setattr(answers.Answers, "_may_remember", lambda *_: False)
            with pytest.raises(
                NotCovered, match=r"\(2 by this call\), but may still run"
            ) as raised:
                await shop.web.cancel_pending("g", ids[1:3])
        assert raised.value.missing == (worker.node.id,)
        assert await shop.web.cancel_pending("g", ids[1:3]) == 0
        gate.set()
        await asyncio.sleep(10)
        assert_only_these_are_missing(shop, [1, 2])


@virtual
async def test_crashed_worker_does_not_keep_the_call_waiting():
    async with cluster(0) as net:
        shop = await declaring(net)
        gate = hold(shop)
        await shop.add(1)
        await burst(shop, 20)
        shop.crash()
        assert await shop.web.cancel_pending("g", (await ids_of(shop.web))[10:]) == 10
        gate.set()
        await shop.add(1)
        await asyncio.sleep(20)
        assert_only_these_are_missing(shop, range(10, 20))


@virtual
async def test_node_that_has_just_started_waits_until_it_sees_the_workers():
    async with cluster(1) as net:
        shop = await declaring(net, **KEYLESS)
        disk = shop.web._runtime.state.store
        gate = hold(shop)
        (worker,) = await shop.add(1)
        await burst(shop, 10)
        await stop(shop.web)
        net.delay(0.1, worker.node, net[0])
        async with shop.node("web", store=disk) as web:
            assert await web.cancel_pending("g") == 10
        gate.set()
        await asyncio.sleep(10)
        assert shop.calls == [0]


# --- named keepers --------------------------------------------------------------------------------


async def vault_with_stored_jobs(net, count):
    """The publisher has a store, and has met the group, so it offers its jobs too."""
    vault = Vault(net, call_s=0.001)
    for name in "abc":
        await vault.keeper(name)
    await vault.open("web#1", store=MemoryStore())
    await vault.add(1)
    await asyncio.sleep(10)
    await vault.stop()
    await burst(vault, count)
    return vault


@pytest.mark.parametrize("fate", ["stays", "restarts", "is lost"])
@virtual
async def test_publisher_does_not_revive_canceled_jobs(fate):
    async with cluster(0) as net:
        vault = await vault_with_stored_jobs(net, 2_000)
        keeper = vault.keepers["a"]
        assert await keeper.cancel_pending("g", (await ids_of(keeper))[::2]) == 1_000
        assert vault.counts("pending") == [1_000] * 3
        if fate == "restarts":
            vault.kill(*"abc")
            await vault.keeper("a")
        elif fate == "is lost":
            vault.kill("a")
        await asyncio.sleep(20)
        await vault.add(2)
        await asyncio.sleep(30)
        assert_only_these_are_missing(vault, range(0, 2_000, 2))
        assert kept(vault.web).pending == 0
        assert not any(record_of(each).untold for each in vault.keepers.values())


@virtual
async def test_absent_keeper_is_reported_and_learns_later():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        receipt = await vault.confirm(3)
        await asyncio.sleep(10)
        absent = vault.keepers["b"].id
        vault.kill("b")
        with pytest.raises(NotCovered, match="keeper#b") as raised:
            await vault.keepers["a"].cancel_pending("g", [receipt.id])
        assert raised.value.missing == (absent,)
        await vault.keeper("b")
        assert await vault.keepers["a"].cancel_pending("g", [receipt.id]) == 0
        await receipt.kept_by(KEEPER, group="g")
        vault.kill("a")
        await vault.add(1)
        await asyncio.sleep(20)
        assert_only_these_are_missing(vault, [2])


@virtual
async def test_keeper_that_the_workers_do_not_name_refuses():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.confirm(1, copies=1)
        hold(vault)
        await vault.add(1, keepers="/node/other")
        await asyncio.sleep(5)
        with pytest.raises(NotAllowed, match="do not name"):
            await vault.keepers["a"].cancel_pending("g")
        assert vault.counts("pending") == [1]
        vault.crash()


@virtual
async def test_hung_disk_and_shutdown_end_the_wait():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab")
        await vault.confirm(2)
        await asyncio.sleep(10)
        keeper = vault.keepers["a"]
        ids = await ids_of(keeper)
        vault.disks["a"].stall()
        with pytest.raises(NotCovered, match="store has not written"):
            await keeper.cancel_pending("g", ids[:1])
        vault.disks["a"].resume()
        vault.kill("b")
        call = asyncio.create_task(keeper.cancel_pending("g"))
        await asyncio.sleep(1)
        await keeper.shutdown()
        with pytest.raises(NodeClosed):
            await call
        assert await (await vault.keeper("a")).pending("g") == []


# --- jobs that have failed meanwhile --------------------------------------------------------------


async def fail(_worker, _message):
    raise GiveUp


@virtual
async def test_publisher_cancels_failed_jobs_by_id(caplog):
    async with cluster(0) as net:
        shop = await declaring(net)
        await burst(shop, 3)
        ids = await ids_of(shop.web)
        shop.before_call = fail
        await shop.add(1)
        await asyncio.sleep(5)
        assert await shop.web.cancel_pending("g", ids[:2]) == 2
        assert kept(shop.web).canceled == 2
        assert logged(caplog, "group.canceled")[0].endswith(f"{ids[0]} {ids[1]}")
        shop.before_call = None
        assert await shop.web.retry_failed("g") == 1
        await asyncio.sleep(5)
        assert_only_these_are_missing(shop, [0, 1])


@pytest.mark.parametrize("delay_s", [0, 0.2, 10])
@virtual
async def test_no_keeper_can_retry_a_job_once_it_is_canceled(delay_s):
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        gate = asyncio.Event()

        async def fail_later(_worker, _message):
            await gate.wait()
            raise GiveUp

        vault.before_call = fail_later
        await vault.add(2)
        await vault.confirm(8, copies=3)
        ids = await ids_of(vault.keepers["a"])
        gate.set()
        await asyncio.sleep(delay_s)
        started_at = time.monotonic()
        assert await vault.keepers["a"].cancel_pending("g", ids[1:]) == 7
        assert time.monotonic() < started_at + 1, "it does not wait for a periodic comparison"
        vault.kill("a")
        for _ in range(2):
            for node in vault.keepers.values():
                assert {job.id for job in await node.failed("g")} <= {ids[0]}
            await asyncio.sleep(10)
        vault.before_call = None
        assert await vault.keepers["b"].retry_failed("g") == 1
        await asyncio.sleep(10)
        assert_only_these_are_missing(vault, range(1, 8))
        assert await vault.web.failed("g") == []


@virtual
async def test_retry_skips_the_jobs_that_are_canceled_while_it_runs(monkeypatch):
    monkeypatch.setattr(jobs_module, "BATCH_MESSAGES", 1)
    async with cluster(0) as net:
        shop = await declaring(net)
        shop.before_call = fail
        await shop.add(1)
        await shop.publish(20)
        await asyncio.sleep(5)
        ids = [job.id for job in await shop.web.failed("g")]
        shop.before_call = None
        counts = await asyncio.gather(
            shop.web.retry_failed("g"), shop.web.cancel_pending("g", ids[10:])
        )
        assert counts == [10, 10]
        await asyncio.sleep(5)
        assert_only_these_are_missing(shop, range(10, 20))


@virtual
async def test_keeper_with_other_topics_is_not_awaited():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("a")
        await vault.keeper("b", topics="order")
        await vault.confirm(1, copies=1)
        await asyncio.sleep(10)
        assert await vault.keepers["a"].cancel_pending("g") == 1


# --- adoption -------------------------------------------------------------------------------------


@virtual
async def test_jobs_are_canceled_before_and_after_their_adoption(tmp_path):
    async with instances(tmp_path, call_s=0.001) as shop:
        adopter = await shop.start(1)
        shop.web = await shop.start(2)
        await burst(shop, 1_500)
        ids = await ids_of(shop.web)
        assert await shop.web.cancel_pending("g", ids[::3]) == 500
        await stop(shop.web)
        await asyncio.sleep(ADOPTED_S)
        assert record_of(adopter).untold.size() == 500
        assert [job.payload for job in await adopter.read_jobs("g", ids[:2])] == [b"1"]
        assert await adopter.cancel_pending("g", ids[1::3]) == 500
        await shop.start(2)
        await shop.add(1)
        await asyncio.sleep(20)
        assert_only_these_are_missing(shop, [each for each in range(1_500) if each % 3 != 2])
