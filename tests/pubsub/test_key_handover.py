"""A reader that stops hands the keys of dead letters to the readers that remain.

"web" publishes and stores, but may not read. The instances of "w" may, and have no store.
"""

import asyncio
import contextlib
import time

import attrs
import pytest

from plumtree_quic import MemoryStore, NodeId, StorageConfig
from plumtree_quic.driver.auth import sealer
from plumtree_quic.driver.dialer import Dialer
from plumtree_quic.driver.private.key_handover import PAGE_BYTES
from plumtree_quic.messages.keys import (
    MAX_AUDIENCE_BYTES,
    Audience,
    HandedKey,
    KeyHandover,
    KeysTaken,
)
from plumtree_quic.net.framing import MAX_CONTROL_FRAME_BYTES
from plumtree_quic.security.private import inherited
from plumtree_quic.security.private.keyring import MIN_DEAD_LETTER_AGE_MS, TopicKey
from plumtree_quic.testing import cluster
from plumtree_quic.wire.key_handover import MAX_HANDED_TOPICS, pack_key_handover
from tests.rigs import inside
from tests.rigs.private import (
    filter_frames,
    payloads,
    policy_text,
    quiet_config,
    read_rule,
    take_all,
    virtual,
)

CONFIG = quiet_config(
    max_message_size=1 << 20, message_cache_ttl=20, storage=StorageConfig(retention=20)
)
POLICY = policy_text(["w", "v"], read_rule(["w", "hr"], "hr.**"))
EVERYONE = Audience(("/**",), ())
GONE = NodeId.parse("spiffe://test/node/gone")


async def fail(message):
    raise ConnectionError


class Service:
    def __init__(self, net, stack, policy, caplog):
        self.net = net
        self.policy = policy
        self._stack = stack
        self._caplog = caplog

    async def start(self, name, **options):
        node = await self._stack.enter_async_context(self.net.node(name, **options))
        await asyncio.sleep(2)
        return node

    async def write_letters(self, *topics, payload=b"4.20", name="w#1", **options):
        """Return a reader that has dead-lettered a message on each topic."""
        self.web = await self.start("web", store=MemoryStore(retention_s=7_200))
        reader = await self.start(name, **options)
        reader.subscriber(["pay.in.*", "news"], fail, dead_letter="pay.failed")
        await asyncio.sleep(1)
        for topic in topics or ["pay.in.eu"]:
            await self.web.broadcast(payload, topic)
        await asyncio.sleep(30)  # so that they are history to the next reader
        return reader

    async def read_letters(self, name="w#operator"):
        operator = await self.start(name, store=MemoryStore(retention_s=7_200))
        return payloads(await take_all(operator.subscribe("pay.failed", since=0), 20))

    def warnings(self):
        records = self._caplog.records
        return [each.getMessage() for each in records if "no other reader took" in each.msg]


@pytest.fixture
def service(tmp_path, caplog):
    (policy := tmp_path / "policy").write_text(POLICY)

    @contextlib.asynccontextmanager
    async def run():
        async with (
            cluster(0, config=CONFIG, policy=policy) as net,
            contextlib.AsyncExitStack() as stack,
        ):
            yield Service(net, stack, policy, caplog)

    return run


async def stop(node):
    """Return how long a graceful shutdown took."""
    started_at = time.monotonic()
    await node.leave()
    await node.shutdown()
    return time.monotonic() - started_at


def inherited_count(node):
    return len(inside.driver(node).dead_letter_keys.inherited)


def record_handovers(node):
    frames = []
    filter_frames(node, lambda _, frame: type(frame) is not KeyHandover or not frames.append(frame))
    return frames


def invent(topic="pay.failed", audience=EVERYONE, *, age_ms=0, is_for_dead_letters=True):
    key = TopicKey.generate(GONE, topic, audience, is_for_dead_letters=is_for_dead_letters)
    return HandedKey(GONE, key.grant, int(1000 * time.time()) - age_ms, ())


