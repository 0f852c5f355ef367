"""Keys cross members that cannot read them. `p` publishes, `r` reads, and `h` is a hub."""

import asyncio
import contextlib

import attrs
import pytest

from plumtree_quic import MemoryStore, NotCovered, PlumtreeConfig, Policy, wire
from plumtree_quic.driver.auth.sealer import CONFIRMATION_TIMEOUT_S
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.keys import GrantReceipt, RelayedGrant, RelayedKeyRequest
from plumtree_quic.proto.keys import routes
from plumtree_quic.security.private import key_wrap
from plumtree_quic.security.signatures import SignatureKind
from plumtree_quic.testing import cluster
from plumtree_quic.wire.relayed_keys import build_key_request
from tests.rigs import inside
from tests.rigs.private import (
    drop_keys,
    filter_frames,
    payloads,
    policy_text,
    read_rule,
    take_all,
    virtual,
)
from tests.rigs.topology import allow_only, connected_by

pytestmark = pytest.mark.slow

HUB = ("hp", "hr")
RELAYED = (RelayedKeyRequest, RelayedGrant, GrantReceipt)


def policy(readers="r", more=""):
    return Policy.from_toml(policy_text(readers, more), "policy", NodeId("spiffe://test/node/h"))


@contextlib.asynccontextmanager
async def sites(pairs=HUB, rules=None, config=None, **options):
    async with (
        cluster(0, policy=rules or policy(), config=config) as net,
        connected_by(net, pairs, **options) as nodes,
    ):
        await asyncio.sleep(5)
        yield net, nodes


def record(node, kinds=RELAYED):
    """Return a list that collects the frames of these kinds that `node` receives."""
    frames = []
    filter_frames(node, lambda _, frame: not isinstance(frame, kinds) or not frames.append(frame))
    return frames


def request_from(node, ref, **changes):
    """Return a request that `node` has signed, and its private key."""
    private_key, public_key = key_wrap.generate_key_pair()
    fields = {"requester": member_key(node.id), "instance": "", "public_key": public_key}
    fields |= inside.signer(node).signing_args(SignatureKind.KEY_REQUEST)
    return build_key_request(ref, **fields | changes), private_key


def only_key(node):
    (key,) = inside.driver(node).keyring._keys.values()
    return key


@pytest.mark.parametrize("hubs", ["h", "hi", "hijkl"])
@virtual
async def test_message_crosses_hubs_that_never_see_the_key(hubs):
    path = f"p{hubs}r"
    async with sites([path[at : at + 2] for at in range(len(path) - 1)]) as (_, nodes):
        seen = {name: record(nodes[name], object) for name in hubs}
        messages = nodes["r"].subscribe("pay.eu")
        receipt = await nodes["p"].broadcast(b"4.20", "pay.eu")
        assert payloads(await take_all(messages, 2)) == [b"4.20"]
        await receipt.covered()
        assert await nodes["p"].drain()
        secret = wire.keys.read_grant(only_key(nodes["p"]).grant).secret
        for name in hubs:
            stats = nodes[name].stats()
            assert (stats["topic_keys"], stats["topic_keys_relayed"]) == (0, 1)
            relayed = [frame for frame in seen[name] if isinstance(frame, RELAYED)]
            assert [type(frame) for frame in relayed] == list(RELAYED)
            assert not any(secret in wire.encode(frame) for frame in relayed)


@virtual
async def test_instances_large_messages_and_many_topics():
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    pairs = [("h", "p#1"), ("h", "r#1"), ("h", "r#2")]
    async with sites(pairs, config=config) as (_, nodes):
        subscriptions = [nodes[name].subscribe("pay.**") for name in ("r#1", "r#2")]
        sent = [bytes(300_000), *(b"%d" % number for number in range(400))]
        for number, payload in enumerate(sent):
            await nodes["p#1"].broadcast(payload, f"pay.{number}")
        for subscription in subscriptions:
            assert sorted(payloads(await take_all(subscription, 10))) == sorted(sent)


@virtual
async def test_reader_at_another_site_supplies_the_key_of_a_publisher_that_has_left():
    async with sites(("hp", "hs"), policy("rs"), h={"store": MemoryStore()}) as (net, nodes):
        await (await nodes["p"].broadcast(b"4.20", "pay.eu")).covered()
        await nodes["p"].leave()
        net._harness.faults._active = ()
        allow_only(net, ("hr", "hs"))
        async with net.node("r", store=MemoryStore()) as reader:
            assert payloads(await take_all(reader.subscribe("pay.eu", since=0), 20)) == [b"4.20"]


@pytest.mark.parametrize("lost", RELAYED)
@virtual
async def test_publisher_waits_until_the_reader_has_confirmed_a_relayed_grant(lost):
    async with sites() as (_, nodes):
        restore = filter_frames(nodes["h"], lambda _, frame: type(frame) is not lost)
        receipt = await nodes["p"].broadcast(b"4.20", "pay.eu")
        with pytest.raises(NotCovered, match="no reader has fetched the key"):
            await receipt.covered(0.5, timeout=5)
        restore()
        if lost is not GrantReceipt:
            await receipt.covered(timeout=20)


