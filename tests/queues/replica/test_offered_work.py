"""What a replica does with retries, old bundles, partly finished bundles and too much gossip."""

import asyncio
import time

import pytest

from plumtree_quic import GiveUp, MemoryStore, PlumtreeConfig, wire
from plumtree_quic.messages.groups import ForwardedBundle
from plumtree_quic.pubsub.broadcaster import _Broadcast
from plumtree_quic.queues.protocol.replica import answers
from plumtree_quic.queues.replica import offers
from plumtree_quic.security.signatures import SignatureKind
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.durable import Shop, kept, offer, stream_of
from tests.rigs.marks import scaled
from tests.rigs.private import policy_text, virtual
from tests.rigs.workers import Worker, start

pytestmark = pytest.mark.slow

DAY_S = 86_400


def bundle_of(node, first, count=1, *, age_s=0, kind=SignatureKind.BUNDLE):
    """Return a bundle from an earlier process of `node`. Its payloads are its sequence numbers."""
    origin, epoch = earlier_stream(node)
    signer = inside.keys(node).signer
    bundle = wire.build_bundle(
        origin=origin,
        epoch=epoch,
        first=first,
        messages=[("orders", b"%d" % seq) for seq in range(first, first + count)],
        key_id=signer.key_id,
        algorithm=signer.algorithm,
        signed_at=int(1000 * (time.time() - age_s)),
        sign=signer.signing_function(kind),
    )
    return ForwardedBundle(node.id, signer.chain, bundle.raw)


async def publish_retry(node, payload, topic):
    headers = wire.pack_headers({"replay.group": "billing"})
    await node._runtime.broadcaster._send(_Broadcast((payload,), topic, b"", headers))


async def fail_once(worker, message):
    if len(worker.started) == 1:
        raise GiveUp


def earlier_stream(node):
    origin, epoch = stream_of(node)
    return origin, epoch - 1


# --- retries --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("is_private", "padding"), [(False, 0), (True, 0), (False, 65_000)])
@virtual
async def test_retry_runs_only_in_its_group(is_private, padding, tmp_path):
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing", "shipping", "audit"]))
    async with cluster(1, policy=path if is_private else None) as net:
        shop, keyed, seen = Shop(net, "pay.new", group="billing"), [], []
        web = await shop.open()
        await shop.add(1)
        shipping = await start(
            net,
            "shipping",
            "pay.new",
            durable=True,
            order="fifo",
            key=lambda message: keyed.append(message.payload) or "",
        )
        audit = net.node("audit")
        audit.subscriber("pay.new", lambda message: seen.append(message.payload.strip()))
        await audit.start()
        await audit.ready()
        await web.broadcast(b"1", "pay.new", headers={"note": "replay.group"})
        await publish_retry(web, b"2" + b" " * padding, "pay.new")
        await web.broadcast(b"3", "pay.new")
        await asyncio.sleep(10)
        assert (sorted(shop.calls), sorted(seen)) == ([1, 2, 3], [b"1", b"2", b"3"])
        assert shipping.handled == keyed == [b"1", b"3"]
        stats = shipping.group.stats()
        assert (stats.handled, stats.backlog, any(stats.dropped.values())) == (2, 0, False)
        assert [each.pending for each in inside.kept_group_stats(web)] == [0, 0]
        assert +shop.losses == +shipping.losses == {}


@virtual
async def test_dead_letter_of_a_retry_reaches_any_group_and_is_replayed_only_to_its_own():
    async with cluster(1) as net:
        billing = await start(net, "billing", group="billing", work=fail_once, dead_letter="dead")
        shipping = await start(net, "shipping", group="shipping")
        triage = await start(net, "triage", "dead", group="triage")
        await publish_retry(net[0], b"job", "orders")
        await asyncio.sleep(3)
        (letter,) = triage.started
        await triage.node.replay(letter, topics="orders")
        await asyncio.sleep(3)
        assert (billing.handled, shipping.started) == ([b"job"], [])
        assert billing.started[-1].headers["replay.group"] == "billing"


@virtual
async def test_message_that_copies_the_headers_of_a_retry_reaches_every_group():
    async with cluster(1) as net:
        billing = await start(net, "billing", group="billing")
        shipping = await start(net, "shipping", group="shipping")
        await publish_retry(net[0], b"job", "orders")
        await asyncio.sleep(3)
        await billing.node.broadcast(b"next", "orders", headers=billing.started[0].headers)
        await asyncio.sleep(3)
        assert shipping.handled == [b"next"]