async def offer(sender, receiver, *keys):
    """Send a handover, and return how many of its keys were taken."""
    replies = []
    undo = filter_frames(
        sender, lambda _, each: type(each) is not KeysTaken or replies.append(each)
    )
    inside.link(sender, receiver.id).send(KeyHandover(keys))
    inside.turn(sender)
    await asyncio.sleep(1)
    undo()
    (reply,) = replies
    return len(reply.key_ids)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "payload"),
    [("pay.in.eu", b"4.20"), ("pay.in.eu", bytes(200_000)), ("news", b"public")],
    ids=["small", "large", "public original"],
)
@virtual
async def test_dead_letter_survives_successive_deploys(service, topic, payload):
    async with service() as site:
        # With this retention, the flush also waits until a reader has the key.
        config = attrs.evolve(CONFIG, storage=StorageConfig(retention=300))
        reader = await site.write_letters(topic, payload=payload, config=config)
        for number in range(2, 5):
            successor = await site.start(f"w#{number}")
            assert successor.stats()["topic_keys"] == 0
            assert await stop(reader) < 1
            assert successor.stats()["topic_keys"] == 1  # not the key of the original message
            reader = successor
        assert await site.read_letters() == [payload]
        assert not site.warnings()


@pytest.mark.slow
@virtual
async def test_inherited_key_outlasts_the_retention_of_a_reader_without_a_store(service):
    async with service() as site:
        first = await site.write_letters()
        second = await site.start("w#2")
        await stop(first)
        await asyncio.sleep(800)
        assert await site.read_letters() == [b"4.20"]
        assert inherited_count(second) == 1


