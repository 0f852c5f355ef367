"""Queue groups on real nodes: limits, bad input, private topics and operations."""

import asyncio
import time

import attrs
import pytest

from plumtree_quic import AsyncClient, ConfigError, NotAllowed, PlumtreeConfig, PlumtreeError, wire
from plumtree_quic.admin import reports
from plumtree_quic.admin.application import ApplicationRecorder
from plumtree_quic.admin.metrics import render
from plumtree_quic.cli.status import show_status, stdout_console
from plumtree_quic.config import SyncConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages.groups import ForwardedBundle, Report
from plumtree_quic.queues.protocol.replica import replica
from plumtree_quic.rpc.requests import OutgoingRequest
from plumtree_quic.security.signatures import SignatureKind
from plumtree_quic.testing import cluster, fake_nodes
from plumtree_quic.wire.groups import pack_report
from tests.rigs import clients, inside
from tests.rigs.marks import group_kinds, matrix
from tests.rigs.private import filter_frames, policy_text, quiet_config, virtual
from tests.rigs.workers import Worker, publish, start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("group_kind")]

LARGE = PlumtreeConfig.lan(max_message_size=1 << 20)


async def send_report(sender, worker, payload):
    request = OutgoingRequest(worker.group.handler, payload, b"", 5.0)
    return await sender._runtime.rpc.requests.request(worker.node.id, request)


def report_from(sender, worker, **fields):
    epochs = (inside.driver(node).signer.epoch for node in (sender, worker.node))
    return Report(epoch=next(epochs), receiver_epoch=next(epochs), counter=1, view=1, **fields)


@virtual
async def test_replicas_share_the_messages_including_their_own():
    async with cluster(0) as net:
        workers = [await start(net, f"w#{number}") for number in range(3)]
        sent = await publish(workers[0].node, 90)
        await net.converged()
        assert sorted(each for worker in workers for each in worker.handled) == sent
        assert min(len(worker.handled) for worker in workers) > 15


@virtual
async def test_key_goes_to_the_node_that_owner_names():
    async with cluster(1) as net:
        workers = [await start(net, f"w#{n}", key=lambda m: m.payload) for n in range(3)]
        await publish(net[0], 30)
        await net.converged()
        ids = [worker.node.id for worker in workers]
        for worker in workers:
            assert {net[0].owner(key, among=ids) for key in worker.handled} == {worker.node.id}


@pytest.mark.threat("policy")
@virtual
async def test_other_identity_forms_its_own_group(caplog):
    """A member that registers another identity's group cannot take its messages."""
    async with cluster(1) as net:
        billing, web = await start(net, "billing"), await start(net, "web", replicas="/node/*")
        sent = await publish(net[0], 20)
        await net.converged()
        assert billing.handled == web.handled == sent
        assert "pass replicas= on both" in caplog.text


async def test_fake_nodes_wait_for_the_group():
    nodes = fake_nodes(3)
    workers = [Worker(node, replicas="/node/*") for node in nodes]
    sent = await publish(nodes[0], 20)
    assert sorted(each for worker in workers for each in worker.handled) == sent


@matrix(
    size=[10, 65_536, 300_000],
    group_kind=["plain", "default"],
    ci=[(10, "plain"), (65_536, "plain"), (300_000, "plain"), (300_000, "default")],
    indirect=["group_kind"],
)
async def test_only_replica_hands_its_backlog_to_its_replacement(size):
    async with cluster(1, config=LARGE) as net:
        old = await start(net, "w#1", is_open=False)
        sent = [bytes([number]) * size for number in range(4)]
        await (await net[0].broadcast_many(sent, "orders")).covered()
        new = await start(net, "w#2")
        leaving = asyncio.create_task(old.node.leave())
        await asyncio.sleep(0)
        old.gate.set()
        await leaving
        await old.node.shutdown()
        await net.converged()
        assert len(old.handled) == 1
        assert sorted(old.handled + new.handled) == sent


@virtual
async def test_backlog_older_than_the_message_cache_is_handed_over():
    async with cluster(1) as net:
        old = await start(net, "w#1", is_open=False)
        sent = await publish(net[0], 10)
        await asyncio.sleep(200.0)
        new = await start(net, "w#2")
        await old.node.leave()  # its call outlasts the shutdown, and runs again
        await old.node.shutdown()
        await net.converged()
        assert sorted(new.handled) == sent


