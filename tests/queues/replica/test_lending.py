"""In a group without keys, free replicas take the jobs that wait for a busy one."""

import asyncio
import time
from itertools import pairwise

import pytest

from plumtree_quic import GiveUp, PlumtreeConfig
from plumtree_quic.queues.replica import group as group_module
from plumtree_quic.testing import cluster
from tests.rigs.copies import Vault
from tests.rigs.durable import Shop, kept, number_of
from tests.rigs.marks import group_kinds, matrix, sweep
from tests.rigs.private import policy_text, take_all, virtual
from tests.rigs.workers import Worker, publish, sleeps, start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("group_kind")]

ANY = {"replicas": "/node/*"}
KEYLESS = {"key": None, "order": "unordered", "concurrency": 1}


def total(workers, field):
    return sum(getattr(each.group.stats(), field) for each in workers)


def started(workers):
    return sorted(message.payload for each in workers for message in each.started)


def is_stuck(worker):
    return "is stuck" in str(worker.node.health())


@pytest.fixture
def reports(monkeypatch):
    """Every report that is sent."""
    sent = []
    pack = group_module.pack_report
    monkeypatch.setattr(group_module, "pack_report", lambda each: sent.append(each) or pack(each))
    return sent


@pytest.mark.parametrize("count", sweep([2, 5, 32], ci=[2, 5]))
@virtual
async def test_batch_of_long_jobs_gives_each_replica_one(count):
    async with cluster(1) as net:
        workers = [Worker(net.node(f"w#{number}"), is_open=False) for number in range(count)]
        await asyncio.gather(*(each.node.start() for each in workers))
        await asyncio.gather(*(each.node.ready(120) for each in workers))
        sent = await publish(net[0], count)
        await asyncio.sleep(1.0)
        assert [len(each.started) for each in workers] == [1] * count
        assert started(workers) == sent
        assert not any(each.started[0].redelivered for each in workers)
        for worker in workers:
            net.crash(worker.node)


@virtual
async def test_hung_replica_lends_its_jobs_and_is_still_reported():
    async with cluster(1) as net:
        hung = await start(net, "w#1", is_open=False)
        free = await start(net, "w#2", work=sleeps(0.1))
        sent = await publish(net[0], 40)
        await asyncio.sleep(29.0)
        assert (len(hung.started), len(free.handled), started([hung, free])) == (1, 39, sent)
        assert hung.group.stats().lent == free.group.stats().borrowed > 0
        assert not is_stuck(hung)
        await asyncio.sleep(2.0)
        assert (is_stuck(hung), is_stuck(free)) == (True, False)
        hung.gate.set()
        await net.converged()
        assert not is_stuck(hung)


@virtual
async def test_hung_call_stays_reported_while_another_slot_finishes_calls_between_loans():
    async def work(worker, message):
        await asyncio.sleep(200.0 if message is worker.started[0] else 1.0)

    async with cluster(1) as net:
        hung = await start(net, "w#1", work=work, concurrency=2)
        await publish(net[0], 1)
        await start(net, "w#2", concurrency=10)
        await asyncio.sleep(31.0)
        for _ in range(10):
            await publish(net[0], 30)
            await asyncio.sleep(5.0)
            assert (hung.group.backlog, is_stuck(hung)) == (0, True)
        await asyncio.sleep(30.0)
        assert not is_stuck(hung)
        net.crash(hung.node)


@virtual
async def test_long_call_is_not_reported_for_loans_that_preceded_it():
    async with cluster(1) as net:
        workers = [await start(net, "w#1", work=sleeps(5.0)), await start(net, "w#2")]
        await publish(net[0], 20)
        await net.converged()
        assert workers[0].group.stats().lent
        await workers.pop().stop()
        workers[0].gate.clear()
        await publish(net[0], 1)
        await asyncio.sleep(60.0)
        assert not is_stuck(workers[0])
        workers[0].gate.set()


