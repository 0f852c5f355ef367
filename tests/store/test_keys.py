"""The keys of private topics in a store."""

import sqlite3
from contextlib import closing

import attrs
import pytest

from plumtree_quic import MemoryStore, SqliteStore
from plumtree_quic.store.contract import StoredKey
from tests.rigs.broadcast import node
from tests.rigs.store import opened

FIRST = StoredKey(node("a"), b"1" * 32, b"grant 1", 1_000, ("pay.eu",))
SECOND = StoredKey(node("a"), b"2" * 32, b"grant 2", 1_000)


def recovered_keys(store):
    with opened(store) as driven:
        return set(driven.recovered.keys)


@pytest.mark.parametrize("topics", [("",), ("pay.eu", "", "zahlung.ö")])
@pytest.mark.parametrize("is_durable", [False, True])
def test_keys_are_replaced_forgotten_and_recovered(tmp_path, is_durable, topics):
    store = SqliteStore(tmp_path / "messages.db") if is_durable else MemoryStore()
    renewed = attrs.evolve(FIRST, used_until_ms=2_000, topics=topics)
    with opened(store):
        for key in (FIRST, SECOND, renewed):
            store.put_key(key)
        store.forget_key(SECOND.key_id)
    assert recovered_keys(store) == {renewed}


@pytest.mark.parametrize(
    "change",
    [
        "topic_keys SET secret = x'00'",
        "topic_keys SET origin = 'text'",
        "topic_keys SET used_until = 1",
        "key_topics SET topics = x'00'",
    ],
)
def test_corrupt_key_is_discarded_and_logged(tmp_path, caplog, change):
    store = SqliteStore(tmp_path / "messages.db")
    with opened(store):
        store.put_key(FIRST)
        store.put_key(SECOND)
    with closing(sqlite3.connect(tmp_path / "messages.db")) as db, db:
        db.execute(f"UPDATE {change} WHERE key_id = ?", (FIRST.key_id,))
    assert recovered_keys(store) == {SECOND}
    assert [each.event for each in caplog.records] == ["store.corrupt"]
    with closing(sqlite3.connect(tmp_path / "messages.db")) as db:
        assert db.execute("SELECT * FROM key_topics").fetchall() == []
