"""A loss alarm means that a consumer may have missed something. The counters count regardless."""

import asyncio
import random

import pytest

from plumtree_quic import AsyncClient, MemoryStore, SqliteStore, StorageConfig
from plumtree_quic.admin import reports
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status import show_status, stdout_console
from plumtree_quic.messages.broadcast import Chunk, Digest, DigestEntry, Gossip, Graft, Repair
from plumtree_quic.messages.direct import Direct
from plumtree_quic.proto.broadcast.join.baseline import JoinBaseline
from plumtree_quic.proto.effects import Missed
from plumtree_quic.queues.replica.group import Group
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.clients import serving
from tests.rigs.durable import logged
from tests.rigs.instances import Disk
from tests.rigs.private import drop_keys, filter_frames, policy_text, quiet_config, virtual
from tests.rigs.workers import Losses

pytestmark = pytest.mark.slow

TTL_S = 5
CONFIG = quiet_config(
    message_cache_ttl=TTL_S, storage=StorageConfig(retention=TTL_S), max_message_size=1 << 20
)
# Beyond the retention and the tolerated clock skew.
TOO_OLD_S = 75
TOPIC = "pay.charges"


class Listener(Losses):
    def on_deliver(self, message):
        pass


async def ignore(_message):
    pass


def join_group(node, name="g", **options):
    node.subscriber(TOPIC, ignore, **{"group": name, "durable": True} | options)


def publisher(net, name="web", *, declares=True, retention=TTL_S, **options):
    node = net.node(name, store=Disk(retention_s=retention), **options)
    if declares:
        node.keep_for("g", topics=TOPIC, replicas="/node/reader")
    return node


async def publish(node, count=1, wait_s=1.0):
    for _ in range(count):
        await node.broadcast(b"job", TOPIC)
    await asyncio.sleep(wait_s)


async def miss_three(web, reader):
    """Leave a gap that is yet to be counted."""
    await publish(web)
    restore = filter_frames(reader, lambda _, frame: not hasattr(frame, "bundle"))
    await publish(web, 3, 2 * TTL_S)
    restore()
    await publish(web)


def metric(node, name, reason):
    series = f'plumtree_{name}_total{{reason="{reason}"}} '
    return float(render(node)[0].decode().partition(series)[2].split()[0])


@pytest.fixture(params=[False, True], ids=["kept", "unkept"])
def is_unkept(request, monkeypatch):
    """Readers cannot rely on a publisher that has no room for another undeclared group."""
    if request.param:
        monkeypatch.setattr(Group, "is_kept_by_publisher", lambda *_: False)
    return request.param


CONSUMERS = {
    "subscriber": lambda node: node.subscriber("other", ignore),
    "closed iterator": lambda node: node.subscribe("other").close(),
    "map": lambda node: node.shared_map("flags"),
    "plain group": lambda node: join_group(node, "h", durable=False),
}


@pytest.mark.parametrize("kind", [None, "on_deliver", *CONSUMERS])
@virtual
async def test_gap_alarms_only_with_a_consumer_besides_declared_groups(kind):
    losses = Listener() if kind == "on_deliver" else Losses()
    async with (
        cluster(1, config=CONFIG) as net,
        publisher(net) as web,
        net.node("reader", delegate=losses) as reader,
    ):
        join_group(reader)
        await reader.ready()
        await miss_three(web, reader)
        if kind in CONSUMERS:
            CONSUMERS[kind](reader)  # even one that registers this late
        await asyncio.sleep(4 * TTL_S)
        assert losses.counts == ({"tree_ids_missed": 3} if kind else {})
        assert metric(reader, "losses", "tree_ids_missed") == 3
        assert metric(reader, "loss_alarms", "tree_ids_missed") == (3 if kind else 0)


@virtual
async def test_gap_alarms_for_an_undeclared_group_only_if_its_jobs_are_not_kept(is_unkept):
    losses = Losses()
    async with (
        cluster(1, config=CONFIG) as net,
        publisher(net) as web,
        net.node("reader", delegate=losses) as reader,
    ):
        join_group(reader, "h")
        await reader.ready()
        await miss_three(web, reader)
        await asyncio.sleep(4 * TTL_S)
        assert losses.counts == ({"tree_ids_missed": 3} if is_unkept else {})
        assert inside.group_stats(reader)[0].handled == 5


@pytest.mark.parametrize("role", ["archive", "replica", "publisher"])
@virtual
async def test_store_is_a_consumer_unless_its_node_serves_or_declares_a_group(role):
    losses = Losses()
    async with (
        cluster(1, config=CONFIG) as net,
        publisher(net) as web,
        net.node("reader", delegate=losses, store=Disk()) as reader,
    ):
        if role == "replica":
            join_group(reader)
        elif role == "publisher":
            reader.keep_for("h", topics="other", replicas="/node/other")
        await reader.ready()
        await miss_three(web, reader)
        await asyncio.sleep(4 * TTL_S)
        assert reader.stats()["tree_ids_missed"] == 3
        assert losses.counts == ({"tree_ids_missed": 3} if role == "archive" else {})


