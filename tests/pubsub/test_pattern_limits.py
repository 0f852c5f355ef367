"""Subscriptions that exceed a pattern limit are rejected, and the error states the limit."""

import pytest

from plumtree_quic import ConfigError
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.config.patterns import MAX_SUBSCRIPTION_PATTERNS
from tests.rigs import inside
from tests.rigs.nodes import node


async def test_too_many_or_too_long_patterns_are_rejected(pki):
    async with node(pki) as a:
        a.subscribe(["a"] * MAX_SUBSCRIPTION_PATTERNS).close()
        with pytest.raises(ConfigError, match=f"the limit is {MAX_SUBSCRIPTION_PATTERNS:,} topics"):
            a.subscribe(["a"] * (MAX_SUBSCRIPTION_PATTERNS + 1))
        with pytest.raises(ConfigError, match="the limit is 255"):
            a.subscribe(["a", "*" * 256])


@pytest.mark.slow
@pytest.mark.parametrize("order", ["unordered", "fifo"])
async def test_segment_limit_is_shared_by_all_subscriptions_of_a_node(pki, monkeypatch, order):
    monkeypatch.setattr("plumtree_quic.pubsub.registry.MAX_NODE_SEGMENTS", 5)
    async with node(pki) as a, a.subscribe(["a.*", "b"], own=True) as first:
        with pytest.raises(ConfigError, match="the limit is 5 segments"):
            a.subscribe("c.d.e", order=order)
        for _ in range(2):
            a.subscribe("c.d", order=order).close()
        await a.broadcast(b"still open", "a.x")
        assert (await anext(first)).payload == b"still open"


def subscribe_as(owner, uid, topic):
    options = {"own": False, "order": "unordered", "since": None, "ack": "auto", "name": None}
    return inside.subscribe(owner, SubscribeOptions.parse(topic=topic, uid=uid, **options))


async def test_segment_limit_applies_to_each_local_user_separately(pki, monkeypatch):
    for name in ("MAX_NODE_SEGMENTS", "MAX_GUEST_SEGMENTS"):
        monkeypatch.setattr(f"plumtree_quic.pubsub.registry.{name}", 2)
    async with node(pki) as a:
        held = [subscribe_as(a, uid, "a.*") for uid in (1001, 1002, None)]
        with pytest.raises(ConfigError, match="2 segments across all subscriptions of a user"):
            subscribe_as(a, 1001, "b")
        held[0].close()
        subscribe_as(a, 1001, "b").close()
