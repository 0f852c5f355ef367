"""The public API of `Node`, over real links on loopback."""

import asyncio
import time

import pytest

from plumtree_quic import (
    Delegate,
    HealthStatus,
    JoinError,
    LinkError,
    LocalProtocolError,
    MemberState,
    Node,
    NodeClosed,
    NoHandler,
    PlumtreeConfig,
    ReplyLost,
    testing,
)
from plumtree_quic.config.addresses import parse_address
from plumtree_quic.driver.epochs import MAX_EPOCH_STEP_MS
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import MemberFailed, MemberJoined
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, cluster, collect, node, quic
from tests.rigs.pki import Pki
from tests.rigs.private import virtual
from tests.rigs.waiting import SPARE_HOST, WAIT_S, linked, until

# For tests whose subject does not depend on the packet engine.
one_engine = pytest.mark.parametrize("packet_engine", ["auto"], indirect=True)


async def test_broadcast_arrives_with_its_origin_and_id(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("orders") as messages:
        receipt = await a.broadcast(b"payload", topic="orders")
        (message,) = await collect(messages, 1)
        assert message.payload == b"payload"
        assert message.topic == "orders"
        assert message.origin == a.id
        assert message.id == receipt.id
        assert message.hops == 1


@pytest.mark.slow
@pytest.mark.parametrize("preset", ["lan", "wan", "large_cluster"])
async def test_first_broadcast_after_join_reaches_all_nodes(pki, preset):
    config = getattr(PlumtreeConfig, preset)()
    async with cluster(pki, "abcd", config) as nodes:
        subscriptions = [each.subscribe() for each in nodes[:-1]]
        await nodes[-1].broadcast(b"first" * 200)
        for subscription in subscriptions:
            (message,) = await collect(subscription, 1)
            assert message.payload == b"first" * 200


@pytest.mark.slow
async def test_messages_of_all_publishers_arrive_once_everywhere(pki):
    async with cluster(pki, "abcde") as nodes:
        subscriptions = [each.subscribe() for each in nodes]
        for number in range(100):
            for each in nodes:
                await each.broadcast(b"%d" % number)
        for each, subscription in zip(nodes, subscriptions, strict=True):
            received = await collect(subscription, 400)
            assert len({message.id for message in received}) == 400
            assert all(message.origin != each.id for message in received)


@one_engine
async def test_own_broadcasts_are_delivered_with_own_true(pki):
    async with cluster(pki, "ab") as (a, _b), a.subscribe(own=True) as mine:
        await a.broadcast(b"x")
        (message,) = await collect(mine, 1)
        assert message.hops == 0


@one_engine
async def test_subscription_receives_only_its_topic(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("two") as messages:
        await a.broadcast(b"1", topic="one")
        await a.broadcast(b"2", topic="two")
        (message,) = await collect(messages, 1)
        assert message.payload == b"2"


async def test_largest_message_arrives(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe() as messages:
        await a.broadcast(bytes(65_536))
        (message,) = await collect(messages, 1)
        assert len(message.payload) == 65_536


async def test_leave_is_seen_as_left_not_as_failed(pki):
    watch = RecordingDelegate()
    async with node(pki, "a", delegate=watch) as a:
        async with node(pki, "b") as b:
            await b.join([a.address])
            await a.wait_for_peers(1)
        await until(lambda: watch.left == [b.id])
    assert watch.failed == []


@one_engine
async def test_validate_stops_a_rejected_message(pki):
    class Validator(Delegate):
        def validate(self, message):
            return message.payload != b"bad"

    async with (
        cluster(pki, "ab", delegates={"b": Validator()}) as (a, b),
        b.subscribe() as messages,
    ):
        await a.broadcast(b"bad")
        await a.broadcast(b"good")
        assert [each.payload for each in await collect(messages, 1)] == [b"good"]
        assert b.stats()["messages_delivered"] == 1


@one_engine
async def test_delegate_exception_is_counted_and_delivery_continues(pki):
    class Broken(Delegate):
        def on_deliver(self, message):
            raise RuntimeError("application bug")

    async with cluster(pki, "ab", delegates={"b": Broken()}) as (a, b), b.subscribe() as messages:
        await a.broadcast(b"1")
        await a.broadcast(b"2")
        await collect(messages, 2)
        assert b.stats()["delegate_errors"] == 2


async def test_direct_messages_and_requests(pki):
    received = []

    class Server(Delegate):
        def on_direct(self, sender, payload):
            received.append((sender, payload))

        def on_request(self, sender, payload):
            return payload.upper()

    async with cluster(pki, "ab", delegates={"b": Server()}) as (a, b):
        await a.send(b.id, b"hello")
        assert await a.request(b.id, b"shout") == b"SHOUT"
        assert received == [(a.id, b"hello")]
        with pytest.raises(LocalProtocolError):
            await a.send(a.id, b"self")
        with pytest.raises(LinkError, match="not a known member"):
            await a.send("spiffe://test/node/nobody", b"x")


@one_engine
async def test_seed_that_has_left_does_not_count_for_a_later_join(pki):
    async with node(pki, "a") as a, node(pki, "b") as b:
        seeds = [b.address]
        assert await a.join(seeds) == 1
        await b.leave()
        await b.shutdown()
        await until(lambda: not a.peer_count())
        with pytest.raises(JoinError):
            await a.join(seeds, timeout=0.3)


@one_engine
async def test_request_without_a_handler_fails_immediately(pki):
    async with cluster(pki, "ab") as (a, b):
        with pytest.raises(NoHandler, match=r"no Delegate\.on_request") as raised:
            await a.request(b.id, b"?", timeout=WAIT_S)
        assert not isinstance(raised.value, TimeoutError)


async def test_delegate_request_fails_when_the_member_leaves(pki, monkeypatch):
    async with cluster(pki, "ab") as (a, b):
        arrived = asyncio.Event()
        monkeypatch.setattr(type(inside.direct(b)), "_on_request", lambda *_: arrived.set())
        waiting = asyncio.create_task(a.request(b.id, b"?", timeout=WAIT_S))
        await arrived.wait()
        await b.leave()
        await b.shutdown()
        with pytest.raises(ReplyLost):
            await waiting


@one_engine
async def test_requests_to_a_failed_member_fail(pki, monkeypatch):
    class Server(Delegate):
        def on_request(self, sender, payload):
            return b""

    async with cluster(pki, "ab", delegates={"b": Server()}) as (a, b):
        arrived = asyncio.Event()
        monkeypatch.setattr(type(inside.direct(b)), "_on_request", lambda *_: arrived.set())
        waiting = asyncio.create_task(a.request(b.id, b"?", timeout=WAIT_S))
        await arrived.wait()
        inside.emit(a, MemberFailed(b.id))
        with pytest.raises(ReplyLost):
            await waiting
        inside.core(a).table.get(member_key(b.id)).state = MemberState.DEAD
        with pytest.raises(LinkError, match="has failed"):
            await a.request(b.id, b"?", timeout=WAIT_S)


@one_engine
async def test_joining_only_itself_makes_a_node_the_first_of_its_cluster(pki):
    async with node(pki, "a") as a:
        assert await a.join([a.address]) == 0
        assert a.health().status is HealthStatus.HEALTHY


async def test_foreign_ca_is_rejected_and_logged_with_address_and_reason(pki, caplog):
    foreign = Pki("test")
    async with node(pki, "a") as a, node(foreign, "s") as s:
        with pytest.raises(JoinError):
            await s.join([a.address], timeout=0.1)

        # The handshake continues after the join has timed out.
        await until(
            lambda: any(
                "rejected" in line and "address=127.0.0.1" in line
                and "no path to a trusted CA" in line
                for line in caplog.messages
            )
        )  # fmt: skip
        assert a.peer_count() == s.peer_count() == 0


async def test_other_cluster_name_is_rejected(pki):
    other = Node(quic(pki, "b", cluster="other"), listen="127.0.0.1:0")
    async with node(pki, "a") as a, other:
        with pytest.raises(JoinError):
            await other.join([a.address], timeout=0.1)
        await until(lambda: a.stats()["net_refused_wrong_cluster"])
        assert a.peer_count() == other.peer_count() == 0


@one_engine
async def test_broadcast_fails_before_start_and_after_shutdown(pki):
    closed = node(pki, "a")
    with pytest.raises(NodeClosed, match="start"):
        await closed.broadcast(b"x")
    async with closed:
        pass
    with pytest.raises(NodeClosed):
        await closed.broadcast(b"x")


@one_engine
async def test_epoch_increases_on_restart_even_if_the_clock_went_back(pki, tmp_path):
    async with node(pki, "a", state_dir=tmp_path) as a:
        first = (await a.broadcast(b"x")).id.epoch
    (tmp_path / "epoch").write_text(str(first + 10_000_000))
    async with node(pki, "a", state_dir=tmp_path) as a:
        assert 0 < (await a.broadcast(b"x")).id.epoch - (first + 10_000_000) <= MAX_EPOCH_STEP_MS


@one_engine
async def test_saved_epoch_that_is_days_ahead_is_discarded(pki, tmp_path):
    """Peers would reject it until their own clocks caught up."""
    ahead = time.time_ns() // 1_000_000 + 2 * 86_400_000
    (tmp_path / "epoch").write_text(str(ahead))
    async with node(pki, "a", state_dir=tmp_path) as a:
        assert (await a.broadcast(b"x")).id.epoch < ahead - 86_400_000


async def test_restarted_member_receives_messages(pki):
    async with node(pki, "a") as a:
        async with node(pki, "b", listen=f"{SPARE_HOST}:0") as b:
            await b.join([a.address])
            await a.wait_for_peers(1)
            address = b.address
        async with node(pki, "b", listen=address) as b:
            await b.join([a.address])
            await a.wait_for_peers(1)
            async with b.subscribe() as messages:
                await a.broadcast(b"again")
                (message,) = await collect(messages, 1)
                assert message.payload == b"again"


@pytest.mark.slow
@one_engine
async def test_wan_preset_compresses(pki):
    async with cluster(pki, "ab", PlumtreeConfig.wan()) as (a, b), b.subscribe() as messages:
        payload = b"compressible " * 2_000
        await a.broadcast(payload)
        (message,) = await collect(messages, 1)
        assert message.payload == payload
        assert a.stats()["bundle_bytes_built"] < len(payload) / 5


@one_engine
async def test_events_report_new_members(pki):
    async with node(pki, "a") as a:

        async def first():
            return await anext(aiter(a.events()))

        waiting = asyncio.create_task(first())
        await asyncio.sleep(0)
        async with node(pki, "b") as b:
            await b.join([a.address])
            event = await asyncio.wait_for(waiting, WAIT_S)
            assert event.kind in ("on_member_joined", "on_eager_promotion")


@pytest.mark.slow
@one_engine
@virtual
async def test_join_counts_only_the_seeds_of_this_call(pki, silent):
    async with node(pki, "a") as a, node(pki, "b") as b, node(pki, "c") as c:
        assert await c.join([a.address, b.address]) == 2
        with pytest.raises(JoinError):
            await c.join([silent], timeout=0.3)


@one_engine
async def test_tree_has_a_branch_for_each_origin(pki):
    async with cluster(pki, "abc") as (a, b, c), c.subscribe() as messages:
        assert c.tree() == []
        await a.broadcast(b"from a")
        (message,) = await collect(messages, 1)
        (branch,) = c.tree()
        assert (branch.origin, branch.hops) == (a.id, message.hops)
        # The path through the third node may have been faster.
        assert branch.parent == (a.id if message.hops == 1 else b.id)
        assert 0.0 <= branch.age_s < WAIT_S
        (own,) = a.tree()
        assert (own.origin, own.parent, own.hops) == (a.id, None, 0)
        assert set(own.children) == {b.id, c.id}


@one_engine
@virtual
async def test_unsettled_lists_what_is_pending_until_convergence(pki, silent):
    config = PlumtreeConfig.lan(probe_interval=0.2, probe_timeout=0.1, suspicion_timeout=2.0)
    async with node(pki, "a", config) as a, node(pki, "b", config) as b:
        assert a.unsettled() == []
        with pytest.raises(JoinError):
            await b.join([silent], timeout=0.1)
        assert b.unsettled() == [f"no seed has accepted this node: {silent}"]
        await b.join([a.address])
        await until(lambda: not a.unsettled() and not b.unsettled())
        assert b.seeds() == {a.id}
        asyncio.get_running_loop().world.disconnect(parse_address(b.address))
        await until(lambda: f"1 suspected: {b.id}" in a.unsettled())
        await until(lambda: "all other members have failed since " in "".join(a.unsettled()))
        assert a.unsettled()[0].endswith(f" UDP to and from them is blocked: {b.id}")
        await asyncio.gather(a.shutdown(), b.shutdown())  # `leave` would wait for acks


@pytest.mark.slow
@one_engine
@virtual
async def test_losing_half_of_the_cluster_degrades_health_until_it_returns(pki, caplog):
    def events():
        return [each.event for each in caplog.records if "members." in getattr(each, "event", "")]

    config = PlumtreeConfig.lan(probe_interval=0.2, probe_timeout=0.1, suspicion_timeout=0.5)
    async with cluster(pki, "abcd", config) as (a, _, c, d):
        await until(lambda: not a.unsettled())
        assert a.stats()["members_missing"] == 0
        ids = (c.id, d.id)
        for each in (c, d):
            # Without `leave`, this looks like a crash.
            await each.shutdown()
        await until(lambda: a.stats()["members_missing"] == 2)
        assert a.health().status is HealthStatus.DEGRADED
        (reason,) = [each for each in a.health().reasons if "may be partitioned" in each]
        (pending,) = [each for each in a.unsettled() if "lost" in each]
        assert reason.startswith(pending)
        assert pending.startswith("this node has lost 2 of 4 members since 20")
        assert all(each in pending for each in ids)
        await until(lambda: events().count("members.lost") >= 2)
        for each in ids:
            record = inside.core(a).table.record_of(member_key(each))
            inside.emit(a, MemberJoined(record))
        assert a.stats()["members_missing"] == 0
        await until(lambda: "members.returned" in events())


@pytest.mark.slow
@one_engine
async def test_members_that_leave_do_not_count_as_lost(pki):
    async with cluster(pki, "abcd") as (a, b, c, d):
        for each in (c, d):
            await each.leave()
            await each.shutdown()
        await until(lambda: a.peer_count() == b.peer_count() == 1)
        assert a.stats()["members_missing"] == b.stats()["members_missing"] == 0
        await until(lambda: not a.unsettled() and not b.unsettled())


@one_engine
async def test_lingering_link_to_a_dead_member_does_not_count_as_healthy(pki, monkeypatch):
    async with cluster(pki, "ab") as (a, _):
        with monkeypatch.context() as patch:
            patch.setattr(type(inside.core(a).table), "state_of", lambda *_: MemberState.DEAD)
            assert a.health().reasons[0].startswith("no links, although")


@one_engine
def test_health_reports_the_real_eviction_age_after_a_burst():
    config = PlumtreeConfig.lan(message_cache_max_size=10_000)

    async def overfill():
        async with testing.cluster(2, config=config) as (a, _):
            await a.broadcast_many([b""] * 20_000)
            await asyncio.sleep(3)
            return a.health().reasons

    (reason,) = testing.run_in_virtual_time(overfill())
    assert "messages are evicted after 15 s" in reason


@one_engine
async def test_unresolvable_seed_counts_as_unanswered(pki, monkeypatch):
    def getaddrinfo(*_, **__):
        raise OSError(-2, "Name or service not known")

    monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
    async with node(pki, "a") as a:
        with pytest.raises(JoinError):
            await a.join([a.address, "nobody.invalid:7946"], timeout=0.1)
        (pending,) = a.unsettled()
        assert pending.startswith("no seed has accepted this node: nobody.invalid:7946")


@one_engine
async def test_seed_counts_even_if_already_known_or_advertising_a_name(pki):
    named = node(pki, "a", advertise="localhost")
    async with named as a, node(pki, "b") as b, node(pki, "c") as c:
        await b.join([a.address])
        await c.join([b.address])
        await until(lambda: len(c.members()) == 3)
        await c.join([a.address])
        assert b.seeds() == {a.id}
        assert c.seeds() == {a.id, b.id}


@one_engine
async def test_addresses_learned_from_peers_are_never_kept_as_seeds(pki):
    async with node(pki, "a") as a, node(pki, "b") as b:
        # Neighbors from a previous run are dialed like seeds, and so are dead members.
        inside.dialer(b).dial_remembered([(a.id, [a.address])])
        await linked([a, b])
        assert b.seeds() == set()
        assert inside.dialer(b).seed_addresses == {}