@group_kinds("plain")
@virtual
async def test_last_replica_works_off_what_it_can_and_counts_the_rest():
    async with cluster(1) as net:
        node, handled = net.node("w"), []

        @node.subscriber("orders", group="g", durable=False)
        async def slow(message):
            await asyncio.sleep(1.0)
            handled.append(message)

        await node.start()
        await node.ready()
        await (await net[0].broadcast_many([b""] * 50, "orders")).covered()
        await node.leave()
        assert 3 < len(handled) < 50
        assert node.stats()["group_dropped_abandoned"] == 50 - len(handled)


@virtual
async def test_drain_hands_over():
    async with cluster(1) as net:
        first, second = await start(net, "w#1"), await start(net, "w#2")
        assert await first.node.drain()
        sent = await publish(net[0], 20)
        await net.converged()
        assert (first.handled, second.handled) == ([], sent)


@virtual
async def test_replica_beyond_the_limit_stands_by(monkeypatch):
    monkeypatch.setattr(replica, "MAX_REPLICAS", 2)
    async with cluster(1) as net:
        first, second, third = [await start(net, f"w#{number}") for number in range(3)]
        await publish(net[0], 30)
        await net.converged()
        assert (len(first.handled) + len(second.handled), third.handled) == (30, [])
        await first.node.leave()
        await first.node.shutdown()
        await publish(net[0], 30)
        await net.converged()
        assert len(third.handled) > 5
        assert sum(len(each.handled) for each in (first, second, third)) == 60


@group_kinds("plain")
@virtual
async def test_other_topics_keep_the_state_compact_and_idle_streams_expire():
    async with cluster(1, config=quiet_config()) as net:
        workers = [await start(net, f"w#{number}") for number in range(2)]
        for number in range(100):
            await net[0].broadcast(b"", "orders" if number % 2 else "news")
            await asyncio.sleep(0.01 * (number % 3))
        await net.converged()
        streams = workers[0].group.replica.backlog.streams
        assert [state.done.ranges() for state in streams.values()] == [[(1, 100)]]
        await asyncio.sleep(600.0)
        assert not streams


@pytest.mark.threat("policy")
@virtual
async def test_private_backlog_goes_only_to_readers(tmp_path):
    """A replica that may not read a private topic is neither sent nor assigned its messages."""
    (policy := tmp_path / "policy").write_text(policy_text("b"))
    async with cluster(1, policy=policy) as net:
        old = await start(net, "b#1", "pay.*", is_open=False, replicas="/node/*")
        sent = await publish(net[0], 20, "pay.eu")
        await asyncio.sleep(1.0)
        outsider = await start(net, "c", "pay.*", replicas="/node/*")
        new = await start(net, "b#2", "pay.*", replicas="/node/*")
        assert not outsider.group.replica.backlog.size
        sent += await publish(net[0], 20, "pay.us")
        old.gate.set()
        await net.converged()
        assert sorted(old.handled + new.handled) == sorted(sent)
        assert (len(new.handled) > 10, outsider.handled) == (True, [])
        with pytest.raises(NotAllowed):
            outsider.node.subscriber("pay.eu", outsider.handle, group="other")


@pytest.mark.threat("policy")
async def test_bad_reports_neither_skip_nor_forge_a_message(caplog):
    """Reports from outside `replicas`, malformed reports and forged bundles have no effect."""
    async with cluster(2) as net:
        publisher, outsider = net
        worker = await start(net, "w#1", is_open=False)
        async with net.node("w#2") as twin:
            await net.converged()
            epoch = inside.driver(publisher).signer.epoch
            stream = (member_key(publisher.id), epoch)
            done = {"done": ((stream, ((1, 100),)),)}
            with pytest.raises(NotAllowed):
                await send_report(
                    outsider, worker, pack_report(report_from(outsider, worker, **done))
                )
            valid = report_from(twin, worker, is_leaving=True, **done)
            broken = (ForwardedBundle(publisher.id, (), b"not a bundle"),)
            for payload in (
                pack_report(valid)[:-1],
                pack_report(attrs.evolve(valid, view=0)),
                pack_report(attrs.evolve(valid, receiver_epoch=1)),
                pack_report(attrs.evolve(valid, bundles=broken)),
                bytes(200_000),
            ):
                with pytest.raises(PlumtreeError):
                    await send_report(twin, worker, payload)
            signer = inside.driver(twin).keys.signer
            forged = wire.build_bundle(
                origin=stream[0],
                epoch=epoch,
                first=1,
                messages=[("orders", b"forged")],
                algorithm=signer.algorithm,
                key_id=signer.key_id,
                signed_at=time.time_ns() // 1_000_000,
                sign=signer.signing_function(SignatureKind.BUNDLE),
            )
            bundles = tuple(
                ForwardedBundle(n.id, signer.chain, forged.raw) for n in (publisher, twin)
            )
            await send_report(twin, worker, pack_report(report_from(twin, worker, bundles=bundles)))
            assert caplog.text.count("what=forwarded bundle, reason=untrusted or wrong signer") == 2
        sent = await publish(publisher, 10)
        worker.gate.set()
        await net.converged()
        assert sorted(worker.handled) == sent


