"""Confirmed jobs outlive their publishers and every disk that confirmed them, in real processes."""

import asyncio
from functools import partial

import pytest

from tests.compat.conftest import BASE_ENVIRON
from tests.rigs.keeper_site import KeeperSite

pytestmark = pytest.mark.slow
# Only the outboxes hold a job for long, so a replacement cannot rely on the usual catch-up.
SHORT_RETENTION = {"storage__retention": 1, "message_cache_ttl": 1}
JOBS_PER_PUBLISHER = 50


async def confirm_jobs_and_die(site, seed, first):
    """Kill a publisher while it publishes. Return the jobs that it has reported as confirmed."""
    web = await site.client_process(BASE_ENVIRON, "web", seed, "confirm", first)
    await web.until(lambda: len(web.numbers("confirmed ")) >= JOBS_PER_PUBLISHER)
    await web.kill()
    return web.numbers("confirmed ")


async def lose(site, instance, keeper):
    await keeper.kill()
    site.delete_disk(instance)


async def test_every_confirmed_job_is_billed_from_a_refilled_disk(tmp_path):
    async with KeeperSite(tmp_path) as site:
        start_keeper = partial(site.keeper_process, BASE_ENVIRON, **SHORT_RETENTION)
        a = await start_keeper("a")
        b, c = await asyncio.gather(start_keeper("b", a), start_keeper("c", a))
        first, second = await asyncio.gather(
            confirm_jobs_and_die(site, a, 0), confirm_jobs_and_die(site, b, 1_000_000)
        )
        confirmed = {*first, *second}

        await lose(site, "a", a)
        await b.until(lambda: not b.stats()["store_messages"])
        await c.until(lambda: not c.stats()["store_messages"])
        a = await start_keeper("a", b)
        await a.until(lambda: a.kept()["pending"] == b.kept()["pending"] == c.kept()["pending"])

        await lose(site, "b", b)
        await lose(site, "c", c)
        await a.kill()  # so that nothing is served from its memory
        a = await start_keeper("a")
        worker = await site.client_process(BASE_ENVIRON, "billing", a, "work")
        await worker.until(lambda: confirmed <= set(worker.numbers("billed ")))
        await a.until(lambda: not a.kept()["pending"])
        billed = worker.numbers("billed ")
        assert (len(billed), a.kept()["failed"]) == (len(set(billed)), 0)
