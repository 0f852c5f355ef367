"""`Node.replay`, and dead-letter topics that the policy forbids."""

import asyncio

import attrs
import pytest

from plumtree_quic import ConfigError, HealthStatus, NodeClosed, NotAllowed, PlumtreeConfig, Topic
from plumtree_quic.testing import cluster
from tests.rigs.private import policy_text, read_rule, take_all, virtual
from tests.rigs.site import ALLOW_ALL

DENY_FAILED = '[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["failed"]\n'


async def fail(message):
    raise ConnectionError


async def dead_letter(net, topic="orders.new", target="failed", payload=b"tea", **options):
    """Return the letter that results when node b fails to process a message from node a."""
    net[1].subscriber(topic, fail, dead_letter=target)
    letters = net[2].subscribe(target)
    await net[0].broadcast(payload, topic, **options)
    return await anext(letters), letters


@pytest.fixture
def policy(tmp_path):
    def write(text):
        (path := tmp_path / "policy.toml").write_text(text)
        return path

    return write


@pytest.mark.parametrize("payload", [b"tea", bytes(200_000)], ids=["small", "large"])
@virtual
async def test_replay_restores_the_message_and_a_second_failure_is_dead_lettered(payload):
    trace = f"00-{'1' * 32}-{'2' * 16}-01"
    async with cluster(3, config=PlumtreeConfig.lan(max_message_size=1 << 20)) as net:
        letter, letters = await dead_letter(net, payload=payload, headers={"a": "1"}, trace=trace)
        first_id = letter.headers["dead-letter.id"]
        orders = net[0].subscribe("orders.new")
        for count in ("1", "2"):
            receipt = await net[2].replay(letter, topics=["refunds", "orders.*"])
            message = await anext(orders)
            assert (message.id, message.payload, message.trace) == (receipt.id, payload, trace)
            assert message.headers == {"a": "1", "replay.id": first_id, "replay.count": count}
            letter = await anext(letters)
            assert letter.headers["dead-letter.id"] == str(receipt.id)


@virtual
async def test_dry_run_publishes_nothing():
    async with cluster(3) as net:
        letter, _ = await dead_letter(net)
        everything = net[0].subscribe()
        assert await net[2].replay(letter, topics="orders.*", dry_run=True) is None
        assert [each for each in await take_all(everything) if each.topic != "failed"] == []


@pytest.mark.slow
@pytest.mark.parametrize("dry_run", [False, True])
@virtual
async def test_invalid_letters_and_arguments_are_rejected(dry_run):
    async with cluster(3) as net:
        letter, _ = await dead_letter(net)
        orders = net[0].subscribe("orders.new")
        for topics in ("refunds.*", Topic("orders.*"), "orders", ""):
            with pytest.raises(NotAllowed, match=r"names the topic 'orders\.new'"):
                await net[2].replay(letter, topics=topics, dry_run=dry_run)
        for topics in (None, [], b"orders.*", [1]):
            with pytest.raises(ConfigError, match="topics"):
                await net[2].replay(letter, topics=topics, dry_run=dry_run)
        for bad_letter, problem in [
            (b"tea", "must be a Message"),
            (attrs.evolve(letter, headers={}), "not a dead letter"),
            (attrs.evolve(letter, headers={**letter.headers, "replay.count": "x"}), "replay.count"),
        ]:
            with pytest.raises(ConfigError, match=problem):
                await net[2].replay(bad_letter, topics="**", dry_run=dry_run)
        await net[2].drain()
        with pytest.raises(NodeClosed):
            await net[2].replay(letter, topics="**", dry_run=dry_run)
        assert await take_all(orders) == []


@virtual
async def test_letter_without_its_original_headers_is_not_replayed():
    async with cluster(3) as net:
        letter, _ = await dead_letter(net, headers={"large": "x" * 1000})
        with pytest.raises(ConfigError, match="headers did not fit"):
            await net[2].replay(letter, topics="**")


@virtual
async def test_dry_run_checks_the_permission_to_publish(policy):
    deny = '[[deny]]\nidentities = ["/node/c"]\nmay = ["publish"]\ntopics = ["orders.*"]\n'
    async with cluster(3, policy=policy(ALLOW_ALL + deny)) as net:
        letter, _ = await dead_letter(net)
        with pytest.raises(NotAllowed, match="does not allow"):
            await net[2].replay(letter, topics="**", dry_run=True)


@virtual
async def test_private_letter_is_replayed_only_to_the_same_readers(policy):
    async with cluster(4, policy=policy(policy_text("bc", read_rule("bcd", "hr.**")))) as net:
        letter, letters = await dead_letter(net, "pay.new", "pay.failed")
        for topic in ("public", "hr.new"):
            forged = attrs.evolve(letter, headers={**letter.headers, "dead-letter.topic": topic})
            with pytest.raises(NotAllowed, match="is private"):
                await net[2].replay(forged, topics="**")
        await net[2].replay(letter, topics="pay.*")
        assert (await anext(letters)).headers["replay.count"] == "1"


def test_blocking_node_replays():
    with cluster(2) as (a, b):
        letters = a.subscribe("failed")
        b.broadcast(b"tea", "failed", headers={"dead-letter.topic": "", "dead-letter.id": "1"})
        letter, replayed = next(letters), b.subscribe("")
        assert a.replay(letter, topics="", dry_run=True) is None
        receipt = a.replay(letter, topics="")
        receipt.covered()
        assert next(replayed).id == receipt.id


@pytest.mark.slow
@pytest.mark.parametrize("group", [None, "billing"])
@pytest.mark.parametrize("is_running", [False, True])
@virtual
async def test_forbidden_dead_letter_topic_is_reported_until_the_policy_allows_it(
    policy, caplog, group, is_running
):
    async with cluster(1) as net:
        node = net.node("worker", policy=policy(ALLOW_ALL + DENY_FAILED))
        if not is_running:
            node.subscriber("orders", fail, dead_letter="failed", group=group)
        async with node:
            if is_running:
                node.subscriber("orders", fail, dead_letter="failed", group=group)
            assert caplog.text.count("cannot publish dead letters") == 1
            await asyncio.sleep(120)
            (reason,) = node.health().reasons
            assert "fail (topic 'orders')" in reason
            assert "to publish to topic 'failed'" in reason
            policy(ALLOW_ALL)
            await asyncio.sleep(5)
            assert node.health().status is HealthStatus.HEALTHY


@pytest.mark.parametrize("dry_run", [False, True])
@virtual
async def test_replay_is_refused_if_the_subscriber_that_failed_would_miss_it(dry_run):
    async with cluster(3) as net:
        letter, _ = await dead_letter(net)
        orders = net[0].subscribe("orders.new")
        with pytest.raises(ConfigError, match=r"subscriber .*fail .* lacks own=True"):
            await net[1].replay(letter, topics="orders.*", dry_run=dry_run)
        assert await take_all(orders) == []


@pytest.mark.parametrize("options", [{"own": True}, {"group": "billing"}], ids="".join)
@virtual
async def test_node_replays_to_its_own_subscriber(options):
    async with cluster(2) as (a, b):
        b.subscriber("orders", fail, dead_letter="failed", **options)
        b.subscriber("refunds", fail, dead_letter="failed")
        b.subscriber("orders", lambda message: None)
        letters = b.subscribe("failed", own=True)
        await a.broadcast(b"tea", "orders")
        await b.replay(await anext(letters), topics="orders")
        assert (await anext(letters)).headers["replay.count"] == "1"
