"""Keepers that learn of a durable group from other members, while it has no replica."""

import asyncio

import pytest

from plumtree_quic import ConfigError, HandlerBusy, MemoryStore, PlumtreeConfig
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.messages.builtin_names import NOTICE_HANDLER
from plumtree_quic.messages.job_stores import Shape
from plumtree_quic.queues import notices
from plumtree_quic.queues.protocol.job_store import directory, lifetime, notice_table
from plumtree_quic.rpc.requests import OutgoingRequest
from plumtree_quic.security.signatures import SignatureKind
from plumtree_quic.testing import cluster
from plumtree_quic.wire.notices import build_notice, pack_notice
from tests.rigs import inside
from tests.rigs.durable import Shop, expiring, kept, logged, problems, refusal
from tests.rigs.private import policy_text, virtual
from tests.rigs.site import ALLOW_ALL, Site
from tests.rigs.waiting import until
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow

SHORT_CACHE = PlumtreeConfig.lan(message_cache_ttl=10)


async def stop(node):
    await node.leave()
    await node.shutdown()


async def begin_outage(shop, **options):
    await shop.add(1, **options)
    await asyncio.sleep(6)
    await shop.stop()


def held_by(node):
    return node._runtime.queues.notices._table.current()


def sign(node, handler, subject, *, signer=None):
    """Return a notice with this node's signature, in the name of `signer`."""
    return build_notice(
        signer=signer or node.id,
        epoch=1,
        handler=handler,
        subject=subject,
        chain=inside.keys(node).signer.chain,
        **inside.signer(node).signing_args(SignatureKind.NOTICE),
    )


async def tell(sender, receiver, notice):
    request = OutgoingRequest(NOTICE_HANDLER, pack_notice(notice), b"", 5.0)
    await sender._runtime.rpc.requests.request(receiver.id, request)


@pytest.fixture
def sent(monkeypatch):
    """The sender and receiver of each notice."""
    calls = []
    on_notice = notices.Notices.on_notice

    def record(self, sender, payload):
        calls.append((sender, self._driver.node_id))
        return on_notice(self, sender, payload)

    monkeypatch.setattr(notices.Notices, "on_notice", record)
    return calls


# --- publishers -----------------------------------------------------------------------------------


@pytest.mark.parametrize("sign", ["all", "off"])
@pytest.mark.parametrize("has_crashed", [False, True])
@virtual
async def test_new_publisher_reports_what_expires(has_crashed, sign, caplog):
    config = expiring(10, sign=sign)
    async with cluster(2, config=config) as net:
        shop = Shop(net)
        await shop.add(1)
        if has_crashed:
            shop.crash()
            await net.converged()
        else:
            await shop.stop()
        web = await shop.open(store=None)
        receipt = await shop.publish(5)
        await asyncio.sleep(12)
        assert "has no replica" in problems(web)
        assert await refusal(receipt, replicas="/node/billing") != ""
        await asyncio.sleep(20)
        assert +shop.losses == {"kept_expired": 5}
        assert logged(caplog, "group.deserted") == []


@pytest.mark.parametrize("topic", ["orders", "pay.orders"])
@virtual
async def test_new_publisher_with_a_store_keeps_its_work_beyond_the_retention(topic, tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text(["billing"]))
    async with cluster(1, config=SHORT_CACHE, policy=policy) as net:
        shop = Shop(net, topic)
        await begin_outage(shop)
        web = await shop.open(store=MemoryStore())
        await shop.publish(5)
        await asyncio.sleep(340)
        assert kept(web).pending == 5
        await shop.add(1)
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, +shop.losses, problems(web)) == ([], 0, {}, "")


@virtual
async def test_running_node_that_first_publishes_in_an_outage_keeps_only_the_groups_topics():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open(store=None)
        await begin_outage(shop)
        await web.broadcast(b"", "clicks")
        await asyncio.sleep(10)
        assert problems(web) == ""
        await shop.publish(3, interval_s=1)
        assert (kept(web).pending, "has no replica" in problems(web)) == (3, True)


