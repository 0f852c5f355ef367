"""The positions of durable groups in a store."""

import sqlite3
from contextlib import closing

import pytest

from plumtree_quic import MemoryStore, SqliteStore
from tests.rigs.store import opened


def recovered(store):
    with opened(store) as driven:
        return driven.recovered.ledgers


@pytest.mark.parametrize("is_durable", [False, True])
def test_ledgers_are_replaced_forgotten_and_recovered(tmp_path, is_durable):
    store = SqliteStore(tmp_path / "messages.db") if is_durable else MemoryStore()
    with opened(store):
        for name, data in (("a", b"1"), ("b", b"2"), ("a", b"3")):
            store.put_ledger(name, data)
        store.forget_ledger("b")
    assert recovered(store) == {"a": b"3"}


@pytest.mark.parametrize("change", ["data = x'00'", "data = 7", "crc = 'text'"])
def test_corrupt_ledger_is_reported_once(tmp_path, change):
    store = SqliteStore(tmp_path / "messages.db")
    with opened(store):
        store.put_ledger("a", b"1")
        store.put_ledger("b", b"2")
    with closing(sqlite3.connect(tmp_path / "messages.db")) as db, db:
        db.execute(f"UPDATE ledgers SET {change} WHERE name = ?", (b"a",))
    assert recovered(store) == {"a": b"", "b": b"2"}
    assert recovered(store) == {"b": b"2"}
