"""Dead letters and replays stay within a private message's audience. "a" publishes, "b" fails."""

import asyncio
import pickle

import attrs
import pytest

from plumtree_quic import AsyncClient, MemoryStore, NotAllowed, PlumtreeConfig
from plumtree_quic.api.dead_letters import dead_letter_headers
from plumtree_quic.ids import NodeId
from plumtree_quic.security.policy import Policy
from plumtree_quic.testing import cluster
from plumtree_quic.wire import pack_headers
from tests.rigs import clients, inside, workers
from tests.rigs.private import payloads, policy_text, read_rule, take_all, virtual
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan(message_cache_ttl=4.0, max_message_size=1 << 20)
RELOAD_S = 3.0
SIZES = pytest.mark.parametrize("payload", [b"old", bytes(200_000)], ids=["small", "large"])


@pytest.fixture
def policy(tmp_path):
    (path := tmp_path / "policy").write_text(policy_text("bc"))
    return path


async def change(policy, text):
    policy.write_text(text)
    await asyncio.sleep(RELOAD_S)


async def fail(message):
    raise ConnectionError


def fail_after(gate):
    async def handle(message):
        await gate.wait()
        raise ConnectionError

    return handle


async def received(subscriptions):
    await asyncio.sleep(10.0)
    return [payloads(await take_all(each, 0)) for each in subscriptions]


@pytest.mark.threat("policy")
@SIZES
@pytest.mark.parametrize("group", [None, "billing"])
@virtual
async def test_reader_added_later_gets_no_dead_letter_of_an_older_message(policy, payload, group):
    """A dead letter reaches only the members that could read the original message."""
    async with cluster(4, config=CONFIG, policy=policy) as (a, b, c, d):
        b.subscriber(
            "pay.new", fail_after(gate := asyncio.Event()), dead_letter="pay.failed", group=group
        )
        await asyncio.sleep(RELOAD_S)
        await a.broadcast(payload, "pay.new")
        await change(policy, policy_text("bcd"))
        letters = [node.subscribe("pay.failed") for node in (c, d)]
        await a.broadcast(b"new", "pay.new")
        await b.broadcast(b"before", "pay.failed")
        gate.set()
        await asyncio.sleep(0)
        await b.broadcast(b"after", "pay.failed")
        at_c, at_d = map(set, await received(letters))
        assert at_d == {b"before", b"new", b"after"}
        assert at_c == at_d | {payload}


@pytest.mark.parametrize("topic", ["pay.new", "pay.failed"])
@virtual
async def test_reader_denied_one_of_the_topics_gets_no_dead_letter(policy, tmp_path, topic):
    (stale := tmp_path / "stale").write_text(policy_text("bcd"))
    policy.write_text(policy_text("bcd"))
    async with cluster(3, config=CONFIG, policy=policy) as net, net.node("d", policy=stale) as d:
        a, b, c = net[0], net[1], net[2]
        await net.converged()
        b.subscriber("pay.new", fail_after(gate := asyncio.Event()), dead_letter="pay.failed")
        letters = [node.subscribe("pay.failed") for node in (c, d)]
        await a.broadcast(b"old", "pay.new")
        await change(policy, policy_text("bcd", read_rule("d", topic, "deny")))
        gate.set()
        assert await received(letters) == [[b"old"], []]


@virtual
async def test_every_key_holder_knows_the_original_topic(policy):
    async with cluster(3, config=CONFIG, policy=policy) as (a, b, c):
        b.subscriber("pay.new", fail, dead_letter="pay.failed")
        await a.broadcast(b"old", "pay.new")
        await asyncio.sleep(1.0)
        topics = [list(key.topics) for key in inside.driver(c).keyring._keys.values()]
        assert topics == [["pay.new"], ["pay.new", "pay.failed"]]


@pytest.mark.usefixtures("group_kind")
@virtual
async def test_taken_over_message_keeps_its_audience(policy):
    policy.write_text(policy_text("bw"))
    async with cluster(3, config=CONFIG, policy=policy) as net:
        options = {"dead_letter": "pay.failed", "work": lambda _, message: fail(message)}
        pair = [
            await workers.start(net, f"w#{n}", "pay.new", is_open=False, **options) for n in "12"
        ]
        await net[0].broadcast(b"old", "pay.new")
        await change(policy, policy_text("bcw"))
        letters = [node.subscribe("pay.failed") for node in (net[1], net[2])]
        other, owner = sorted(pair, key=lambda each: len(each.started))
        net.crash(owner.node)
        other.gate.set()
        await asyncio.sleep(60.0)
        assert [each.redelivered for each in other.started] == [True]
        assert await received(letters) == [[b"old"], []]