@virtual
async def test_messages_that_precede_the_notice_are_kept():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open(store=None)
        with net.partition(web):
            await begin_outage(shop)
            await shop.publish(3)
            assert inside.kept_group_stats(web) == []
        await asyncio.sleep(20)
        assert kept(web).pending == 3


@pytest.mark.parametrize("replica", ["left", "has just crashed", "runs"])
@virtual
async def test_short_lived_publisher_reports_what_no_replica_has(replica):
    async with cluster(2) as net:
        shop = Shop(net)
        await shop.add(1)
        if replica == "left":
            await shop.stop()
        elif replica == "has just crashed":
            shop.crash()
        job = shop.web = shop.node("job")
        await job.start()
        await shop.publish(3, interval_s=0)
        await stop(job)
        await asyncio.sleep(1)
        expected = ([], {}) if replica == "runs" else ([0, 1, 2], {"kept_abandoned": 3})
        assert (shop.missing, +shop.losses) == expected


@pytest.mark.parametrize("has_crashed", [False, True])
@virtual
async def test_restarted_publisher_does_not_report_the_finished_work_of_its_predecessor(
    has_crashed,
):
    async with cluster(2) as net:
        shop = Shop(net)
        await shop.add(1)
        web = await shop.open(store=None)
        await asyncio.sleep(5)
        await shop.publish(5)
        await shop.stop()
        if has_crashed:
            net.crash(web)
        else:
            await stop(web)
        web = await shop.open(store=None, config=expiring(60))
        await shop.publish(1)
        await asyncio.sleep(80)
        assert +shop.losses == {"kept_expired": 1}


@virtual
async def test_named_keeper_that_starts_in_an_outage_keeps_the_work_of_others():
    async with cluster(1) as net:
        shop = Shop(net, keepers="/node/archive")
        await begin_outage(shop)
        archive = await shop.open("archive")
        bystander = await shop.open("bystander")
        job = await shop.open("job", store=None)
        await shop.publish(5)
        await stop(job)
        await asyncio.sleep(7)
        assert (kept(archive).pending, kept(bystander).pending) == (5, 0)
        assert "has no replica" in problems(archive)
        await shop.add(1)
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


# --- what members remember ------------------------------------------------------------------------


@virtual
async def test_group_outlives_every_member_that_met_it():
    async with cluster(0) as net:
        shop = Shop(net)
        seed = await shop.open("seed-0", store=None)
        await begin_outage(shop)
        for number in (1, 2):
            successor = await shop.open(f"seed-{number}", store=None)
            await stop(seed)
            seed = successor
        web = await shop.open(store=None)
        await shop.publish(2, interval_s=1)
        assert kept(web).pending == 2


@pytest.mark.parametrize("is_corrupt", [False, True])
@virtual
async def test_member_with_a_store_remembers_after_all_have_restarted(is_corrupt):
    store = MemoryStore()
    async with cluster(0) as net:
        shop = Shop(net)
        seed = await shop.open("seed", store=store)
        await begin_outage(shop)
        await begin_outage(shop)
        (notice,) = held_by(seed)
        if is_corrupt:
            store.put_outbox_value(f"notice {notice.digest.hex()}", b"damaged")
        await stop(seed)
        seed = await shop.open("seed", store=store)
        web = await shop.open(store=None)
        await shop.publish(2, interval_s=1)
        pending = [each.pending for each in inside.kept_group_stats(web)]
        assert (held_by(seed), pending) == (([], []) if is_corrupt else ([notice], [2]))


@virtual
async def test_notice_is_renewed_while_a_replica_runs_and_then_expires(monkeypatch):
    monkeypatch.setattr(notice_table, "REFRESH_INTERVAL_MS", 10_000)
    monkeypatch.setattr(notice_table, "REFRESH_JITTER_MS", 1_000)
    monkeypatch.setattr(notice_table, "LIFETIME_MS", 30_000)
    monkeypatch.setattr(lifetime, "MAX_KEPT_S", 30)
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.add(1)
        await asyncio.sleep(45)
        await shop.stop()
        await asyncio.sleep(10)
        first = await shop.open("first")
        await asyncio.sleep(1)
        assert kept(first).name == "g"
        await asyncio.sleep(35)
        second = await shop.open("second")
        await asyncio.sleep(1)
        assert inside.kept_group_stats(first) == inside.kept_group_stats(second) == []


