"""The keys of private topics in a store."""

import sqlite3
from contextlib import closing

import attrs
import pytest

from plumtree_quic import MemoryStore, SqliteStore
from plumtree_quic.store.contract import KeyStore, StoredKey
from tests.rigs.broadcast import node
from tests.rigs.store import opened

FIRST, SECOND = (StoredKey(node("a"), bytes([n]) * 32, b"grant %d" % n, 1_000) for n in (1, 2))


def recovered_keys(store):
    with opened(store) as driven:
        return set(driven.recovered.keys)


@pytest.mark.parametrize("is_durable", [False, True])
def test_keys_are_replaced_forgotten_and_recovered(tmp_path, is_durable):
    store = SqliteStore(tmp_path / "messages.db") if is_durable else MemoryStore()
    assert isinstance(store, KeyStore)
    renewed = attrs.evolve(FIRST, used_until_ms=2_000)
    with opened(store):
        for key in (FIRST, SECOND, renewed):
            store.put_key(key)
        store.forget_key(SECOND.key_id)
    assert recovered_keys(store) == {renewed}


@pytest.mark.parametrize("change", ["secret = x'00'", "origin = 'text'", "used_until = 1"])
def test_corrupt_key_is_discarded(tmp_path, change):
    store = SqliteStore(tmp_path / "messages.db")
    with opened(store):
        store.put_key(FIRST)
        store.put_key(SECOND)
    with closing(sqlite3.connect(tmp_path / "messages.db")) as db, db:
        db.execute(f"UPDATE topic_keys SET {change} WHERE key_id = ?", (FIRST.key_id,))
    assert recovered_keys(store) == {SECOND}
