"""What a subscription gets for the topics and patterns that it names."""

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
    ("wanted", "right"),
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
async def test_a_subscription_gets_each_message_of_its_patterns_once(pki, wanted, right, options):
    async with (
        node(pki, "a", CONFIG, store=MemoryStore()) as a,
        a.subscribe(wanted, own=True, **options) as messages,
    ):
        for topic in TOPICS:
            await a.broadcast(b"alone", topic=topic)
        # A message of every pattern, so that one too many would come before it.
        await a.broadcast(b"large" * 20_000, topic=right[-1])
        got = await collect(messages, len(right) + 1)
        assert [each.topic for each in got] == [*right, right[-1]]


@pytest.mark.parametrize("wanted", [[], "x" * 256, "a\n*", ["orders", None], ["a", b"b"], 5])
async def test_a_pattern_that_can_match_nothing_is_refused(pki, wanted):
    async with node(pki, "a") as a:
        with pytest.raises(ConfigError, match="topic"):
            a.subscribe(wanted)


async def test_a_subscription_that_is_gone_leaves_nothing_behind(pki):
    async with node(pki, "a") as a:
        a.subscribe(["a.*", "b"]).close()
        dropped = a.subscribe(["a.*", "b"], order="fifo")
        del dropped
        gc.collect()
        assert not inside.readers(a).has_name("")  # closes what was collected
        readers = inside.readers(a)
        assert not readers.match_live(["a.b", "b"], is_own=False)
        assert not readers._ordered
        assert not readers._by_topic._root.wild


async def test_subscriptions_of_other_topics_cost_a_message_nothing(pki):
    async with node(pki, "a") as a:
        readers = inside.readers(a)
        held, steps = [a.subscribe("hot")], []
        for count in (10, 10_000):
            held += [a.subscribe(f"client/{number}") for number in range(count)]
            steps.append(lines_run(lambda: readers.match_live(["hot"], is_own=False)))
            steps.append(lines_run(lambda: readers.ordered()))
        assert steps[:2] == steps[2:]
