"""Durable groups together with other features, and the edge cases in the manual."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from plumtree_quic import (
    ConfigError,
    GiveUp,
    LocalProtocolError,
    MemoryStore,
    NodeClosed,
    PlumtreeConfig,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.job_stores import MAX_FORMER_IDS, Answer, Shape
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.durable import Shop, expiring, kept, key_of, logged, problems, refusal
from tests.rigs.private import drop_keys, policy_text, quiet_config, take_all, virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow


@pytest.fixture
def private(tmp_path):
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing", "archive"]))
    return path


async def stop(node):
    await node.leave()
    await node.shutdown()


@virtual
async def test_new_group_handles_everything_retained():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.publish(30)
        await web.broadcast(b"not a number", "other")
        await asyncio.sleep(200)
        await shop.add()
        await asyncio.sleep(3)
        assert (shop.missing, shop.repeats) == ([], 0)


@virtual
async def test_idle_group_causes_no_calls(monkeypatch):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.add()
        await shop.publish(5)
        await asyncio.sleep(5)
        monkeypatch.setattr(web._runtime.queues.job_store, "_requests", None)
        await web.broadcast(b"", "other")
        await asyncio.sleep(100)
        assert web.health().reasons == ()


@pytest.mark.parametrize("keeper", ["publisher", "archive"])
@virtual
async def test_private_and_large_messages_outlive_an_outage(keeper, private):
    config = quiet_config(max_message_size=1 << 20)
    async with cluster(1, policy=private, config=config) as net:
        shop = Shop(net, "pay.new", **{"keepers": "/node/archive"} if keeper == "archive" else {})
        await net.node("archive", store=MemoryStore(retention_s=3_600)).start()
        web = await shop.open(store=MemoryStore(retention_s=3_600))
        await shop.add()
        for padding in (0, 300_000, 0):
            await shop.publish(1, padding=padding)
        await asyncio.sleep(1)
        shop.crash()
        for padding in (0, 0, 300_000, 300_000, 0):
            await (await shop.publish(1, padding=padding)).covered(2)
        if keeper == "archive":
            await asyncio.sleep(1)
            net.crash(web)
        await asyncio.sleep(1_500)
        await shop.add()
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@virtual
async def test_expiry_at_the_publisher_does_not_hide_messages_from_a_named_keeper():
    async with cluster(1) as net:
        shop = Shop(net, keepers="/node/archive")
        await net.node("archive", store=MemoryStore(retention_s=3_600)).start()
        await shop.open(store=None, config=expiring(30))
        await shop.add()
        await shop.publish(5)
        await shop.stop()
        await shop.publish(5)
        await asyncio.sleep(200)
        await shop.publish(5)
        await shop.add()
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats) == ([], 0)


@pytest.mark.parametrize("has_store", [False, True])
@virtual
async def test_replica_is_degraded_without_its_named_keeper(has_store, caplog):
    async with cluster(1) as net:
        await net.node("archive", store=MemoryStore() if has_store else None).start()
        workers = await Shop(net, keepers="/node/archive").add(3)
        await asyncio.sleep(15)
        for each in workers:
            assert ("has no named keeper" in problems(each.node)) is not has_store
        assert len(logged(caplog, "group.unkept")) == (0 if has_store else 3)


@virtual
async def test_keeper_that_cannot_reach_any_replica_is_degraded():
    async with cluster(1) as net:
        shop = Shop(net)
        (worker,) = await shop.add(1)
        builtins = worker.node._runtime.rpc.handlers._builtins.by_name
        hidden = {name: builtins.pop(name) for name in list(builtins) if name.startswith("keep")}
        web = await shop.open()
        assert "no ledger for spiffe://test/node/billing" in await refusal(await shop.publish(1))
        await asyncio.sleep(10)
        assert "that this node can reach" in problems(web)
        builtins.update(hidden)
        await asyncio.sleep(5)
        assert problems(web) == ""
        del builtins[next(iter(hidden))]
        await shop.publish(1)
        await asyncio.sleep(8)
        assert "that this node can reach" in problems(web)


@virtual
async def test_changed_topics_keep_their_position():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.add(topic=["orders", "old"])
        await shop.publish(5)
        await shop.publish(5, topic="refunds")
        await shop.stop()
        await shop.publish(5)
        await shop.publish(2, topic="old")
        await shop.add(topic=["orders", "refunds"])
        await asyncio.sleep(10)
        # The new topic may be a typo, so the jobs on the one that it replaces still wait.
        assert (shop.missing, shop.repeats, +shop.losses) == ([15, 16], 0, {})
        assert shop.web.forget_group("g") == 2
        assert (kept(web).replicas, kept(web).pending, problems(web)) == (2, 0, "")


@pytest.mark.parametrize("cause", ["overflow", "error", "GiveUp"])
@virtual
async def test_job_that_a_replica_drops_is_listed_by_its_publisher(cause):
    async with cluster(1) as net:
        shop = Shop(net, call_s=2.0 if cause == "overflow" else 0.0)
        config = PlumtreeConfig.lan(group_max_messages=10 if cause == "overflow" else 1_000)
        web = await shop.open()
        await shop.add(3, node_options={"config": config})

        async def fail(worker, message):
            if cause != "overflow" and int(message.payload) % 3 == 0:
                raise GiveUp if cause == "GiveUp" else ValueError

        shop.before_call = fail
        first = await shop.publish(1)
        last = await shop.publish(29)
        await asyncio.sleep(30)
        failed = [] if cause == "overflow" else list(range(0, 30, 3))
        assert (shop.missing, kept(web).failed, +shop.losses) == (failed, len(failed), {})
        assert ("a replica has dropped it" in await refusal(first)) == bool(failed)
        assert (await refusal(last), kept(web).pending) == ("", 0)


@virtual
async def test_dead_lettered_message_is_done():
    async with cluster(1) as net:
        shop = Shop(net, dead_letter="failed")
        web = await shop.open()
        await shop.add()

        async def fail(worker, message):
            raise ValueError

        shop.before_call = fail
        receipt = await shop.publish(5)
        await asyncio.sleep(15)
        assert (await refusal(receipt), kept(web).pending, +shop.losses) == ("", 0, {})


@pytest.mark.parametrize("cause", ["validate", "size", "not a reader"])
@virtual
async def test_rejected_message_stays_pending_until_a_replica_takes_it(cause, private):
    async with cluster(1, policy=private) as net:
        shop = Shop(net, "pay.*", replicas=["/node/billing", "/node/clerk"])
        web = await shop.open()
        unable = {
            "validate": {"node_options": {"rejected": [b"0" + b" " * 500]}},
            "size": {"node_options": {"config": PlumtreeConfig.lan(max_message_size=100)}},
            "not a reader": {"identity": "clerk"},
        }
        await shop.add(**unable[cause])
        receipt = await shop.publish(1, padding=500, topic="pay.new")
        assert "no replica has confirmed it" in await refusal(receipt, timeout=15)
        assert kept(web).pending == 1
        await shop.add(1)
        await receipt.accepted_by("g", 15)
        await asyncio.sleep(15)
        assert (shop.calls, kept(web).pending, problems(web)) == ([0], 0, "")


@pytest.mark.parametrize(("call_s", "dead_letter"), [(0.0, "failed"), (0.3, None)])
@virtual
async def test_poison_is_found_although_no_replica_survives(call_s, dead_letter):
    async with cluster(1) as net:
        shop = Shop(net, call_s=call_s, dead_letter=dead_letter)
        letters, crashed = net[0].subscribe("failed"), asyncio.Queue()

        async def work(worker, message):
            if message.payload == b"17":
                shop.crash(worker)
                crashed.put_nowait(None)

        shop.before_call = work
        await shop.open()
        await shop.add(1)
        await shop.publish(40, interval_s=0)
        for _ in range(3):
            await asyncio.wait_for(crashed.get(), 100)
            await asyncio.sleep(30)
            await asyncio.gather(shop.add(1), return_exceptions=True)
        received = await take_all(letters, 60)
        assert (crashed.empty(), shop.missing) == (True, [17])
        assert [(each.payload, each.headers["dead-letter.error"]) for each in received] == (
            [(b"17", "ReplicaFailed")] if dead_letter else []
        )
        assert (kept(shop.web).failed, shop.losses["kept_dropped"]) == (1, 0)


@virtual
async def test_poison_is_found_when_the_only_replica_is_also_the_publisher():
    async with cluster(1) as net:
        handled, crashes, store = [], [], MemoryStore()

        async def work(worker, message):
            if message.payload == b"3":
                crashes.append(worker.node)
                net.crash(worker.node)
            if worker.node in crashes:
                await asyncio.Event().wait()

        for run in range(4):
            node = net.node("solo", store=store)
            Worker(node, work=work, handled=handled, durable=True, key=key_of, concurrency=4)
            await node.start()
            if not run:
                await asyncio.sleep(10)
                await node.broadcast_many([b"%d" % number for number in range(8)], "orders")
            await asyncio.sleep(20)
            await node.shutdown()
        assert (len(crashes), set(map(int, handled))) == (3, set(range(8)) - {3})


@virtual
async def test_partition_between_keeper_and_replica_is_no_crash():
    async with cluster(1) as net:
        shop = Shop(net, call_s=150)
        web = await shop.open(store=MemoryStore(retention_s=3_600))
        (worker,) = await shop.add(1)
        await shop.publish(12)
        for _ in range(3):
            with net.partition(worker.node):
                await asyncio.sleep(60)
                assert kept(web).replicas == 0
            await asyncio.sleep(40)
        await asyncio.sleep(200)
        assert (shop.missing, shop.repeats) == ([], 0)
        assert not any(each.redelivered for each in worker.started)


@virtual
async def test_last_replica_gives_back_a_message_that_waits_for_a_retry():
    async with cluster(1) as net:
        shop = Shop(net, retries=20, dead_letter="failed")
        letters = net[0].subscribe("failed")

        async def fail(worker, message):
            raise ConnectionError

        await shop.open()
        await shop.add(1)
        shop.before_call = fail
        await shop.publish(1, interval_s=2)
        await shop.stop()
        shop.before_call = None
        await shop.add(1)
        assert (await take_all(letters), shop.calls, +shop.losses) == ([], [0], {})


@virtual
async def test_corrupt_ledger_is_reported_and_loses_nothing(caplog):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        web = await shop.open(store=store)
        await shop.add()
        await shop.stop()
        await shop.publish(5)
        await stop(web)
        (name,) = (each for each in store._ledgers if each.startswith("keep:"))
        store.put_ledger(name, b"")
        await shop.open(store=store)
        await shop.add()
        await asyncio.sleep(5)
        assert shop.missing == []
        assert ["corrupt" in each for each in logged(caplog, "group.forgotten")] == [True]


@virtual
async def test_forget_group_deletes_the_ledger_of_a_retired_group(caplog):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        web = await shop.open(store=store)
        await shop.add()
        with pytest.raises(LocalProtocolError, match="still has replicas"):
            web.forget_group("g")
        await shop.stop()
        await shop.publish(4, interval_s=1)
        assert (web.forget_group("g"), problems(web), inside.kept_group_stats(web)) == (4, "", [])
        with pytest.raises(ConfigError, match="no messages for a group named 'g'"):
            web.forget_group("g")
        await shop.publish(1, interval_s=3)
        assert not logged(caplog, "group.deserted")
        await stop(web)
        assert inside.kept_group_stats(await shop.open(store=store)) == []
        assert +shop.losses == {"kept_abandoned": 4}


@virtual
async def test_publisher_warns_once_when_a_plain_group_loses_its_last_replica(caplog):
    async with cluster(1) as net:
        shop = Shop(net, durable=False)
        await shop.open(store=None)
        first, second = await shop.add()
        await shop.publish(1)
        await shop.stop(first)
        await asyncio.sleep(5)
        assert logged(caplog, "group.deserted") == []
        await shop.stop(second)
        await shop.publish(5, interval_s=1)
        assert ["group 'g'" in each for each in logged(caplog, "group.deserted")] == [True]
        await shop.publish(1, interval_s=1, node=net[0])
        assert len(logged(caplog, "group.deserted")) == 2


@virtual
async def test_accepted_by_checks_its_arguments_the_topic_and_the_node():
    async with cluster(1) as net:
        shop = Shop(net, call_s=100)
        await shop.add()
        web = await shop.open(store=None)
        receipt = await web.broadcast_many([b"1", b"2"], "orders")
        assert await refusal(receipt) == ""
        assert "no durable group" in await refusal(receipt, "h")
        assert "no durable group" in await refusal(receipt, replicas="/node/other")
        assert "no durable group" in await refusal(await web.broadcast(b"", "other"))
        for arguments in ({"group": "a:b"}, {"timeout": -1}, {"replicas": "x"}, {"replicas": []}):
            with pytest.raises(ConfigError):
                await refusal(receipt, **arguments)
        waiting = asyncio.create_task(receipt.accepted_by("h", 1_000))
        await stop(web)
        with pytest.raises(NodeClosed):
            await asyncio.wait_for(waiting, 1)


@virtual
async def test_converged_waits_for_a_recovery():
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.open()
        await shop.publish(20)
        await asyncio.sleep(100)
        node = net.node("billing#1")
        worker = Worker(node, durable=True)
        await node.start()
        await net.converged()
        assert len(worker.handled) == 20


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"durable": True}, "durable requires group"),
        ({"group": "g", "durable": "yes"}, "True or False"),
        ({"keepers": "/node/a"}, "keepers requires group"),
        ({"group": "g", "durable": False, "keepers": "/node/a"}, "combined with durable=False"),
        ({"group": "g", "durable": True, "keepers": "archive"}, "identity patterns"),
        ({"group": "g", "durable": True, "replicas": ["/a"] * 256}, "limited to 256"),
    ],
)
@virtual
async def test_invalid_options_are_rejected(options, error):
    async with cluster(1) as net:
        with pytest.raises(ConfigError, match=error):
            net[0].subscriber("orders", print, **options)


@virtual
async def test_message_without_a_key_does_not_hold_up_a_recovery(private):
    async with cluster(1, policy=private) as net:
        shop = Shop(net, ["orders", "pay.*"])
        await shop.open()
        await shop.publish(5, topic="orders")
        starting = asyncio.create_task(shop.add(2))
        await asyncio.sleep(0.1)
        for worker in shop.replicas:
            drop_keys(worker.node)
        await net[0].broadcast(b"99", "pay.new")
        await asyncio.sleep(10)
        assert shop.missing == []
        await starting


@virtual
async def test_courier_sleeps_once_a_recovery_is_over(monkeypatch):
    async with cluster(1) as net:
        shop, wakeups, choose = Shop(net, call_s=0.5), [], OfferPlanner.choose
        await shop.open()
        await shop.add(1)
        await shop.publish(4, interval_s=0.1)
        shop.crash()
        await shop.add(1)
        await asyncio.sleep(30)
        monkeypatch.setattr(
            OfferPlanner, "choose", lambda *args: wakeups.append(1) or choose(*args)
        )
        await asyncio.sleep(5)
        assert (shop.missing, len(wakeups)) == ([], 0)


@virtual
async def test_rolling_update_that_removes_a_topic_reports_no_loss_on_the_others():
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        await shop.open()
        (old,) = await shop.add(1, topic=["orders", "old"])
        await shop.publish(10)
        shop.call_s = 0.0
        await shop.add(1)
        await asyncio.sleep(5)
        await shop.stop(old)
        await asyncio.sleep(5)
        assert (shop.missing, +shop.losses) == ([], {})


@virtual
async def test_dropped_message_is_not_accepted_after_the_topics_change():
    async with cluster(1) as net:
        shop = Shop(net)

        async def fail(worker, message):
            raise GiveUp

        shop.before_call = fail
        await shop.open()
        await shop.add(1)
        receipt = await shop.publish(1, interval_s=2)
        await shop.stop()
        await shop.add(1, topic=["orders", "refunds"])
        assert "a replica has dropped it" in await refusal(receipt)


@virtual
async def test_messages_of_any_number_of_former_instances_are_handled():
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        await shop.open("web#0", store=store)
        await shop.add(1)
        await shop.stop()
        for instance in range(1, 2 * MAX_FORMER_IDS + 3):
            await shop.publish(1, interval_s=1)
            await stop(shop.web)
            shop.losses.clear()  # it cannot know that this store survives
            await shop.open(f"web#{instance}", store=store)
        await shop.add(1)
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, +shop.losses, kept(shop.web).pending) == ([], 0, {}, 0)


@pytest.mark.parametrize("keeper_delay_s", [-1.0, -0.2, -0.01, 0.0, 0.01, 0.2])
@virtual
async def test_loss_is_reported_when_keeper_and_replica_stop_together(keeper_delay_s):
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        web = await shop.open(store=None)
        await shop.add(1, node_options={"config": PlumtreeConfig.lan(shutdown_timeout=1)})
        await (await shop.publish(9)).accepted_by("g")

        async def after(delay_s, work):
            await asyncio.sleep(delay_s)
            await work

        await asyncio.gather(after(keeper_delay_s, stop(web)), after(-keeper_delay_s, shop.stop()))
        assert max(shop.losses.values(), default=0) == 9


@pytest.mark.parametrize("is_replica", [False, True])
@virtual
async def test_publisher_that_stops_at_once_reports_no_loss(is_replica):
    async with cluster(1) as net:
        shop = Shop(net)
        if is_replica:
            shop.web = (await shop.add(1))[0].node
        else:
            await shop.add(1)
            await shop.open(store=None)
        await shop.publish(1, interval_s=3)
        await shop.publish(3, interval_s=0)
        await stop(shop.web)
        await asyncio.sleep(3)
        assert (shop.missing, +shop.losses) == ([], {})


@virtual
async def test_keeper_that_is_named_while_it_loads_a_ledger_keeps_all_messages(monkeypatch):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore(retention_s=3_600)
        archive = net.node("archive", store=store)
        await archive.start()
        await shop.open(store=None)
        await shop.add(1)
        await shop.stop()
        await shop.publish(5)
        await shop.publish(1, node=archive, interval_s=1)
        net.crash(shop.web)
        await stop(archive)
        await asyncio.sleep(200)
        await shop.add(1, keepers="/node/archive")
        read = partial(asyncio.get_running_loop().call_later, 3, store.read)
        monkeypatch.setattr(MemoryStore, "read", staticmethod(read))
        await net.node("archive", store=store).start()
        await asyncio.sleep(30)
        assert shop.missing == []


@virtual
async def test_replica_cannot_keep_unlimited_expired_messages_pending(monkeypatch):
    monkeypatch.setattr("plumtree_quic.queues.protocol.job_store.offer_planner.MAX_HELD_RANGES", 5)
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        web = await shop.open(store=None, config=expiring(120))
        await shop.add(1)
        for expired_count in (0, 5):
            for _ in range(5):
                await web.broadcast(b"", "other")
                await shop.publish(1)
            await asyncio.sleep(150)
            assert (kept(web).pending, shop.losses["kept_expired"]) == (5, expired_count)


@virtual
async def test_keeper_that_stops_just_after_its_replicas_crash_reports_the_loss():
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        web = await shop.open(store=None)
        await shop.add(1)
        await (await shop.publish(9)).accepted_by("g")
        shop.crash()
        await stop(web)
        assert shop.losses["kept_abandoned"] == 9


@pytest.mark.parametrize("has_failed", [True, False], ids=["failed", "unlinked"])
def test_keeper_stays_with_a_leaving_replica_before_it_tries_a_doubtful_one(has_failed):
    crashed, leaving = (b"crashed", 1), (b"leaving", 1)
    identity = NodeId.parse("spiffe://test/node/billing")
    ids = {crashed: NodeId.parse(f"{identity}#1"), leaving: NodeId.parse(f"{identity}#2")}
    ledger = Ledger("keep:g:00000000", identity, Shape(("orders",), (), False), Counter())
    group = OfferPlanner(ledger, b"web", 0.0, last_heard=leaving)
    group.set_replicas(ids, 0.0)
    if has_failed:
        group.on_failure(crashed, 0.0)

    def target(now):
        return group.choose(now, lambda node_id: has_failed or node_id == ids[leaving])[0]

    assert target(9.0) == leaving
    group.on_answer(group.make_offer(leaving, 9.0), Answer(counter=1, room=0, is_leaving=True), 9.0)
    assert [target(11.0), target(20.0)] == [leaving, crashed]


def test_large_message_is_offered_although_later_ones_were_offered_before_its_last_chunk():
    replica, stream = (b"billing", 1), (b"web", 1)
    identity = NodeId.parse("spiffe://test/node/billing")
    ledger = Ledger("keep:g:00000000", identity, Shape(("orders",), (), False), Counter())
    ledger.finish_loading(1)
    group = OfferPlanner(ledger, b"web", 0.0)
    group.set_replicas({replica: identity}, 0.0)

    def add(*seqs):
        index = SeqSets()
        index.add((stream, "orders"), [(seq, seq) for seq in seqs])
        group.add(index)

    add(1, 9)
    group.choose(0.0, lambda _: True)
    group.on_answer(group.make_offer(replica, 0.0), Answer(counter=1, room=10), 0.0)
    group.on_offered(replica, stream, [(1, 9)], 0.0)
    assert group.next_due() is None
    add(2)
    assert group.next_due()[1].ranges() == [(2, 2)]


@virtual
async def test_stopping_keeper_reports_expired_messages_that_only_a_crashed_replica_held():
    async with cluster(1) as net:
        shop = Shop(net, call_s=10_000)
        web = await shop.open(store=None, config=expiring(120))
        await shop.add(1)
        await (await shop.publish(9)).accepted_by("g")
        await asyncio.sleep(300)
        shop.crash()
        starting = asyncio.create_task(shop.add(1))
        await asyncio.sleep(1)
        await stop(web)
        assert shop.losses["kept_abandoned"] + shop.losses["kept_expired"] == 9
        await starting
