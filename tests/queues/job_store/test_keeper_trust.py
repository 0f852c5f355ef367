"""What other members can and cannot do to a durable group and its keepers."""

import asyncio
import time

import attrs
import pytest

from plumtree_quic import HandlerBusy, MemoryStore, PlumtreeConfig, wire
from plumtree_quic.messages.builtin_names import KEEP_PREFIX
from plumtree_quic.messages.groups import ForwardedBundle, Mark, Suspicion
from plumtree_quic.messages.job_stores import Question
from plumtree_quic.queues.protocol.job_store import directory
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.replica import answers
from plumtree_quic.queues.protocol.replica.barriers import FRESH_S
from plumtree_quic.queues.protocol.replica.witnesses import MAX_WAIT_S
from plumtree_quic.queues.replica import offers
from plumtree_quic.security.signatures import SignatureKind
from plumtree_quic.testing import cluster
from plumtree_quic.wire.job_stores import pack_answer
from tests.rigs import inside
from tests.rigs.durable import Shop, kept, key_of, logged, offer, problems, refusal, stream_of
from tests.rigs.private import policy_text, virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow


async def start_impostor(net, name="evil", *, is_reachable=True, **options):
    node = net.node(name)
    worker = Worker(node, **{"durable": True, "key": key_of, "replicas": "/**"} | options)
    if not is_reachable:
        builtins = node._runtime.rpc.handlers._builtins.by_name
        for handler in [each for each in builtins if each.startswith(KEEP_PREFIX)]:
            builtins[handler] = attrs.evolve(builtins[handler], allows=lambda _: False)
    await node.start()
    await node.ready(60)
    return worker


@pytest.mark.parametrize("impostor_is", ["first", "second", "first, and gone"])
@virtual
async def test_impostor_cannot_swallow_messages(impostor_is):
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.open()
        if impostor_is == "second":
            await shop.add()
            await shop.stop()
        impostor = await start_impostor(net)
        receipt = await shop.publish(20)
        assert await refusal(receipt, replicas="/node/billing") != ""
        assert len(impostor.handled) == 20
        if "gone" in impostor_is:
            await impostor.stop()
        await asyncio.sleep(100)
        await shop.add()
        await receipt.accepted_by("g", replicas="/node/billing")
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats) == ([], 0)


@pytest.mark.parametrize(
    ("old_admits", "new_admits", "repeats"),
    [("/node/*", "/node/old", 0), ("/node/*", None, 10), (None, "/node/old", 10)],
)
@virtual
async def test_identities_share_progress_only_if_each_admits_the_other(
    old_admits, new_admits, repeats
):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.add(identity="old", replicas=old_admits)
        await shop.publish(10)
        await shop.stop()
        await shop.publish(10)
        await shop.add(identity="new", replicas=new_admits)
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats) == ([], repeats)
        assert kept(web).pending == repeats  # in the ledger of "old"


@virtual
async def test_identity_that_is_no_longer_admitted_is_no_longer_believed():
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.open()
        await start_impostor(net)
        (old,) = await shop.add(1, replicas="/node/evil")
        await shop.stop(old)
        await shop.add(1)
        await shop.stop()
        await shop.publish(10)
        await asyncio.sleep(100)
        await shop.add(1)
        await asyncio.sleep(5)
        assert shop.missing == []


@virtual
async def test_accepted_by_with_replicas_ignores_a_member_that_advertised_the_group_and_left():
    async with cluster(1) as net:
        shop, loop = Shop(net), asyncio.get_running_loop()
        web = await shop.open()
        await shop.add()
        await (await start_impostor(net)).stop()
        receipt = await shop.publish(100)
        await receipt.accepted_by("g", 0.1, replicas="/node/billing")
        assert "has no replica" in await refusal(receipt)
        assert web.readiness() == ()
        started_at = loop.time()
        await web.leave()
        assert loop.time() - started_at < 0.5


