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


async def forge_as_instance_a(site, seed):
    async with Node.from_env(site.environ("keeper", seed, instance="a")) as thief:
        await thief.ready()
        receipt = await thief.broadcast(job(1), TOPIC)
        await receipt.covered()
    return receipt.id


async def assert_only_the_forgery_stays(site, forged_id, instance, **settings):
    steal_and_revoke(site, "keeper")
    node = await site.keeper(instance, **settings)
    await until(lambda: kept(node).failed == 2)
    with pytest.raises(NotAllowed, match="may be forged"):
        await node.retry_failed(GROUP)
    assert await failed_ids(node) == [forged_id]


@pytest.mark.threat("revocation")
async def test_job_under_a_keepers_own_id_needs_its_id(site):
    """A thief publishes under a stopped keeper's ID. That keeper does not take it for its own."""
    node, other = await site.keepers("a", "b")
    await confirm(await node.broadcast(job(0), TOPIC))
    await node.shutdown()
    forged_id = await forge_as_instance_a(site, other)
    node = await site.keeper("a", other)
    await until(lambda: kept(node).pending == 2)
    for each in (node, other):
        await each.shutdown()
    await assert_only_the_forgery_stays(site, forged_id, "a")


@pytest.mark.threat("revocation")
async def test_job_under_a_publishers_former_id_needs_its_id(site):
    """A thief uses a publisher's former instance name. The publisher retries only its own job."""
    settings = {"keep_for": WITHOUT_PUBLISHERS, "state_dir": site.disk("a")}
    node = await site.keeper("a", **settings)
    await node.broadcast(job(0), TOPIC)
    await node.shutdown()
    node = await site.keeper("renamed", **settings)
    forged_id = await forge_as_instance_a(site, node)
    await until(lambda: kept(node).pending == 2)
    await node.shutdown()
    await assert_only_the_forgery_stays(site, forged_id, "renamed", **settings)
