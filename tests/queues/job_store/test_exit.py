"""What a publisher raises and reports when it stops, depending on who else has its jobs."""

import asyncio
import contextlib
import time
from itertools import cycle

import attrs
import pytest

from plumtree_quic import GiveUp, MemoryStore, NotCovered
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.default_groups import KINDS, LAN, open_shop
from tests.rigs.durable import logged
from tests.rigs.marks import matrix
from tests.rigs.private import virtual
from tests.rigs.workers import Worker, start

pytestmark = pytest.mark.slow

each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)


async def begin_outage(shop):
    await shop.add(1)
    await asyncio.sleep(2)
    await shop.stop()
    await asyncio.sleep(1)


async def give_up(_worker, _message):
    raise GiveUp("declined")


# --- jobs that nobody has taken -------------------------------------------------------------------


@each_kind
@pytest.mark.parametrize("durable", [None, True])
@virtual
async def test_script_raises_while_the_workers_are_down(kind, durable):
    async with open_shop(**kind, durable=durable) as shop:
        await begin_outage(shop)
        assert "10 of group 'g'" in await shop.run_script(10)
        assert shop.losses["kept_abandoned"] == 10


@pytest.mark.parametrize("delay_s", [0, 0.02, 0.1])
@pytest.mark.parametrize("awaits_ready", [False, True])
@virtual
async def test_script_raises_however_briefly_it_runs(delay_s, awaits_ready):
    async with open_shop() as shop:
        await begin_outage(shop)
        shop.net.delay(delay_s)
        for number in range(5):
            error = await shop.run_script(1, f"cron#{number}", awaits_ready=awaits_ready)
            assert "1 of group 'g'" in error
            await asyncio.sleep(0.3)


@virtual
async def test_script_raises_if_the_only_worker_has_just_crashed():
    async with open_shop() as shop:
        await shop.add(1)
        await asyncio.sleep(2)
        shop.crash()
        assert "3 of group 'g'" in await shop.run_script(3)


@virtual
async def test_store_in_memory_does_not_prevent_the_error():
    async with open_shop() as shop:
        await begin_outage(shop)
        assert "3 of group 'g'" in await shop.run_script(3, store=MemoryStore())


@virtual
async def test_error_counts_only_the_jobs_that_nobody_has_taken():
    async with open_shop() as shop:
        await shop.open()
        await shop.add(1)
        await shop.publish(5)
        await asyncio.sleep(1)
        await shop.stop()
        await shop.publish(2)
        assert "2 of group 'g'" in await shop.stop_web()
        assert shop.losses == {"kept_abandoned": 2}


@virtual
async def test_node_that_is_its_own_worker_raises_for_the_jobs_that_it_has_not_run():
    async with open_shop() as shop:
        await shop.open()
        worker = Worker(shop.web, work=lambda *_: asyncio.sleep(1))
        await shop.publish(30)
        error = await shop.stop_web()
        left_count = 30 - len(worker.handled)
        assert f" {left_count} of group 'g'" in error
        assert shop.losses.total() == left_count


@pytest.mark.parametrize(("code", "error"), [(0, NotCovered), (None, NotCovered), (2, None)])
@virtual
async def test_successful_system_exit_does_not_hide_the_error(code, error):
    async with open_shop() as shop:
        await begin_outage(shop)
        cron = await shop.node("cron").__aenter__()
        await cron.ready()
        await shop.publish(3, node=cron)
        with pytest.raises(error) if error else contextlib.nullcontext():
            await cron.__aexit__(SystemExit, SystemExit(code), None)


@virtual
async def test_exception_of_the_block_is_not_hidden(caplog):
    async def run_script():
        async with shop.node("cron") as cron:
            await cron.ready()
            await shop.publish(3, node=cron)
            raise KeyError("mine")

    async with open_shop() as shop:
        await begin_outage(shop)
        with pytest.raises(KeyError, match="mine"):
            await run_script()
        assert shop.losses == {"kept_abandoned": 3}
        assert "group 'g' has 3 of its messages" in logged(caplog, "group.unserved")[-1]


