"""Effects of the storage settings: location, size limits, retention and durability."""

import pytest

from plumtree_quic import ConfigError, PlumtreeConfig, StorageConfig
from tests.rigs import inside, nodes
from tests.rigs.effects import shows_effect_of
from tests.rigs.waiting import until


def node(pki, state_dir=None, **settings):
    config = PlumtreeConfig.lan(storage=StorageConfig(**settings))
    return nodes.node(pki, "a", config, state_dir=state_dir)


@shows_effect_of("storage.enabled")
@pytest.mark.parametrize("on_disk", [True, False])
async def test_storage_is_on_disk_with_a_state_dir_and_in_memory_without(pki, tmp_path, on_disk):
    state_dir = tmp_path / "state" if on_disk else None
    async with node(pki, state_dir, enabled=True) as a:
        await a.broadcast(b"x")
        async with a.subscribe(own=True, since=0) as messages:
            assert (await anext(aiter(messages))).payload == b"x"
    assert (tmp_path / "state" / "messages.db").exists() is on_disk
    async with node(pki, state_dir) as a:
        with pytest.raises(ConfigError, match=r"storage\.enabled"):
            a.subscribe(since=0)


@shows_effect_of("storage.in_memory")
async def test_in_memory_allows_manual_acks_but_no_state_dir(pki, tmp_path):
    async with node(pki, enabled=True, in_memory=True) as a:
        a.subscribe(ack="manual", name="jobs").close()
    with pytest.raises(ConfigError, match="cannot be combined with a state directory"):
        await node(pki, tmp_path, enabled=True, in_memory=True).start()


@shows_effect_of("storage.max_messages", "storage.max_bytes")
@pytest.mark.parametrize(
    ("settings", "limit"),
    [({}, 2_000), ({"max_messages": 1_500}, 1_500), ({"max_bytes": 1 << 20}, (1 << 20) // 1_000)],
)
async def test_oldest_messages_are_evicted_above_a_size_limit(pki, settings, limit):
    async with node(pki, enabled=True, **settings) as a:
        for number in range(2_000):
            await a.broadcast(b"%01000d" % number)
        await a.drain()
        stored = a.stats()["store_messages"]
        assert a.stats()["store_evicted"] == 2_000 - stored
        # Eviction removes whole bundles of up to 1,024 messages.
        assert 0 < stored <= limit
        if not settings:
            assert stored == limit
        async with a.subscribe(own=True, since=0) as messages:
            assert int((await anext(aiter(messages))).payload) == 2_000 - stored


@shows_effect_of("storage.retention")
async def test_messages_expire_after_retention(pki):
    async with node(pki, enabled=True, retention=1.0) as a:
        await a.broadcast(b"x")
        await until(lambda: a.stats()["store_messages"] == 1)
        await until(lambda: a.stats()["store_messages"] == 0)
        assert a.stats()["store_evicted"] == 1


@shows_effect_of("storage.synchronous")
@pytest.mark.parametrize("synchronous", ["full", "normal"])
async def test_synchronous_is_passed_to_the_store(pki, tmp_path, synchronous):
    # tests/store/test_sqlite.py checks that the store passes it on to SQLite.
    async with node(pki, tmp_path, enabled=True, synchronous=synchronous) as a:
        assert inside.store(a)._synchronous == synchronous