@pytest.mark.parametrize("is_lost", [False, True])
@virtual
async def test_lost_receipt_does_not_keep_later_messages_from_being_covered(is_lost):
    async with sites() as (_, nodes):
        lost = GrantReceipt if is_lost else None
        restore = filter_frames(nodes["h"], lambda _, frame: type(frame) is not lost)
        await nodes["p"].broadcast(b"1", "pay.eu")
        await asyncio.sleep(CONFIRMATION_TIMEOUT_S + 1)
        restore()
        await (await nodes["p"].broadcast(b"2", "pay.eu")).covered()
        assert nodes["p"].stats()["topic_keys_created"] == 1 + is_lost


@virtual
async def test_hub_cannot_forge_a_receipt():
    async with sites() as (_, nodes):

        def swallow(peer, frame):
            if type(frame) is RelayedGrant:
                inside.send(nodes["h"], peer, GrantReceipt(frame.request_id, bytes(16)))
            return type(frame) is not RelayedGrant

        filter_frames(nodes["h"], swallow)
        receipts = record(nodes["p"], GrantReceipt)
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        assert not await nodes["p"].drain()
        assert receipts


@pytest.mark.threat("member")
@pytest.mark.parametrize("attack", ["own identity", "reader's name", "own public key", "stale"])
@virtual
async def test_hub_gets_no_grant_for_a_request_of_its_own(attack):
    """A relay that is not a reader requests a key in its own name, in a reader's name, or with an
    altered or old request of a reader. It gets no grant.
    """
    async with sites() as (_, nodes):
        hub, publisher, reader = nodes["h"], nodes["p"], nodes["r"]
        await (await publisher.broadcast(b"4.20", "pay.eu")).covered()
        ref, grants = only_key(publisher).ref, record(hub, RelayedGrant)
        request, _ = request_from(hub, ref)
        if attack == "reader's name":
            request, _ = request_from(hub, ref, requester=member_key(reader.id))
        elif attack == "own public key":
            genuine, _ = request_from(reader, ref)
            content = genuine.content.replace(genuine.public_key, request.public_key)
            request = attrs.evolve(genuine, content=content, public_key=request.public_key)
        elif attack == "stale":
            request, _ = request_from(reader, ref)
            await asyncio.sleep(71)
        inside.send(hub, publisher.id, RelayedKeyRequest(request, None, 3))
        await asyncio.sleep(1)
        stats = publisher.stats()
        assert (grants, stats["topic_keys_granted"]) == ([], 1)
        assert stats["topic_keys_refused" if attack == "own identity" else "gate_refused"] == 1


@pytest.mark.threat("member")
@virtual
async def test_replayed_request_yields_a_grant_that_only_its_signer_can_open():
    """A relay replays a reader's key request. Only that reader can decrypt the grant."""
    async with sites() as (_, nodes):
        hub, publisher = nodes["h"], nodes["p"]
        await (await publisher.broadcast(b"4.20", "pay.eu")).covered()
        key, grants = only_key(publisher), record(hub, RelayedGrant)
        request, private_key = request_from(nodes["r"], key.ref)
        for delay_s in (1, routes.ROUTE_TTL_S, 1):
            inside.send(hub, publisher.id, RelayedKeyRequest(request, None, 3))
            await asyncio.sleep(delay_s)
        assert len(grants) == 2
        for grant in grants:
            opened = key_wrap.unwrap(grant.ciphertext, request, grant.holder, private_key)
            assert opened[16:] == key.grant
            with pytest.raises(WireError):
                key_wrap.unwrap(
                    grant.ciphertext, request, grant.holder, request_from(hub, key.ref)[1]
                )


@pytest.mark.threat("member")
@virtual
async def test_false_grant_from_the_hub_is_ignored():
    """A relay answers a key request with a false key. The reader accepts only the true one."""
    async with sites() as (_, nodes):
        hub = nodes["h"]

        def answer_first(peer, frame):
            if type(frame) is RelayedKeyRequest:
                false_grant = only_key(nodes["p"]).generate(
                    hub.id, "pay.eu", policy().audience("pay.eu")
                )
                holder = member_key(hub.id)
                for plaintext in (bytes(16) + false_grant.grant, bytes(16)):
                    ciphertext = key_wrap.wrap(plaintext, frame.request, holder)
                    inside.send(hub, peer, RelayedGrant(frame.request.id, holder, ciphertext))
            return True

        filter_frames(hub, answer_first)
        messages = nodes["r"].subscribe("pay.eu")
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        assert payloads(await take_all(messages, 1)) == [b"4.20"]