@virtual
async def test_fifo_group_alarms_only_for_the_publisher_that_has_not_declared_it():
    losses = Losses()
    async with cluster(1, config=CONFIG) as net, net.node("reader", delegate=losses) as reader:
        join_group(reader, order="fifo", key=lambda _: "k")
        filter_frames(reader, lambda _, frame: not isinstance(frame, Direct))  # no keeper's offers
        for name, expected in (("web", {}), ("cron", {"tree_ids_missed": 3, "order_gaps": 1})):
            async with publisher(net, name, declares=name == "web") as node:
                await node.ready()
                await miss_three(node, reader)
            await asyncio.sleep(4 * TTL_S)
            assert losses.counts == expected
        assert (reader.stats()["tree_ids_missed"], reader.stats()["order_gaps"]) == (6, 2)


@pytest.mark.parametrize("declares", [False, True])
@virtual
async def test_late_job_alarms_only_if_its_group_is_undeclared(declares):
    def accept(_peer, frame):
        if hasattr(frame, "bundle") and frame.bundle.first == 2 and is_withheld:
            withheld.append(frame.bundle)
            return False
        return not isinstance(frame, Direct)

    losses = Losses()
    withheld = []
    is_withheld = True
    async with cluster(1, config=CONFIG) as net, net.node("reader", delegate=losses) as reader:
        join_group(reader, order="fifo", key=lambda _: "k")
        filter_frames(reader, accept)
        async with publisher(net, declares=declares) as web:
            await web.ready()
            for wait_s in (1, 1, 3 * TTL_S):
                await publish(web, 1, wait_s)
            is_withheld = False
            inside.driver(web).endpoint.link(reader.id).send(Repair(1, withheld[0]))
            await asyncio.sleep(2)
            assert reader.stats()["order_late"] == 1
            assert losses.counts["order_late"] == (not declares)


@pytest.mark.parametrize("replicas", ["/node/reader", "/node/other"])
@virtual
async def test_gap_alarms_once_an_unkept_job_is_outside_the_declaration(replicas, is_unkept):
    losses = Losses()
    async with (
        cluster(1, config=CONFIG) as net,
        publisher(net, declares=False) as web,
        net.node("reader", delegate=losses) as reader,
    ):
        web.keep_for("g", topics=TOPIC, replicas=replicas)
        reader.subscriber("pay.*", ignore, group="g", durable=True)
        await reader.ready()
        await publish(web)
        if replicas == "/node/reader":
            await web.broadcast(b"job", "pay.refunds")
        await miss_three(web, reader)
        await asyncio.sleep(4 * TTL_S)
        assert losses.counts == ({"tree_ids_missed": 3} if is_unkept else {})


@virtual
async def test_relayed_message_from_a_slow_clock_is_not_taken_for_history():
    losses = Losses()
    async with cluster(2, config=quiet_config()) as net:
        web = net[0]
        async with net.node("reader", delegate=losses, config=CONFIG) as reader:
            reader.subscriber(TOPIC, ignore)
            await net.converged()
            filter_frames(reader, lambda peer, frame: peer != web.id or type(frame) is not Gossip)
            signer = inside.signer(web)
            wall_ms = signer._wall_ms
            signer._wall_ms = lambda: wall_ms() - 1000 * TOO_OLD_S
            await publish(web, 1, TTL_S)
            assert losses.counts == {"bundles_expired": 1}


@pytest.mark.parametrize("is_named", [False, True])
@virtual
async def test_keeper_is_a_consumer_only_if_it_is_named(is_named):
    losses = Losses()
    async with cluster(2, config=CONFIG) as net, publisher(net, delegate=losses) as keeper:
        join_group(net[1], "h", keepers="/node/web" if is_named else "/node/other")
        await keeper.ready()
        await miss_three(net[0], keeper)
        await asyncio.sleep(4 * TTL_S)
        assert keeper.stats()["tree_ids_missed"] == 3
        assert losses.counts == ({"tree_ids_missed": 3} if is_named else {})


@virtual
async def test_closed_durable_subscription_gets_one_alarm_for_each_gap():
    store = MemoryStore()
    alarms = []
    async with cluster(1, config=CONFIG) as net:
        for missed_count in (0, 3, 0, 2, 0):
            await publish(net[0], missed_count, 2 * TTL_S)
            losses = Losses()
            async with net.node("reader", delegate=losses, store=store) as reader:
                if not alarms:
                    reader.subscribe(TOPIC, ack="manual", name="audit").close()
                await reader.ready()
                await publish(net[0], 1, 4 * TTL_S)
            alarms.append(losses.counts["tree_ids_missed"])
    assert alarms == [0, 3, 0, 2, 0]


