"""The outbox of a SqliteStore: its row format, corruption, failed commits and crashes."""

import errno
import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

import attrs
import pytest

from plumtree_quic.store import sqlite
from plumtree_quic.store.outbox import OutboxRow
from plumtree_quic.store.sqlite_outbox import OutboxTables, RowDeletion, RowInsertion
from plumtree_quic.wire import build_bundle
from tests.rigs.broadcast import key, node
from tests.rigs.durable import logged
from tests.rigs.store import FaultyConnection, opened, signed, sqlite_store
from tests.store.test_outbox import STREAM, firsts, read, recovered


def put(store, *numbers):
    for first in numbers:
        store.put_outbox_row(signed(first, key_id=b"k" * 16), node("o"), is_own=True)


def edit(directory, statement):
    with closing(sqlite3.connect(directory / "store.db")) as db, db:
        db.execute(statement)


def test_rows_describe_sealed_chunks_and_share_their_objects(tmp_path):
    store = sqlite_store(tmp_path)
    bundles = []
    for index in range(3):
        chunk = build_bundle(
            origin=key("o"), epoch=1 << 40, first=5 + index, messages=[("t", b"x")],
            chunk=(index, 3, 3), key_id=b"k" * 16, signed_at=1 << 41,
        )  # fmt: skip
        extras = attrs.evolve(chunk.extras, topic_key_ids=(b"", b"t" * 32))
        bundles.append(attrs.evolve(chunk, extras=extras))
    with opened(store):
        for bundle in bundles:
            store.put_outbox_row(bundle, node("o"), is_own=False)
    rows = recovered(store).rows
    assert rows == [OutboxRow.of(bundle, node("o"), is_own=False) for bundle in bundles]
    assert rows[2].large == (5, 7)
    for name in ("origin", "epoch", "key_id", "topic_key_ids"):
        assert getattr(rows[0], name) is getattr(rows[2], name)


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize(
    "change",
    ["raw = x'00'", "raw = CAST(x'ff' AS TEXT)", "header = 7", "crc = 'text'", "first = 3.5"],
)
def test_corrupt_row_is_reported_once_and_spares_the_others(tmp_path, caplog, change, is_open):
    store = sqlite_store(tmp_path)
    statement = f"UPDATE outbox SET {change} WHERE first = 2"
    with opened(store):
        put(store, 1, 2, 4)
    if not is_open:
        edit(tmp_path, statement)
    with opened(store) as driven:
        if is_open:
            edit(tmp_path, statement)
        else:
            assert [row.first for row in store.recover_outbox().rows] == [1, 4]
        assert firsts(read(driven)) == firsts(read(driven)) == [1, 4]
    assert [row.first for row in recovered(store).rows] == [1, 4]
    assert store.stats()["store_corrupt"] == len(logged(caplog, "store.corrupt")) == 1


def test_row_that_replaces_a_corrupt_one_is_not_deleted_in_its_place(tmp_path):
    store = sqlite_store(tmp_path)
    with opened(store) as driven:
        put(store, 1)
        driven.settle()
        with closing(sqlite3.connect(tmp_path / "store.db")) as db, db:
            db.execute("UPDATE outbox SET raw = x'00'")
            columns = db.execute("SELECT id, header, raw, crc FROM outbox").fetchone()
        store.forget_outbox_rows(STREAM, [(1, 1)])
        put(store, 1)  # reuses the row's ID
        store._enqueue(lambda writer: writer.drop_corrupt_outbox_row(columns))
        assert firsts(read(driven)) == [1]


@pytest.mark.parametrize("change", ["data = x'00'", "data = 7", "crc = 'text'"])
def test_corrupt_value_is_logged_and_empty_until_it_is_replaced(tmp_path, change, caplog):
    store = sqlite_store(tmp_path)
    with opened(store):
        store.put_outbox_value("a", b"1")
        store.put_outbox_value("b", b"2")
    edit(tmp_path, f"UPDATE outbox_values SET {change} WHERE name = x'61'")
    assert recovered(store).values == recovered(store).values == {"a": b"", "b": b"2"}
    with opened(store):
        store.put_outbox_value("a", b"3")
    assert caplog.text.count("damaged values in the outbox (1, such as 'a')") == 3
    caplog.clear()
    assert recovered(store).values == {"a": b"3", "b": b"2"}
    assert not caplog.records