@pytest.mark.parametrize("error", [None, KeyError("mine")], ids=repr)
@virtual
async def test_lifespan_raises_unless_there_is_another_exception(error):
    async def serve():
        async with web.lifespan(None):
            await web.ready()
            await shop.publish(3, node=web)
            if error is not None:
                raise error

    async with open_shop() as shop:
        await begin_outage(shop)
        web = shop.node("web")
        with pytest.raises(KeyError if error else NotCovered, match=r"mine|3 of group 'g'"):
            await serve()


@pytest.mark.parametrize("leaves", [False, True])
@virtual
async def test_shutdown_reports_without_raising(leaves):
    async with open_shop() as shop:
        await begin_outage(shop)
        await shop.open()
        await shop.publish(3)
        if leaves:
            await shop.web.leave()
        await shop.web.shutdown()
        assert shop.losses == {"kept_abandoned": 3}


# --- losses that do not raise ---------------------------------------------------------------------


@each_kind
@virtual
async def test_failed_jobs_are_reported_once(kind):
    async with open_shop(**kind) as shop:
        shop.before_call = give_up
        await shop.add(1)
        await shop.open()
        await shop.publish(4)
        await asyncio.sleep(2)
        assert await shop.stop_web() == ""
        await asyncio.sleep(40)
        await shop.stop()
        assert shop.losses == {"kept_dropped": 4}


@matrix(worker_count=[1, 2], pause_s=[0, 1, 12], ci=[(1, 0), (2, 1), (1, 12), (2, 0)])
@virtual
async def test_job_that_the_workers_reject_has_failed(worker_count, pause_s):
    async with open_shop() as shop:
        await shop.add(worker_count, node_options={"rejected": [b"1"]})
        await shop.open()
        await shop.publish(3)
        await asyncio.sleep(pause_s)
        started_at = time.monotonic()
        assert await shop.stop_web() == ""
        assert time.monotonic() - started_at < 3 * worker_count
        assert (shop.missing, shop.losses["kept_dropped"]) == ([1], 1)
        assert "kept_abandoned" not in shop.losses


@each_kind
@pytest.mark.parametrize("durable", [None, False])
@virtual
async def test_jobs_that_only_some_groups_lack_are_reported(kind, durable):
    async with open_shop(**kind, durable=durable) as shop:
        await shop.add(1)
        await shop.stop(*await shop.add(1, group="audit", durable=None))
        await asyncio.sleep(1)
        assert await shop.run_script(4) == ""
        await asyncio.sleep(2)
        assert (shop.missing, shop.losses) == ([], {"kept_abandoned": 4})


# --- jobs that are safe ---------------------------------------------------------------------------


@each_kind
@virtual
async def test_store_on_disk_keeps_the_jobs(kind):
    async with open_shop(**kind) as shop:
        disk = Disk()
        await begin_outage(shop)
        assert await shop.run_script(4, store=disk) == ""
        await shop.add(1)
        await shop.open("cron", store=disk)
        await asyncio.sleep(5)
        assert (sorted(shop.calls), shop.losses) == ([0, 1, 2, 3], {})


@virtual
async def test_script_with_a_disk_learns_the_results_of_quick_jobs():
    async with open_shop(call_s=0.1) as shop:
        disk = Disk()
        await shop.add(1)
        await shop.run_script(10, store=disk)
        await asyncio.sleep(5)
        await shop.stop()
        await shop.add(1)
        await shop.open("cron", store=disk)
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats) == ([], 0)


@pytest.mark.parametrize("is_confirmed", [False, True])
@virtual
async def test_jobs_that_keepers_hold_are_not_reported(is_confirmed):
    async with open_shop() as shop:
        vault = await Vault(shop.net).open_all("ab")
        await begin_outage(vault)
        async with vault.node("web#2") as web:
            await web.ready()
            receipt = await vault.publish(4, node=web, interval_s=0)
            if is_confirmed:
                await receipt.kept_by(KEEPER, group="g")
        await vault.add(1)
        await asyncio.sleep(5)
        assert (sorted(vault.calls), vault.losses) == ([0, 1, 2, 3], {})