async def test_clients_subscription_counts_until_the_store_forgets_it(pki, tmp_path):
    def would_alarm(node):
        gap = Missed("tree_ids_missed", (bytes(16), 1))
        return inside.status(node).alarms.consumers.need(gap)

    path = tmp_path / "messages.db"
    async with (
        serving(pki, tmp_path, store=SqliteStore(path)) as node,
        AsyncClient(tmp_path) as client,
    ):
        node.keep_for("g", topics="other", replicas="/node/other")  # or its store would count
        await client.broadcast(b"job", TOPIC)
        assert not would_alarm(node)
        async with client.subscribe(TOPIC):
            assert would_alarm(node)
        async with client.subscribe(TOPIC, ack="manual", name="audit"):
            pass
    async with serving(pki, tmp_path, store=SqliteStore(path)) as node:
        assert would_alarm(node)
        node.forget_reader("audit")
        assert not would_alarm(node)


@virtual
async def test_durable_fifo_subscriber_reports_a_gap_once():
    alarms = []
    store = MemoryStore()
    async with cluster(1, config=CONFIG) as net:
        for missed_count in (0, 3, 0):
            await publish(net[0], missed_count, 2 * TTL_S)
            losses = Losses()
            async with net.node("reader", delegate=losses, store=store) as reader:
                reader.subscriber(TOPIC, ignore, ack="manual", name="audit", order="fifo")
                await reader.ready()
                await publish(net[0], 1, 4 * TTL_S)
            alarms.append(losses.counts)
    assert alarms == [{}, {"tree_ids_missed": 3, "order_gaps": 1}, {}]


@pytest.mark.parametrize("size", [10, 70_000])
@pytest.mark.parametrize(("subscribed", "is_lost"), [("other", False), ("pay.*", True)])
@virtual
async def test_missing_key_alarms_only_for_a_consumer_of_the_topic(
    tmp_path, subscribed, is_lost, size
):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text(["reader"]))
    losses = Losses()
    async with (
        cluster(1, config=CONFIG, policy=policy) as net,
        publisher(net, policy=policy) as web,
        net.node("reader", delegate=losses, policy=policy) as reader,
    ):
        join_group(reader)
        reader.subscriber(subscribed, ignore)
        await reader.ready()
        drop_keys(reader)
        await web.broadcast(random.Random(1).randbytes(size), TOPIC)
        await asyncio.sleep(3 * TTL_S)
        assert reader.stats()["sealed_unreadable"] == 1
        assert losses.counts == ({"sealed_unreadable": 1} if is_lost else {})


@pytest.mark.parametrize("kind", ["subscriber", "declared group", "undeclared group"])
@virtual
async def test_history_without_a_key_alarms_only_if_it_may_be_owed(
    tmp_path, capsys, monkeypatch, kind
):
    # A node cannot recognize history in advance if a peer pushes it, or after a restart.
    monkeypatch.setattr(JoinBaseline, "skip_if_history", lambda *_, **__: False)
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text(["reader"]))
    losses = Losses()
    archive = MemoryStore()
    async with cluster(1, config=quiet_config(message_cache_ttl=20), policy=policy) as net:
        await net[0].shutdown()
        async with net.node("archive", store=archive), publisher(net, retention=300) as web:
            await web.ready()
            await publish(web)
        async with net.node("new"), net.node("reader", delegate=losses) as reader:
            if kind == "subscriber":
                reader.subscriber(TOPIC, ignore)
            else:
                join_group(reader, "g" if kind == "declared group" else "h")
            await asyncio.sleep(5)
            async with net.node("archive", store=archive):
                await asyncio.sleep(15)
                assert ("the key" in str(reader.health())) == (kind == "undeclared group")
                await asyncio.sleep(10)
            assert reader.stats()["sealed_unreadable"] == 1
            assert losses.counts["sealed_unreadable"] == (kind == "undeclared group")
            status = reports.status(reader)
            show_status(stdout_console(), status)
            count = losses.counts["sealed_unreadable"]
            assert f"undecryptable: {count})" in capsys.readouterr().out


