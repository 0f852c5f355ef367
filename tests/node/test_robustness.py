"""Bad peers, faulty delegates, stalls and interrupted calls do no lasting damage to a node."""

import asyncio
import contextlib
import functools
import os
import time

import pytest

from plumtree_quic import (
    ConfigError,
    Delegate,
    HealthStatus,
    LinkError,
    Node,
    NodeClosed,
    NoHandler,
    wire,
)
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.net.interface import LinkDown
from plumtree_quic.net.link import CloseCode
from plumtree_quic.net.settings import NetSettings
from plumtree_quic.node.status import NodeStatus
from plumtree_quic.observe.windows import WINDOW_S, CounterWindow
from plumtree_quic.proto import core
from plumtree_quic.proto.effects import Connect, Deliver, Disconnect, Shed, Strike
from tests.rigs import inside
from tests.rigs.byzantine import build_malformed
from tests.rigs.nodes import RecordingDelegate, cluster, collect, joined, node, quic, silent_address
from tests.rigs.private import virtual
from tests.rigs.waiting import SPARE_HOST, WAIT_S, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


@pytest.fixture
def quiet_log(caplog):
    """Fail the test if the package logs an exception. Tests that expect one clear the log."""
    yield
    shown = [
        record
        for record in caplog.get_records("call")
        if record.name.startswith("plumtree_quic") and record.exc_info
    ]
    assert not shown, shown


async def shut_down(nodes):
    """Close the nodes without `leave`, which would wait for unresponsive peers."""
    await asyncio.gather(*(each.shutdown() for each in nodes))


# --- bad input from peers -------------------------------------------------------------------------


async def test_malformed_body_is_forwarded_counted_and_never_delivered(pki, monkeypatch):
    watch = RecordingDelegate()
    async with cluster(pki, "abc", delegates={"b": watch}) as (a, b, c):
        real = wire.build_bundle
        monkeypatch.setattr(wire, "build_bundle", lambda **options: build_malformed(real, options))
        readers = [each.subscribe() for each in (b, c)]
        for _ in range(5):
            await a.broadcast(b"spoiled")
            await asyncio.sleep(0.01)
        await until(lambda: all(each.stats()["bundles_malformed"] > 1 for each in (b, c)))
        monkeypatch.setattr(wire, "build_bundle", real)
        await a.broadcast(b"good")
        for subscription in readers:
            (message,) = await collect(subscription, 1)
            assert message.payload == b"good"
        assert len(watch.of("bundle.malformed")) == 1, "one event, however many there are"
        assert len(b.peers()) == 2
        assert b.stats()["errors"] == 0
        assert b.stats()["strikes"] == 0


async def test_body_that_validate_cannot_open_is_rejected(pki, monkeypatch):
    class Validator(Delegate):
        def validate(self, message):
            return True

    async with cluster(pki, "ab", delegates={"b": Validator()}) as (a, b):
        real = wire.build_bundle
        monkeypatch.setattr(wire, "build_bundle", lambda **options: build_malformed(real, options))
        await a.broadcast(b"spoiled")
        await until(lambda: inside.core(b).bundles_rejected == 1)
        assert b.stats()["messages_delivered"] == 0


@virtual
async def test_unhandled_request_is_not_counted_as_a_delegate_error(pki):
    async with cluster(pki, "ab", delegates={"b": Delegate()}) as (a, b):
        with pytest.raises(NoHandler):
            await a.request(b.id, b"anybody?", timeout=0.3)
        assert b.stats()["delegate_errors"] == 0
        assert not inside.direct(a)._pending


async def test_strikes_are_counted_across_a_replaced_link(pki):
    async with cluster(pki, "ab") as (a, b):
        driver = inside.driver(a)
        now = inside.now(a)
        driver.perform([Strike(b.id, "one"), Strike(b.id, "two")], now)
        old = inside.link(a, b.id)
        assert inside.endpoint(a).replace(b.id, now)
        inside.turn(a)
        await until(lambda: inside.link(a, b.id) is not old)
        inside.perform(a, [Strike(b.id, "three")])
        inside.turn(a)
        assert inside.link(a, b.id).close_code == CloseCode.PROTOCOL_ERROR
        await until(lambda: inside.link(a, b.id) is None)


