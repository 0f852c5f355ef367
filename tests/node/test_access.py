"""Health reports the messages that a policy or a missing key keeps from `b`. `a` publishes."""

import asyncio
import contextlib

import pytest
from prometheus_client import CollectorRegistry

from plumtree_quic import AsyncClient, HealthStatus, MemoryStore, NotAllowed
from plumtree_quic.admin import http, reports
from plumtree_quic.admin.metrics import NodeMetrics
from plumtree_quic.testing import cluster
from tests.rigs.clients import serving
from tests.rigs.private import drop_keys, policy_text, read_rule, virtual
from tests.rigs.site import ALLOW_ALL
from tests.rigs.topology import allow_only

pytestmark = pytest.mark.slow

GOOD, NO_READ = policy_text("ab"), policy_text("a")
CRM_IS_PRIVATE = GOOD.replace('"hr.**"', '"hr.**", "crm.**"')
NO_PUBLISH = GOOD + '[[deny]]\nidentities = ["/node/a"]\nmay = ["publish"]\ntopics = ["pay.eu"]\n'


@pytest.fixture
def pair(tmp_path):
    @contextlib.asynccontextmanager
    async def run(policy_a=GOOD, policy_b=GOOD):
        (tmp_path / "a").write_text(policy_a)
        (tmp_path / "b").write_text(policy_b)
        async with (
            cluster(0) as net,
            net.node("a", policy=tmp_path / "a") as a,
            net.node("b", policy=tmp_path / "b", store=MemoryStore()) as b,
        ):
            await net.converged()
            yield a, b

    return run


@pytest.fixture
def reload(tmp_path):
    async def write(name, text):
        (tmp_path / name).write_text(text)
        await asyncio.sleep(5)

    return write


async def ignore(_message):
    pass


async def publish(node, count, interval_s):
    for _ in range(count):
        await node.broadcast(b"4.20", "pay.eu")
        await asyncio.sleep(interval_s)


def only_reason(node):
    health = node.health()
    assert (health.status, node.readiness()) == (HealthStatus.DEGRADED, ())
    (reason,) = health.reasons
    return reason


@pytest.mark.parametrize(
    "options", [{}, {"group": "workers"}, {"name": "durable", "ack": "manual"}, None]
)
@virtual
async def test_subscriber_or_map_that_loses_read_degrades_the_node(pair, reload, options):
    async with pair() as (_, b):
        if options is None:
            await b.shared_map("pay.eu").ready()
        else:
            b.subscriber("pay.eu", ignore, **options)
        await reload("b", NO_READ)
        assert "may not read 'pay.eu'" in only_reason(b)
        assert "digest differs" in only_reason(b)
        await reload("a", NO_READ)
        await asyncio.sleep(90)
        assert "digest matches" in only_reason(b)
        await reload("b", GOOD)
        assert b.health().reasons == ()


@virtual
async def test_node_that_has_left_compares_its_current_digest(pair, reload):
    async with pair() as (_, b):
        subscription = b.subscribe("pay.eu")
        await b.leave()
        await reload("b", NO_READ)
        assert not subscription.is_open
        assert any("digest differs" in reason for reason in b.health().reasons)


@virtual
async def test_status_healthz_and_metrics_show_the_problem(pair, reload):
    async with pair() as (_, b):
        b.subscriber("pay.eu", ignore)
        await reload("b", NO_READ)
        registry = CollectorRegistry()
        registry.register(NodeMetrics(b))
        assert registry.get_sample_value("plumtree_health_status") == 1
        assert list(reports.status(b)["reasons"]) == [only_reason(b)]
        assert only_reason(b).encode() in http._health_response(b).body


@pytest.mark.parametrize(
    ("pattern", "before", "after", "topic"),
    [
        ("pay.*", GOOD, NO_READ + read_rule("b", "pay.us"), "pay.*"),
        ("**", GOOD, NO_READ, "pay.**"),
        ("*.eu", GOOD, NO_READ, "pay.eu"),
        ("pay.**", GOOD, GOOD + read_rule("b", "pay.us", "deny"), "pay.us"),
        ("crm.*", GOOD, CRM_IS_PRIVATE + read_rule("b", "crm.us"), "crm.*"),
        ("crm.*", GOOD, GOOD.replace('"hr.**"', '"hr.**", "crm.eu"'), "crm.eu"),
    ],
    ids=["inside", "around", "overlapping", "one denied", "made private", "one made private"],
)
@virtual
async def test_wildcard_that_loses_a_topic_is_reported(pair, reload, pattern, before, after, topic):
    async with pair(policy_b=before) as (a, b):
        subscription = b.subscribe(pattern)
        await publish(a, 1, 1)
        await reload("b", after)
        await asyncio.sleep(70)
        assert f"may no longer read {topic!r}" in only_reason(b)
        await reload("b", after.replace("[[deny]]", "[[allow]]") + read_rule("b", "**"))
        assert b.health().reasons == ()
        await reload("b", after)
        assert "may no longer read" in only_reason(b)
        subscription.close()
        with contextlib.closing(b.subscribe(pattern)):
            await asyncio.sleep(2)
            assert b.health().reasons == ()