@pytest.mark.parametrize(("subscribed", "is_lost"), [("other", False), (TOPIC, True)])
@virtual
async def test_incomplete_message_alarms_only_for_a_consumer_of_the_topic(subscribed, is_lost):
    def accept(_peer, frame):
        return not isinstance(frame, Chunk | Repair) or frame.bundle.chunk_index == 0

    losses = Losses()
    async with cluster(1, config=CONFIG) as net, net.node("reader", delegate=losses) as reader:
        reader.subscriber(subscribed, ignore)
        await reader.ready()
        filter_frames(reader, accept)
        await net[0].broadcast(random.Random(1).randbytes(70_000), TOPIC)
        await net[0].shutdown()
        await asyncio.sleep(3 * TTL_S)
        assert reader.stats()["chunks_dropped_time"] == 1
        assert losses.counts == ({"chunks_dropped_time": 1} if is_lost else {})


@virtual
async def test_expired_history_causes_no_alarm_or_security_warning(caplog):
    losses = Losses()
    async with cluster(1, config=CONFIG) as net, publisher(net, retention=3600) as web:
        await web.ready()
        await publish(net[0], 1, TOO_OLD_S)
        async with net.node(
            "reader", delegate=losses, store=MemoryStore(retention_s=TTL_S)
        ) as reader:
            reader.subscriber(TOPIC, ignore, since=0)
            await asyncio.sleep(4 * TTL_S)
            assert reader.stats()["gate_refused"] == 1
            assert reader.health().reasons == ()
    assert (losses.counts, logged(caplog, "signature.refused")) == ({}, [])


@pytest.mark.parametrize("declares", [False, True])
@virtual
async def test_last_message_that_expired_during_an_outage_alarms_once(declares, caplog):
    alarms = []
    store = Disk(retention_s=TTL_S)
    async with cluster(1, config=CONFIG) as net, publisher(net, retention=3600) as web:
        for run in range(3):
            losses = Losses()
            async with net.node("reader", delegate=losses, store=store) as reader:
                if declares:
                    reader.keep_for("h", topics="other", replicas="/node/other")
                await asyncio.sleep(4 * TTL_S)
                assert reader.stats()["gate_refused"] == (run > 0)
            alarms.append(losses.counts)
            if run == 0:
                await publish(web, 1, TOO_OLD_S)
    assert alarms == [{}, {} if declares else {"bundles_expired": 1}, {}]
    assert logged(caplog, "signature.refused") == []


@pytest.mark.parametrize("relay_leaves", [False, True])
@virtual
async def test_relay_that_leaves_during_a_catch_up_is_not_a_failed_repair(relay_leaves):
    received = []

    async def record(message):
        received.append(message)

    def hide_other_offers(peer, frame):
        has_joined = inside.driver(reader).streams.has_baseline
        return not (has_joined and peer == far_relay.id and isinstance(frame, Digest))

    async with cluster(2, config=quiet_config()) as net:
        relay, far_relay = net
        async with net.node("reader") as reader:
            await net.converged()
        for index in range(12):
            async with net.node(f"job#{index}") as job:
                await job.ready()
                await publish(job, 1, 0.1)
        filter_frames(relay, lambda _, frame: not isinstance(frame, Graft))
        reader = net.node("reader")
        reader.subscriber(TOPIC, record, order="fifo")
        async with reader:
            restore = filter_frames(reader, hide_other_offers)
            while not inside.core(reader).broadcasts.grafted_range_count():
                await asyncio.sleep(0.05)
            await (relay.shutdown() if relay_leaves else asyncio.sleep(20))
            await asyncio.sleep(0.1)
            assert reader.stats()["grafts_failed"] >= 12
            assert ("repair requests failed" in str(reader.health())) != relay_leaves
            restore()
            await asyncio.sleep(20)
            assert len(received) == 12 or not relay_leaves


@virtual
async def test_history_that_expires_after_it_was_listed_is_not_a_failed_repair():
    async with cluster(2, config=CONFIG) as net:
        relay, reader = net
        entries = tuple(DigestEntry(bytes([index]) * 16, 1, ((1, 5),)) for index in range(1, 13))
        inside.driver(relay).endpoint.link(reader.id).send(Digest(entries, round=1))
        await asyncio.sleep(3)
        assert reader.stats()["grafts_failed"] >= 12
        assert reader.health().reasons == ()


@virtual
async def test_publisher_that_pushes_an_expired_bundle_is_still_reported(caplog):
    losses = Losses()
    async with cluster(1, config=CONFIG) as net, net.node("reader", delegate=losses) as reader:
        await net.converged()
        pushes = []
        restore = filter_frames(
            reader, lambda _, frame: pushes.append(frame) if hasattr(frame, "bundle") else True
        )
        await publish(net[0], 1, TOO_OLD_S)
        restore()
        inside.driver(net[0]).endpoint.link(reader.id).send(Gossip(1, pushes[0].bundle))
        await publish(net[0], 1, 2)
        assert losses.counts == {"gate_refused": 1}
    assert len(logged(caplog, "signature.refused")) == 1
