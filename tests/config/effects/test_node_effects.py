"""Effects of the settings that need a running node: bundling, size limits, signing, health."""

import asyncio
import random
import time

import pytest

from plumtree_quic import ConfigError, HealthStatus, JoinError, MessageTooLarge, PlumtreeConfig
from plumtree_quic.admin.reports import status
from plumtree_quic.config import CompressionConfig, HealthConfig
from plumtree_quic.messages.link import Lane
from tests.rigs import inside, nodes
from tests.rigs.effects import shows_effect_of
from tests.rigs.engines import ON_BOTH
from tests.rigs.waiting import WAIT_S, until


def node(pki, name, **settings):
    return nodes.node(pki, name, PlumtreeConfig.lan(**settings))


def pair(pki, settings_a, settings_b):
    return nodes.running(node(pki, "a", **settings_a), node(pki, "b", **settings_b))


async def built(pki, payloads, **settings):
    """Broadcast `payloads` in one loop iteration; return the number and total size of bundles."""
    async with node(pki, "a", **settings) as a:
        await a.broadcast_many(payloads)
        await a.drain()
        stats = a.stats()
        return stats["bundles_built"], stats["bundle_bytes_built"]


@shows_effect_of("zone")
async def test_zone_appears_in_members_peers_and_status(pki):
    async with pair(pki, {"zone": "eu"}, {"zone": "us"}) as (a, b):
        for each in (a, b):
            zones = {member.node_id: member.zone for member in each.members()}
            assert zones == {a.id: "eu", b.id: "us"}
        assert [(peer.node_id, peer.zone) for peer in a.peers()] == [(b.id, "us")]
        report = status(a)
        assert {each["node_id"]: each["zone"] for each in report["members"]} == zones
        assert [each["zone"] for each in report["peers"]] == ["us"]


@shows_effect_of("bundle_messages_max")
@pytest.mark.parametrize(("limit", "bundles"), [(1_024, 1), (3, 4), (1, 10)])
async def test_bundle_messages_max_limits_messages_per_bundle(pki, limit, bundles):
    assert (await built(pki, [b"x"] * 10, bundle_messages_max=limit))[0] == bundles


@shows_effect_of("bundle_bytes_max")
@pytest.mark.parametrize(("limit", "bundles"), [(61_440, 1), (1_024, 4)])
async def test_bundle_bytes_max_limits_bundle_size(pki, limit, bundles):
    assert (await built(pki, [bytes(600)] * 4, bundle_bytes_max=limit))[0] == bundles


@shows_effect_of("linger")
@pytest.mark.parametrize(("linger", "bundles"), [(0.0, 1), (10.0, 0)])
async def test_linger_delays_a_broadcast_for_batching(pki, linger, bundles):
    async with node(pki, "a", linger=linger, shutdown_timeout=0.2) as a:
        await a.broadcast(b"alone")
        for _ in range(5):
            await asyncio.sleep(0)
        assert a.stats()["bundles_built"] == bundles


WORDS = [random.Random(5).randbytes(random.Random(n).randrange(3, 9)) for n in range(400)]
PROSE = b"".join(random.Random(9).choices(WORDS, k=4_000))


async def bundle_bytes(pki, payload, **compression):
    return (await built(pki, [payload], compression=CompressionConfig(**compression)))[1]


@shows_effect_of("compression.enabled")
async def test_compression_makes_bundles_smaller(pki):
    plain = await bundle_bytes(pki, bytes(5_000), enabled=False)
    assert plain > 5_000
    assert await bundle_bytes(pki, bytes(5_000), enabled=True) < 500


@shows_effect_of("compression.level")
async def test_higher_compression_level_makes_smaller_bundles(pki):
    low = await bundle_bytes(pki, PROSE, enabled=True, level=1)
    assert await bundle_bytes(pki, PROSE, enabled=True, level=19) < low


@shows_effect_of("compression.min_payload_size")
async def test_bundles_below_min_payload_size_are_not_compressed(pki):
    small = await bundle_bytes(pki, bytes(400), enabled=True, min_payload_size=300)
    assert await bundle_bytes(pki, bytes(400), enabled=True, min_payload_size=500) > small + 300


@shows_effect_of("compression.algorithm")
def test_unsupported_compression_algorithm_is_rejected():
    assert CompressionConfig(algorithm="zstd").algorithm == "zstd"
    with pytest.raises(ConfigError, match="algorithm is 'gzip'; allowed: 'zstd'"):
        CompressionConfig(algorithm="gzip")


@pytest.mark.slow
@shows_effect_of("max_message_size")
async def test_message_above_max_message_size_is_not_sent(pki):
    async with node(pki, "a", max_message_size=10) as a:
        await a.broadcast(bytes(10))
        with pytest.raises(MessageTooLarge, match=r"11 bytes.*max_message_size \(10\)"):
            await a.broadcast(bytes(11))
    async with node(pki, "a", max_message_size=11) as a:
        await a.broadcast(bytes(11))