@virtual
async def test_jobs_with_keys_stay_on_their_owner(reports):
    async with cluster(1) as net:
        options = {"key": lambda message: message.payload}
        hung = await start(net, "w#1", is_open=False, **options)
        free = await start(net, "w#2", **options)
        await publish(net[0], 40)
        await asyncio.sleep(10.0)
        assert len(free.handled) < 30
        assert not any(each.borrows or each.seen for each in reports)
        hung.gate.set()


@pytest.mark.parametrize(
    ("job_count", "is_lent"),
    sweep([(40, False), (400, True), (1_000, True)], ci=[(40, False), (400, True)]),
)
@virtual
async def test_short_calls_lead_to_loans_only_once_jobs_have_waited_long(job_count, is_lent):
    async with cluster(1) as net:
        workers = [await start(net, "w#1", work=sleeps(0.015)), await start(net, "w#2")]
        sent = await publish(net[0], job_count)
        await net.converged()
        assert started(workers) == sent
        assert (total(workers, "lent") > job_count / 4) == is_lent
        assert is_lent or not total(workers, "lent")


@virtual
async def test_replica_whose_calls_block_the_event_loop_lends_between_them():
    async def block(_worker, _message):
        time.sleep(0.1)

    async with cluster(1) as net:
        slow, fast = await start(net, "w#1", work=block), await start(net, "w#2", concurrency=10)
        sent = await publish(net[0], 100)
        await net.converged()
        assert started([slow, fast]) == sent
        assert slow.group.stats().lent


@virtual
async def test_replica_stops_borrowing_after_three_failures_until_a_job_succeeds():
    async def fail(_worker, _message):
        raise ConnectionError

    async with cluster(1) as net:
        hung = await start(net, "w#1", is_open=False)
        broken = await start(net, "w#2", work=fail)
        await publish(net[0], 60)
        await asyncio.sleep(4.5)
        assert broken.group.stats().borrowed == 0
        assert hung.group.backlog > 10
        broken.work = None
        await publish(net[0], 20, first=60)
        await asyncio.sleep(10.0)
        assert hung.group.backlog == 0
        hung.gate.set()


@matrix(
    error=[ConnectionError, GiveUp],
    group_kind=["plain", "default"],
    ci=[(ConnectionError, "plain"), (GiveUp, "default")],
    indirect=["group_kind"],
)
@virtual
async def test_failing_replica_borrows_single_jobs_with_backoff_until_it_recovers(error):
    failed_at = []

    async def fail(_worker, _message):
        failed_at.append(time.monotonic())
        raise error

    async with cluster(1) as net:
        hung = [await start(net, f"w#{number}", is_open=False) for number in (1, 2)]
        broken = await start(net, "w#3", work=fail, concurrency=4)
        sent = await publish(net[0], 60)
        await asyncio.sleep(2.0)
        del failed_at[:-1]
        await asyncio.sleep(210.0)
        delays = [later - earlier for earlier, later in pairwise(failed_at)]
        assert delays == pytest.approx([6, 11, 21, 41, 61, 61], abs=1.1)
        broken.work = None
        await asyncio.sleep(60.0)
        assert started([*hung, broken]) == sent
        for each in hung:
            each.gate.set()


@virtual
async def test_replica_does_not_borrow_during_on_gap():
    async with cluster(1) as net:
        reloaded = asyncio.Event()
        reloaded.set()
        hung = await start(net, "w#1", is_open=False)
        reloading = await start(net, "w#2", on_gap=reloaded.wait)
        reloaded.clear()
        reloading.group.gap_pending.set()
        sent = await publish(net[0], 20)
        await asyncio.sleep(5.0)
        assert (reloading.started, reloading.group.stats().borrowed) == ([], 0)
        reloaded.set()
        await asyncio.sleep(5.0)
        assert started([hung, reloading]) == sent
        hung.gate.set()