@SIZES
@virtual
async def test_replay_reaches_only_the_original_readers(policy, payload):
    async with cluster(4, config=CONFIG, policy=policy) as (a, b, c, d):
        b.subscriber("pay.new", fail, dead_letter="pay.failed")
        letters = c.subscribe("pay.failed")
        await a.broadcast(payload, "pay.new")
        letter = await anext(letters)
        await change(policy, policy_text("bcd"))
        readers = [b.subscribe("pay.new"), d.subscribe("pay.*")]
        await c.replay(letter, topics="pay.*")
        await c.replay(unpickled := pickle.loads(pickle.dumps(letter)), topics="pay.*")
        assert await received(readers) == [[payload] * 2, []]
        with pytest.raises(NotAllowed, match="cannot tell who may read"):
            await d.replay(unpickled, topics="pay.*", dry_run=True)


@pytest.mark.parametrize("is_private", [True, False])
@virtual
async def test_stored_message_keeps_its_audience_after_a_restart(policy, tmp_path, is_private):
    store, options = MemoryStore(), {"ack": "manual", "name": "billing"}
    policy.write_text(policy_text("bw"))
    async with cluster(3, config=CONFIG, policy=policy) as net:
        async with net.node("w", store=store) as w:
            messages = w.subscribe("pay.new", **options)
            await net.converged()
            await net[0].broadcast(b"old", "pay.new")
            await anext(messages)
        await change(policy, policy_text("bcw"))
        (public := tmp_path / "public").write_text(ALLOW_ALL)
        letters = [node.subscribe() for node in (net[1], net[2])]
        async with net.node("w", store=store, policy=policy if is_private else public) as w:
            w.subscriber("pay.new", fail, dead_letter="pay.failed", **options)
            assert await received(letters) == [[b"old"] * is_private, []]
            assert ("could not publish a dead letter" in str(w.health())) == (not is_private)


@SIZES
@virtual
async def test_headers_identify_the_audience_of_a_message_or_a_forwarded_letter(policy, payload):
    async with cluster(4, config=CONFIG, policy=policy) as (a, b, c, d):
        messages, letters = b.subscribe("pay.new"), c.subscribe("pay.failed")
        await a.broadcast(payload, "pay.new")
        await change(policy, policy_text("bcd"))
        await a.broadcast(b"new", "pay.new")
        readers = [
            b.subscribe("pay.reader"),
            d.subscribe("pay.failed"),
            d.subscribe("pay.reader"),
        ]
        for message in await take_all(messages):
            headers = dead_letter_headers(message, "Error")
            await b.broadcast(message.payload, "pay.failed", headers=headers)
        for letter in await take_all(letters):
            await c.broadcast(letter.payload, "pay.reader", headers=letter.headers)
        assert list(map(set, await received(readers))) == [{payload, b"new"}, {b"new"}, {b"new"}]


@SIZES
@pytest.mark.parametrize("after", ["with store", "without store", "public"])
@virtual
async def test_headers_of_a_message_from_before_a_restart_need_the_store(
    policy, tmp_path, payload, after
):
    policy.write_text(policy_text("bw"))
    async with cluster(3, config=CONFIG, policy=policy) as net:
        async with net.node("w", store=(store := MemoryStore())) as w:
            messages = w.subscribe("pay.new")
            await net.converged()
            await net[0].broadcast(payload, "pay.new")
            headers = dead_letter_headers(await anext(messages), "Error")
        await change(policy, policy_text("bcw"))
        (public := tmp_path / "public").write_text(ALLOW_ALL)
        letters = [node.subscribe() for node in (net[1], net[2])]
        store = None if after == "without store" else store
        async with net.node("w", store=store, policy=public if after == "public" else policy) as w:
            if after == "with store":
                await w.broadcast(payload, "pay.failed", headers=headers)
                assert await received(letters) == [[payload], []]
                headers["dead-letter.origin"] = "invalid"
            with pytest.raises(
                NotAllowed, match="must be private" if after == "public" else "cannot tell"
            ):
                await w.broadcast(payload, "pay.failed", headers=headers)


