"""Retrying all failed jobs does not sign those that a thief may have published."""

import shutil

import pytest

from plumtree_quic import Node, NotAllowed
from tests.rigs.durable import kept
from tests.rigs.keeper_site import (
    GROUP,
    TOPIC,
    WITHOUT_PUBLISHERS,
    KeeperSite,
    compare_often,
    confirm,
    job,
)
from tests.rigs.private import policy_text
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def site(tmp_path, monkeypatch):
    compare_often(monkeypatch)
    async with KeeperSite(tmp_path) as site:
        yield site


def deny(site, rule):
    site.policy.write_text(policy_text(["keeper", "billing"], rule))


def steal_and_revoke(site, name):
    shutil.copy(site.folder / f"{name}.crt", site.folder / "stolen.crt")
    site.ca.issue(name, force=True)
    site.ca.revoke("stolen")


DENIALS = {
    "revoked": lambda site: steal_and_revoke(site, "web"),
    "may not publish": lambda site: deny(
        site, '[[deny]]\nidentities = ["/node/web"]\nmay = ["publish"]\n'
    ),
    "may not join": lambda site: deny(
        site, '[[deny]]\nidentities = ["/node/web"]\nmay = ["join"]\n'
    ),
    "denied identity": lambda site: deny(
        site, '[deny_certificates]\nidentities = ["spiffe://test/node/web"]\n'
    ),
}


async def failed_ids(node):
    return [each.id for each in await node.failed(GROUP)]


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("denial", DENIALS)
async def test_jobs_of_a_rejected_publisher_need_their_ids(site, denial):
    """An operator retries all failed jobs after locking a publisher out. Its jobs stay listed."""
    site.declined = {0, 1}
    keeper = await site.keeper("a")
    worker = await site.worker(keeper)
    web = await site.web(keeper)
    await confirm(suspect := await web.broadcast(job(0), TOPIC), 1)
    await keeper.broadcast(job(1), TOPIC)
    await until(lambda: kept(keeper).failed == 2)
    for node in (web, worker, keeper):
        await node.shutdown()
    DENIALS[denial](site)
    site.declined = set()

    keeper = await site.keeper("a")
    with pytest.raises(NotAllowed, match=f"1 of 2 .* {suspect.id}: .* may be forged"):
        await keeper.retry_failed(GROUP)
    assert await failed_ids(keeper) == [suspect.id]
    await site.worker(keeper)
    await until(lambda: site.calls and not kept(keeper).pending)
    assert list(site.calls) == [1]
    assert await keeper.retry_failed(GROUP, [suspect.id]) == 1
    await until(lambda: 0 in site.calls)


@pytest.mark.threat("revocation")
@pytest.mark.parametrize("settings", [{}, {"keep_for": WITHOUT_PUBLISHERS}], ids=["keeper", "own"])
async def test_job_under_the_nodes_own_id_needs_its_id(site, settings):
    """A thief publishes under a stopped node's own ID. That node retries only its genuine jobs."""
    relay = await site._start(
        Node.from_env(
            site.environ("billing", state_dir=site.disk("relay"), storage__enabled="true"), join=True
        )
    )
    node = await site.keeper("a", relay, **settings)
    await (await node.broadcast(job(0), TOPIC)).covered()
    await node.shutdown()
    async with Node.from_env(site.environ("keeper", relay, instance="a"), join=True) as thief:
        await thief.ready()
        await (forged := await thief.broadcast(job(1), TOPIC)).covered()
    node = await site.keeper("a", relay, **settings)
    await until(lambda: kept(node).pending + kept(node).failed == 2)
    await node.shutdown()
    steal_and_revoke(site, "keeper")

    node = await site.keeper("a", **settings)
    await until(lambda: kept(node).failed == 2)
    with pytest.raises(NotAllowed, match="may be forged"):
        await node.retry_failed(GROUP)
    assert await failed_ids(node) == [forged.id]