@each_kind
@pytest.mark.parametrize("delay_s", [0, 0.1])
@pytest.mark.parametrize("awaits_ready", [False, True])
@virtual
async def test_script_with_healthy_workers_exits_promptly(kind, delay_s, awaits_ready):
    async with open_shop(**kind, call_s=1) as shop:
        await shop.add(2)
        await asyncio.sleep(2)
        shop.net.delay(delay_s)
        started_at = time.monotonic()
        assert await shop.run_script(5, awaits_ready=awaits_ready) == ""
        assert time.monotonic() - started_at < 0.5 + 40 * delay_s
        await asyncio.sleep(10)
        assert (sorted(shop.calls), shop.losses) == (list(range(5)), {})


@pytest.mark.parametrize("crashed", [0, 1])
@pytest.mark.parametrize("pause_s", [0, 1])
@virtual
async def test_script_turns_from_a_crashed_worker_to_a_live_one(crashed, pause_s):
    async with open_shop() as shop:
        workers = await shop.add(2)
        await asyncio.sleep(2)
        shop.crash(workers[crashed])
        await asyncio.sleep(pause_s)
        assert await shop.run_script(5) == ""
        await asyncio.sleep(30)
        assert (shop.missing, shop.losses) == ([], {})


@pytest.mark.parametrize("earlier_count", [45, 80, 94])
@virtual
async def test_script_hands_its_jobs_to_a_nearly_full_backlog(earlier_count):
    async with open_shop(config=attrs.evolve(LAN, group_max_messages=100)) as shop:
        (worker,) = await shop.add(1)
        worker.gate.clear()
        assert await shop.run_script(earlier_count, "cron#1") == ""
        assert await shop.run_script(5, "cron#2") == ""
        worker.gate.set()
        await asyncio.sleep(40)
        assert (shop.missing, shop.repeats, shop.losses) == ([], 0, {})


@virtual
async def test_publisher_raises_for_what_a_full_backlog_cannot_take():
    async with open_shop(config=attrs.evolve(LAN, group_max_messages=100)) as shop:
        (worker,) = await shop.add(1)
        worker.gate.clear()
        await shop.open()
        await shop.publish(150)
        error = await shop.stop_web()
        worker.gate.set()
        await asyncio.sleep(45)
        assert f" {len(shop.missing)} of group 'g'" in error
        assert shop.losses.total() == len(shop.missing)


@each_kind
@pytest.mark.parametrize("pause_s", [0, 0.3])
@virtual
async def test_stopping_publisher_hands_its_jobs_to_a_worker_that_has_just_started(kind, pause_s):
    async with open_shop(**kind) as shop:
        await begin_outage(shop)
        await shop.open()
        await shop.publish(5)
        await asyncio.sleep(40)  # for the caches to expire
        starting = asyncio.create_task(shop.add(1))
        await shop.web.wait_for_peers(2)
        await asyncio.sleep(pause_s)
        assert await shop.stop_web() == ""
        await starting
        await asyncio.sleep(10)
        assert (sorted(shop.calls), shop.losses) == (list(range(5)), {})


@matrix(overlaps=[False, True], loss=[0, 0.1], ci=[(False, 0), (True, 0), (True, 0.1)])
@virtual
async def test_scripts_during_a_deploy_raise_for_the_jobs_that_do_not_run(overlaps, loss):
    async def deploy():
        await asyncio.sleep(1)
        if overlaps:
            await shop.add(1)
        await shop.stop(old)
        if not overlaps:
            await asyncio.sleep(0.5)
            await shop.add(1)

    async def run_script(number):
        await asyncio.sleep(0.25 * number)
        try:
            async with shop.node(f"cron#{number}") as cron:
                await cron.ready()
                await cron.broadcast(b"%d" % number, "orders")
        except NotCovered:
            return True
        return False

    async with open_shop(call_s=0.3) as shop:
        (old,) = await shop.add(1)
        shop.net.delay(0.01)
        shop.net.lose(loss)
        _, *errors = await asyncio.gather(deploy(), *map(run_script, range(16)))
        await asyncio.sleep(10)
        stranded = [number for number, has_raised in enumerate(errors) if has_raised]
        assert {*shop.calls, *stranded} == set(range(16))
        # With packet loss, a script can exit before it hears of a worker that has just started.
        assert loss or len(shop.calls + stranded) == 16
        assert shop.losses.total() == len(stranded)
        assert loss or not (overlaps and stranded)


