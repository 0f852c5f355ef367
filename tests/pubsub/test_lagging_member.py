"""When a publisher stops waiting for a lagging member, both nodes report it."""

import asyncio
import contextlib
import logging

import pytest

from plumtree_quic import HealthStatus, NodeId, PlumtreeConfig
from plumtree_quic.messages.broadcast import Chunk, Gossip, Repair
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.effects import CaughtUp, FellBehind, MemberLagging
from tests.rigs import inside
from tests.rigs.nodes import cluster, node
from tests.rigs.private import virtual
from tests.rigs.waiting import until

B = NodeId("spiffe://test/node/b")


@pytest.fixture
async def node_with_emit(pki):
    """A node, and a function that passes it an event from the core."""
    async with node(pki, "a") as each:
        yield each, inside.driver(each).listener.on_core_event


@contextlib.asynccontextmanager
async def publishing(publisher):
    async def publish():
        while True:
            await publisher.broadcast(bytes(60_000))
            await asyncio.sleep(0.02)

    task = asyncio.create_task(publish())
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize("packet_engine", ["auto"], indirect=True)
@virtual
async def test_health_names_a_lagging_member_until_it_catches_up(pki, monkeypatch):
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
                assert any(f"could not keep up with {a.id}" in each for each in b.health().reasons)
        async with publishing(a):
            await until(lambda: a.stats()["members_caught_up"] == 1)
            assert not any("no longer waits" in each for each in a.health().reasons)


@contextlib.asynccontextmanager
async def left_behind(publisher, member, monkeypatch):
    """Drop the messages to `member` until the block ends, starting it once the member lags."""
    receive = inside.core(member).receive

    def drop_messages(peer, message, now):
        return [] if isinstance(message, Gossip | Chunk | Repair) else receive(peer, message, now)

    with monkeypatch.context() as starved:
        starved.setattr(inside.core(member), "receive", drop_messages)
        async with publishing(publisher):
            await until(lambda: publisher.stats()["members_behind"])
        yield


@pytest.mark.slow
@pytest.mark.parametrize("packet_engine", ["auto"], indirect=True)
@virtual
async def test_idle_publisher_recovers_once_the_missed_messages_have_expired(pki, monkeypatch):
    async with cluster(pki, "ab", PlumtreeConfig.lan(message_cache_ttl=2.0)) as (a, b):
        async with left_behind(a, b, monkeypatch):
            await asyncio.sleep(10.0)
        await asyncio.sleep(65.0)
        assert (a.health().reasons, a.stats()["members_behind"]) == ((), 0)


@pytest.mark.slow
@pytest.mark.parametrize("packet_engine", ["auto"], indirect=True)
@virtual
async def test_member_that_lagged_twice_is_not_reported_while_it_keeps_up(pki, monkeypatch):
    async with cluster(pki, "ab", PlumtreeConfig.lan(message_cache_ttl=2.0)) as (a, b):
        for is_reinstated in (True, False):
            async with left_behind(a, b, monkeypatch):
                pass
            async with publishing(a):
                await until(lambda: not any("no longer waits" in r for r in a.health().reasons))
            assert (a.stats()["members_behind"] == 0) == is_reinstated


async def test_lagging_member_no_longer_degrades_health_once_it_is_dead(
    node_with_emit, monkeypatch
):
    each, _ = node_with_emit
    state = MemberState.ALIVE
    monkeypatch.setattr(inside.core(each).tracker, "lagging_members", lambda: [B])
    monkeypatch.setattr(inside.core(each).table, "state_of", lambda _: state)
    assert each.health().status is HealthStatus.DEGRADED
    state = MemberState.DEAD
    assert each.health().status is HealthStatus.HEALTHY
    assert each.stats()["members_behind"] == 0


async def test_node_that_fell_behind_is_degraded_for_a_minute(node_with_emit, monkeypatch):
    node, emit = node_with_emit
    emit(FellBehind(B))
    health = node.health()
    assert health.status is HealthStatus.DEGRADED
    assert f"could not keep up with {B}" in health.reasons[0]
    assert node.stats()["fell_behind"] == 1
    monkeypatch.setattr(inside.status(node)._lagging_behind, "window_s", 0.0)
    assert node.health().status is HealthStatus.HEALTHY


async def test_each_lag_event_logs_one_warning_that_names_the_peer(node_with_emit, caplog):
    _, emit = node_with_emit
    effects = {
        "member.left_behind": MemberLagging(B),
        "member.caught_up": CaughtUp(B),
        "fell_behind": FellBehind(B),
    }
    for event, effect in effects.items():
        caplog.clear()
        emit(effect)
        (line,) = [each for each in caplog.records if each.levelno >= logging.WARNING]
        assert (line.event, line.peer) == (event, B)
        assert B in line.getMessage()
