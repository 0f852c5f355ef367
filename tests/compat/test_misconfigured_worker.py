"""A worker of the last release has a typo in `keepers=`."""

import pytest

from tests.rigs.durable import kept
from tests.rigs.keeper_site import KeeperSite, compare_often, publish
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow
JOBS = range(12)


async def test_keepers_go_on_confirming_and_each_job_runs_once(tmp_path, monkeypatch, released):
    compare_often(monkeypatch)
    async with KeeperSite(tmp_path) as site:
        keepers = await site.keepers("a", "b")
        await (await site.worker(*keepers)).ready()
        wrong = await site.client_process(released, "billing", keepers[0], "mistyped")
        await until(lambda: all(kept(each).replicas == 2 for each in keepers))
        await publish(await site.web(*keepers), JOBS)
        await until(lambda: not any(kept(each).pending for each in keepers))
        assert sorted([*site.calls.elements(), *wrong.numbers("billed ")]) == list(JOBS)