@pytest.mark.threat("member")
async def test_disconnected_peer_is_banned_until_the_cooldown_ends(pki, monkeypatch):
    """A member commits three protocol violations. It is disconnected, and its handshakes are
    rejected until the 30 s ban ends.
    """
    monkeypatch.setattr("plumtree_quic.driver.auth.quota.BAN_DURATION_S", 3600.0)
    eager = functools.partial(NetSettings, rejected_backoff_s=0.0, redial_backoff_s=(0.1, 0.2))
    monkeypatch.setattr("plumtree_quic.driver.driver.NetSettings", eager)
    watch = RecordingDelegate()
    async with cluster(pki, "ab", delegates={"a": watch}) as (a, b):
        inside.perform(a, [Strike(b.id, "bad")] * 3)
        inside.turn(a)
        await until(lambda: inside.link(a, b.id) is None)
        await until(lambda: 12 in [each["step"] for each in watch.of("handshake.rejected")])
        # The ban is the whole penalty, so its strikes are cleared. End it explicitly, because on a
        # busy machine a dial may outlast any fixed duration.
        inside.lift_bans(a)
        await until(lambda: inside.link(a, b.id) is not None)
        inside.perform(a, [Strike(b.id, "bad")])
        await b.broadcast(b"sorry")
        await until(lambda: a.stats()["messages_delivered"] == 1)


