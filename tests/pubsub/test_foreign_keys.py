"""A private message is a loss only if it was meant for the reader."""

import asyncio
import contextlib

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.messages.keys import KeyReply, KeyRequest
from plumtree_quic.messages.membership import Records
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.marks import matrix
from tests.rigs.private import drop_keys, filter_frames, payloads, policy_text, take_all, virtual

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan(max_message_size=1 << 20)
WAIT_S = CONFIG.message_cache_ttl + 15
DURABLE = {"name": "log", "ack": "manual"}

small_and_large = pytest.mark.parametrize("size", [1, 200_000], ids=["small", "large"])


@pytest.fixture
def policy(tmp_path):
    path = tmp_path / "policy.toml"
    path.write_text(policy_text("ps"))
    return path


async def grant(policy):
    policy.write_text(policy_text("psr"))
    await asyncio.sleep(5)


async def start(net, name, store=None):
    node = net.node(name, store=store)
    await node.start()
    await net.converged()
    return node


async def leave(node):
    await node.leave()
    await node.shutdown()


@matrix(
    event=["publisher leaves", "reader restarts"],
    options=[{}, {"order": "fifo"}, DURABLE],
    size=[1, 200_000],
    ci=[
        ("publisher leaves", {}, 1),
        ("publisher leaves", {"order": "fifo"}, 200_000),
        ("publisher leaves", DURABLE, 1),
        ("publisher leaves", DURABLE, 200_000),
        ("reader restarts", {}, 200_000),
        ("reader restarts", {"order": "fifo"}, 1),
        ("reader restarts", DURABLE, 1),
    ],
)
@virtual
async def test_new_reader_skips_the_messages_from_before_its_rule(policy, event, options, size):
    store = MemoryStore()
    async with cluster(0, config=CONFIG, policy=policy) as net:
        other = await start(net, "s")
        publisher = await start(net, "p")
        reader = await start(net, "r", store)
        await publisher.broadcast(bytes(size), "pay.eu")
        await asyncio.sleep(2)
        await grant(policy)
        if event == "publisher leaves":
            await leave(publisher)
        else:
            await leave(reader)
            reader = await start(net, "r", store)
        replay = reader.subscribe("pay.eu", since=0, **options)
        await other.broadcast(b"new", "pay.eu")
        (message,) = await take_all(replay, 20)
        assert reader.health().reasons == ()
        assert await take_all(replay, WAIT_S) == []
        assert (message.payload, reader.stats()["sealed_unreadable"]) == (b"new", 0)
        if options is DURABLE:
            await message.ack()
            await asyncio.sleep(store.retention_s + 30)
            assert reader.stats()["store_unacked_evicted"] == 0


@small_and_large
@virtual
async def test_key_that_was_meant_for_a_new_reader_is_still_a_loss(policy, size):
    async with cluster(0, config=CONFIG, policy=policy) as net:
        publisher = await start(net, "p")
        reader = await start(net, "r", MemoryStore())
        await publisher.broadcast(b"old", "pay.eu")
        await grant(policy)
        drop_keys(reader)
        replay = reader.subscribe("pay.eu", since=0, order="fifo")
        await publisher.broadcast(bytes(size), "pay.eu")
        ((first, _),) = payloads(await take_all(replay, 2 * WAIT_S))
        assert (first, reader.stats()["sealed_unreadable"]) == (2, 1)


@small_and_large
@virtual
async def test_refusal_that_overtakes_the_publishers_new_policy_is_a_loss(policy, tmp_path, size):
    own_policy = tmp_path / "own.toml"
    for path in (policy, own_policy):
        path.write_text(policy_text("psr"))
    async with cluster(0, config=CONFIG, policy=policy) as net:
        publisher = net.node("p", policy=own_policy)
        await publisher.start()
        reader = await start(net, "r")
        messages = reader.subscribe("pay.eu", order="fifo")
        filter_frames(reader, lambda _, frame: type(frame) is not Records)
        own_policy.write_text(policy_text("ps"))
        await asyncio.sleep(5)
        await publisher.broadcast(bytes(size), "pay.eu")
        await publisher.broadcast(b"public", "news")
        ((first, _),) = payloads(await take_all(messages))
        assert len({member.policy_digest for member in reader.members()}) == 1
        assert (first, reader.stats()["sealed_unreadable"]) == (1, 1)


@pytest.mark.parametrize(
    ("holder_name", "readers", "is_explained"),
    [("p", "psr", True), ("p", "ps", False), ("s", "psr", False)],
    ids=["origin", "denied by policy", "another holder"],
)
@virtual
async def test_only_the_origin_says_that_the_audience_alone_excludes_a_reader(
    policy, holder_name, readers, is_explained
):
    async with cluster(0, config=CONFIG, policy=policy) as net:
        nodes = {name: await start(net, name) for name in "psr"}
        holder = nodes[holder_name]
        reader = nodes["r"]
        await nodes["p"].broadcast(b"old", "pay.eu")
        await asyncio.sleep(1)
        policy.write_text(policy_text(readers))
        await asyncio.sleep(5)
        (key,) = inside.driver(holder).keyring._keys.values()
        replies = []
        filter_frames(reader, lambda _, frame: type(frame) is not KeyReply or replies.append(frame))
        inside.link(reader, holder.id).send(KeyRequest(*key.ref))
        await asyncio.sleep(1)
        assert replies == [KeyReply(*key.ref, b"", is_explained)]


@pytest.mark.threat("policy")
@virtual
async def test_another_member_cannot_declare_a_key_foreign(policy):
    """A member that says that a reader is outside a key's audience cannot hide the loss."""
    async with cluster(0, config=CONFIG, policy=policy) as net:
        await grant(policy)
        publisher, other, reader = [await start(net, name) for name in "psr"]
        messages = reader.subscribe("pay.eu", order="fifo")
        filter_frames(reader, lambda _, frame: type(frame) is not KeyReply or not frame.grant)
        await publisher.broadcast(b"4.20", "pay.eu")
        await asyncio.sleep(1)
        (key,) = inside.driver(publisher).keyring._keys.values()
        inside.link(other, reader.id).send(KeyReply(*key.ref, b"", is_outside_audience=True))
        assert payloads(await take_all(messages, WAIT_S)) == [(1, 1)]
        assert reader.stats()["sealed_unreadable"] == 1


@pytest.mark.parametrize("is_replayed", [False, True])
@virtual
async def test_missing_key_degrades_a_node_only_while_a_subscription_needs_it(policy, is_replayed):
    async with cluster(0, config=CONFIG, policy=policy) as net:
        await grant(policy)
        reader = await start(net, "r", MemoryStore(retention_s=86_400))
        publisher = await start(net, "p")
        drop_keys(reader)
        await publisher.broadcast(b"4.20", "pay.eu")
        await leave(publisher)
        if is_replayed:
            with contextlib.closing(reader.subscribe("pay.eu", since=0)):
                await asyncio.sleep(200)
                assert "failing to get the key" in reader.health().reasons[0]
        await asyncio.sleep(100)
        assert reader.health().reasons == ()
