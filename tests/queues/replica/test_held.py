"""A worker with `keepers=` holds a stopped publisher's history until a named keeper has called."""

import asyncio
import itertools

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.queues.replica.held import MAX_HOLD_S
from plumtree_quic.testing import cluster
from tests.rigs.copies import Vault
from tests.rigs.durable import KEYS, kept, logged
from tests.rigs.marks import matrix, scaled
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


async def leave_history(net, count=5, **options):
    """Leave jobs that no keeper has, and whose publisher has stopped, in another node's cache.

    The next two workers fetch them, because they return under their earlier names.
    """
    vault = Vault(net, **options)
    await net.node("seed").start()
    await vault.add(2)
    await vault.stop()
    vault.names = itertools.count(1)
    await vault.open("web#1", store=None)
    await vault.publish(count)
    await vault.web.leave()
    await vault.web.shutdown()
    await asyncio.sleep(2)
    vault.losses.clear()  # the publisher has reported that it leaves them behind
    return vault


def gave_up(caplog):
    return [each for each in logged(caplog, "group.unkept") if "may have run before" in each]


@matrix(
    key=[{}, {"key": None, "order": "unordered"}],
    workers=[1, 3],
    ci=[({}, 3), ({"key": None, "order": "unordered"}, 1)],
)
@virtual
async def test_finished_jobs_do_not_repeat_if_the_workers_start_first(workers, key, caplog):
    async with cluster(0) as net:
        vault = await Vault(net, **key).open_all()
        await vault.add(2)
        await vault.confirm(30)
        await asyncio.sleep(10)
        await vault.stop()
        await vault.confirm(10)
        await vault.web.leave()
        await vault.web.shutdown()
        await asyncio.gather(*(vault.keepers.pop(name).shutdown() for name in "abc"))
        await asyncio.sleep(20)
        await vault.add(workers)
        await asyncio.sleep(10)
        for name in "abc":
            await vault.keeper(name)
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats, vault.losses) == ([], 0, {})
        assert gave_up(caplog) == []


@virtual
async def test_history_that_arrives_after_its_publishers_new_jobs_is_not_reported_as_late():
    async with cluster(0) as net:
        vault = await Vault(net).open_all()
        await vault.confirm(8, copies=3)
        await vault.web.leave()
        await vault.web.shutdown()
        await asyncio.gather(*(vault.keepers.pop(name).shutdown() for name in "abc"))
        await vault.open("web#1", store=None)
        await vault.add(1)
        await vault.publish(2)
        await asyncio.sleep(20)
        for name in "abc":
            await vault.keeper(name)
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats, vault.losses) == ([], 0, {})


@virtual
async def test_history_that_no_keeper_has_runs_soon_after_one_has_called(caplog):
    async with cluster(0) as net:
        vault = await leave_history(net)
        (worker,) = await vault.add(1)
        await asyncio.sleep(100)
        assert (vault.calls, worker.group.stats().backlog) == ([], 5)
        await vault.keeper("a")
        await net.converged(timeout=15)
        assert (vault.missing, vault.repeats, gave_up(caplog)) == ([], 0, [])


@virtual
async def test_history_runs_without_a_keeper_after_the_time_limit(caplog):
    async with cluster(0) as net:
        vault = await leave_history(net)
        await vault.add(2)
        await asyncio.sleep(MAX_HOLD_S - 20)
        assert vault.calls == []
        await asyncio.sleep(30)
        assert (vault.missing, vault.repeats, vault.losses) == ([], 0, {})
        assert "5 jobs" in gave_up(caplog)[0]


@pytest.mark.parametrize("publisher", ["web#1", "web#2"])
@scaled("hold_s", ci=100, soak=MAX_HOLD_S)
@virtual
async def test_new_jobs_wait_for_held_ones_with_their_key(publisher, monkeypatch, hold_s):
    monkeypatch.setattr("plumtree_quic.queues.replica.held.MAX_HOLD_S", hold_s)
    async with cluster(0) as net:
        vault = await leave_history(net)
        await vault.add(2)
        await asyncio.sleep(10)
        await vault.open(publisher, store=None)
        await vault.publish(3 * KEYS)
        await asyncio.sleep(60)
        # The first job of a returning publisher also waits for its earlier process's.
        assert {each % KEYS for each in vault.calls} - {5} == {6, 7, 8, 9}
        await asyncio.sleep(hold_s)
        assert (vault.missing, vault.repeats, vault.is_ordered) == ([], 0, True)


@virtual
async def test_new_jobs_without_a_key_do_not_wait_for_held_ones():
    async with cluster(0) as net:
        vault = await leave_history(net, key=None, order="unordered")
        await vault.add(1)
        await vault.open("web#1", store=None)
        await vault.publish(5)
        await asyncio.sleep(10)
        assert sorted(vault.calls) == [5, 6, 7, 8, 9]


@virtual
async def test_history_that_exceeds_half_of_the_backlog_runs_at_once(caplog):
    async with cluster(0) as net:
        vault = await leave_history(net, 80)
        await vault.add(1, node_options={"config": PlumtreeConfig.lan(group_max_messages=100)})
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats, vault.losses) == ([], 0, {})
        (line,) = gave_up(caplog)
        assert "half full" in line


@virtual
async def test_worker_that_stops_runs_the_jobs_that_it_holds():
    async with cluster(0) as net:
        vault = await leave_history(net)
        await vault.add(1)
        await asyncio.sleep(100)
        await vault.stop()
        assert (vault.missing, vault.losses) == ([], {})


@virtual
async def test_new_worker_holds_nothing_that_a_running_one_has_finished():
    async with cluster(0) as net:
        vault = Vault(net)
        _, restarted = await vault.add(2)
        await vault.stop(restarted)
        vault.names = itertools.count(2)
        await vault.open("web#1", store=None)
        await vault.publish(KEYS)
        await vault.web.leave()
        await vault.web.shutdown()
        (worker,) = await vault.add(1)
        await vault.open("web#2", store=None)
        await vault.publish(KEYS)
        await asyncio.sleep(10)
        assert (vault.missing, vault.repeats, worker.group.stats().backlog) == ([], 0, 0)


@virtual
async def test_worker_without_named_keepers_holds_nothing():
    async with cluster(0) as net:
        vault = await leave_history(net)
        await vault.add(1, keepers=None)
        await asyncio.sleep(10)
        assert vault.missing == []


@virtual
async def test_worker_waits_for_the_publishers_results_although_all_named_keepers_have_called():
    async with cluster(0) as net:
        vault = await Vault(net, key=None, order="unordered").open_all()
        await vault.add(1)
        await vault.confirm(1, copies=3)
        await asyncio.sleep(5)
        await vault.stop()
        await vault.confirm(10, copies=3)
        await asyncio.gather(*(vault.keepers.pop(name).shutdown() for name in "abc"))
        await vault.add(1)
        await asyncio.sleep(10)
        await vault.stop()
        for name in "abc":
            await vault.keeper(name)
        await asyncio.sleep(10)
        # Only the publisher knows that these jobs are done.
        assert [kept(each).pending for each in vault.keepers.values()] == [10, 10, 10]
        net.delay(0.5, vault.web)
        await vault.add(1)
        await asyncio.sleep(10)
        assert (vault.missing, vault.repeats) == ([], 0)
