"""A cancellation outlives the process of the keeper that has made it."""

from collections import Counter

import pytest

from plumtree_quic import AsyncClient
from tests.rigs.cancel_site import (
    CURRENT,
    MANY_JOBS,
    CancelSite,
    losses,
    pending_ids,
    publish_batch,
    run_command,
)
from tests.rigs.durable import kept
from tests.rigs.keeper_site import GROUP, WITHOUT_PUBLISHERS
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow
CANCELED = MANY_JOBS[::2]
REMAINING = MANY_JOBS[1::2]


@pytest.fixture
async def site(tmp_path):
    async with CancelSite(tmp_path) as site:
        yield site


@pytest.mark.parametrize(
    ("caller", "keep_for"),
    [("client", ""), ("command", WITHOUT_PUBLISHERS)],
    ids=["client-undeclared_publisher", "command-declaring_publisher"],
)
async def test_publisher_does_not_revive_canceled_jobs_after_the_keeper_is_killed(
    site, capsys, caller, keep_for
):
    keeper = await site.keeper_process(CURRENT, "a")
    web = await site.web_with_store(keeper, keep_for=keep_for)
    await publish_batch(web, MANY_JOBS, copies=1)
    async with AsyncClient(site.disk("a"), timeout=WAIT_S) as client:
        ids = await pending_ids(client)
        selected = [ids[number] for number in CANCELED]
        if caller == "client":
            assert await client.cancel_pending(GROUP, selected) == len(CANCELED)
        else:
            code, out, _ = await run_command(
                capsys, "pending", site.disk("a"), "--cancel", *selected
            )
            assert (code, out) == (
                0,
                f"pending jobs of group 'billing' canceled: {len(CANCELED)}\n",
            )
        await keeper.kill()

    keeper = await site.keeper_process(CURRENT, "a", web)
    async with AsyncClient(site.disk("a"), timeout=WAIT_S) as client:
        assert await pending_ids(client) == {number: ids[number] for number in REMAINING}
    # The publisher knows nothing of the cancellation, and offers every job.
    if keep_for:
        await until(lambda: kept(web).pending == len(MANY_JOBS))
    worker = await site.drain(keeper, web)

    assert site.calls == Counter(REMAINING)
    assert (keeper.kept()["failed"], kept(web).failed) == (0, 0)
    assert [losses(each.stats()) for each in (keeper, web, worker)] == [{}, {}, {}]
