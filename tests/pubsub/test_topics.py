"""Matching of messages against a subscription's topics and patterns."""

import gc

import pytest

from plumtree_quic import ConfigError, MemoryStore, PlumtreeConfig, Topic
from tests.config.test_patterns import lines_run
from tests.rigs import inside
from tests.rigs.nodes import collect, node

CONFIG = PlumtreeConfig(max_message_size=1 << 20)
TOPICS = ["orders", "orders.new", "orders.new.urgent", "orders.*", "prices", ""]


@pytest.mark.parametrize("options", [{}, {"order": "fifo"}, {"since": 0}], ids=str)
@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        ("orders.*", ["orders.new", "orders.*"]),
        ("orders.**", ["orders.new", "orders.new.urgent", "orders.*"]),
        (["orders", "prices", "pri*"], ["orders", "prices"]),
        (Topic("orders.*"), ["orders.*"]),
        ([Topic("orders.*"), "orders.*"], ["orders.new", "orders.*"]),
        ({""}, [""]),
        (None, TOPICS),
    ],
    ids=str,
)
async def test_subscription_receives_each_matching_message_once(pki, patterns, expected, options):
    async with (
        node(pki, "a", CONFIG, store=MemoryStore()) as a,
        a.subscribe(patterns, own=True, **options) as messages,
    ):
        for topic in TOPICS:
            await a.broadcast(b"alone", topic=topic)
        # This matches in every case, so any unexpected message would arrive before it.
        await a.broadcast(b"large" * 20_000, topic=expected[-1])
        got = await collect(messages, len(expected) + 1)
        assert [each.topic for each in got] == [*expected, expected[-1]]


@pytest.mark.parametrize("patterns", [[], "x" * 256, "a\n*", ["orders", None], ["a", b"b"], 5])
async def test_invalid_topics_are_rejected(pki, patterns):
    async with node(pki, "a") as a:
        with pytest.raises(ConfigError, match="topic"):
            a.subscribe(patterns)


@pytest.mark.slow
async def test_closed_or_collected_subscription_is_unregistered(pki):
    async with node(pki, "a") as a:
        a.subscribe(["a.*", "b"]).close()
        dropped = a.subscribe(["a.*", "b"], order="fifo")
        del dropped
        gc.collect()
        assert not inside.subscriptions(a).is_durable_open(
            ""
        )  # Also closes garbage-collected subscriptions.
        registry = inside.subscriptions(a)
        assert not registry.match_live(["a.b", "b"], is_own=False)
        assert not registry._ordered
        assert not registry._by_topic._root.wildcard


@pytest.mark.slow
async def test_matching_cost_is_independent_of_unrelated_subscriptions(pki):
    async with node(pki, "a") as a:
        registry = inside.subscriptions(a)
        held, steps = [a.subscribe("hot")], []
        for count in (10, 1_000):
            held += [a.subscribe(f"client/{number}") for number in range(count)]
            steps.append(lines_run(lambda: registry.match_live(["hot"], is_own=False)))
            steps.append(lines_run(lambda: registry.ordered()))
        assert steps[:2] == steps[2:]