@virtual
async def test_ledgers_are_limited_for_each_identity(monkeypatch):
    monkeypatch.setattr(directory, "MAX_LEDGERS_PER_IDENTITY", limit := 8)
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        for instance in range(3):
            node = net.node(f"evil#{instance}")
            for number in range(limit // 2):
                Worker(node, group=f"e{instance}{number}", durable=True)
            await node.start()
        await shop.add()
        await (await shop.publish(1)).accepted_by("g")
        await asyncio.sleep(2)
        stats = inside.kept_group_stats(web)
        assert sum(bool(each.replicas) for each in stats) == limit + 1
        assert "of spiffe://test/node/evil is not kept" in problems(web)
        assert "'g'" not in problems(web)


@virtual
async def test_keeper_cannot_speak_for_another_publisher():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        (worker,) = await shop.add(1)
        stream = stream_of(web)
        answer = await offer(
            net[0],
            worker,
            former_ids=(web.id,),
            questions=(Question(stream, 1, 100),),
            done=((stream, ((1, 3),)),),
            barriers=((stream, 1),),
            marks=((Mark(stream, (b"x" * 16, 1), Suspicion.POISON), ((1, 100),)),),
        )
        await shop.publish(10, interval_s=0.1)
        assert (answer.progress, shop.missing) == ((), [])


@virtual
async def test_keeper_delays_only_its_own_messages():
    async with cluster(1) as net:
        shop, evil = Shop(net, call_s=0), net[0]
        await shop.open()
        starting = asyncio.create_task(shop.add(2))
        await asyncio.sleep(0.3)

        async def hold():
            while True:
                for worker in shop.replicas:
                    await offer(evil, worker, is_greeting=True, barriers=((stream_of(evil), 1),))
                await asyncio.sleep(0.1)

        holding = asyncio.create_task(hold())
        # They have the same keys as the other publisher's messages.
        await evil.broadcast_many([b"%d" % (10_000 + each) for each in range(2_000)], "orders")
        await shop.publish(20)
        await asyncio.sleep(FRESH_S + 1)
        assert sorted(shop.calls) == list(range(20))
        holding.cancel()
        await starting


@virtual
async def test_keeper_that_never_confirms_announcements_is_soon_ignored():
    async with cluster(1) as net:
        shop, evil = Shop(net, call_s=0), net[0]
        await shop.open()
        (worker,) = await shop.add(1)
        evil._runtime.queues.start_job_store().close()
        mark = Mark(stream_of(evil), (b"x" * 16, 1), Suspicion.SUSPECT)

        async def stall():
            while True:
                await offer(evil, worker, has_marks=True, marks=((mark, ((1, 500),)),))
                await asyncio.sleep(0.1)

        stalling = asyncio.create_task(stall())
        await asyncio.sleep(1)
        await evil.broadcast_many([b"%d" % (1_000 + each) for each in range(500)], "orders")
        await shop.publish(20)
        await asyncio.sleep(MAX_WAIT_S + 0.2)
        assert (shop.missing, len(shop.calls)) == ([], 520)
        stalling.cancel()


@pytest.mark.parametrize(("is_named", "may_relay"), [(True, True), (True, False), (False, True)])
@virtual
async def test_offering_the_bundles_of_others_needs_a_name_and_relay(is_named, may_relay, tmp_path):
    rules = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'
    denial = '[[deny]]\nidentities = ["/node/archive"]\nmay = ["relay"]\n'
    (path := tmp_path / "policy.toml").write_text(rules + ("" if may_relay else denial))
    async with cluster(1, policy=path) as net:
        shop, store = Shop(net, keepers="/node/archive" if is_named else None), MemoryStore()
        web = await shop.open(store=store)
        await shop.publish(1, interval_s=1)
        pages = []
        store.read(stream_of(web), 1, 1, 1, pages.append)
        bundle = pages[0].kept[0].bundle
        chain = inside.keys(web).verifier.chain(bundle.key_id) or ()
        await web.shutdown()
        await asyncio.sleep(100)
        (worker,) = await shop.add(1)
        async with net.node("archive", store=MemoryStore()) as archive:
            await archive.ready()
            await offer(archive, worker, bundles=(ForwardedBundle(web.id, chain, bundle.raw),))
            await asyncio.sleep(3)
            assert shop.calls == ([0] if is_named and may_relay else [])
            assert ("does not allow it to relay" in problems(archive)) is not may_relay


@virtual
async def test_offers_are_rate_limited_for_each_member():
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.open()
        (worker,) = await shop.add(1)
        calls = [offer(net[0], worker) for _ in range(2_500)]
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert 300 < sum(isinstance(each, HandlerBusy) for each in results) <= 500
        await (await shop.publish(1)).accepted_by("g", 0.1)


@virtual
async def test_keeper_cannot_fill_memory_with_bundles_of_made_up_epochs(monkeypatch):
    monkeypatch.setattr(answers, "RANGES_BURST", 20 * answers.STREAM_COST)
    async with cluster(1) as net:
        shop, evil = Shop(net), net[0]
        (worker,) = await shop.add(1)
        origin, epoch = stream_of(evil)
        signer = inside.keys(evil).signer
        for age in range(1, 100):
            bundle = wire.build_bundle(
                origin=origin,
                epoch=epoch - age,
                first=1,
                messages=[("other", b"")],
                key_id=signer.key_id,
                algorithm=signer.algorithm,
                signed_at=int(1000 * time.time()),
                sign=signer.signing_function(SignatureKind.BUNDLE),
            )
            await offer(evil, worker, bundles=(ForwardedBundle(evil.id, signer.chain, bundle.raw),))
        assert 15 < len(worker.group.replica.backlog.streams) < 25


@pytest.mark.parametrize("delay_s", [0.2, 1.0])
@virtual
async def test_last_replica_does_not_rely_on_a_keeper_that_has_just_left(delay_s):
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        web = await shop.open(store=None)
        await shop.add(1, node_options={"config": PlumtreeConfig.lan(shutdown_timeout=1)})
        await (await shop.publish(9)).accepted_by("g")
        await web.leave()
        await web.shutdown()
        await asyncio.sleep(delay_s)
        await shop.stop()
        assert shop.losses["group_dropped_abandoned"] == 9


@pytest.mark.parametrize("stays", ["the newer replica", "the older replica"])
@virtual
async def test_identity_is_not_believed_once_the_replicas_that_admitted_it_are_gone(stays):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await start_impostor(net)
        if stays == "the older replica":
            await shop.add(1)
        (lenient,) = await shop.add(1, replicas="/node/evil")
        if stays == "the newer replica":
            await shop.add(1)
        await asyncio.sleep(3)
        await shop.stop(lenient)
        await asyncio.sleep(3)
        groups = web._runtime.queues.job_store.directory.groups
        assert [len(each.replicas) for each in groups] == [1, 1]


@pytest.mark.parametrize("impostor_topics", ["orders", ["orders", "other"]])
@pytest.mark.parametrize("restarts", [False, True])
@virtual
async def test_impostor_cannot_finish_or_inherit_the_ledger_of_a_stopped_group(
    impostor_topics, restarts
):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        web = await shop.open(store=store)
        await shop.add(1)
        await shop.publish(5)
        await shop.stop()
        await shop.publish(5)
        impostor = await start_impostor(net, topic=impostor_topics)
        await asyncio.sleep(3)
        if restarts:
            await web.leave()
            await web.shutdown()
            shop.losses.clear()  # it cannot know that this store survives
            web = await shop.open(store=store)
        receipt = await shop.publish(5)
        assert "has no replica" in await refusal(receipt, replicas="/node/billing")
        assert (len(impostor.handled), kept(web).replicas, kept(web).pending) == (15, 0, 10)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@pytest.mark.parametrize("impostor", ["has left", "never answers", "is refused"])
@virtual
async def test_impostor_does_not_hide_the_problem_of_the_real_group(impostor, caplog, monkeypatch):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        if impostor != "has left":
            await shop.add(1)
        if impostor == "is refused":
            # Only a live group holds its place against the impostor.
            await shop.add(1, "mail", topic="news", group="mail")
            monkeypatch.setattr(directory, "MAX_LEDGERS", 1)
        worker = await start_impostor(net, is_reachable=impostor != "never answers")
        if impostor == "has left":
            await worker.stop()
            await shop.add(1)
        await shop.publish(1, interval_s=15)
        assert "of spiffe://test/node/evil" in problems(web)
        assert "billing" not in problems(web)
        await shop.stop(shop.replicas[0])
        await shop.publish(1, interval_s=3)
        outage = "of spiffe://test/node/billing has no replica"
        assert outage in problems(web)
        assert "of spiffe://test/node/evil" in problems(web)
        assert sum(outage in each for each in logged(caplog, "group.unserved")) == 1


@virtual
async def test_impostor_cannot_read_a_private_topic(tmp_path):
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing"]))
    async with cluster(1, policy=path) as net:
        shop = Shop(net, "pay.new")
        await shop.open()
        receipt = await shop.publish(5)
        impostor = await start_impostor(net, topic="**")
        await asyncio.sleep(40)
        assert "no replica has confirmed it" in await refusal(receipt)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (impostor.started, shop.missing) == ([], [])


@virtual
async def test_keeper_indexes_its_store_in_small_steps(monkeypatch):
    sizes, add = [], Ledger.add
    monkeypatch.setattr(
        Ledger, "add", lambda ledger, index, **_: sizes.append(index.size()) or add(ledger, index)
    )
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        for _ in range(30):
            await (await web.broadcast_many([b""] * 100, "other")).covered(1)
        await shop.add(1)
        assert (sum(sizes), max(sizes)) == (3_000, 1_000)


@pytest.mark.parametrize("impostor", ["never answers", "is refused", "has no shape"])
@virtual
async def test_accepted_by_with_replicas_ignores_an_identity_without_a_ledger(
    impostor, caplog, monkeypatch
):
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.open()
        await shop.add(1)
        if impostor == "is refused":
            monkeypatch.setattr(directory, "MAX_LEDGERS", 1)
        if impostor == "has no shape":
            monkeypatch.setattr(
                offers, "pack_answer", lambda answer: pack_answer(attrs.evolve(answer, shape=None))
            )
        await start_impostor(net, is_reachable=impostor != "never answers")
        receipt = await shop.publish(1, interval_s=2)
        assert await refusal(receipt, replicas="/node/billing") == ""
        assert "no ledger for spiffe://test/node/evil" in await refusal(receipt)
        assert logged(caplog, "node.error") == []


@virtual
async def test_busy_impostor_does_not_hide_an_outage_from_the_metrics():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.add(1)
        await shop.stop()
        impostor = await start_impostor(net, is_open=False)
        await shop.publish(1, interval_s=2)
        assert (kept(web).replicas, kept(web).pending) == (0, 2)
        impostor.gate.set()


@virtual
async def test_large_offers_use_up_the_rate_limit_sooner(monkeypatch):
    monkeypatch.setattr(offers, "BUNDLES_BURST", 300)
    monkeypatch.setattr(offers, "BUNDLES_PER_S", 1)
    async with cluster(1) as net:
        (worker,) = await Shop(net).add(1)
        ranges = tuple((seq, seq) for seq in range(1, 800, 2))
        await offer(net[0], worker, done=((stream_of(net[0]), ranges),))
        with pytest.raises(HandlerBusy):
            await offer(net[0], worker)


@virtual
async def test_keeper_can_name_only_as_many_suspects_as_a_replica_has_calls():
    async with cluster(1) as net:
        shop, evil = Shop(net), net[0]
        (worker,) = await shop.add(1)
        for seq in range(1, 21):
            mark = Mark(stream_of(evil), (b"x" * 16, 1), Suspicion.SUSPECT)
            await offer(evil, worker, marks=((mark, ((seq, seq),)),))
        marks = worker.group.replica.backlog.streams[stream_of(evil)].marks
        assert marks[mark].ranges() == [(1, shop.options["concurrency"])]