# --- other features -------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["durable", "declared", "named keepers"])
@group_kinds("durable")
@virtual
async def test_keepers_learn_the_results_of_borrowed_jobs(kind):
    async with cluster(0) as net:
        if kind == "named keepers":
            shop = await Vault(net, **KEYLESS).open_all()
            keepers = list(shop.keepers.values())
        else:
            shop = Shop(net, **KEYLESS)
            keepers = [await shop.open()]
            if kind == "declared":
                shop.web.keep_for("g", topics="orders", replicas="/node/billing")
        hung, *_ = await shop.add(3)
        hung.gate.clear()
        await shop.publish(60)
        await asyncio.sleep(10.0)
        assert shop.missing == [number_of(each) for each in hung.started] != []
        assert total(shop.replicas, "lent") == total(shop.replicas, "borrowed") > 0
        assert [kept(each).pending for each in keepers] == [1] * len(keepers)
        hung.gate.set()
        await net.converged()
        assert (shop.missing, shop.repeats, shop.losses) == ([], 0, {})


@virtual
async def test_large_private_jobs_are_lent(tmp_path):
    (policy := tmp_path / "policy").write_text(policy_text("w"))
    async with cluster(1, policy=policy, config=PlumtreeConfig(max_message_size=1 << 20)) as net:
        hung = await start(net, "w#1", "pay.eu", is_open=False)
        free = await start(net, "w#2", "pay.eu")
        sent = [b"%03d" % number * 100_000 for number in range(20)]
        for payload in sent:
            await net[0].broadcast(payload, "pay.eu")
        await asyncio.sleep(10.0)
        assert (len(free.handled), started([hung, free])) == (19, sent)
        hung.gate.set()


@matrix(
    joins_late=[False, True],
    group_kind=["plain", "default"],
    ci=[(False, "default"), (True, "plain")],
    indirect=["group_kind"],
)
@virtual
async def test_reports_to_a_non_reader_hide_the_load_until_it_may_read(
    joins_late, tmp_path, reports
):
    (policy := tmp_path / "policy").write_text(policy_text("r"))
    async with cluster(1, policy=policy) as net:
        topics = "**"

        async def add_outsider():
            await asyncio.sleep(1.0)  # so that its epoch differs
            return await start(net, "o", topics, **ANY)

        def load_is_shown():
            epoch = outsider.group.replica.process[1]
            received = [each for each in reports if each.receiver_epoch == epoch]
            assert received
            return any(each.free_slots or each.is_overloaded for each in received)

        hung = await start(net, "r#1", topics, is_open=False, **ANY)
        reader = await start(net, "r#2", topics, work=sleeps(0.1), **ANY)
        outsider = None if joins_late else await add_outsider()
        sent = await publish(net[0], 20, "pay.eu")
        await asyncio.sleep(0.01)
        reports.clear()
        outsider = outsider or await add_outsider()
        await asyncio.sleep(10.0)
        assert (started([hung, reader]), load_is_shown()) == (sent, False)
        hung.gate.set()
        policy.write_text(policy_text("ro"))
        await asyncio.sleep(10.0)
        await publish(net[0], 1, "pay.eu")
        await asyncio.sleep(5.0)
        assert load_is_shown()


@virtual
async def test_jobs_that_no_free_replica_may_read_do_not_hold_up_the_others(tmp_path):
    (policy := tmp_path / "policy").write_text(policy_text("r"))
    async with cluster(1, policy=policy) as net:
        hung = await start(net, "r", "**", is_open=False, **ANY)
        free = await start(net, "o", "**", **ANY)
        payments = await publish(net[0], 10, "pay.eu")
        await asyncio.sleep(1.0)
        orders = await publish(net[0], 30, first=10)
        await asyncio.sleep(5.0)
        assert sorted(free.handled) == orders
        hung.gate.set()
        await net.converged()
        assert hung.handled == payments