@virtual
async def test_handover_does_not_extend_the_life_of_a_key(service):
    async with service() as site:
        first, second, third = [await site.start(f"w#{number}") for number in range(3)]
        assert await offer(first, second, invent(age_ms=MIN_DEAD_LETTER_AGE_MS - 100_000)) == 1
        await stop(second)
        assert third.stats()["topic_keys"] == 1
        await asyncio.sleep(200)
        assert third.stats()["topic_keys"] == 0
        assert await offer(first, third, invent(age_ms=MIN_DEAD_LETTER_AGE_MS + 1_000)) == 0
        assert await offer(first, third, invent(age_ms=-(10**12))) == 1
        inside.driver(third).dead_letter_keys.inherited.expire(
            int(1000 * time.time()) + 2 * MIN_DEAD_LETTER_AGE_MS
        )
        assert third.stats()["topic_keys"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("max_own_keys", [256, 0], ids=["several pages", "shared key"])
@virtual
async def test_letters_of_many_topics_are_handed_over(service, monkeypatch, max_own_keys):
    monkeypatch.setattr(sealer, "MAX_SINGLE_TOPIC_KEYS", max_own_keys)
    async with service() as site:
        reader = await site.write_letters(*(f"pay.in.{number:0200}" for number in range(60)))
        frames = record_handovers(await site.start("w#2"))
        await stop(reader)
        assert (len(frames) > 1) is bool(max_own_keys)
        assert max(len(pack_key_handover(frame)) for frame in frames) <= PAGE_BYTES
        assert len(await site.read_letters()) == 60


def test_largest_key_fits_in_a_frame():
    audience = Audience(("/" + "a" * (MAX_AUDIENCE_BYTES - 4),), ())
    key = attrs.evolve(invent("t" * 255, audience), topics=("t" * 255,) * MAX_HANDED_TOPICS)
    assert len(pack_key_handover(KeyHandover((key,)))) + 1_024 < MAX_CONTROL_FRAME_BYTES


@pytest.mark.slow
@pytest.mark.threat("policy")
@virtual
async def test_key_is_sent_only_to_members_that_the_release_rule_admits(service):
    """A reader that stops sends the keys of dead letters only to members that may read them."""
    async with service() as site:
        reader = await site.write_letters()
        others = [site.web, *[await site.start(name) for name in ("hr", "late", "v", "w#2")]]
        frames = list(map(record_handovers, others))
        denial = read_rule("v", "pay.in.*", "deny")
        site.policy.write_text(POLICY + read_rule(["late"]) + denial)
        await asyncio.sleep(5)
        await stop(reader)
        assert list(map(len, frames)) == [0, 0, 0, 0, 1]


@pytest.mark.slow
@pytest.mark.threat("policy")
@virtual
async def test_key_is_taken_only_if_both_ends_may_read_it(service):
    """A member cannot plant keys for a topic that it, or the receiver, may not read."""
    async with service() as site:
        web, reader, other = [await site.start(name) for name in ("web", "w", "v")]
        assert await offer(web, reader, invent()) == 0
        assert await offer(reader, web, invent()) == 0
        rejected = (
            invent("news"),
            invent("hr.failed"),
            attrs.evolve(invent(), topics=("hr.failed",)),
            invent(audience=Audience(("/node/v",), ())),
            invent(audience=Audience(("/node/w",), ())),
            invent(is_for_dead_letters=False),
            attrs.evolve(invent(), grant=b"invalid"),
        )
        assert await offer(other, reader, *rejected, invent()) == 1
        assert [each.stats()["topic_keys"] for each in (web, reader)] == [0, 1]


@pytest.mark.slow
@pytest.mark.threat("policy")
@virtual
async def test_invented_keys_displace_no_others(service, monkeypatch):
    """A reader that invents keys evicts none, and blocks no handover for other read rules."""
    monkeypatch.setattr(inherited, "MAX_BYTES_PER_AUDIENCE", 10_000)
    async with service() as site:
        reader = await site.write_letters()
        heir = await site.start("w#2")
        hostile = await site.start("hr")
        assert await offer(hostile, heir, *(invent("hr.failed") for _ in range(50))) == 4
        await stop(reader)
        assert await offer(await site.start("v"), heir, *(invent() for _ in range(50))) == 3
        assert len(inside.driver(heir).keyring) == 0
        assert await site.read_letters() == [b"4.20"]
        monkeypatch.setattr(inherited, "MAX_BYTES_PER_AUDIENCE", 1 << 20)
        monkeypatch.setattr(inherited, "MAX_BYTES", 20_000)
        assert await offer(hostile, heir, *(invent("hr.failed") for _ in range(50))) == 1


@pytest.mark.slow
@virtual
async def test_last_reader_warns_without_delay(service):
    async with service() as site:
        assert await stop(await site.write_letters()) < 1
        (warning,) = site.warnings()
        assert "'pay.failed' (1 keys)" in warning


@pytest.mark.slow
@virtual
async def test_last_reader_with_a_durable_store_does_not_warn(service):
    class Disk(MemoryStore):
        durable = True

    async with service() as site:
        await stop(await site.write_letters(store=Disk()))
        assert not site.warnings()


@pytest.mark.slow
@pytest.mark.parametrize("has_heir", [True, False])
@virtual
async def test_readers_that_stop_together_do_not_rely_on_each_other(service, has_heir):
    async with service() as site:
        first = await site.write_letters()
        second = await site.start("w#2")
        if has_heir:
            await site.start("w#3")
        await second.leave()
        await asyncio.gather(stop(first), stop(second))
        assert len(site.warnings()) == (not has_heir)
        assert await site.read_letters() == [b"4.20"] * has_heir


@pytest.mark.slow
@virtual
async def test_reader_takes_no_keys_once_it_has_handed_over_its_own(service):
    async with service() as site:
        first = await site.write_letters()
        second = await site.start("w#2")
        inside.driver(second).dead_letter_keys.hand_over()
        assert await stop(first) < 1
        assert len(site.warnings()) == 1


@pytest.mark.slow
@virtual
async def test_shutdown_without_leave_hands_over(service):
    async with service() as site:
        reader = await site.write_letters()
        await site.start("w#2")
        await reader.shutdown()
        assert await site.read_letters() == [b"4.20"]


@pytest.mark.slow
@virtual
async def test_reader_without_a_link_is_dialed(service, monkeypatch):
    async with service() as site:
        reader = await site.write_letters()
        heir = await site.start("w#2")
        inside.link(reader, heir.id).close(0x10, "test", inside.now(reader))
        assert inside.endpoint(reader).link(heir.id) is None
        dialed = []
        dial = Dialer.dial_member
        monkeypatch.setattr(
            Dialer, "dial_member", lambda self, peer: dialed.append(peer) or dial(self, peer)
        )
        inside.driver(reader).dead_letter_keys.hand_over()
        assert dialed == [heir.id]
        await stop(reader)
        assert inherited_count(heir) == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_other", [True, False])
@virtual
async def test_silent_reader_does_not_hold_up_the_shutdown(service, has_other):
    async with service() as site:
        reader = await site.write_letters()
        filter_frames(await site.start("w#2"), lambda _, frame: type(frame) is not KeyHandover)
        if has_other:
            await site.start("w#3")
        assert await stop(reader) < (1 if has_other else CONFIG.shutdown_timeout / 3)
        assert len(site.warnings()) == (not has_other)


@pytest.mark.slow
@virtual
async def test_inherited_key_releases_a_waiting_letter(service):
    async with service() as site:
        reader = await site.write_letters()
        heir = site.net.node("w#2", store=MemoryStore())
        async with heir:
            inside.driver(reader)._key_exchange.server._keyring = {}  # it answers no request
            letters = heir.subscribe("pay.failed", since=0)
            assert await take_all(letters, 3) == []
            await stop(reader)
            assert payloads(await take_all(letters)) == [b"4.20"]
            assert inherited_count(heir) == 0  # it has moved into the keyring