def test_value_with_a_corrupt_name_is_logged_and_can_be_forgotten(tmp_path, caplog):
    store = sqlite_store(tmp_path)
    with opened(store):
        store.put_outbox_value("a", b"1")
    edit(tmp_path, "UPDATE outbox_values SET name = x'ff'")
    with opened(store):
        ((name, data),) = store.recover_outbox().values.items()
        store.forget_outbox_value(name)
    assert (data, recovered(store).values) == (b"", {})
    assert [record.event for record in caplog.records] == ["store.corrupt"]


def test_deletions_that_overtake_spare_the_rows_that_are_put_again(tmp_path):
    with opened(store := sqlite_store(tmp_path)):
        put(store, 1, 2, 3, 4, 5)
    queued = [
        RowInsertion(signed(1), node("o"), is_own=True),
        RowDeletion(STREAM, ((1, 4),)),
        RowInsertion(signed(2), node("o"), is_own=True),
        RowInsertion(signed(3), node("o"), is_own=True),
        RowInsertion(signed(4, epoch=2), node("o"), is_own=True),
        RowDeletion(STREAM, ((3, 3),)),
    ]
    with closing(sqlite3.connect(tmp_path / "store.db")) as db:
        assert OutboxTables(db).find_deletable(queued) == [1, 3, 4]  # the IDs count from 1 too


def test_many_rows_and_ranges_take_few_statements(tmp_path):
    statements = []

    class Counting(FaultyConnection):
        hook = staticmethod(lambda when, statement: statements.append(when))

    store = sqlite_store(tmp_path, connect=partial(sqlite3.connect, factory=Counting))
    with opened(store) as driven:
        statements.clear()
        with store._condition:
            put(store, *range(1, 2_001))
            store.forget_outbox_rows(STREAM, [(first, first) for first in range(1, 2_001, 2)])
        assert firsts(read(driven)) == list(range(2, 2_001, 2))
        assert statements.count("before") < 80


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_batch_is_applied_once_whichever_statement_fails(tmp_path, monkeypatch, is_full):
    monkeypatch.setattr(sqlite, "RETRY_INTERVAL_S", 0.001)
    countdown = [-1]

    def fail(when, statement):
        # Only a COMMIT can fail after taking effect, and not because of a full disk.
        if when == "before" or (statement == "COMMIT" and not is_full):
            countdown[0] -= 1
            if countdown[0] == 0:
                raise OSError(errno.ENOSPC if is_full else errno.EIO, "injected")

    class Failing(FaultyConnection):
        hook = staticmethod(fail)

    for number in range(1, 100):
        directory = tmp_path / str(number)
        store = sqlite_store(directory, connect=partial(sqlite3.connect, factory=Failing))
        with opened(store) as driven:
            put(store, 1, 2, 3)
            driven.settle()
            with store._condition:
                countdown[0] = number
                put(store, 4, 5)
                store.forget_outbox_rows(STREAM, [(2, 4)])
                put(store, 3, 6)
                store.put_outbox_value("a", b"1")
                ticket = store.put(signed(6), node("o"), 0, 0)[0]
            while driven.through < ticket:
                driven.step()
            has_failed = countdown[0] <= 0
            countdown[0] = -1
        contents = recovered(store)
        assert ([row.first for row in contents.rows], contents.values) == (
            [1, 3, 5, 6],
            {"a": b"1"},
        )
        if not has_failed:
            break
    assert 5 < number < 99


@pytest.mark.slow
def test_reported_commits_survive_kill_9_at_any_call(tmp_path):
    command = [sys.executable, "-m", __name__, tmp_path, "3"]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[2])
    states = [([], {}), ([1, 2, 3], {"a": b"1"}), ([1, 4], {"a": b"2"}), ([], {})]
    found = set()
    for name, reported in json.loads(output).items():
        contents = recovered(sqlite_store(tmp_path / name))
        state = ([row.first for row in contents.rows], contents.values)
        assert state in states[reported : reported + 2], name
        found.add(reported)
    assert found == {0, 1, 2, 3}


if __name__ == "__main__":
    from tests.rigs import store as rig
    from tests.rigs import store_crash

    rig.SCRIPT = [
        [lambda store: store.put_outbox_value("a", b"1"), lambda store: put(store, 1, 2, 3)],
        [
            lambda store: put(store, 4),
            lambda store: store.put_outbox_value("a", b"2"),
            lambda store: store.forget_outbox_rows(STREAM, [(2, 3)]),
        ],
        [
            lambda store: store.forget_outbox_rows(STREAM, [(1, 9)]),
            lambda store: store.forget_outbox_value("a"),
        ],
    ]
    store_crash.main()