@virtual
async def test_crashes_of_borrowers_count_toward_giving_up_a_poison_message():
    async with cluster(1) as net:
        handled, crashed = [], asyncio.Queue()
        letters = net[0].subscribe("failed")

        async def work(worker, message):
            if message.payload == sent[-1]:
                net.crash(worker.node)
                crashed.put_nowait(worker.node.id.instance)
                await asyncio.Event().wait()

        owner, borrower, sent = await borrow_one(net, handled=handled, dead_letter="failed")
        owner.work = borrower.work = work
        borrower.gate.set()
        for _ in range(2):
            assert await asyncio.wait_for(crashed.get(), 100.0) == "2"
            await asyncio.sleep(30.0)
            node = net.node("w#2")
            Worker(node, work=work, handled=handled, dead_letter="failed")
            await node.start()
        await asyncio.sleep(30.0)
        assert crashed.empty()  # a suspect is not lent
        owner.gate.set()
        assert [each.payload for each in await take_all(letters, 100.0)] == sent[-1:]
        assert (crashed.qsize(), sorted(set(handled))) == (1, sent[:-1])


# --- shutdowns and crashes ------------------------------------------------------------------------


async def borrow_one(net, config=None, **options):
    """Return an owner and a borrower, which are each in a call with one of the owner's jobs."""
    owner = await start(net, "w#1", is_open=False, **options)
    borrower = await start(net, "w#2", config=config, **options)
    sent = []
    while not borrower.group.stats().borrowed:
        borrower.gate.set()
        await asyncio.sleep(1.0)
        borrower.gate.clear()
        sent += await publish(net[0], 1, first=len(sent))
        await asyncio.sleep(1.0)
    return owner, borrower, sent


@pytest.mark.parametrize("leaving", ["owner", "borrower", "both"])
@virtual
async def test_borrowed_job_runs_once_if_replicas_leave(leaving):
    async with cluster(1) as net:
        owner, borrower, sent = await borrow_one(net)
        workers = {"owner": [owner], "borrower": [borrower], "both": [owner, borrower]}[leaving]
        stopping = asyncio.gather(*(each.stop() for each in workers))
        for worker in (owner, borrower):
            await asyncio.sleep(2.0)
            worker.gate.set()
        await stopping
        await net.converged()
        assert started([owner, borrower]) == sorted(owner.handled + borrower.handled) == sent
        assert not owner.losses + borrower.losses


@virtual
async def test_owner_that_stops_first_reports_no_loss_for_a_job_that_is_still_borrowed():
    async with cluster(1) as net:
        owner, borrower, sent = await borrow_one(net, config=PlumtreeConfig(shutdown_timeout=100))
        owner.gate.set()
        stopping = asyncio.create_task(borrower.node.leave())
        await owner.stop()
        borrower.gate.set()
        await stopping
        assert sorted(owner.handled + borrower.handled) == sent
        assert not owner.losses + borrower.losses


@pytest.mark.parametrize("ending", ["crash", "deadline"])
@virtual
async def test_owner_runs_a_job_again_that_its_borrower_did_not_finish(ending):
    async with cluster(1) as net:
        owner, borrower, sent = await borrow_one(net)
        owner.gate.set()
        await asyncio.sleep(1.0)
        if ending == "crash":
            net.crash(borrower.node)
        else:
            await borrower.stop()
        await asyncio.sleep(40.0)
        assert sorted(owner.handled + borrower.handled) == sent
        assert (owner.started[-1].payload, owner.started[-1].redelivered) == (sent[-1], True)


@virtual
async def test_borrowed_job_runs_once_if_its_owner_crashes():
    async with cluster(1) as net:
        owner, borrower, sent = await borrow_one(net)
        heir = await start(net, "w#3")
        net.crash(owner.node)
        await asyncio.sleep(40.0)
        borrower.gate.set()
        await net.converged()
        assert started([borrower, heir]) == sent
