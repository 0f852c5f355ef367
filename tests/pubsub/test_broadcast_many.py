"""`broadcast_many()`: many messages in one call, each with the guarantees of `broadcast()`."""

import asyncio

import attrs
import pytest

from plumtree_quic import (
    ConfigError,
    LocalProtocolError,
    MessageTooLarge,
    NodeClosed,
    NotAllowed,
    PlumtreeConfig,
    Policy,
    SqliteStore,
    TimedOut,
    wire,
)
from plumtree_quic.proto.flow.coverage import MAX_QUERY_IDS
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect, node
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"


def numbered(count, size=20):
    return [b"%0*d" % (size, number) for number in range(count)]


async def test_many_messages_arrive_once_each_and_in_order(pki):
    payloads = numbered(3_000)
    async with cluster(pki, "ab") as (a, b), b.subscribe("t", order="fifo") as messages:
        receipt = await a.broadcast_many(iter(payloads), topic="t", trace=TRACE)
        got = await collect(messages, len(payloads))
        assert [each.payload for each in got] == payloads
        assert {(each.topic, each.trace) for each in got} == {("t", TRACE)}
        assert receipt.id == got[0].id
        assert [each.seq for each in got] == list(range(receipt.id.seq, receipt.id.seq + 3_000))
        assert a.stats()["messages_accepted"] == b.stats()["messages_delivered"] == 3_000


async def test_messages_are_packed_into_as_few_bundles_as_possible(pki):
    async with node(pki, "a") as a:
        await a.broadcast_many(numbered(3 * wire.MAX_BUNDLE_MESSAGES))
        assert a.stats()["bundles_built"] == 3
        assert a.measures().message_size.count == 3 * wire.MAX_BUNDLE_MESSAGES


async def test_large_and_small_messages_of_one_call_keep_their_order(pki):
    payloads = [b"a", bytes(100_000), b"b", b"c", bytes(70_000)]
    config = PlumtreeConfig.lan(max_message_size=100_000)
    async with cluster(pki, "ab", config) as (a, b), b.subscribe(order="fifo") as messages:
        receipt = await a.broadcast_many(payloads)
        assert [each.payload for each in await collect(messages, 5)] == payloads
        assert (await receipt.covered()).count == 1


@pytest.mark.parametrize(
    ("payloads", "topic", "error"),
    [
        ([b"right", "wrong"], "t", ConfigError),
        ([b"right", bytes(100_001)], "t", MessageTooLarge),
        ([b"right"], "a\nb", ConfigError),
        ([b"right"], "secret", NotAllowed),
    ],
)
async def test_one_invalid_message_prevents_sending_any(pki, payloads, topic, error):
    config = PlumtreeConfig.lan(max_message_size=100_000)
    policy = Policy.from_toml(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay"]\n'
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["t", "a*"]\n',
        "policy",
        node(pki, "a").id,
    )
    async with node(pki, "a", config, policy=policy) as a:
        with pytest.raises(error):
            await a.broadcast_many(payloads, topic)
        assert a.stats()["messages_accepted"] == 0


@virtual
async def test_timeout_error_reports_how_many_messages_were_sent(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe() as messages:
        await a.broadcast(b"first")
        await collect(messages, 1)
        await asyncio.sleep(0.3)
        window = inside.core(a).tracker.flow.window()
        window.is_writable = lambda more=0: a.stats()["messages_accepted"] < 2_000
        with pytest.raises(TimedOut, match="first 2048 of 9000 messages were sent, and no later"):
            await a.broadcast_many(numbered(9_000), timeout=0.2)
        assert [each.payload for each in await collect(messages, 2_048)] == numbered(2_048)
        del window.is_writable
        await a.broadcast(b"last")
        assert [each.payload for each in await collect(messages, 1)] == [b"last"]


@pytest.mark.slow
async def test_coverage_requires_every_message_of_the_call(pki):
    """The call has more messages than one coverage query can include."""
    async with cluster(pki, "abc") as (a, b, c):
        receipt = await a.broadcast_many(numbered(2 * MAX_QUERY_IDS + 5))
        assert (await receipt.covered(timeout=WAIT_S)).count == 2
        # No member has the message after the last one.
        more = attrs.evolve(receipt, last=receipt._last + 1)
        with pytest.raises(TimedOut) as caught:
            await more.covered(1, timeout=0.3)
        assert set(caught.value.missing) == {b.id, c.id}


async def test_all_messages_are_durable_when_the_call_returns(pki, tmp_path):
    async with node(pki, "a", store=SqliteStore(tmp_path / "a.db")) as a:
        receipt = await a.broadcast_many(numbered(2_500))
        assert inside.publisher(a)._durable_through[1] == receipt._last == 2_500


async def test_topic_is_reauthorized_after_a_policy_change(pki):
    async with node(pki, "a") as a:
        await a.broadcast(b"", "t")
        allowed = inside.policy(a)
        inside.driver(a).set_policy(Policy(name="deny-all"))
        for call in (a.broadcast(b"", "t"), a.broadcast_many([b""], "t")):
            with pytest.raises(NotAllowed, match="deny-all"):
                await call
        inside.driver(a).set_policy(allowed)
        await a.broadcast(b"", "t")


@pytest.mark.parametrize("end", ["shutdown", "drain"])
async def test_call_raises_if_the_node_stops_before_accepting_all_messages(pki, end):
    async with cluster(pki, "a") as (a,):
        sending = asyncio.create_task(a.broadcast_many(numbered(5_000)))
        await asyncio.sleep(0)
        await getattr(a, end)()
        with pytest.raises(NodeClosed):
            await sending


async def test_broadcasts_in_a_loop_are_numbered_and_checked_like_the_first(pki):
    """All but a bundle's first message take the fast path, `Broadcaster.append`."""
    config = PlumtreeConfig.lan(max_message_size=2_000)
    sent = [("tu"[number % 3 == 0], payload) for number, payload in enumerate(numbered(3_000))]
    async with node(pki, "a", config) as a, a.subscribe(own=True) as messages:
        ids = [(await a.broadcast(payload, topic)).id for topic, payload in sent]
        with pytest.raises(MessageTooLarge):
            await a.broadcast(bytes(2_001), "t")
        with pytest.raises(ConfigError):
            await a.broadcast(b"", ["t"])
        got = await collect(messages, len(sent))
        assert [(each.topic, each.payload) for each in got] == sent
        assert [each.id for each in got] == ids
        assert a.stats()["messages_accepted"] == len(sent)


async def test_partly_filled_bundle_accepts_no_message_from_another_event_loop(pki):
    async with node(pki, "a", PlumtreeConfig.lan(linger=5.0)) as a:
        await a.broadcast(b"opens a bundle")
        with pytest.raises(LocalProtocolError, match="different event loop"):
            await asyncio.to_thread(asyncio.run, a.broadcast(b"from another thread"))
        assert a.stats()["messages_accepted"] == 1
