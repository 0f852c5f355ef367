"""A replica that joins a full group fails no job, whatever reaches it first."""

import asyncio

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.queues.replica.offers import Offers
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.durable import Shop
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

LIMIT = 20
SMALL = {"config": PlumtreeConfig.lan(group_max_messages=LIMIT)}
KEYLESS = {"key": None, "order": "unordered"}


async def add_blocked_worker(shop):
    """Return the event that lets the calls of all workers finish."""
    gate = asyncio.Event()
    shop.before_call = lambda *_: gate.wait()
    await shop.add(1, node_options=SMALL)
    await asyncio.sleep(3)
    return gate


async def join_during_burst(shop, **options):
    traffic = asyncio.create_task(shop.publish(4 * LIMIT, interval_s=0.005))
    await shop.add(1, node_options=SMALL, **options)
    await traffic
    await asyncio.sleep(3)


async def assert_all_run(shop, gate):
    gate.set()
    await asyncio.sleep(8)
    assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@pytest.mark.parametrize("keepers", [KEEPER, "/node/typo"])
@virtual
async def test_jobs_that_arrive_before_a_keepers_greeting_stay_with_it(keepers, monkeypatch):
    # As if the publisher could not keep undeclared jobs, which therefore cannot be put off.
    monkeypatch.setattr(Offers, "has_outbox", Offers.has_declared)
    async with cluster(0) as net:
        vault = await Vault(net, **KEYLESS).open_all("a")
        gate = await add_blocked_worker(vault)
        await vault.confirm(2 * LIMIT, copies=1)
        with net.delay(0.15, vault.keepers["a"]):
            await join_during_burst(vault, keepers=keepers)
        await assert_all_run(vault, gate)


@pytest.mark.parametrize(
    ("options", "is_declared"), [({}, False), (KEYLESS, True)], ids=["default", "declared"]
)
@virtual
async def test_new_jobs_do_not_displace_those_of_a_stopped_publisher(options, is_declared):
    async def open_publisher(name):
        await shop.open(name, store=Disk() if is_declared else None)
        if is_declared:
            shop.web.keep_for("g", topics="orders", replicas="/node/billing")

    async with cluster(0) as net:
        shop = Shop(net, durable=None, **options)
        await open_publisher("web#1")
        gate = await add_blocked_worker(shop)
        await shop.publish(LIMIT - 3)
        await shop.web.leave()
        await shop.web.shutdown()
        await open_publisher("web#2")
        (old,) = shop.replicas
        with net.delay(0.15, old.node):
            await join_during_burst(shop)
        assert LIMIT < shop.replicas[-1].group.stats().backlog <= 2 * LIMIT
        shop.crash(old)  # the new replica must hold those jobs, not merely have put them off
        await asyncio.sleep(15)
        await assert_all_run(shop, gate)
