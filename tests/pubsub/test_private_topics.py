"""Private topics between whole nodes, in virtual time. "a" publishes."""

import asyncio
import itertools

import pytest

from plumtree_quic import (
    CompressionConfig,
    Delegate,
    MemoryStore,
    NotAllowed,
    NotCovered,
    PlumtreeConfig,
    Topic,
)
from plumtree_quic.driver.auth import sealer
from plumtree_quic.driver.private import waiting
from plumtree_quic.messages.broadcast import Chunk
from plumtree_quic.messages.keys import Audience, KeyReply, KeyRequest
from plumtree_quic.security.private import keyring
from plumtree_quic.security.private.keyring import KEY_LIFETIME_S, TopicKey
from plumtree_quic.testing import cluster, fake_nodes
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, collect
from tests.rigs.private import (
    drop_keys,
    filter_frames,
    payloads,
    policy_text,
    read_rule,
    take_all,
    virtual,
)
from tests.rigs.site import ALLOW_ALL

TTL_S = 4.0
CONFIG = PlumtreeConfig.lan(message_cache_ttl=TTL_S, max_message_size=1 << 20)
RELOAD_S = 1.5
LARGE = bytes(range(256)) * 1_000


@pytest.fixture
def write(tmp_path):
    """A function that writes a policy file and returns its path."""

    def write(text, name="policy"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


@pytest.fixture
def net_of(write):
    return lambda count, readers, more="": cluster(
        count, config=CONFIG, policy=write(policy_text(readers, more))
    )


async def start(net, name, **options):
    node = net.node(name, **options)
    await node.start()
    await net.converged()
    return node


def stats(node, *names):
    return tuple(node.stats()[name] for name in names)


async def alternate(node, topics, count):
    for number, topic in zip(range(count), itertools.cycle(topics)):
        await node.broadcast(b"%d" % number, topic, headers={"same": "for all"})


@pytest.mark.threat("policy")
@virtual
async def test_only_readers_get_a_private_message(net_of):
    """A member without `read` relays a private message, but gets neither it nor its key."""
    async with net_of(3, "b") as (a, b, c):
        subscriptions = [node.subscribe(own=True) for node in (a, b, c)]
        await a.broadcast(b"4.20", "pay.eu", headers={"order": "17"})
        await a.broadcast(b"open", "news")
        at_a, at_b, at_c = [await take_all(each) for each in subscriptions]
        assert payloads(at_a) == payloads(at_c) == [b"open"]
        assert {each.payload: each.headers for each in at_b} == {
            b"4.20": {"order": "17"},
            b"open": {},
        }
        names = ("topic_keys", "messages_delivered", "sealed_unreadable", "messages_oversized")
        assert (stats(b, *names), stats(c, *names)) == ((1, 2, 0, 0), (0, 1, 0, 0))


@virtual
async def test_unauthorized_use_raises_but_wildcards_do_not(net_of):
    async with net_of(1, "b") as (a,):
        for topics in ("pay.eu", ["news", "pay.eu"], Topic("pay.*")):
            with pytest.raises(NotAllowed, match="to read the private topic 'pay"):
                a.subscribe(topics)
        with pytest.raises(NotAllowed):
            a.subscriber("pay.eu", print)
        a.subscribe("pay.*")
        with pytest.raises(NotAllowed, match="no rule that allows reading"):
            await a.broadcast(b"", "hr.salaries")


@virtual
async def test_subscriber_without_read_is_rejected_before_startup(net_of):
    async with net_of(0, "b") as net:
        with pytest.raises(NotAllowed):
            net.node("a").subscriber("pay.eu", print)


@pytest.mark.parametrize("size", [65_000, 65_001, 65_536, len(LARGE)])
@virtual
async def test_large_messages_and_batches_arrive_in_order(net_of, size):
    async with net_of(3, "b") as (a, b, c):
        at_b, at_c = b.subscribe(order="fifo"), c.subscribe(order="fifo")
        sent = [b"first", LARGE[:size], *[b"%4d" % number for number in range(2_000)]]
        await a.broadcast_many(sent, "pay.eu", headers={"h": "x" * 1_000})
        await a.broadcast(b"last", "news")
        received = await take_all(at_b)
        assert payloads(received) == [*sent, b"last"]
        assert all(each.headers == {"h": "x" * 1_000} for each in received[:-1])
        assert payloads(await take_all(at_c)) == [b"last"]


@virtual
async def test_alternating_audiences_share_a_bundle(net_of):
    async with net_of(4, "b", read_rule("c", "hr.**")) as (a, *others):
        await a.broadcast(b"", "forms the tree")
        await asyncio.sleep(1.0)
        subscriptions = [node.subscribe(order="fifo") for node in others]
        await alternate(a, ("pay.eu", "news", "hr.eu", "pay.us"), 8)
        received = [await take_all(each) for each in subscriptions]
        assert [b"".join(payloads(each)) for each in received] == [b"013457", b"1256", b"15"]
        assert all(each.headers == {"same": "for all"} for each in itertools.chain(*received))
        assert stats(a, "bundles_built", "topic_keys_created") == (2, 3)


@virtual
async def test_nothing_private_is_visible_or_compressed(write):
    config = PlumtreeConfig.lan(compression=CompressionConfig(enabled=True))
    async with cluster(2, config=config, policy=write(policy_text("a"))) as (a, b):
        seen = []
        inside.driver(b).admission.on_bundle_copy = seen.append
        await a.broadcast_many([b"secret" * 500] * 2, "pay.eu", headers={"secret": "secret"})
        await asyncio.sleep(1.0)
        raw = b"".join(bundle.raw for bundle in seen)
        assert len(raw) > 6_000
        assert b"secret" not in raw
        assert stats(a, "packed_messages") == (0,)


@pytest.mark.threat("policy")
@virtual
async def test_removed_reader_cannot_decrypt_after_the_publishers_reload(net_of, write):
    """A reader that the publisher has removed gets no new key, even from readers whose policy still
    lists it.
    """
    async with net_of(0, "bc") as net:
        watch = RecordingDelegate()
        a = await start(net, "a", policy=write(policy_text("bc"), "newer"))
        b, c = await start(net, "b", delegate=watch), await start(net, "c")
        at_b, at_c = b.subscribe(), c.subscribe(order="fifo")
        await a.broadcast(b"before", "pay.eu")
        write(policy_text("b"), "newer")
        await asyncio.sleep(RELOAD_S)
        # Hide the publisher's final refusal, so that the other reader is asked too.
        filter_frames(c, lambda peer, frame: peer != a.id or type(frame) is not KeyReply)
        await a.broadcast(b"after", "pay.eu")
        assert payloads(await take_all(at_b)) == [b"before", b"after"]
        assert payloads(await take_all(at_c, TTL_S)) == [b"before", (2, 2)]
        assert stats(c, "topic_keys", "sealed_unreadable") == (1, 1)
        assert watch.of("key.refused")[0]["reason"] == "it is not in the key's audience"


@virtual
async def test_holder_refuses_an_old_key_to_a_reader_that_it_has_since_denied(net_of, write):
    async with net_of(2, "bc") as net:
        a, b = net
        await a.broadcast(b"", "pay.eu")
        await net.converged()
        (key,) = inside.driver(a).keyring._keys.values()
        write(policy_text("bc", read_rule("C", kind="deny")))
        c = await start(net, "c", policy=write(policy_text("bc"), "older"))
        await asyncio.sleep(RELOAD_S)
        replies = []
        filter_frames(c, lambda _, frame: type(frame) is not KeyReply or replies.append(frame))
        for holder in (a, b):
            inside.link(c, holder.id).send(KeyRequest(*key.ref))
        await asyncio.sleep(1.0)
        assert replies == [KeyReply(*key.ref, b"")] * 2


@pytest.mark.threat("policy")
@pytest.mark.parametrize("own_policy", [policy_text("bc"), ALLOW_ALL], ids=["reader", "public"])
@virtual
async def test_member_with_a_different_policy_sees_a_loss(net_of, write, own_policy):
    """A member that grants itself `read`, or omits `private_topics`, gets a gap and no message."""
    async with net_of(2, "b") as net:
        c, gaps = await start(net, "c", policy=write(own_policy, "own")), []
        ordered, plain = c.subscribe(order="fifo"), c.subscribe(on_gap=lambda: gaps.append(1))
        other_topic = c.subscribe("news", order="fifo")
        await net[0].broadcast(b"", "forms the tree")
        await alternate(net[0], ("pay.eu", "pay.eu", "news"), 4)
        await net[0].broadcast(LARGE, "pay.eu")
        assert payloads((await take_all(ordered))[1:]) == [(2, 3), b"2", (5, 5), (6, 13)]
        assert payloads(await take_all(other_topic)) == [b"2"]
        await net[0].broadcast(b"end", "news")
        assert payloads((await collect(plain, 3))[1:]) == [b"2", b"end"]
        assert gaps
        assert stats(c, "topic_keys", "sealed_unreadable") == (0, 4)


@pytest.mark.threat("policy")
@virtual
async def test_plaintext_on_a_private_topic_is_rejected(net_of, write):
    """A message from a publisher with an outdated policy is neither delivered nor stored."""
    async with net_of(0, "b") as net:
        watch, store = RecordingDelegate(), MemoryStore()
        a = await start(net, "a", policy=write(ALLOW_ALL, "outdated"))
        b = await start(net, "b", delegate=watch, store=store)
        messages = b.subscribe()
        await a.broadcast(b"plain", "pay.eu")
        assert await take_all(messages) == []
        assert watch.of("plaintext.refused") == [{"origin": a.id, "topic": "pay.eu"}]
        assert stats(b, "bundles_plaintext", "store_messages") == (1, 0)


@virtual
async def test_missing_key_delays_no_other_origin_and_becomes_a_gap(net_of):
    async with net_of(3, "b") as (a, b, c):
        messages = b.subscribe(order="fifo", gap_timeout=60)
        drop_keys(b)
        await a.broadcast(b"lost", "pay.eu")
        await a.broadcast(b"a", "news")
        await c.broadcast(b"c", "news")
        assert payloads(await take_all(messages, TTL_S - 0.5)) == [b"c"]
        assert stats(b, "sealed_waiting") == (1,)
        assert payloads(await take_all(messages, 0.6)) == [(1, 1), b"a"]
        assert stats(b, "sealed_waiting", "sealed_unreadable") == (0, 1)


@virtual
async def test_false_and_unsolicited_grants_are_ignored(net_of):
    async with net_of(3, "b") as (a, b, c):
        messages = b.subscribe()
        allow = filter_frames(b, lambda peer, frame: peer != a.id or type(frame) is not KeyReply)
        await a.broadcast(b"4.20", "pay.eu")
        await asyncio.sleep(0.1)
        (key,) = inside.driver(a).keyring._keys.values()
        forged = TopicKey.generate(a.id, "pay.eu", Audience(("/**",), ()))
        for grant in (forged.grant, b"\xc1", b""):
            inside.link(c, b.id).send(KeyReply(*key.ref, grant))
        inside.link(c, b.id).send(KeyReply(*forged.ref, forged.grant))
        assert await take_all(messages, 0.1) == []
        assert stats(b, "topic_keys", "sealed_waiting") == (0, 1)
        allow()
        assert payloads(await take_all(messages)) == [b"4.20"]


@virtual
async def test_bad_ciphertext_is_blamed_on_its_origin(net_of, monkeypatch):
    async with net_of(1, "b") as net:
        watch = RecordingDelegate()
        messages = (await start(net, "b", delegate=watch)).subscribe()
        monkeypatch.setattr(TopicKey, "encrypt", lambda *_: bytes(40))
        await net[0].broadcast(b"4.20", "pay.eu")
        assert await take_all(messages) == []
        assert watch.of("bundle.malformed")[0]["origin"] == net[0].id


@virtual
async def test_waiting_bundles_are_bounded(net_of, monkeypatch):
    monkeypatch.setattr(waiting, "MAX_WAITING_BYTES", 35_000)
    async with net_of(3, "b") as (a, b, c):
        messages, allow = b.subscribe(), drop_keys(b)
        await c.broadcast(b"small", "pay.eu")
        for _ in range(5):
            await a.broadcast(bytes(10_000), "pay.eu")
            await asyncio.sleep(0.1)
        assert stats(b, "sealed_waiting", "sealed_unreadable") == (4, 2)
        allow()
        assert b"small" in payloads(await take_all(messages, 2.0))


@pytest.mark.slow
@pytest.mark.parametrize("payload", [b"4.20", LARGE], ids=["small", "large"])
@virtual
async def test_unreadable_message_stays_unacknowledged_and_is_fetched_on_replay(net_of, payload):
    async with net_of(1, "b") as net:
        b = await start(net, "b", store=MemoryStore())
        allow = drop_keys(b)
        async with b.subscribe(ack="manual", name="log") as messages:
            await net[0].broadcast(payload, "pay.eu")
            await net[0].broadcast(b"open", "news")
            (public,) = await take_all(messages, TTL_S + 1.0)
            await public.ack()
        allow()
        await asyncio.sleep(60.0)
        messages = b.subscribe(ack="manual", name="log")
        assert payloads(await take_all(messages, 2.0)) == [payload]
        assert stats(b, "sealed_unreadable") == (1,)


@pytest.mark.slow
@virtual
async def test_replay_reports_a_key_that_no_member_has(net_of):
    async with net_of(2, "c") as net:
        a, _ = net
        await start(net, "relay", store=MemoryStore())
        await a.broadcast(b"lost", "pay.eu")
        await a.broadcast(b"open", "news")
        await net.converged()
        net.crash(a)
        c = await start(net, "c", store=MemoryStore())
        messages = c.subscribe(since=0, order="fifo", gap_timeout=60)
        assert payloads(await take_all(messages, 2 * TTL_S)) == [(1, 1), b"open"]
        assert stats(c, "sealed_unreadable") == (1,)


@virtual
async def test_non_reader_acknowledges_what_its_wildcard_skips(net_of):
    async with net_of(2, "b") as net:
        store = MemoryStore()
        messages = (await start(net, "c", store=store)).subscribe(ack="manual", name="log")
        await net[0].broadcast_many([b"4.20", LARGE], "pay.eu")
        assert await take_all(messages) == []
        assert store.reader("log").acked == ((1, store.head - 1),)


@virtual
async def test_drain_and_covered_wait_for_a_reader(net_of, caplog):
    async with net_of(1, "c") as net:
        a = await start(net, "job", store=MemoryStore())
        public = await a.broadcast(b"", "news")
        receipt = await a.broadcast(b"4.20", "pay.eu")
        await public.covered()
        with pytest.raises(NotCovered, match="no reader has fetched the key"):
            await receipt.covered(timeout=1.0)
        assert not await a.drain()
        assert "keep a reader running" in caplog.text
        (await start(net, "c", store=MemoryStore())).subscribe(since=0)
        await receipt.covered(enough=1)
        assert await a.drain()


@virtual
async def test_message_of_a_short_lived_publisher_reaches_readers_that_missed_it(net_of):
    async with net_of(2, "ab") as net:
        messages, job = net[1].subscribe(), await start(net, "job")
        with net.partition(net[1]):
            await job.broadcast(b"4.20", "pay.eu")
            await asyncio.sleep(0.1)
            net.crash(job)
        assert payloads(await take_all(messages, TTL_S)) == [b"4.20"]


@pytest.mark.slow
@virtual
async def test_keys_rotate_by_count_and_age_and_then_expire(net_of, monkeypatch):
    monkeypatch.setattr(sealer, "MAX_ENCRYPTIONS", 3)
    async with net_of(1, "b") as net:
        a, store, created = net[0], MemoryStore(), []
        b = await start(net, "b", store=store)
        for pause_s in (1.0, 1.0, 1.0, KEY_LIFETIME_S, 1.0):
            await a.broadcast(b"", "pay.eu")
            await asyncio.sleep(pause_s)
            created += stats(a, "topic_keys_created")
        assert created == [1, 1, 1, 2, 3]
        await asyncio.sleep(store.retention_s + 180.0)
        assert stats(a, "topic_keys") == stats(b, "topic_keys") == (1,)
        assert len(store._topic_keys) == 1


@virtual
async def test_evicted_key_is_replaced_so_that_the_store_can_decrypt_new_messages(
    net_of, monkeypatch
):
    monkeypatch.setattr(keyring, "MAX_KEYRING_BYTES", 2 * keyring.KEY_OVERHEAD_BYTES)  # one key
    async with net_of(0, "b") as net:
        store = MemoryStore()
        a = await start(net, "a", store=store)
        for topic in ("pay.eu", "pay.us", "pay.eu"):
            await a.broadcast(b"", topic)
            await asyncio.sleep(1.0)
        *_, newest = store._fifo
        assert tuple(store._topic_keys) == newest.bundle.topic_key_ids


@virtual
async def test_large_message_survives_a_rotation_between_its_chunks(net_of):
    async with net_of(2, "b") as (a, b):
        messages, driver = b.subscribe(), inside.driver(a)
        filter_frames(b, lambda _, frame: type(frame) is not Chunk or not driver.revalidate())
        await a.broadcast(LARGE * 4, "pay.eu")
        assert payloads(await take_all(messages)) == [LARGE * 4]
        assert stats(b, "topic_keys") > (1,)


@virtual
async def test_reload_encrypts_pending_messages_for_their_original_readers(net_of, write):
    async with net_of(0, "bc") as net:
        lingering = PlumtreeConfig.lan(linger=5.0)
        a = await start(net, "a", config=lingering, policy=write(policy_text("b"), "own"))
        messages = (await start(net, "c")).subscribe("pay.*")
        await a.broadcast(b"", "forms the tree")
        await a.broadcast(b"before", "pay.eu")
        write(policy_text("bc"), "own")
        await asyncio.sleep(RELOAD_S)
        await a.broadcast(b"after", "pay.eu")
        assert payloads(await take_all(messages, 6.0)) == [b"after"]


@virtual
async def test_topic_stays_private_when_a_reload_drops_it(net_of, write, caplog):
    async with net_of(2, "b") as (a, b):
        named, wildcard = b.subscribe("pay.eu"), b.subscribe("**")
        write(ALLOW_ALL)
        await asyncio.sleep(RELOAD_S)
        assert "stay private until the node restarts" in caplog.text
        with pytest.raises(NotAllowed):
            await a.broadcast(b"4.20", "pay.eu")
        with pytest.raises(NotAllowed):
            await anext(named)
        assert wildcard.is_open


@virtual
async def test_validate_sees_private_messages_only_at_readers(net_of):
    class Validator(Delegate):
        def __init__(self):
            self.seen = []

        def validate(self, message):
            self.seen.append(message.payload)
            return message.payload != b"0"

    async with net_of(1, "b") as net:
        at_b, at_c = Validator(), Validator()
        b, _ = await start(net, "b", delegate=at_b), await start(net, "c", delegate=at_c)
        messages = b.subscribe(["pay.*", "news"])
        await net[0].broadcast(b"t", "forms the tree")
        await alternate(net[0], ("pay.eu", "news"), 3)
        assert payloads(await take_all(messages)) == [b"1", b"2"]
        assert (at_b.seen, at_c.seen) == ([b"t", b"1", b"0", b"2"], [b"t", b"1"])
        assert stats(b, "sealed_refused", "tree_refused") == (1, 0)


@virtual
async def test_key_crosses_zones(net_of):
    async with net_of(0, "cd") as net:
        zones = zip("abcd", ("eu", "eu", "us", "us"), strict=True)
        a, _, c, d = [await start(net, n, config=PlumtreeConfig.wan(zone=z)) for n, z in zones]
        subscriptions = [c.subscribe(), d.subscribe()]
        net.delay(0.05, c, d)
        await a.broadcast(b"4.20", "pay.eu")
        assert [payloads(await take_all(each)) for each in subscriptions] == [[b"4.20"]] * 2


async def test_fake_nodes_apply_a_policy(write):
    a, b, c = fake_nodes(3, policy=write(policy_text("b")))
    received = []

    async def record(message):
        received.append(message.payload)

    b.subscriber("pay.*", record)
    c.subscriber("pay.*", record)
    await a.broadcast(b"4.20", "pay.eu")
    assert received == [b"4.20"]


@pytest.mark.slow
@pytest.mark.threat("policy")
@pytest.mark.parametrize("topics", [["pay.eu"], ["pay.eu", "pay.us"], ["news", "pay.eu"]], ids=str)
@virtual
async def test_bundles_do_not_reveal_whether_private_headers_are_equal(net_of, topics):
    """The size and number of sealed bundles do not reveal whether two private headers are equal."""
    async with net_of(2, "b") as (a, _):
        await a.broadcast(b"", "news")
        built, names = [], ("bundles_built", "bundle_bytes_built")
        for values in (itertools.repeat(100), itertools.count(100)):
            await asyncio.sleep(1.0)
            before = stats(a, *names)
            for _, topic, value in zip(range(40), itertools.cycle(topics), values):
                await a.broadcast(b"x", topic, headers={"customer": str(value) * 300})
            await asyncio.sleep(1.0)
            built.append([new - old for new, old in zip(stats(a, *names), before, strict=True)])
        assert built[0] == built[1]
