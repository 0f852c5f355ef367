"""Stored messages are revalidated when they are read, because their signer may be revoked."""

import contextlib
import math
import time

import pytest
from cryptography.hazmat.primitives.hashes import SHA256

from plumtree_quic import Node, PlumtreeConfig, SqliteStore
from plumtree_quic.security.certs import DevCa
from tests.rigs import inside
from tests.rigs.nodes import collect, running
from tests.rigs.site import ALLOW_ALL, Site
from tests.rigs.waiting import until

LARGE = bytes(100_000)
REJECT = {
    "crl": lambda site: site.ca.revoke("stolen"),
    "deny list": lambda site: site.rule(
        '[deny_certificates]\nidentities = ["spiffe://test/node/stolen"]'
    ),
    "deny rule": lambda site: site.rule('[[deny]]\nidentities = ["/node/stolen"]\nmay = ["join"]'),
}


@pytest.fixture(autouse=True)
def fast_checks(monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)


def node(site, name, crl_on_stale="open"):
    return Node(
        site.quic(name, crl_on_stale),
        PlumtreeConfig.lan(max_message_size=1 << 20),
        listen="127.0.0.1:0",
        delegate=site.watches[name],
        policy=site.policy,
        store=SqliteStore(site.folder / "messages.db") if name == "worker" else None,
    )


@contextlib.asynccontextmanager
async def worker_with_backlog(site):
    """A worker with two unacknowledged messages from "stolen", and then one from "honest"."""
    async with running(*(node(site, name) for name in site.watches)) as (worker, stolen, honest):
        async with worker.subscribe(ack="manual", name="jobs") as jobs:
            for origin, payload in ((stolen, b"pay"), (stolen, LARGE), (honest, b"ship")):
                await origin.broadcast(payload)
                await collect(jobs, 1)
        yield worker


@pytest.mark.slow
@pytest.mark.threat("revocation")
@pytest.mark.parametrize("how", REJECT)
@pytest.mark.parametrize("order", [{}, {"order": "fifo"}], ids=["any order", "fifo"])
async def test_rejected_signers_unacked_messages_are_not_redelivered(tmp_path, how, order):
    """The store holds unacknowledged messages from a signer that is now revoked or denied. They are
    not redelivered, and count as `messages_revoked`.
    """
    site = Site(tmp_path, "worker", "stolen", "honest")
    async with worker_with_backlog(site):
        pass
    REJECT[how](site)
    async with node(site, "worker") as worker:
        for _ in range(2):
            async with worker.subscribe(ack="manual", name="jobs", **order) as jobs:
                assert [each.payload for each in await collect(jobs, 1)] == [b"ship"]
        assert worker.stats()["messages_revoked"] == 2
    events = site.watches["worker"].of("stored.revoked")
    assert [(each["origin"].name, each["messages"]) for each in events] == [("stolen", 1)] * 2


@pytest.mark.slow
@pytest.mark.threat("revocation")
async def test_overdue_messages_of_a_revoked_signer_are_withheld_after_its_cache_entry(tmp_path):
    """A signer is revoked after its unacknowledged messages have outlived the store's retention.
    They are not redelivered.
    """
    site = Site(tmp_path, "worker", "stolen", "honest")
    async with worker_with_backlog(site):
        pass
    async with node(site, "worker") as worker:
        inside.store(worker).expire(int(1000 * time.time()) + 3_600_000)
        await until(
            lambda: not worker.stats()["store_messages"] and inside.store(worker).kept.chains
        )
        inside.driver(worker).keys.expire(math.inf, ())
        REJECT["crl"](site)
        worker.reload_credentials()
        async with worker.subscribe(ack="manual", name="jobs") as jobs:
            assert [each.payload for each in await collect(jobs, 1)] == [b"ship"]