@pytest.mark.parametrize(
    "options", [{}, {"group": "workers"}, {"name": "durable", "ack": "manual"}]
)
@virtual
async def test_pattern_without_a_readable_topic_is_reported_until_a_reload(pair, reload, options):
    received = []

    async def receive(message):
        received.append(message.topic)

    async with pair(NO_READ, NO_READ) as (a, b):
        b.subscriber(["news.*", "pay.*"], receive, **options)
        await asyncio.sleep(2)
        assert "may not read any topic that matches 'pay.*'" in only_reason(b)
        assert 'may = ["read"]' in only_reason(b)
        await reload("a", GOOD)
        await reload("b", GOOD)
        assert b.health().reasons == ()
        await publish(a, 1, 5)
        assert received == ["pay.eu"]
        await reload("b", NO_READ)
        assert "may not read any topic that matches 'pay.*'" in only_reason(b)


@virtual
async def test_unreadable_pattern_counts_only_while_it_is_subscribed(pair):
    async with pair(NO_READ, NO_READ) as (_, b):
        with contextlib.closing(b.subscribe("pay.**")):
            await asyncio.sleep(2)
            assert "'pay.**'" in only_reason(b)
        await asyncio.sleep(2)
        assert b.health().reasons == ()


@virtual
async def test_pattern_with_one_readable_topic_is_healthy(pair):
    policy = NO_READ + read_rule("b", "pay.us")
    async with pair(policy, policy) as (a, b):
        b.subscriber("pay.*", ignore)
        await publish(a, 4, 11)
        assert b.health().reasons == ()


@virtual
async def test_wildcard_that_always_skipped_and_one_denied_call_are_healthy(pair, reload):
    async with pair(NO_READ, NO_READ) as (a, b):
        b.subscriber("**", ignore)
        with pytest.raises(NotAllowed):
            b.subscribe("pay.eu")
        await reload("b", NO_READ.replace('"hr.**"', '"hr.**", "crm.**"'))
        await publish(a, 4, 11)
        assert b.health().reasons == ()


MISMATCHES = pytest.mark.parametrize(
    ("policies", "wrong", "text"),
    [
        ((GOOD, NO_PUBLISH), "b", "kept rejecting spiffe://test/node/a on 'pay.eu'"),
        ((ALLOW_ALL, GOOD), "a", "rejecting plaintext from spiffe://test/node/a on 'pay.eu'"),
        ((GOOD, ALLOW_ALL), "b", "could not decrypt 'pay.eu'"),
        ((NO_READ, GOOD), "a", "failing to get the key of 'pay.eu'"),
    ],
    ids=["denied", "plaintext", "unlisted", "key refused"],
)


@MISMATCHES
@virtual
async def test_slow_publisher_is_reported_until_a_policy_is_fixed(
    pair, reload, policies, wrong, text
):
    async with pair(*policies) as (a, b):
        await publish(a, 1, 70)
        # One rejection is healthy, but a key is missing for as long as its message is stored.
        assert bool(b.health().reasons) == ("the key" in text)
        await publish(a, 2, 70)
        assert text in only_reason(b)
        assert "digest differs from that of the publisher" in only_reason(b)
        await reload(wrong, GOOD)
        await publish(a, 1, 2)
        assert b.health().reasons == ()


@virtual
async def test_key_that_does_not_arrive_is_reported_until_it_does(pair):
    async with pair() as (a, b):
        restore = drop_keys(b)
        await publish(a, 1, 15)
        assert "failing to get the key of 'pay.eu'" in only_reason(b)
        assert "digest matches" in only_reason(b)
        restore()
        await asyncio.sleep(15)
        assert b.health().reasons == ()