# --- everything stops at once ---------------------------------------------------------------------

OFFSETS_S = [-5, -1, -0.3, -0.05, -0.002, 0, 0.002, 0.05, 0.3, 1]
LONG_OFFSETS_S = [-9, -6.5, -5.9, *OFFSETS_S]


async def stop_all(shop, offset_s):
    """Stop the workers this long after the publisher, and return the publisher's error."""

    async def after(delay_s, stop):
        await asyncio.sleep(delay_s)
        return await stop()

    error, _ = await asyncio.gather(after(-offset_s, shop.stop_web), after(offset_s, shop.stop))
    return error


@matrix(offset_s=OFFSETS_S, worker_count=[1, 2], ci=list(zip(OFFSETS_S, cycle([2, 1]))))
@virtual
async def test_jobs_that_stopping_workers_finish_are_not_reported(offset_s, worker_count):
    async with open_shop(call_s=0.2, concurrency=1) as shop:
        await shop.add(worker_count)
        await shop.open()
        await shop.publish(20, interval_s=0)
        await asyncio.sleep(0.3)
        error = await stop_all(shop, offset_s)
        assert (error, shop.missing, shop.repeats, shop.losses) == ("", [], 0, {})


@pytest.mark.parametrize("kind", [KINDS["private"], KINDS["large"]], ids=["private", "large"])
@virtual
async def test_other_kinds_of_jobs_that_a_stopping_worker_finishes_are_not_reported(kind):
    async with open_shop(**kind, call_s=0.2, concurrency=1) as shop:
        await shop.add(1)
        await shop.open()
        await shop.publish(20, interval_s=0)
        await asyncio.sleep(0.3)
        assert (await stop_all(shop, 0), shop.missing, shop.losses) == ("", [], {})


@matrix(
    offset_s=LONG_OFFSETS_S,
    worker_count=[1, 2],
    delay_s=[0, 0.05],
    ci=list(zip(LONG_OFFSETS_S, cycle([1, 2]), cycle([0, 0, 0.05, 0.05]))),
)
@virtual
async def test_each_unfinished_job_is_reported_once(offset_s, worker_count, delay_s):
    async with open_shop(call_s=0.5, concurrency=1) as shop:
        await shop.add(worker_count)
        await shop.open()
        shop.net.delay(delay_s)
        await shop.publish(60, interval_s=0)
        await asyncio.sleep(1)
        await stop_all(shop, offset_s)
        assert shop.missing
        # Each of two workers that stop together reports the backlog that they share.
        assert len(shop.missing) <= shop.losses.total() <= worker_count * len(shop.missing)
        assert len({"kept_abandoned", "group_dropped_abandoned"} & set(shop.losses)) == 1


@pytest.mark.parametrize("pause_s", [0, 0.01, 0.3])
@pytest.mark.parametrize("is_own_worker", [False, True])
@virtual
async def test_teardown_of_a_cluster_reports_no_finished_job(pause_s, is_own_worker, caplog):
    async with open_shop() as shop:
        await shop.open()
        worker = Worker(shop.web) if is_own_worker else await start(shop.net, "billing")
        await shop.publish(5, interval_s=0)
        while len(worker.handled) < 5:
            await asyncio.sleep(0.001)
        await asyncio.sleep(pause_s)
        started_at = time.monotonic()
    assert time.monotonic() - started_at < 1
    assert (shop.losses, logged(caplog, "loss"), logged(caplog, "group.unserved")) == ({}, [], [])