@virtual
async def test_retry_of_a_dead_letter_runs_only_in_its_group():
    async with cluster(1) as net:
        node = net.node("billing", store=MemoryStore())
        node.keep_for("triage", topics="dead", replicas="/node/triage")
        Worker(node, work=fail_once, dead_letter="dead")
        await node.start()
        triage = await start(net, "triage", "dead", durable=True, group="triage", work=fail_once)
        refunds = await start(net, "refunds", "dead", durable=True, group="refunds")
        await net[0].broadcast(b"job", "orders")
        await asyncio.sleep(5)
        assert await node.retry_failed("triage") == 1
        await asyncio.sleep(5)
        assert triage.handled == refunds.handled == [b"job"]


# --- offers ---------------------------------------------------------------------------------------


@virtual
async def test_old_bundles_are_accepted_from_keepers_and_from_other_replicas():
    async with cluster(1) as net:
        first = await start(net, "billing#1", durable=True, is_open=False)
        await offer(net[0], first, bundles=(bundle_of(net[0], 1, 20, age_s=3 * DAY_S),))
        second = await start(net, "billing#2", durable=True)
        await asyncio.sleep(3)
        assert second.handled
        first.gate.set()
        await asyncio.sleep(3)
        assert sorted(map(int, first.handled + second.handled)) == list(range(1, 21))


@virtual
async def test_plain_replica_declines_old_bundles():
    async with cluster(1) as net:
        first = await start(net, "billing#1", durable=True, is_open=False)
        await offer(net[0], first, bundles=(bundle_of(net[0], 1, 20, age_s=3 * DAY_S),))
        plain = await start(net, "billing#2", durable=False)
        await asyncio.sleep(3)
        first.gate.set()
        await asyncio.sleep(3)
        assert (len(first.handled), plain.started) == (20, [])


@virtual
async def test_finished_jobs_of_a_bundle_are_skipped_whatever_the_budget(monkeypatch):
    monkeypatch.setattr(answers, "RANGES_BURST", 20)
    async with cluster(1) as net:
        config = PlumtreeConfig.lan(group_max_messages=120)
        worker = await start(net, "billing", durable=True, config=config)
        for first in (1, 201, 401):
            done = tuple((seq, seq) for seq in range(first, first + 200, 2))
            bundles = (bundle_of(net[0], first, 200),)
            await offer(net[0], worker, bundles=bundles, done=((earlier_stream(net[0]), done),))
            await asyncio.sleep(1)
        assert sorted(map(int, worker.handled)) == list(range(2, 601, 2))


@virtual
async def test_forged_bundle_does_not_exempt_results_from_the_budget():
    async with cluster(1) as net:
        worker = await start(net, "billing", durable=True)
        bundles = (bundle_of(net[0], 1, 200, kind=SignatureKind.RECORD),)
        done = ((earlier_stream(net[0]), tuple((seq, seq) for seq in range(1, 200, 2))),)
        await offer(net[0], worker, bundles=bundles, done=done)
        assert earlier_stream(net[0]) not in worker.group.replica.backlog.streams


@virtual
async def test_keeper_is_told_to_pause_before_it_reaches_the_rate_limit(monkeypatch):
    monkeypatch.setattr(offers, "BUNDLES_BURST", 100)
    monkeypatch.setattr(offers, "BUNDLES_PER_S", 1)
    async with cluster(1) as net:
        worker = await start(net, "billing", durable=True)
        rooms = [(await offer(net[0], worker)).room for _ in range(4)]
        assert list(map(bool, rooms)) == [True, True, False, False]


# --- overload -------------------------------------------------------------------------------------


@pytest.mark.parametrize("replicas", [1, 3])
@scaled("limit", ci=40, soak=160)
@virtual
async def test_full_backlog_leaves_new_work_in_the_outbox(replicas, limit):
    async with cluster(1) as net:
        shop = Shop(net, call_s=0.1, concurrency=1)
        web = await shop.open(store=MemoryStore(retention_s=3_600))
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.add(
            replicas, node_options={"config": PlumtreeConfig.lan(group_max_messages=limit)}
        )
        await shop.publish(limit * 15 // 8, interval_s=0.002)
        await shop.publish(limit * 5 // 4, interval_s=0.3 / replicas)
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
        assert shop.is_ordered
        assert kept(web).pending == 0