@shows_effect_of("max_message_size")
async def test_message_above_max_message_size_is_not_delivered(pki):
    async with (
        pair(pki, {}, {"max_message_size": 10}) as (a, b),
        b.subscribe() as messages,
    ):
        await a.broadcast(bytes(11))
        await a.broadcast(bytes(10))
        async with asyncio.timeout(WAIT_S):
            async for message in messages:
                assert message.payload == bytes(10)
                break
        assert b.stats()["messages_oversized"] == 1


@shows_effect_of("lane_window")
@pytest.mark.parametrize("window", [139_264, 1 << 20])
async def test_lane_window_limits_bytes_in_flight(pki, window):
    async with pair(pki, {"lane_window": window}, {"lane_window": window}) as (a, b):
        capacity = inside.link(a, b.id).send_capacity(Lane.GOSSIP)
        # The Hello exchange may have left a few bytes without credit.
        assert window - 16_384 < capacity <= window


@shows_effect_of("engine")
@pytest.mark.parametrize("engine", ON_BOTH)
async def test_engine_selects_the_local_quic_implementation(pki, engine):
    async with pair(pki, {"engine": engine}, {"engine": "aioquic"}) as (a, b):
        assert (a.engine.name, [each.engine for each in a.peers()]) == (engine, [engine])
        assert [each.engine for each in b.peers()] == ["aioquic"]
        assert status(a)["engine"]["name"] == engine
        assert [each.key_exchange for each in a.peers() + b.peers()] == ["X25519MLKEM768"] * 2
        assert [each["key_exchange"] for each in status(a)["peers"]] == ["X25519MLKEM768"]


@pytest.mark.slow
@shows_effect_of("shutdown_timeout")
async def test_leave_waits_shutdown_timeout_for_an_unresponsive_peer(pki):
    async with pair(pki, {"shutdown_timeout": 0.2}, {"shutdown_timeout": 0.2}) as (a, b):
        # b stops reading, so nothing that a sends is acknowledged.
        inside.stop_receiving(b)
        await a.broadcast(b"unacknowledged")
        async with asyncio.timeout(WAIT_S):
            await a.leave()
    async with pair(pki, {"shutdown_timeout": 300.0}, {"shutdown_timeout": 0.2}) as (a, b):
        inside.stop_receiving(b)
        await a.broadcast(b"unacknowledged")
        leaving = asyncio.create_task(a.leave())
        _, pending = await asyncio.wait([leaving], timeout=1)
        assert pending
        # `leave` defers cancellation, and would only return once b is declared failed.
        a._runtime.abort()
        await asyncio.wait([leaving])


@shows_effect_of("sign")
async def test_sign_controls_signatures_and_must_match_across_the_cluster(pki):
    async with pair(pki, {"sign": "all"}, {"sign": "all"}) as (a, b):
        checked = b.stats()["keys_signatures_checked"]
        await a.broadcast(b"signed")
        await until(lambda: b.stats()["messages_delivered"] == 1)
        assert b.stats()["keys_signatures_checked"] > checked
    async with pair(pki, {"sign": "off"}, {"sign": "off"}) as (a, b):
        await a.broadcast(b"not signed")
        await until(lambda: b.stats()["messages_delivered"] == 1)
        assert "keys_signatures_checked" not in b.stats()
    async with node(pki, "a", sign="all") as a, node(pki, "b", sign="off") as b:
        with pytest.raises(JoinError):
            await b.join([a.address], timeout=0.1)
        # The handshake continues in the background, and the next join reports its result.
        await until(lambda: "`sign`" in str(inside.dialer(b).last_seed_error))
        with pytest.raises(JoinError, match="use the same `sign` setting on all nodes"):
            await b.join([a.address], timeout=0.1)


async def test_health_uses_the_node_counters_and_configured_thresholds(pki, monkeypatch):
    """tests/observe/test_health.py shows the effect of each threshold."""
    async with node(pki, "a", health=HealthConfig(pending_grafts_degraded=6)) as a:
        assert a.health().status is HealthStatus.HEALTHY
        broadcasts, driver = inside.core(a).broadcasts, inside.driver(a)
        monkeypatch.setattr(broadcasts, "grafted_range_count", lambda: 7)
        monkeypatch.setattr(broadcasts, "cache_usage", lambda: 0.99)
        driver.counters.bundles_delivered = 100
        broadcasts.counters.tree_repaired = 60
        driver.measures.pauses.observe(2.5, time.monotonic())
        inside.status(a).sample()
        reasons = " ".join(a.health().reasons)
        for expected in ("7 announced ranges", "99% full", "60% of bundles", "stalled for 2.5 s"):
            assert expected in reasons