async def test_protocol_violations_count_as_strikes_across_links(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.driver.auth.quota.BAN_DURATION_S", 3600.0)
    async with cluster(pki, "ab") as (a, b):
        bad = 0
        # Three suffice, but a frame sent on a link that is being replaced may never arrive.
        while inside.may_connect(a, b) and bad < 9:
            bad += 1
            await until(lambda: inside.link(b, a.id) is not None)
            link = inside.link(b, a.id)
            # A frame type that is invalid on every lane.
            link.engine.send_stream_data(
                inside.outgoing_lane(link, Lane.GOSSIP).stream_id, b"\x01\xff"
            )
            inside.endpoint(b)._dirty[link] = None
            inside.turn(b)
            await until(lambda link=link: inside.link(b, a.id) is not link)
        assert bad >= 3
        await until(lambda: not inside.may_connect(a, b))


# --- internal errors ------------------------------------------------------------------------------


async def test_failing_effect_does_not_prevent_later_effects(pki, silent, monkeypatch, caplog):
    async with cluster(pki, "abc") as (a, b, c):
        closed = []
        monkeypatch.setattr(
            inside.endpoint(a),
            "maintain_link",
            lambda *_: (_ for _ in ()).throw(RuntimeError("a bug")),
        )
        monkeypatch.setattr(
            inside.endpoint(a), "release_link", lambda peer, now: closed.append(peer)
        )
        inside.perform(a, [Connect(b.id, (silent,)), Disconnect(c.id)])
        assert closed == [c.id]
        assert a.stats()["errors"] == 1
    caplog.clear()


async def test_persistently_failing_core_causes_no_busy_loop_or_link_loss(pki, monkeypatch, caplog):
    async with cluster(pki, "ab") as (a, b):
        monkeypatch.setattr(inside.core(a), "next_deadline", lambda: 0.0)

        def broken(now):
            raise RuntimeError("a bug")

        monkeypatch.setattr(inside.core(a), "advance", broken)
        inside.turn(a)
        before = a.stats()["turns"]
        async with b.subscribe() as messages:
            await a.broadcast(b"still here")
            (_message,) = await collect(messages, 1)
        await asyncio.sleep(0.3)
        assert a.stats()["errors"] >= 1
        assert a.stats()["turns"] - before < 200
        monkeypatch.undo()
    caplog.clear()


async def test_stall_is_detected_when_a_packet_precedes_the_timer(pki, silent, monkeypatch):
    async with cluster(pki, "ab") as (a, _b):
        await asyncio.sleep(0.3)
        driver, stalls = inside.driver(a), []
        monkeypatch.setattr(inside.core(a), "on_stall", lambda seconds, now: stalls.append(seconds))
        now = inside.now(a)
        with monkeypatch.context() as frozen:
            # Otherwise a stall of the test itself would be reported too.
            frozen.setattr(driver.loop, "time", lambda: now)
            # The packet is processed before the overdue timer.
            driver._timer.fires_at = now - 0.7
            driver._on_datagrams(
                [(b"\x40" + bytes(40), ("127.0.0.1", int(silent.rpartition(":")[2])))]
            )
            assert stalls == [pytest.approx(0.7)]
            driver._turn()
            assert len(stalls) == 1


# --- waiting and shutdown -------------------------------------------------------------------------


async def test_shutdown_with_live_links_is_quiet_and_counts_no_error(pki, caplog):
    async with cluster(pki, "abc") as nodes:
        driver = inside.driver(nodes[0])
        sending = [asyncio.create_task(each.broadcast(b"in flight")) for each in nodes[1:]]
        await nodes[0].shutdown()
        assert driver.counters.errors == 0
        # The garbage collector would log an unretrieved exception at some arbitrary time.
        await asyncio.gather(*sending)
        await shut_down(nodes)


async def test_second_shutdown_waits_for_the_first(pki):
    async with cluster(pki, "ab") as (a, _b):
        first = asyncio.create_task(a.shutdown())
        await asyncio.sleep(0)
        await a.shutdown()
        assert inside.driver(a).closed
        await first


async def test_cancelled_shutdown_still_frees_the_address(pki):
    async with cluster(pki, "ab") as (a, b):
        address = a.address
        inside.stop_receiving(b)
        closing = asyncio.create_task(a.shutdown())
        await asyncio.sleep(0)
        closing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await closing
        async with Node(quic(pki, "c"), listen=address):
            pass
        await b.shutdown()


async def test_shutdown_releases_all_waiting_calls(pki, silent):
    async with cluster(pki, "ab") as (a, b):
        events, messages = [], []

        async def watch():
            async for event in a.events():
                events.append(event)

        async def read():
            async for message in a.subscribe():
                messages.append(message)

        async def never(_request):
            await asyncio.Event().wait()

        b.handler("never", never)
        closed = (
            a.wait_for_peers(9, timeout=60),
            a.join([silent], timeout=60),
            a.request(b.id, b"?", timeout=60, handler="never"),
        )
        ended = (watch(), read())
        tasks = [asyncio.create_task(each) for each in (*closed, *ended)]
        await asyncio.sleep(0.05)
        await a.shutdown()
        async with asyncio.timeout(WAIT_S):
            results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(each) for each in results] == [NodeClosed] * 3 + [type(None)] * 2
        assert not inside.peer_waiters(a)
        assert not inside.events(a)._waiters.futures
        assert not inside.direct(a)._pending


async def test_timed_out_waits_leave_no_waiters_behind(pki):
    async with node(pki, "a") as a:
        for _ in range(5):
            with pytest.raises(TimeoutError, match=r"0 of 1 peers after 0\.01 s"):
                await a.wait_for_peers(1, timeout=0.01)
        assert not inside.peer_waiters(a)
        inside.publisher(a)._forming_until = inside.now(a) + 60
        for _ in range(2):
            await inside.publisher(a).wait_writable()
        assert not inside.publisher(a)._writable_waiters.futures
        inside.publisher(a)._batch.flush_at = inside.now(a) + 60


async def test_exception_in_the_block_leaves_and_frees_the_address(pki):
    watch = RecordingDelegate()
    async with node(pki, "a", delegate=watch) as a:
        b = node(pki, "b")

        async def fail_inside():
            async with b:
                await b.join([a.address])
                await a.wait_for_peers(1)
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await fail_inside()
        await until(lambda: watch.left == [b.id])
        assert inside.driver(b).closed