@pytest.mark.slow
@pytest.mark.parametrize("how", REJECT)
async def test_withheld_messages_do_not_await_the_subscribers_ack(tmp_path, how):
    site = Site(tmp_path, "worker", "stolen", "honest")
    async with worker_with_backlog(site):
        pass
    REJECT[how](site)
    async with node(site, "worker") as worker, worker.subscribe(ack="manual", name="jobs") as jobs:
        (message,) = await collect(jobs, 1)
        unacked = inside.subscriptions(worker).catch_up_for(jobs).unacked
        assert len(unacked.delivered_at) == 1
        await message.ack()
        assert not unacked.delivered_at


@pytest.mark.slow
async def test_running_node_does_not_replay_a_revoked_signers_messages(tmp_path):
    site = Site(tmp_path, "worker", "stolen", "honest")
    async with worker_with_backlog(site) as worker:
        assert len(await collect(worker.subscribe(since=0), 3)) == 3
        site.ca.revoke("stolen")
        await until(lambda: site.watches["worker"].of("revoked.closed"))
        assert [each.payload for each in await collect(worker.subscribe(since=0), 1)] == [b"ship"]


@pytest.mark.slow
@pytest.mark.threat("revocation")
async def test_fail_closed_withholds_messages_until_their_status_is_known(tmp_path):
    """With `crl_on_stale="closed"`, a stored message's signer has unknown status. The subscription
    waits for a usable CRL, and the node logs `stored.waiting`.
    """
    site = Site(tmp_path, "worker", "stolen", "honest")
    async with worker_with_backlog(site):
        pass
    site.crl.write_bytes(DevCa.create(tmp_path / "other").revoke().read_bytes())
    async with node(site, "worker", "closed") as worker:
        jobs = worker.subscribe(ack="manual", name="jobs")
        await until(lambda: site.watches["worker"].of("stored.waiting"))
        assert jobs.pending == 0
        # Subscriptions to other topics do not wait for these messages.
        other = worker.subscribe("other", since=0)
        await until(lambda: inside.subscriptions(worker).catch_up_for(other).is_live)
        site.crl.unlink()
        site.ca.revoke()
        assert [each.payload for each in await collect(jobs, 3)] == [b"pay", LARGE, b"ship"]
        assert worker.stats()["messages_revoked"] == 0


async def test_withheld_messages_are_delivered_once_an_allow_rule_is_added(tmp_path):
    site = Site(tmp_path, "worker", "stolen", "honest")
    async with worker_with_backlog(site):
        pass
    narrow = ALLOW_ALL.replace('"/node/*"', '"/node/worker", "/node/honest"')
    for text, expected in ((narrow, [b"ship"]), (ALLOW_ALL, [b"pay", LARGE, b"ship"])):
        site.policy.write_text(text)
        async with node(site, "worker") as worker:
            jobs = worker.subscribe(ack="manual", name="jobs")
            assert [each.payload for each in await collect(jobs, len(expected))] == expected


@pytest.mark.slow
@pytest.mark.parametrize("how", ["crl", "deny list"])
async def test_revocation_outlives_the_removal_of_its_ca(tmp_path, how):
    site = Site(tmp_path, "worker", "stolen", "honest")
    async with worker_with_backlog(site):
        pass
    if how == "crl":
        site.ca.revoke("stolen")
    else:
        digest = site.quic("stolen").credentials.leaf.fingerprint(SHA256()).hex()
        site.rule(f'[deny_certificates]\nsha256 = ["{digest}"]')
    new = DevCa.create(tmp_path / "new", trust_domain="test")
    new.issue("worker")
    site.crl.write_bytes(site.crl.read_bytes() + new.revoke().read_bytes())
    for name in ("ca.crt", "worker.crt", "worker.key"):
        (tmp_path / "new" / name).rename(tmp_path / name)
    async with node(site, "worker", "closed") as worker:
        jobs = worker.subscribe(ack="manual", name="jobs")
        assert [each.payload for each in await collect(jobs, 1)] == [b"ship"]