@virtual
async def test_key_rotation_is_healthy(pair, reload):
    async with pair() as (a, b):
        for number in range(4):
            await publish(a, 1, 2)
            assert b.health().reasons == ()
            await reload("a", GOOD + read_rule(f"{number}"))  # rotates the key
            await asyncio.sleep(10)
        assert b.stats()["topic_keys_fetched"] == 4


@virtual
async def test_reader_that_was_added_later_is_healthy_without_the_older_keys(pair, reload):
    async with pair(NO_READ, NO_READ) as (a, b):
        await publish(a, 1, 1)
        await reload("a", GOOD)
        await reload("b", GOOD)
        await publish(a, 1, 1)
        messages = b.subscribe(since=0)
        await asyncio.sleep(90)
        assert (messages.pending, b.stats()["sealed_unreadable"]) == (1, 0)
        assert b.health().reasons == ()


@virtual
async def test_new_reader_behind_a_hub_is_healthy_without_the_keys_of_history(tmp_path, reload):
    (tmp_path / "all").write_text(NO_READ)
    async with cluster(0, policy=tmp_path / "all") as net, net.node("h", store=MemoryStore()):
        allow_only(net, ("ha", "hb"))
        async with net.node("a") as a:
            await a.ready()
            await publish(a, 1, 1)
            await reload("all", GOOD)
            store = MemoryStore()
            for _ in range(2):  # the second process finds the history in its store
                async with net.node("b", store=store) as b:
                    with contextlib.closing(b.subscribe(since=0)):
                        await asyncio.sleep(25)
                        assert a.stats()["topic_keys_refused"]
                        assert "the key" not in " ".join(b.health().reasons)


@virtual
async def test_lost_key_is_reported_until_a_later_one_for_its_topic_arrives(tmp_path):
    (tmp_path / "all").write_text(GOOD)
    async with cluster(0, policy=tmp_path / "all") as net, net.node("b", store=MemoryStore()) as b:
        b.subscriber("pay.eu", ignore, since=0)
        restore = drop_keys(b)
        async with net.node("a") as a:
            await net.converged()
            await publish(a, 1, 1)
        restore()
        async with net.node("a") as a:
            await a.broadcast(b"", "pay.us")
            await asyncio.sleep(120)
            assert "failing to get the key of 'pay.eu'" in only_reason(b)
            await publish(a, 1, 2)
            assert b.health().reasons == ()


@virtual
async def test_refused_key_is_reported_until_the_publisher_has_a_new_policy(pair, reload):
    async with pair(NO_READ, GOOD) as (a, b):
        await publish(a, 1, 15)
        assert "failing to get the key" in only_reason(b)
        await reload("a", NO_READ + read_rule("c"))
        assert b.health().reasons == ()
        await publish(a, 1, 15)
        assert "failing to get the key" in only_reason(b)


@virtual
async def test_reader_that_was_removed_is_healthy_once_it_has_the_new_policy(pair, reload):
    async with pair() as (a, b):
        await reload("a", NO_READ)
        await publish(a, 1, 15)
        assert "failing to get the key" in only_reason(b)
        await reload("b", NO_READ)
        await asyncio.sleep(70)
        assert b.health().reasons == ()


@virtual
async def test_reader_that_was_added_while_it_was_cut_off_is_healthy(tmp_path, reload):
    (tmp_path / "a").write_text(NO_READ)
    (tmp_path / "b").write_text(GOOD)
    async with (
        cluster(0) as net,
        net.node("a", policy=tmp_path / "a", store=MemoryStore()) as a,
        net.node("b", policy=tmp_path / "b", store=MemoryStore()) as b,
    ):
        await net.converged()
        await asyncio.sleep(5)
        with net.partition(b):
            await publish(a, 1, 1)
            await reload("a", GOOD)
            await publish(a, 1, 1)
        await asyncio.sleep(90)
        assert (b.stats()["messages_delivered"], b.stats()["sealed_unreadable"]) == (1, 0)
        assert b.health().reasons == ()


async def test_subscriber_of_a_client_is_reported(pki, tmp_path, monkeypatch):
    monkeypatch.setattr("plumtree_quic.observe.access.MIN_INTERVAL_S", 0.0)
    (tmp_path / "policy").write_text(policy_text("b"))
    state_dir = tmp_path / "state"
    state_dir.mkdir(0o700)
    async with serving(pki, state_dir, policy=tmp_path / "policy") as node:
        client = AsyncClient(state_dir)
        client.subscriber("pay.eu", ignore)
        async with client, asyncio.timeout(20):
            while "may not read 'pay.eu'" not in str(await asyncio.to_thread(node.health)):
                await asyncio.sleep(0.1)