@virtual
async def test_forgotten_group_returns_to_its_keepers_identity_only_with_a_replica():
    async with cluster(1) as net:
        shop = Shop(net)
        await begin_outage(shop)
        web = await shop.open("web#1")
        assert web.forget_group("g") == 0
        await asyncio.sleep(5)
        assert inside.kept_group_stats(web) == []
        await stop(web)
        web = await shop.open("web#2")
        other = await shop.open("other")
        await asyncio.sleep(5)
        assert (inside.kept_group_stats(web), kept(other).name) == ([], "g")
        with pytest.raises(ConfigError):
            web.forget_group("g")
        await begin_outage(shop)
        web = await shop.open("web#3")
        await asyncio.sleep(1)
        assert kept(web).name == "g"


@pytest.mark.parametrize("change", ["topics", "rolled back", "not durable"])
@virtual
async def test_only_the_last_version_of_a_group_is_remembered(change):
    async with cluster(1) as net:
        shop = Shop(net)
        old = await shop.add(1)
        options = {"durable": False} if change == "not durable" else {"topic": "refunds"}
        new = await shop.add(1, **options)
        await shop.stop(*(new if change == "rolled back" else old))
        await asyncio.sleep(7)
        await shop.stop()
        web = await shop.open()
        await shop.publish(1, topic="orders")
        await shop.publish(2, topic="refunds", interval_s=4)
        pending = [each.pending for each in inside.kept_group_stats(web)]
        assert pending == {"topics": [2], "rolled back": [1], "not durable": []}[change]


@virtual
async def test_cluster_without_durable_groups_sends_no_notices(sent):
    async with cluster(2) as net:
        shop = Shop(net, durable=False)
        await begin_outage(shop)
        web = await shop.open()
        await shop.publish(2, interval_s=1)
        assert (sent, web._runtime.queues.notices) == ([], None)


@virtual
async def test_notice_crosses_each_overlay_link_at_most_once_in_each_direction(sent, monkeypatch):
    monkeypatch.setattr(notices, "NEW_MEMBER_MS", 0)
    async with cluster(
        10, config=PlumtreeConfig.lan(eager_fanout=2, lazy_fanout=2, max_peers=4)
    ) as net:
        shop = Shop(net)
        await shop.add(1)
        await asyncio.sleep(10)
        assert all(len(held_by(node)) == 1 for node in net)
        assert len(set(sent)) == len(sent) <= 11 * 6  # a full mesh would have 100
        sent.clear()
        for node in net[1:]:
            await tell(net[0], node, held_by(net[0])[0])  # a link for each request
        await asyncio.sleep(10)
        assert len(sent) == 9


@virtual
async def test_notice_reaches_a_peer_that_is_no_neighbor_of_its_informant(monkeypatch):
    monkeypatch.setattr(notices, "NEW_MEMBER_MS", 0)
    async with cluster(1) as net:
        (worker,) = await Shop(net).add(1)
        await asyncio.sleep(1)
        for node in (net[0], worker.node):
            monkeypatch.setattr(inside.core(node).overlay, "wants", lambda _: False)
        web = await Shop(net).open()
        await asyncio.sleep(notices.LASTING_LINK_S / 2)
        assert web._runtime.queues.notices is None
        await asyncio.sleep(notices.LASTING_LINK_S)
        assert held_by(web) == held_by(net[0])


# --- dishonest members ----------------------------------------------------------------------------


async def test_notice_follows_a_renewed_certificate_and_a_revoked_one_is_ignored(tmp_path):
    site = Site(tmp_path, "seed", "billing", "web")
    async with site.node("seed") as seed:
        worker = Worker(site.node("billing", seeds=[seed.address]), durable=True)
        async with worker.node:
            await until(lambda: seed._runtime.queues.notices and held_by(seed))
            (old,) = held_by(seed)
            old_certificate = (tmp_path / "billing.crt").read_bytes()
            site.ca.renew("billing")
            worker.node.reload_credentials()
            await until(lambda: held_by(seed) != [old])
        (tmp_path / "billing-old.crt").write_bytes(old_certificate)
        site.ca.revoke("billing-old")
        async with site.node("web") as web:
            trust = inside.driver(web).trust
            reasons = [trust.notice_rejection(each, 0.0) for each in (old, *held_by(seed))]
            assert reasons == ["signing certificate revoked", ""]


