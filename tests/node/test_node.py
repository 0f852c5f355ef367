"""Node over real links on loopback: the public API as a user meets it."""

import asyncio
import time

import attrs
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
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import MemberFailed, MemberJoined
from tests.rigs import inside
from tests.rigs.nodes import Watch, cluster, collect, node, quic
from tests.rigs.pki import Pki
from tests.rigs.waiting import ASIDE, WAIT_S, linked, until


async def test_a_broadcast_reaches_the_other_node_with_its_identity(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("orders") as messages:
        receipt = await a.broadcast(b"payload", topic="orders")
        (message,) = await collect(messages, 1)
        assert message.payload == b"payload"
        assert message.topic == "orders"
        assert message.origin == a.id
        assert message.id == receipt.id
        assert message.hops == 1


@pytest.mark.parametrize("preset", ["lan", "wan", "large_cluster"])
async def test_the_first_broadcast_after_join_reaches_everyone_in_every_preset(pki, preset):
    config = getattr(PlumtreeConfig, preset)()
    async with cluster(pki, "abcd", config) as nodes:
        subscriptions = [each.subscribe() for each in nodes[:-1]]
        await nodes[-1].broadcast(b"first" * 200)
        for subscription in subscriptions:
            (message,) = await collect(subscription, 1)
            assert message.payload == b"first" * 200


async def test_messages_of_all_publishers_arrive_once_everywhere(pki):
    async with cluster(pki, "abcde") as nodes:
        subscriptions = [each.subscribe() for each in nodes]
        for number in range(100):
            for each in nodes:
                await each.broadcast(b"%d" % number)
        for each, subscription in zip(nodes, subscriptions, strict=True):
            got = await collect(subscription, 400)
            assert len({message.id for message in got}) == 400
            assert all(message.origin != each.id for message in got)


async def test_a_node_does_not_deliver_its_own_broadcasts_unless_asked(pki):
    async with cluster(pki, "ab") as (a, _b), a.subscribe(own=True) as mine:
        await a.broadcast(b"x")
        (message,) = await collect(mine, 1)
        assert message.hops == 0


async def test_a_subscription_takes_only_its_topic(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe("two") as messages:
        await a.broadcast(b"1", topic="one")
        await a.broadcast(b"2", topic="two")
        (message,) = await collect(messages, 1)
        assert message.payload == b"2"


async def test_the_largest_message_arrives(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe() as messages:
        await a.broadcast(bytes(65_536))
        (message,) = await collect(messages, 1)
        assert len(message.payload) == 65_536


async def test_leave_is_seen_as_left_not_as_failed(pki):
    watch = Watch()
    async with node(pki, "a", delegate=watch) as a:
        async with node(pki, "b") as b:
            await b.join([a.address])
            await a.wait_for_peers(1)
        await until(lambda: watch.left == [b.id])
    assert watch.failed == []


async def test_validate_stops_a_message_at_the_node_that_refuses_it(pki):
    class Judge(Delegate):
        def validate(self, message):
            return message.payload != b"bad"

    async with cluster(pki, "ab", delegates={"b": Judge()}) as (a, b), b.subscribe() as messages:
        await a.broadcast(b"bad")
        # A bundle is judged as a whole.
        await until(lambda: inside.core(b).bundles_rejected)
        await a.broadcast(b"good")
        assert [each.payload for each in await collect(messages, 1)] == [b"good"]
        assert b.stats()["messages_delivered"] == 1


async def test_an_exception_in_a_delegate_is_counted_and_stops_nothing(pki):
    class Broken(Delegate):
        def on_deliver(self, message):
            raise RuntimeError("application bug")

    async with cluster(pki, "ab", delegates={"b": Broken()}) as (a, b), b.subscribe() as messages:
        await a.broadcast(b"1")
        await a.broadcast(b"2")
        await collect(messages, 2)
        assert b.stats()["delegate_errors"] == 2


async def test_direct_messages_and_requests(pki):
    got = []

    class Server(Delegate):
        def on_direct(self, sender, payload):
            got.append((sender, payload))

        def on_request(self, sender, payload):
            return payload.upper()

    async with cluster(pki, "ab", delegates={"b": Server()}) as (a, b):
        await a.send(b.id, b"hello")
        assert await a.request(b.id, b"shout") == b"SHOUT"
        assert got == [(a.id, b"hello")]
        with pytest.raises(LocalProtocolError):
            await a.send(a.id, b"self")
        with pytest.raises(LinkError, match="not a known member"):
            await a.send("spiffe://test/node/nobody", b"x")


async def test_a_seed_that_has_left_does_not_count_for_a_later_join(pki):
    async with node(pki, "a") as a, node(pki, "b") as b:
        seeds = [b.address]
        assert await a.join(seeds) == 1
        await b.leave()
        await b.shutdown()
        await until(lambda: not a.peer_count())
        with pytest.raises(JoinError):
            await a.join(seeds, timeout=0.3)


async def test_a_request_that_nobody_can_answer_fails_at_once(pki):
    async with cluster(pki, "ab") as (a, b):
        with pytest.raises(NoHandler, match=r"no Delegate\.on_request"):
            await a.request(b.id, b"?", timeout=WAIT_S)


async def test_a_request_to_a_delegate_does_not_wait_for_a_member_that_has_left(pki, monkeypatch):
    async with cluster(pki, "ab") as (a, b):
        asked = asyncio.Event()
        monkeypatch.setattr(type(inside.direct(b)), "_on_request", lambda *_: asked.set())
        waiting = asyncio.create_task(a.request(b.id, b"?", timeout=WAIT_S))
        await asked.wait()
        await b.leave()
        await b.shutdown()
        with pytest.raises(ReplyLost):
            await waiting


async def test_a_failed_member_is_not_asked_and_owes_no_reply(pki, monkeypatch):
    class Server(Delegate):
        def on_request(self, sender, payload):
            return b""

    async with cluster(pki, "ab", delegates={"b": Server()}) as (a, b):
        asked = asyncio.Event()
        monkeypatch.setattr(type(inside.direct(b)), "_on_request", lambda *_: asked.set())
        waiting = asyncio.create_task(a.request(b.id, b"?", timeout=WAIT_S))
        await asked.wait()
        inside.tell(a, MemberFailed(b.id))
        with pytest.raises(ReplyLost):
            await waiting
        monkeypatch.setattr(inside.core(a).table, "state_of", lambda _key: MemberState.DEAD)
        with pytest.raises(LinkError, match="has failed"):
            await a.request(b.id, b"?", timeout=WAIT_S)


async def test_joining_only_oneself_is_the_first_node_of_a_cluster(pki):
    async with node(pki, "a") as a:
        assert await a.join([a.address]) == 0
        assert a.health().status is HealthStatus.HEALTHY


async def test_a_foreign_ca_is_refused_and_logged_with_who_and_why_in_the_text(pki, caplog):
    foreign = Pki("test")
    async with node(pki, "a") as a, node(foreign, "s") as s:
        with pytest.raises(JoinError):
            await s.join([a.address], timeout=0.1)

        # The handshake goes on, however long it takes here.
        await until(
            lambda: any(
                "rejected" in line and "address=127.0.0.1" in line
                and "no path to a trusted CA" in line
                for line in caplog.messages
            )
        )  # fmt: skip
        assert a.peer_count() == s.peer_count() == 0


async def test_another_cluster_name_is_refused(pki):
    other = Node(quic(pki, "b", cluster="other"), listen="127.0.0.1:0")
    async with node(pki, "a") as a, other:
        with pytest.raises(JoinError):
            await other.join([a.address], timeout=2)
        assert a.peer_count() == 0


async def test_a_closed_node_says_so(pki):
    closed = node(pki, "a")
    with pytest.raises(NodeClosed, match="start"):
        await closed.broadcast(b"x")
    async with closed:
        pass
    with pytest.raises(NodeClosed):
        await closed.broadcast(b"x")


async def test_the_epoch_of_a_restart_is_larger_even_under_a_clock_that_went_back(pki, tmp_path):
    async with node(pki, "a", state_dir=tmp_path) as a:
        first = (await a.broadcast(b"x")).id.epoch
    (tmp_path / "epoch").write_text(str(first + 10_000_000))
    async with node(pki, "a", state_dir=tmp_path) as a:
        assert (await a.broadcast(b"x")).id.epoch == first + 10_000_001


async def test_the_epoch_of_a_clock_that_was_days_ahead_is_forgotten(pki, tmp_path):
    """Others refuse it until their own clocks are as far."""
    ahead = time.time_ns() // 1_000_000 + 2 * 86_400_000
    (tmp_path / "epoch").write_text(str(ahead))
    async with node(pki, "a", state_dir=tmp_path) as a:
        assert (await a.broadcast(b"x")).id.epoch < ahead - 86_400_000


async def test_a_restarted_member_is_alive_again_and_receives(pki):
    async with node(pki, "a") as a:
        async with node(pki, "b", listen=f"{ASIDE}:0") as b:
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


async def test_wan_really_compresses(pki):
    async with cluster(pki, "ab", PlumtreeConfig.wan()) as (a, b), b.subscribe() as messages:
        payload = b"compressible " * 2_000
        await a.broadcast(payload)
        (message,) = await collect(messages, 1)
        assert message.payload == payload
        assert a.stats()["bundle_bytes_built"] < len(payload) / 5


async def test_events_tell_of_members(pki):
    async with node(pki, "a") as a:

        async def first():
            return await anext(aiter(a.events()))

        waiting = asyncio.create_task(first())
        await asyncio.sleep(0)
        async with node(pki, "b") as b:
            await b.join([a.address])
            event = await asyncio.wait_for(waiting, WAIT_S)
            assert event.kind in ("on_member_joined", "on_eager_promotion")


async def test_join_counts_the_seeds_that_answered_this_time(pki, monkeypatch):
    # On a busy machine the second answer may come more than 50 ms after the first.
    monkeypatch.setattr("plumtree_quic.node.join.OTHER_SEEDS_WAIT_S", 2.0)
    async with node(pki, "a") as a, node(pki, "b") as b, node(pki, "c") as c:
        assert await c.join([a.address, b.address]) == 2
        with pytest.raises(JoinError):
            await c.join(["127.0.0.1:9"], timeout=0.3)


async def test_the_tree_has_a_branch_for_each_origin_that_was_heard(pki):
    async with cluster(pki, "abc") as (a, b, c), c.subscribe() as messages:
        assert c.tree() == []
        await a.broadcast(b"from a")
        (message,) = await collect(messages, 1)
        (branch,) = c.tree()
        assert (branch.origin, branch.hops) == (a.id, message.hops)
        # The way over the third node may have been the faster one.
        assert branch.parent == (a.id if message.hops == 1 else b.id)
        assert 0.0 <= branch.age_s < WAIT_S
        (own,) = a.tree()
        assert (own.origin, own.parent, own.hops) == (a.id, None, 0)
        assert set(own.children) == {b.id, c.id}


async def test_a_node_says_what_it_waits_for_until_the_cluster_has_converged(pki):
    config = PlumtreeConfig.lan(probe_interval=0.2, probe_timeout=0.1)
    async with node(pki, "a", config) as a, node(pki, "b", config) as b:
        assert a.unsettled() == []
        with pytest.raises(JoinError):
            await b.join([f"{ASIDE}:9"], timeout=0.1)
        assert b.unsettled() == [f"no seed has let us in: {ASIDE}:9"]
        await b.join([a.address])
        await until(lambda: not a.unsettled() and not b.unsettled())
        assert b.seeds() == {a.id}
        inside.deafen(b)
        await until(lambda: f"1 suspected: {b.id}" in a.unsettled())
        await until(lambda: "all others have failed since " in "".join(a.unsettled()))
        assert a.unsettled()[0].endswith(f" between them and this node: {b.id}")


async def test_a_node_that_has_lost_half_of_its_cluster_says_so_until_it_is_back(pki, caplog):
    def events():
        return [each.event for each in caplog.records if "members." in getattr(each, "event", "")]

    config = PlumtreeConfig.lan(probe_interval=0.2, probe_timeout=0.1, suspicion_timeout=0.5)
    async with cluster(pki, "abcd", config) as (a, _, c, d):
        await until(lambda: not a.unsettled())
        assert a.stats()["members_missing"] == 0
        ids = (c.id, d.id)
        for each in (c, d):
            # Without a goodbye.
            await each.shutdown()
        await until(lambda: a.stats()["members_missing"] == 2)
        assert a.health().status is HealthStatus.DEGRADED
        (reason,) = [each for each in a.health().reasons if "split cluster" in each]
        (waits,) = [each for each in a.unsettled() if "lost" in each]
        assert reason.startswith(waits)
        assert waits.startswith("this node has lost 2 of 4 members since 20")
        assert all(each in waits for each in ids)
        await until(lambda: events().count("members.lost") >= 2)
        for each in ids:
            record = inside.core(a).table.record_of(member_key(each))
            inside.tell(a, MemberJoined(record))
        assert a.stats()["members_missing"] == 0
        await until(lambda: "members.returned" in events())


async def test_a_cluster_that_half_of_its_members_leave_has_lost_nobody(pki):
    async with cluster(pki, "abcd") as (a, b, c, d):
        for each in (c, d):
            await each.leave()
            await each.shutdown()
        await until(lambda: a.peer_count() == b.peer_count() == 1)
        assert a.stats()["members_missing"] == b.stats()["members_missing"] == 0
        await until(lambda: not a.unsettled() and not b.unsettled())


async def test_a_link_to_a_dead_member_that_has_not_timed_out_keeps_nobody_healthy(
    pki, monkeypatch
):
    async with cluster(pki, "ab") as (a, _):
        core = inside.core(a)
        views = [attrs.evolve(each, state=MemberState.DEAD) for each in core.peers()]
        monkeypatch.setattr(core, "peers", lambda: views)
        assert a.health().reasons[0].startswith("no link, though")


def test_health_does_not_say_that_a_burst_leaves_the_cache_sooner_than_it_does():
    async def overfill():
        async with testing.cluster(2) as (a, _):
            await a.broadcast_many([b""] * 2 * a.config.message_cache_max_size)
            await asyncio.sleep(3)
            return a.health().reasons

    (reason,) = testing.run_in_virtual_time(overfill())
    assert "messages go after 15 s" in reason


async def test_a_seed_whose_name_is_unknown_has_not_answered(pki):
    async with node(pki, "a") as a:
        with pytest.raises(JoinError):
            await a.join([a.address, "nobody.invalid:7946"], timeout=0.1)
        (waits,) = a.unsettled()
        assert waits.startswith("no seed has let us in: nobody.invalid:7946")


async def test_a_seed_counts_as_one_though_it_advertises_a_name_or_is_known_before(pki):
    named = node(pki, "a", advertise="localhost")
    async with named as a, node(pki, "b") as b, node(pki, "c") as c:
        await b.join([a.address])
        await c.join([b.address])
        await until(lambda: len(c.members()) == 3)
        await c.join([a.address])
        assert b.seeds() == {a.id}
        assert c.seeds() == {a.id, b.id}


async def test_addresses_that_others_have_chosen_are_never_kept_as_seeds(pki):
    async with node(pki, "a") as a, node(pki, "b") as b:
        # A neighbour of a former life is dialled as a seed is, and so are the dead.
        inside.dialler(b).remember([(a.id, [a.address])])
        await linked([a, b])
        assert b.seeds() == set()
        assert inside.dialler(b).seed_addresses == {}