async def test_leave_does_not_wait_when_no_peers_remain(pki):
    async with node(pki, "a") as a:
        async with node(pki, "b") as b:
            await b.join([a.address])
            await a.wait_for_peers(1)
        await until(lambda: not a.peers())
        waits = []
        idle = inside.drain(a).wait

        async def timed(timeout_s):
            turns_before = inside.driver(a).counters.turns
            done = await idle(timeout_s)
            waits.append((done, inside.driver(a).counters.turns - turns_before))
            return done

        inside.drain(a).wait = timed
        await a.leave()
        assert [done for done, _ in waits] == [True, True]


async def test_drain_does_not_wait_for_a_dead_peer(pki, monkeypatch):
    async with cluster(pki, "ab") as (a, b):
        inside.stop_receiving(b)
        await a.broadcast(b"into the void")
        assert not await inside.drain(a).wait(0.2)
        real = inside.core(a).table.state_of
        monkeypatch.setattr(
            inside.core(a).table,
            "state_of",
            lambda key: MemberState.DEAD if key != inside.core(a).key else real(key),
        )
        assert await inside.drain(a).wait(0.2)
        await shut_down([a, b])


async def test_cancelled_broadcast_leaves_no_sequence_gap(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe() as messages:
        first = await a.broadcast(b"1")
        inside.publisher(a)._forming_until = inside.now(a) + 60
        waiting = [asyncio.create_task(a.broadcast(b"never")) for _ in range(5)]
        await asyncio.sleep(0)
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        inside.publisher(a)._forming_until = 0.0
        second = await a.broadcast(b"2")
        assert second.id.seq == first.id.seq + 1
        assert [each.payload for each in await collect(messages, 2)] == [b"1", b"2"]


async def test_delegate_can_broadcast_subscribe_and_leave_from_a_callback(pki):
    tasks = []

    class Busy(Delegate):
        node = None

        def on_deliver(self, message):
            self.node.rebalance()
            self.node.subscribe().close()
            tasks.append(asyncio.ensure_future(self.node.broadcast(b"echo")))
            tasks.append(asyncio.ensure_future(self.node.leave()))

    delegate = Busy()
    async with cluster(pki, "ab", delegates={"b": delegate}) as (a, b), a.subscribe() as messages:
        delegate.node = b
        await a.broadcast(b"go")
        (message,) = await collect(messages, 1)
        assert message.payload == b"echo"
        await asyncio.gather(*tasks)
        assert inside.driver(b).counters.errors == 0


async def test_subscription_can_be_closed_under_concurrent_readers(pki):
    async with cluster(pki, "ab") as (a, b):
        messages = b.subscribe()
        readers = [asyncio.create_task(anext(messages, None)) for _ in range(3)]
        await asyncio.sleep(0)
        readers[0].cancel()
        await a.broadcast(b"one")
        await until(lambda: any(task.done() for task in readers[1:]))
        messages.close()
        done = await asyncio.wait_for(asyncio.gather(*readers[1:]), WAIT_S)
        assert sorted(message is None for message in done) == [False, True]


async def test_failed_start_frees_the_address_and_can_be_retried(pki, monkeypatch):
    async with node(pki, "a", listen=f"{SPARE_HOST}:0") as a:
        address = a.address
    with pytest.raises(ConfigError, match="advertise"):
        Node(quic(pki, "b"), listen=address, advertise="no address")
    late = Node(quic(pki, "b"), listen=address)
    monkeypatch.setattr(wire, "build_record", lambda **_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        await late.start()
    monkeypatch.undo()
    async with late:
        assert late.address == address


# --- backpressure -------------------------------------------------------------------------------


async def test_large_direct_messages_apply_backpressure_and_none_is_lost(pki):
    received = []

    class Collector(Delegate):
        def on_direct(self, sender, payload):
            received.append(payload[:4])

    async with cluster(pki, "ab", delegates={"b": Collector()}) as (a, b):
        for number in range(120):
            await a.send(b.id, number.to_bytes(4, "big") + bytes(60_000))
        await until(lambda: len(received) == 120)
        assert received == [number.to_bytes(4, "big") for number in range(120)]


async def test_blocked_direct_message_fails_when_the_link_closes(pki):
    async with cluster(pki, "ab") as (a, b):
        inside.stop_receiving(b)

        async def flood():
            while True:
                await a.send(b.id, bytes(60_000))

        flooding = asyncio.create_task(flood())
        driver = inside.driver(a)
        await until(lambda: driver.direct.blocked_senders.get(b.id))
        assert inside.link(a, b.id).backlog(Lane.DIRECT) < 1 << 20
        inside.link(a, b.id).close(0x10, "test", inside.now(a))
        inside.turn(a)
        with pytest.raises((LinkError, NodeClosed)):
            await asyncio.wait_for(flooding, WAIT_S)
        assert not driver.direct.blocked_senders
        await shut_down([a, b])


async def test_replaced_parent_link_stays_paused_until_released(pki):
    async with cluster(pki, "abc") as (a, b, c):
        old = inside.link(a, b.id)
        full = inside.link(a, c.id)
        inside.backpressure(a).on_full(full, Lane.GOSSIP, b.id, inside.now(a) + 60)
        assert inside.endpoint(a).replace(b.id, inside.now(a))
        inside.turn(a)
        await until(lambda: inside.link(a, b.id) is not old)
        assert Lane.GOSSIP in inside.link(a, b.id)._receiving._withheld
        inside.backpressure(a).on_writable(c.id, Lane.GOSSIP)
        assert Lane.GOSSIP not in inside.link(a, b.id)._receiving._withheld


# --- joining ------------------------------------------------------------------------------------


async def test_nodes_can_join_each_other_by_name_simultaneously(pki):
    async with node(pki, "a") as a, node(pki, "b") as b:
        ports = [each.address.rpartition(":")[2] for each in (a, b)]
        joined = await asyncio.gather(
            a.join([f"localhost:{ports[1]}"]),
            b.join([f"localhost:{ports[0]}"]),
        )
        assert joined == [1, 1]
        await until(lambda: not inside.dialer(a).seed_dials and not inside.dialer(b).seed_dials)


@pytest.mark.linux
async def test_join_by_name_succeeds_if_any_address_responds(pki, monkeypatch):
    async with node(pki, "a") as a, node(pki, "b") as b:
        port = int(a.address.rpartition(":")[2])

        def getaddrinfo(_host, port, **_):
            return [(2, 2, 17, "", (each, port)) for each in (SPARE_HOST, "127.0.0.1")]

        monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
        with silent_address(SPARE_HOST, port):
            assert await b.join([f"cluster.test:{port}"]) == 1
        assert not inside.dialer(b).seed_dials


async def test_seed_name_that_resolves_to_the_node_itself_is_no_conflict(pki):
    watch = RecordingDelegate()
    async with node(pki, "a", delegate=watch) as a:
        port = a.address.rpartition(":")[2]
        assert await a.join([f"localhost:{port}"]) == 0
        assert a.stats()["net_dialled"] == 0
        assert not watch.events


async def test_late_dns_response_does_not_reconnect_an_unwanted_peer(pki, silent, monkeypatch):
    async with cluster(pki, "ab") as (a, b):
        wanted = []
        monkeypatch.setattr(inside.endpoint(a), "maintain_link", lambda *args: wanted.append(args))
        monkeypatch.setattr(inside.core(a).overlay, "wants", lambda peer: False)
        inside.perform(a, [Connect(b.id, (silent.replace("127.0.0.1", "localhost"),))])
        await until(lambda: not inside.pending_lookups(a))
        assert not wanted


async def test_own_current_record_in_a_hello_is_no_conflict(pki):
    """The peer got the record over a link that never came up here, and the node has broadcast."""
    async with node(pki, "a") as a, node(pki, "b") as b:
        await a.broadcast(b"before any link")
        record = inside.core(a).record
        admission = inside.driver(b).admission
        real = admission.peer_record
        admission.peer_record = lambda peer: record if peer == a.id else real(peer)
        await a.join([b.address])
        await a.wait_for_peers(1)
        assert a.health().status is not HealthStatus.UNHEALTHY
        assert inside.signer(a).epoch == record.epoch


@pytest.mark.parametrize("instance", [None, "one"])
async def test_node_with_a_clock_set_back_advances_and_saves_its_epoch(
    pki, tmp_path, monkeypatch, instance
):
    """Peers show it the record of its previous run, even though that run left."""
    async with node(pki, "b") as b:
        async with node(pki, "a", instance=instance) as a:
            await a.join([b.address])
            await a.wait_for_peers(1)
            epoch = inside.signer(a).epoch
        again = node(pki, "a", state_dir=tmp_path, instance=instance)
        monkeypatch.setattr(again._runtime, "_new_epoch", lambda _recovered: epoch - 3_600_000)
        async with again, b.subscribe() as messages:
            await joined(b, again)
            receipt = await again.broadcast(b"after")
            assert receipt.id.epoch == epoch + 1
            assert [each.id for each in await collect(messages, 1)] == [receipt.id]
            assert (tmp_path / "epoch").read_text() == str(epoch + 1)


# --- addresses ----------------------------------------------------------------------------------


async def test_advertise_without_a_port_uses_the_bound_port(pki):
    async with (
        Node(quic(pki, "a"), listen="0.0.0.0:0", advertise="127.0.0.1") as a,
        Node(quic(pki, "b"), listen="[::1]:0", advertise="::1") as b,
        node(pki, "c") as c,
    ):
        port = inside.driver(a)._socket.address[1]
        assert a.address == f"127.0.0.1:{port}"
        assert b.address == f"[::1]:{inside.driver(b)._socket.address[1]}"
        assert await c.join([a.address]) == 1


@pytest.mark.parametrize(
    "advertise", ["", ":7946", "0.0.0.0", "[::]:1", "a b", "host:99999", "[::1", "host:port"]
)
def test_undialable_advertise_address_is_rejected(pki, advertise):
    with pytest.raises(ConfigError, match=r"advertise|host:port|bracket"):
        Node(quic(pki, "a"), listen="0.0.0.0:0", advertise=advertise)


# --- queries ------------------------------------------------------------------------------------


async def test_health_of_a_new_a_draining_and_a_closed_node(pki):
    a = node(pki, "a")
    assert a.health().reasons == ("the node is new",)
    async with a:
        await a.drain()
        assert a.health().status is HealthStatus.DEGRADED
        assert [each.partition(":")[0] for each in a.health().reasons] == ["draining"]
    assert a.health().status is HealthStatus.UNHEALTHY
    assert a.health().reasons == ("the node is closed",)


async def test_health_ignores_failures_older_than_a_minute(pki):
    async with node(pki, "a") as a:
        inside.core(a).broadcasts.counters.grafts_failed = 50
        assert a.health().status is HealthStatus.UNHEALTHY
        # Simulate a sample taken two minutes ago, with no failures since.
        before = time.monotonic() - 120
        inside.status(a)._window = CounterWindow(WINDOW_S, before - 60)
        counters = inside.status(a)._recent_counters(inside.driver(a).status.health_counters())
        inside.status(a)._window.sample(counters, before)
        assert a.health().status is HealthStatus.HEALTHY


async def test_events_from_before_shutdown_can_still_be_read(pki):
    async with cluster(pki, "ab") as (a, _b):
        events = a.events()
        waiting = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        for number in range(3):
            inside.events(a).emit_security("limit.hit", {"number": number})
        await a.shutdown()
        received = [await waiting] + [event async for event in events]
        assert [e.detail["number"] for e in received if e.detail.get("kind") == "limit.hit"] == [
            0,
            1,
            2,
        ]


async def test_nothing_is_delivered_after_shutdown(pki):
    received = []

    class Collector(Delegate):
        def on_deliver(self, message):
            received.append(message)

    async with cluster(pki, "ab", delegates={"a": Collector()}) as (a, b):
        driver = inside.driver(a)
        await a.shutdown()
        bundle = wire.build_bundle(
            origin=inside.core(b).key, epoch=1, first=1, messages=[("", b"late")]
        )
        driver.perform([Deliver(bundle, 1, b.id)], time.monotonic())
        assert not received
        assert driver.counters.errors == 0


async def test_peer_churn_leaks_no_task_timer_or_descriptor(pki):
    loop = asyncio.get_running_loop()

    def resources(a):
        endpoint = inside.endpoint(a)
        return {
            "descriptors": len(os.listdir("/dev/fd")),
            "tasks": len(asyncio.all_tasks()),
            "timers": sum(not each.cancelled() for each in loop._scheduled),
            "links": len(endpoint._links),
            "connection ids": len(endpoint._by_cid),
            "peers": len(inside.peer_links(endpoint)),
            "accounts": len(inside.accounts(a)._accounts),
        }

    async with node(pki, "a") as a:

        async def visit():
            async with node(pki, "b") as b:
                await b.join([a.address])
                await a.wait_for_peers(1)
                await b.broadcast(b"here")
            await until(lambda: not a.peers() and not inside.endpoint(a)._links)

        await visit()
        before = resources(a)
        for _ in range(12):
            await visit()
        after = resources(a)
    # Allow for fluctuation: a leak of one per visit would add up to twelve.
    more = {name: after[name] - before[name] for name in after if after[name] > before[name] + 3}
    assert more == {}


# --- load shedding --------------------------------------------------------------------------------


async def test_shed_link_closes_as_overloaded_and_causes_no_suspicion(pki):
    async with cluster(pki, "abc") as (a, b, c):
        codes = []
        endpoint = inside.endpoint(b)
        poll = endpoint.poll

        def recording_poll():
            events = poll()
            codes.extend(each.code for each in events if isinstance(each, LinkDown))
            return events

        endpoint.poll = recording_poll
        inside.perform(a, [Shed(b.id)])
        inside.turn(a)
        await until(lambda: codes)
        assert codes[0] == CloseCode.OVERLOADED
        # In a cluster of three both ends still want the link, so it is reestablished.
        await until(lambda: inside.link(a, b.id))
        assert {member.state for member in c.members()} == {MemberState.ALIVE}


@virtual
async def test_shed_joiner_tries_the_suggested_peers_until_one_has_capacity(pki, monkeypatch):
    async with cluster(pki, "ab") as (a, b):
        cores = [inside.core(each) for each in (a, b)]
        monkeypatch.setattr(core, "MAX_JOINERS", 0)
        monkeypatch.setattr(core.Core, "_is_near_link_limit", lambda _: True)
        for each in cores:
            # In such a small cluster every member is a neighbor. Keep the joiner from becoming one.
            monkeypatch.setattr(inside.overlay(each), "on_member_alive", lambda *_, **__: [])
        async with node(pki, "c") as c:
            await c.join([a.address])
            # c knows b only because a suggested it.
            await until(lambda: all(each.links_shed for each in cores))
            assert all(c.id not in {view.node_id for view in each.peers()} for each in cores)
            monkeypatch.undo()
            await c.wait_for_peers(2, timeout=20)
            await a.wait_for_peers(2, timeout=20)
            await until(lambda: inside.link(c, a.id) and inside.link(c, b.id))
            await shut_down([a, b, c])


async def test_failing_periodic_check_does_not_stop_later_checks(pki, monkeypatch, caplog):
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.01)
    a = node(pki, "a")
    checks = []

    def fail(_status):
        checks.append("losses")
        raise RuntimeError("counters cannot be read")

    monkeypatch.setattr(NodeStatus, "report_losses", fail)
    monkeypatch.setattr(a._runtime, "_reload_files", lambda: checks.append("files"))
    async with a:
        await until(lambda: len(checks) >= 4)
    assert checks[:4] == ["losses", "files"] * 2
    assert "continuing" in caplog.text
    caplog.clear()
