"""A member that is left behind, and the publisher that goes on without it: both ends say so."""

import asyncio
import contextlib
import logging

import pytest

from plumtree_quic import HealthStatus, NodeId, PlumtreeConfig
from plumtree_quic.messages import Chunk, Gossip, MemberState, Repair
from plumtree_quic.proto.effects import CaughtUp, FellBehind, MemberLagging
from tests.rigs import inside
from tests.rigs.nodes import cluster, node
from tests.rigs.waiting import until

B = NodeId("spiffe://test/node/b")


@pytest.fixture
async def told(pki):
    """A node, and what hands it a fact."""
    async with node(pki, "a") as each:
        yield each, inside.driver(each)._listener.core_event


@contextlib.asynccontextmanager
async def publishing(publisher):
    async def publish():
        while True:
            await publisher.broadcast(bytes(60_000))

    task = asyncio.create_task(publish())
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_a_member_that_takes_no_messages_is_named_by_health_until_it_keeps_up(
    pki, monkeypatch
):
    async with cluster(pki, "ab", PlumtreeConfig.lan(message_cache_ttl=2.0)) as (a, b):
        receive = inside.core(b).receive

        def receive_no_message(peer, message, now):
            return (
                [] if isinstance(message, Gossip | Chunk | Repair) else receive(peer, message, now)
            )

        with monkeypatch.context() as starved:
            starved.setattr(inside.core(b), "receive", receive_no_message)
            async with publishing(a):
                await until(lambda: a.stats()["members_behind"] and b.stats()["fell_behind"])
                assert any(f"no longer waits for {b.id}" in each for each in a.health().reasons)
                assert any(f"too slow for {a.id}" in each for each in b.health().reasons)
        async with publishing(a):
            await until(lambda: a.stats()["members_caught_up"] == 1)
            assert not any("no longer waits" in each for each in a.health().reasons)


async def test_a_member_that_was_left_behind_and_failed_is_no_concern_any_more(told, monkeypatch):
    each, _ = told
    state = MemberState.ALIVE
    monkeypatch.setattr(inside.core(each).tracker, "left_behind", lambda: [B])
    monkeypatch.setattr(inside.core(each).table, "state_of", lambda _: state)
    assert each.health().status is HealthStatus.DEGRADED
    state = MemberState.DEAD
    assert each.health().status is HealthStatus.HEALTHY
    assert each.stats()["members_behind"] == 0


async def test_a_node_that_was_left_behind_is_degraded_for_a_minute(told, monkeypatch):
    node, tell = told
    tell(FellBehind(B))
    health = node.health()
    assert health.status is HealthStatus.DEGRADED
    assert f"too slow for {B}" in health.reasons[0]
    assert node.stats()["fell_behind"] == 1
    monkeypatch.setattr(inside.status(node)._lagging_behind, "window_s", 0.0)
    assert node.health().status is HealthStatus.HEALTHY


async def test_each_of_it_is_one_warning_that_names_the_other_end(told, caplog):
    _, tell = told
    facts = {
        "member.left_behind": MemberLagging(B),
        "member.caught_up": CaughtUp(B),
        "fell_behind": FellBehind(B),
    }
    for event, fact in facts.items():
        caplog.clear()
        tell(fact)
        (line,) = [each for each in caplog.records if each.levelno >= logging.WARNING]
        assert (line.event, line.peer) == (event, B)
        assert B in line.getMessage()