@virtual
async def test_member_cannot_describe_or_retire_the_group_of_another_identity():
    async with cluster(1) as net:
        shop = Shop(net)
        await begin_outage(shop)
        evil = net[0]
        (real,) = held_by(evil)
        web = await shop.open(store=None)
        shape = Shape(("clicks",), ("/**",), is_named=True, keepers=("/**",))
        altered = build_notice(
            signer=real.signer,
            epoch=real.epoch,
            handler=real.handler,
            subject=shape,
            chain=real.chain,
            algorithm=real.algorithm,
            key_id=real.key_id,
            signed_at=wall_ms(),
            sign=lambda *_: real.signature,
        )
        unsigned = build_notice(
            signer=real.signer, epoch=1, handler=real.handler, subject=shape, signed_at=wall_ms()
        )
        for forged in (
            altered,
            unsigned,
            sign(evil, real.handler, shape, signer=real.signer),
            sign(evil, real.handler, real.digest, signer=real.signer),
            sign(evil, real.handler, real.digest, signer=web.id),
        ):
            await tell(evil, web, forged)
            assert held_by(web) == [real]
        await tell(evil, web, sign(evil, real.handler, real.digest))
        await tell(evil, web, sign(evil, real.handler, shape))
        receipt = await shop.publish(3, interval_s=3)
        assert "of spiffe://test/node/billing has no replica" in problems(web)
        await shop.add(1)
        await receipt.accepted_by("g", replicas="/node/billing")


@virtual
async def test_notice_of_an_identity_that_may_not_join_is_ignored(tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(f'{ALLOW_ALL}[[deny]]\nidentities = ["/node/billing"]\nmay = ["join"]\n')
    async with cluster(1) as net:
        shop = Shop(net)
        await begin_outage(shop)
        web = await shop.open(policy=policy)
        await shop.publish(2, interval_s=1)
        assert held_by(web) == inside.kept_group_stats(web) == []


@virtual
async def test_replayed_version_yields_to_the_newer_one():
    async with cluster(1) as net:
        shop = Shop(net)
        await begin_outage(shop)
        (old,) = held_by(net[0])
        await begin_outage(shop, topic=["orders", "refunds"])
        (new,) = held_by(net[0])
        net[0]._runtime.queues.notices._table._entries.clear()
        web = await shop.open()
        await tell(net[0], web, old)
        await shop.publish(2, interval_s=1)
        await shop.publish(1, interval_s=1, topic="refunds")
        assert kept(web).pending == 2
        for notice in (new, old):
            await tell(net[0], web, notice)
            await asyncio.sleep(3)
            assert (kept(web).pending, +shop.losses) == (3, {})


@virtual
async def test_flood_of_notices_is_throttled_and_leaves_room_for_real_groups(monkeypatch):
    for module in (directory, notice_table):
        monkeypatch.setattr(module, "MAX_LEDGERS_PER_IDENTITY", 16)
    monkeypatch.setattr(notices, "NOTICES_BURST", 64)
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        shape = Shape(("clicks",), (), is_named=False)
        for number in range(int(notices.NOTICES_BURST)):
            await tell(net[0], web, sign(net[0], f"keep:e{number}:00000000", shape))
        with pytest.raises(HandlerBusy):
            await tell(net[0], web, sign(net[0], "keep:more:00000000", shape))
        await begin_outage(shop)
        web = await shop.open("late")
        await shop.publish(2, interval_s=1)
        pending = {each.name: each.pending for each in inside.kept_group_stats(web)}
        assert (pending["g"], len(pending)) == (2, directory.MAX_LEDGERS_PER_IDENTITY + 1)