@pytest.mark.parametrize("publishers_policy", ["s", "r"], ids=["audience", "current policy"])
@virtual
async def test_release_rule_applies_to_the_signer(publishers_policy):
    async with sites(p={"policy": policy(publishers_policy)}) as (_, nodes):
        messages = nodes["r"].subscribe("pay.eu")
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        inside.driver(nodes["p"]).set_policy(policy({"s": "r", "r": "s"}[publishers_policy]))
        assert await take_all(messages, 20) == []
        assert nodes["r"].stats()["topic_keys"] == nodes["p"].stats()["topic_keys_granted"] == 0
        assert nodes["p"].stats()["topic_keys_refused"]


@virtual
async def test_member_that_may_not_relay_forwards_no_request():
    deny = '[[deny]]\nidentities = ["/node/h"]\nmay = ["relay"]\n'
    async with sites(("hp", "hr", "ip", "ir"), policy(more=deny)) as (_, nodes):
        messages = nodes["r"].subscribe("pay.eu")
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        inside.driver(nodes["r"])._key_exchange.relay.ask(
            (bytes(16), bytes(32)), None, inside.now(nodes["r"])
        )
        senders = []
        filter_frames(
            nodes["p"],
            lambda peer, frame: not (isinstance(frame, RELAYED) and senders.append(peer.name)),
        )
        assert payloads(await take_all(messages, 2)) == [b"4.20"]
        assert set(senders) == {"i"}


@virtual
async def test_flood_gets_around_a_hub_that_drops_requests():
    async with sites(("hp", "hr", "ip", "ir")) as (_, nodes):
        await nodes["p"].broadcast(b"", "news")
        await asyncio.sleep(2)
        (branch,) = nodes["r"].tree()
        filter_frames(nodes[branch.parent.name], lambda _, frame: not isinstance(frame, RELAYED))
        messages = nodes["r"].subscribe("pay.eu")
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        assert await take_all(messages, 1) == []
        assert payloads(await take_all(messages, 4)) == [b"4.20"]


@virtual
async def test_linked_members_exchange_no_relayed_frames():
    async with cluster(3, policy=policy("bc")) as net:
        seen = [record(node) for node in net]
        await (await net[0].broadcast(b"4.20", "pay.eu")).covered()
        await asyncio.sleep(20)
        assert seen == [[], [], []]


@virtual
async def test_key_shared_beyond_the_limit_is_withheld_if_any_of_its_topics_is(monkeypatch):
    monkeypatch.setattr("plumtree_quic.driver.auth.sealer.MAX_SINGLE_TOPIC_KEYS", 2)
    topics = ["pay.own", "pay.own_denied", "pay.shared", "pay.shared_denied"]
    async with cluster(2, policy=policy("br")) as net:
        for topic in topics:
            await (await net[0].broadcast(topic.encode(), topic)).covered()
        assert net[0].stats()["topic_keys_created"] == 3
        for node in net:
            inside.driver(node).set_policy(policy("br", read_rule("r", "pay.*denied", "deny")))
        async with net.node("r", store=MemoryStore()) as reader:
            assert payloads(await take_all(reader.subscribe(since=0), 90)) == [b"pay.own"]
            assert reader.stats()["topic_keys"] == 1


@pytest.mark.parametrize("holder", ["p", "s"], ids=["publisher", "reader"])
@pytest.mark.parametrize("denied", ["pay.second", "pay.unused"])
@virtual
async def test_holder_remembers_the_topics_of_a_shared_key_after_a_restart(
    monkeypatch, holder, denied
):
    monkeypatch.setattr("plumtree_quic.driver.auth.sealer.MAX_SINGLE_TOPIC_KEYS", 0)
    stores = {name: MemoryStore() for name in "ps"}
    async with cluster(0, policy=policy("rs")) as net:
        async with net.node("s", store=stores["s"]), net.node("p", store=stores["p"]) as publisher:
            await net.converged()
            for topic in ("pay.first", "pay.second"):
                await (await publisher.broadcast(b"4.20", topic)).covered()
        stricter = policy("rs", read_rule("r", denied, "deny"))
        async with (
            net.node(holder, store=stores[holder], policy=stricter),
            net.node("r", store=MemoryStore()) as reader,
        ):
            received = await take_all(reader.subscribe(since=0), 20)
            assert reader.stats()["store_messages"] == 2
            assert len(received) == (0 if denied == "pay.second" else 2)


@virtual
async def test_replay_saves_the_topics_of_a_shared_key_that_arrived_late(monkeypatch):
    monkeypatch.setattr("plumtree_quic.driver.auth.sealer.MAX_SINGLE_TOPIC_KEYS", 0)
    store, config = MemoryStore(), PlumtreeConfig.lan(message_cache_ttl=20)
    async with cluster(1, policy=policy(), config=config) as net, net.node("r", store=store) as r:
        await net.converged()
        messages, restore = r.subscribe(since=0), drop_keys(r)
        for topic in ("pay.first", "pay.second"):
            await net[0].broadcast(b"4.20", topic)
        assert await take_all(messages, 25) == []
        restore()
        assert len(await take_all(messages, 70)) == 2
        assert [key.topics for key in store._topic_keys.values()] == [("pay.second",)]