async def test_applications_and_clients_cannot_use_builtin_handlers(pki, tmp_path):
    async with clients.serving(pki, tmp_path) as node, AsyncClient(tmp_path) as client:
        name = Worker(node).group.handler
        with pytest.raises(ConfigError):
            node.handler(name, lambda _: b"")
        for caller in (node, client):
            with pytest.raises(ConfigError):
                await caller.request(node.id, b"", handler=name)
            with pytest.raises(ConfigError):
                await caller.request_any(b"", handler=name)
        # A program can speak the socket protocol without the client's own checks.
        for fields in ({"op": "request", "node_id": node.id}, {"op": "request_any"}):
            with pytest.raises(ConfigError, match="handler"):
                await client._get_connection().call(fields | {"handler": name}, b"", 5.0)
        with pytest.raises(ConfigError, match="cannot join a group"):
            client.subscriber("orders", print, group="g")
        with pytest.raises(ConfigError, match="already has subscriber"):
            Worker(node, "returns")


async def test_private_handlers_do_not_apply_and_operators_see_the_group(tmp_path, capsys):
    (policy := tmp_path / "policy").write_text('private_handlers = ["**"]\n' + policy_text(""))
    async with cluster(0, policy=policy) as net:
        first, _ = [await start(net, f"w#{number}") for number in range(2)]
        await publish(first.node, 20)
        await net.converged()
        count = len(first.handled)
        assert inside.group_stats(first.node)[0].handled == count < 20
        show_status(stdout_console(), reports.status(first.node))
        assert "group g: replicas 2, backlog 0 (oldest 0.0 s)" in capsys.readouterr().out
        assert ApplicationRecorder(first.node, 0.0).view(1.0)["groups"][0]["replicas"] == 2
        scrape = render(first.node)[0].decode()
        assert f'plumtree_group_handled_total{{group="g"}} {count}.0' in scrape
        assert 'plumtree_group_dropped_total{group="g",reason="poison"} 0.0' in scrape


@group_kinds("default")
@virtual
async def test_owner_moves_only_the_keys_of_a_departed_member():
    async with cluster(1) as net:
        nodes, keys = [net.node(f"w#{number}") for number in range(3)], list(map(str, range(60)))
        assert nodes[0].owner("key") is None
        for node in nodes:
            await node.start()
        await net.converged()
        before = list(map(nodes[0].owner, keys))
        assert before == list(map(nodes[1].owner, keys))
        assert set(before) == {node.id for node in nodes}
        await nodes[2].leave()
        await nodes[2].shutdown()
        await net.converged()
        for key, old in zip(keys, before, strict=True):
            assert (nodes[0].owner(key) == old) == (old != nodes[2].id)
        assert net[0].owner(b"key", among=[nodes[2].id]) is None
        with pytest.raises(ConfigError):
            nodes[0].owner(17)


@group_kinds("plain")
@virtual
async def test_message_from_a_new_replica_waits_for_those_that_fifo_holds_back():
    options = {"order": "fifo", "key": lambda message: str(int(message.payload) % 8)}
    handled = []
    # Only a sync with the publisher repairs the dropped push, and each sync picks a random peer.
    config = PlumtreeConfig.lan(sync=SyncConfig(sync_interval=1.0))
    async with cluster(1, config=config) as net:
        (publisher,) = net
        old = await start(net, "w#1", handled=handled, **options)
        await asyncio.sleep(5)
        restore = filter_frames(
            old.node, lambda _, frame: not (hasattr(frame, "bundle") and frame.bundle.first == 1)
        )
        sent = await publish(publisher, 1)
        await asyncio.sleep(0.5)
        sent += await publish(publisher, 15, first=1)
        await asyncio.sleep(1)
        new = Worker(net.node("w#2"), handled=handled, **options)
        await new.node.start()
        await asyncio.sleep(0.3)
        sent += await publish(publisher, 16, first=16)
        await asyncio.sleep(4)
        assert old.group.replica.active_peers()
        assert handled == []
        restore()
        await asyncio.sleep(40)
    for key in range(8):
        assert [each for each in handled if int(each) % 8 == key] == sent[key::8]
