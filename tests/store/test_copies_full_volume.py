"""A keeper on a full tmpfs refuses new jobs, drops no confirmed one, and recovers.

Each scenario runs in a process with its own mount namespace.
"""

import asyncio
import contextlib
import itertools
import subprocess
import sys
from pathlib import Path

import pytest

from plumtree_quic import NotCovered
from plumtree_quic.store import sqlite
from tests.rigs import inside
from tests.rigs.durable import kept, problems
from tests.rigs.keeper_site import GROUP, TOPIC, KeeperSite, compare_often, confirm, job, publish
from tests.rigs.other_user import IS_ROOT
from tests.rigs.waiting import WAIT_S, until

ROOT = Path(__file__).parents[2]
VOLUME_BYTES = 6 << 20
JOB_BYTES = 50_000
# More than this would not fit, even if the store had no overhead.
MAX_JOBS = VOLUME_BYTES // JOB_BYTES
SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


async def fill(web, keeper, copies):
    """Publish until `keeper` refuses a job. Return the confirmed ones."""
    for number in itertools.count():
        assert number <= MAX_JOBS
        receipt = await web.broadcast(job(number, JOB_BYTES), TOPIC)
        try:
            await confirm(receipt, copies)
        except NotCovered as error:
            refusal = error
            break
    assert number > MAX_JOBS / 4
    assert refusal.missing == (keeper.id,)
    assert "keeper#small: it cannot write to its store" in str(refusal)
    assert "may still run" in str(refusal)
    await until(lambda: "this keeper refused" in problems(keeper))
    return set(range(number))


async def drain(site, keeper, confirmed):
    await site.worker(keeper)
    await until(lambda: confirmed <= site.calls.keys() and not kept(keeper).pending)
    assert await keeper.failed(GROUP) == []


async def check_recovery(site, keeper):
    """The first write can still fail, until the store has reclaimed its write-ahead log."""
    web = await site.web(keeper)
    async with asyncio.timeout(WAIT_S):
        for number in itertools.count(1_000):
            receipt = await web.broadcast(job(number, JOB_BYTES), TOPIC)
            with contextlib.suppress(NotCovered):
                await confirm(receipt, copies=1)
                break
            await until(lambda: not inside.store(keeper).failing)
    await until(lambda: number in site.calls)


@scenario
async def workers_drain_a_full_keeper(site):
    keeper = await site.keeper("small")
    web = await site.web(keeper)
    confirmed = await fill(web, keeper, copies=1)
    await web.shutdown()
    await drain(site, keeper, confirmed)
    await check_recovery(site, keeper)


@scenario
async def full_keeper_restarts_with_every_confirmed_job(site):
    keeper = await site.keeper("small")
    web = await site.web(keeper)
    confirmed = await fill(web, keeper, copies=1)
    await web.shutdown()
    await keeper.shutdown()
    keeper = await site.keeper("small")
    await drain(site, keeper, confirmed)
    await check_recovery(site, keeper)


@scenario
async def other_keepers_confirm_while_one_is_full(site):
    keepers = await site.keepers("small", "b", "c")
    web = await site.web(*keepers)
    confirmed = await fill(web, keepers[0], copies=3)
    numbers = range(500, 520)
    await publish(web, numbers, copies=2)
    await web.shutdown()
    await drain(site, keepers[0], confirmed.union(numbers))
    await until(lambda: not any(kept(each).pending or kept(each).failed for each in keepers))


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.skipif(not IS_ROOT, reason="needs root")
@pytest.mark.parametrize("name", SCENARIOS)
def test_full_volume(tmp_path, name):
    volume = tmp_path / "disk-small"
    volume.mkdir()
    mount = f'mount -t tmpfs -o size={VOLUME_BYTES},mode=700 volume "$0" && exec "$@"'
    program = [sys.executable, "-m", "tests.store.test_copies_full_volume", name, tmp_path]
    command = ["unshare", "--mount", "sh", "-c", mount, volume, *program]
    subprocess.run(command, cwd=ROOT, check=True)


async def main(name, folder):
    async with KeeperSite(folder) as site:
        await SCENARIOS[name](site)


if __name__ == "__main__":
    sqlite.RETRY_INTERVAL_S = 0.01
    sqlite.CLOSE_TIMEOUT_S = 0.05
    compare_often(pytest.MonkeyPatch())
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