async def test_dead_letter_of_a_client_keeps_its_audience(pki, policy, tmp_path):
    policy.write_text(policy_text("ab"))
    async with clients.serving(pki, tmp_path, policy=policy) as node:
        letters, gate = node.subscribe("pay.failed", own=True), asyncio.Event()
        messages = node.subscribe("pay.new", own=True)
        async with AsyncClient(tmp_path) as client:
            client.subscriber("pay.new", fail_after(gate), dead_letter="pay.failed")
            await until(lambda: len(list(inside.subscriptions(node))) == 3)
            await node.broadcast(b"old", "pay.new")
            await clients.read(messages)
            policy.write_text(policy_text("abc"))
            await until(
                lambda: len(inside.driver(node).admission.policy.audience("pay.new").allow) == 3
            )
            gate.set()
            assert (await clients.read(letters))._audience.allow == ("/node/a", "/node/b")


@virtual
async def test_group_applies_a_new_policy_and_an_untrusted_certificate(policy, monkeypatch):
    async with cluster(3, config=CONFIG, policy=policy) as (_, b, c):
        members, driver = workers.Worker(b, "pay.new").group._members, inside.driver(b)
        audience = driver.admission.policy.audience("pay.new")
        assert members.may_receive(c.id, "pay.new", audience)
        with monkeypatch.context() as patch:
            patch.setattr(type(driver.endpoint), "is_trusted", lambda *_: False)
            await asyncio.sleep(RELOAD_S)
            assert not members.may_receive(c.id, "pay.new", audience)
        await asyncio.sleep(RELOAD_S)
        assert members.may_receive(c.id, "pay.new", audience)
        driver.set_policy(Policy.from_toml(policy_text("b"), "policy", b.id))
        assert not members.may_receive(c.id, "pay.new", audience)


@virtual
async def test_private_dead_letter_does_not_make_its_public_original_private(policy):
    async with cluster(3, config=CONFIG, policy=policy) as (a, b, c):
        messages, letters = b.subscribe("news"), b.subscribe("pay.failed")
        public_letters = a.subscribe("news.failed")
        await a.broadcast(b"old", "news")
        headers = dead_letter_headers(await anext(messages), "Error")
        await c.broadcast(b"old", "pay.failed", headers=headers)
        await anext(letters)
        await b.broadcast(b"old", "news.failed", headers=headers)
        assert await received([public_letters]) == [[b"old"]]


@virtual
async def test_letter_that_names_a_stored_message_does_not_widen_its_audience(policy):
    policy.write_text(policy_text("bw"))
    async with cluster(3, config=CONFIG, policy=policy) as net:
        async with net.node("w", store=(store := MemoryStore())) as w:
            messages = w.subscribe("pay.new")
            await net.converged()
            await net[0].broadcast(b"old", "pay.new")
            headers = dead_letter_headers(await anext(messages), "Error")
        await change(policy, policy_text("bcw"))
        async with net.node("w", store=store) as w:
            others = w.subscribe("pay.other")
            await net.converged()
            inside.driver(net[2]).publisher.accept("pay.other", [b"?"], b"", pack_headers(headers))
            await anext(others)
            letters = [node.subscribe("pay.failed") for node in (net[1], net[2])]
            await w.broadcast(b"old", "pay.failed", headers=headers)
            assert await received(letters) == [[b"old"], []]


@virtual
async def test_origins_with_the_same_short_name_do_not_share_audiences(policy):
    async with cluster(3, config=CONFIG, policy=policy) as (a, b, c):
        messages, letters = b.subscribe("pay.new"), c.subscribe("pay.failed")
        await a.broadcast(b"old", "pay.new")
        message = await anext(messages)
        namesake = attrs.evolve(message, origin=NodeId(a.id.replace("/node/", "/other/")))
        with pytest.raises(NotAllowed, match="cannot tell"):
            await b.broadcast(b"?", "pay.failed", headers=dead_letter_headers(namesake, "Error"))
        await b.broadcast(b"old", "pay.failed", headers=dead_letter_headers(message, "Error"))
        assert await received([letters]) == [[b"old"]]
