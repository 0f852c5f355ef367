"""SqliteStore: file permissions, locking, migrations, corruption and temporary disk failures."""

import logging
import os
import sqlite3
import stat
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from plumtree_quic.errors import StoreError
from plumtree_quic.store import sqlite, sqlite_schema, sqlite_writer
from plumtree_quic.store.contract import READERS_MAX, ReaderState
from plumtree_quic.store.sqlite import SqliteStore
from plumtree_quic.store.sqlite_eraser import Eraser
from plumtree_quic.store.sqlite_space import DiskSpace
from plumtree_quic.wire import parse_bundle
from tests.rigs.broadcast import key, node
from tests.rigs.forks import fork
from tests.rigs.store import Driven, FaultyConnection, opened, signed, sqlite_store, streams
from tests.rigs.waiting import WAIT_S

ROOT = Path(__file__).parents[2]
O1 = (key("o"), 1)


def open_error(store):
    with pytest.raises(StoreError) as caught:
        store.open(parse_bundle, 0)
    # Closing is safe even if opening failed.
    store.close()
    return str(caught.value)


def edit(path, *statements):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        for statement in statements:
            db.execute(statement)


def firsts(page):
    return [kept.bundle.first for kept in page.kept]


# --- opening ---


@pytest.fixture(params=[0o000, 0o022, 0o277])
def umask(request):
    before = os.umask(request.param)
    yield
    os.umask(before)


@pytest.mark.threat("disclosure")
def test_files_are_private_regardless_of_umask(tmp_path, umask):
    """The store's files have mode 0600, whatever the umask."""
    directory = tmp_path / "new"
    with opened(sqlite_store(directory)) as store:
        store.put(signed(1))
        store.settle()
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}
    names = ("store.db", "store.db-wal", "store.db-shm", "store.db.lock")
    assert modes == dict.fromkeys(names, 0o600)


def test_world_readable_files_are_made_private(tmp_path):
    with opened(sqlite_store(tmp_path)):
        pass
    (tmp_path / "store.db").chmod(0o644)
    (tmp_path / "store.db-wal").touch(0o644)
    with opened(sqlite_store(tmp_path)):
        assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()} == {0o600}


@pytest.mark.slow
def test_second_process_is_locked_out_until_the_first_exits(tmp_path):
    program = (
        "import sys, time\n"
        "from plumtree_quic.store.sqlite import SqliteStore\n"
        "SqliteStore(sys.argv[1]).open(bytes, 0)\n"
        "print('open', flush=True)\n"
        "sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path / "store.db")],
        cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as other:  # fmt: skip
        assert other.stdout.readline() == "open\n"
        text = open_error(sqlite_store(tmp_path))
        assert "in use by another process or node; stop it" in text
        assert str(tmp_path / "store.db") in text
        other.kill()
        other.wait()
        with opened(sqlite_store(tmp_path)):
            pass


def test_second_store_in_the_same_process_is_locked_out(tmp_path):
    with opened(sqlite_store(tmp_path)) as store:
        assert "in use by another process" in open_error(sqlite_store(tmp_path))
        store.put(signed(1))
        store.settle()
        assert firsts(store.read_from(1)) == [1]


def as_nobody(call):
    """Return whether `call` returns true in an unprivileged process. Root ignores file modes."""
    child = fork()
    if not child:
        try:
            if os.getuid() == 0:
                os.setgid(65_534)
                os.setuid(65_534)
            os._exit(0 if call() else 1)
        finally:
            os._exit(2)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_closed_store_can_be_reopened_but_an_open_one_cannot(tmp_path):
    store = SqliteStore(tmp_path / "store.db")
    for run in range(1, 4):
        recovered = store.open(parse_bundle, 0)
        assert sum(len(each.held) for each in recovered.streams) == (run > 1)
        with pytest.raises(StoreError, match="give each node its own store"):
            store.open(parse_bundle, 0)
        assert store.head == run
        store.put(signed(run), node("o"), 1, 0)
        store.close()
    assert store.open(parse_bundle, 0).streams[0].held == ((1, 3),)
    store.close()


def test_read_only_directory_is_rejected_with_a_hint():
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o555)

        def is_rejected():
            text = open_error(sqlite_store(directory))
            return str(directory) in text and "make it writable by this user" in text

        assert as_nobody(is_rejected)
        directory.chmod(0o755)


def test_inaccessible_file_is_rejected_with_a_hint():
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o777)
        (directory / "store.db").touch(0o000)
        (directory / "store.db").chmod(0o000)
        text = "make it a regular file that this user can read and write"
        assert as_nobody(lambda: text in open_error(sqlite_store(directory)))


@pytest.mark.parametrize(
    "make",
    [
        lambda path: path.mkdir(),
        lambda path: path.symlink_to(path.with_name("elsewhere")),
        lambda path: os.mkfifo(path),
    ],
)
def test_non_regular_file_is_rejected(tmp_path, make):
    make(tmp_path / "store.db")
    assert "make it a regular file" in open_error(sqlite_store(tmp_path))
    assert not (tmp_path / "elsewhere").exists()


def test_private_directory_is_created_with_its_parents(tmp_path):
    store = sqlite_store(tmp_path / "one" / "two")
    store.open(parse_bundle, 0)
    store.close()
    assert stat.S_IMODE((tmp_path / "one" / "two").stat().st_mode) == 0o700


def test_directory_that_cannot_be_created_is_reported(tmp_path):
    (tmp_path / "one").touch()
    text = open_error(sqlite_store(tmp_path / "one" / "two"))
    assert str(tmp_path / "one" / "two") in text


@pytest.mark.parametrize(
    "content", [b"no database\n" * 1_000, b"x", bytes(8_192)], ids=["text", "one byte", "zeros"]
)
def test_non_database_file_is_rejected_and_left_untouched(tmp_path, content):
    (tmp_path / "store.db").write_bytes(content)
    text = open_error(sqlite_store(tmp_path))
    assert "move it away" in text
    assert str(tmp_path / "store.db") in text
    assert (tmp_path / "store.db").read_bytes() == content


def test_database_of_another_program_is_rejected(tmp_path):
    edit(tmp_path / "store.db", "CREATE TABLE theirs (a)")
    assert "belongs to another program" in open_error(sqlite_store(tmp_path))


def test_newer_schema_is_rejected_with_both_versions(tmp_path):
    with opened(sqlite_store(tmp_path)):
        pass
    edit(tmp_path / "store.db", "PRAGMA user_version = 7")
    text = open_error(sqlite_store(tmp_path))
    assert "version 7" in text
    assert f"up to {len(sqlite_schema.MIGRATIONS)}" in text


def test_store_opens_after_the_bad_file_is_moved_away(tmp_path):
    (tmp_path / "store.db").write_bytes(b"no database\n" * 1_000)
    open_error(sqlite_store(tmp_path))
    (tmp_path / "store.db").rename(tmp_path / "away")
    with opened(sqlite_store(tmp_path)) as store:
        assert store.recovered.streams == ()


def test_old_schema_is_migrated(tmp_path, monkeypatch):
    with opened(sqlite_store(tmp_path)) as store:
        store.put(signed(1))
    with monkeypatch.context() as patched:

        def rename(db):
            db.execute("CREATE TABLE news (a)")
            db.execute("INSERT INTO news SELECT first FROM bundles")

        patched.setattr(sqlite_schema, "MIGRATIONS", [*sqlite_schema.MIGRATIONS, rename])
        with opened(sqlite_store(tmp_path)) as store:
            assert firsts(store.read_from(1)) == [1]
    with closing(sqlite3.connect(tmp_path / "store.db")) as db:
        assert db.execute("SELECT a FROM news").fetchall() == [(1,)]
        assert db.execute("PRAGMA user_version").fetchone() == (2,)
    assert "version 2" in open_error(sqlite_store(tmp_path))


def test_failed_migration_is_rolled_back(tmp_path, monkeypatch):
    with opened(sqlite_store(tmp_path)) as store:
        store.put(signed(1))

    def fail(db):
        db.execute("DROP TABLE bundles")
        db.execute("no SQL")

    with monkeypatch.context() as patched:
        patched.setattr(sqlite_schema, "MIGRATIONS", [*sqlite_schema.MIGRATIONS, fail])
        assert "cannot be opened" in open_error(sqlite_store(tmp_path))
    with opened(sqlite_store(tmp_path)) as store:
        assert firsts(store.read_from(1)) == [1]


@pytest.mark.parametrize("begin", ["", "PRAGMA journal_mode = WAL"])
def test_empty_file_is_treated_as_version_0(tmp_path, begin):
    (tmp_path / "store.db").touch()
    edit(tmp_path / "store.db", begin)
    with opened(sqlite_store(tmp_path)):
        pass
    with closing(sqlite3.connect(tmp_path / "store.db")) as db:
        assert db.execute("PRAGMA user_version").fetchone() == (len(sqlite_schema.MIGRATIONS),)


@pytest.mark.parametrize(
    ("statement", "problem"),
    [
        ("UPDATE streams SET seen = x'00000000000000010000000000000009'", "invalid stream state"),
        ("UPDATE streams SET epoch = 2", "invalid stream state"),
        ("UPDATE readers SET start = 2", "invalid subscription position"),
        ("UPDATE meta SET head = 1", "invalid head offset"),
        ("DELETE FROM meta", "invalid head offset"),
        ("DELETE FROM streams", "not marked as seen"),
    ],
)
def test_inconsistent_metadata_is_rejected(tmp_path, statement, problem):
    with opened(sqlite_store(tmp_path)) as store:
        store.put(signed(1, count=3))
        store.store.reader("r")
    edit(tmp_path / "store.db", statement)
    text = open_error(sqlite_store(tmp_path))
    assert problem in text
    assert "move it away" in text


def test_lowered_limits_apply_on_open(tmp_path):
    with opened(sqlite_store(tmp_path, messages_max=9)) as store:
        for first in range(1, 9):
            store.put(signed(first))
    with opened(sqlite_store(tmp_path, messages_max=3)) as store:
        assert streams(store.recovered) == {O1: (((1, 8),), (), ((6, 8),))}
        assert store.store.stats()["store_messages"] == 3


def test_synchronous_accepts_only_full_and_normal(tmp_path):
    with pytest.raises(ValueError, match="'full' or 'normal'"):
        SqliteStore(tmp_path / "store.db", synchronous="off; DROP TABLE bundles")


@pytest.mark.parametrize(("synchronous", "level"), [("full", 2), ("normal", 1)])
def test_synchronous_setting_reaches_sqlite(tmp_path, synchronous, level):
    connections = []

    def connect(*arguments, **options):
        connections.append(sqlite3.connect(*arguments, **options))
        return connections[0]

    with opened(sqlite_store(tmp_path, synchronous=synchronous, connect=connect)):
        assert connections[0].execute("PRAGMA synchronous").fetchone() == (level,)
        assert connections[0].execute("PRAGMA journal_mode").fetchone() == ("wal",)


# --- damaged rows ---


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE bundles SET raw = zeroblob(length(raw)) WHERE at = 2",
        "UPDATE bundles SET hop = hop + 1 WHERE at = 2",
        "UPDATE bundles SET crc = crc + 1 WHERE at = 2",
        "UPDATE bundles SET key_id = 5 WHERE at = 2",
        "UPDATE bundles SET epoch = 'x' WHERE at = 2",
        "UPDATE bundles SET at = 20 WHERE at = 2",
        "DELETE FROM origins WHERE key = (SELECT origin FROM bundles WHERE at = 2)",
        "UPDATE origins SET node_id = x'ff' WHERE key = (SELECT origin FROM bundles WHERE at = 2)",
    ],
)
@pytest.mark.parametrize("live", [False, True])
def test_corrupt_row_is_dropped_counted_and_logged(tmp_path, caplog, change, live):
    with opened(sqlite_store(tmp_path)) as store:
        for first, origin in ((1, "o"), (1, "p"), (2, "o")):
            store.put(signed(first, origin=origin), origin=origin)
        store.settle()
        if live:
            edit(tmp_path / "store.db", change)
            assert [kept.at for kept in store.read_from(1).kept] == [1, 3]
            # The writer thread removes, exactly once, the row that the reader thread found.
            assert [kept.at for kept in store.read_from(1).kept] == [1, 3]
            store.settle()
            if "epoch" not in change:
                assert store.evicted == [((key("p"), 1), (1, 1))]
            assert store.store.stats()["store_corrupt"] == 1
            assert store.store.stats()["store_bundles"] == 2
            store.put(signed(3))
            store.settle()
            assert firsts(store.read(O1, 1, 9)) == [1, 2, 3]
    if not live:
        edit(tmp_path / "store.db", change)
        with opened(sqlite_store(tmp_path)) as store:
            assert store.store.stats()["store_corrupt"] == 1
            assert streams(store.recovered)[key("p"), 1] == (((1, 1),), (), ())
            assert firsts(store.read_from(1)) == [1, 2]
    logged = [each for each in caplog.records if getattr(each, "event", "") == "store.corrupt"]
    assert len(logged) == 1


def test_commit_that_drops_a_corrupt_row_reports_correct_sizes(tmp_path):
    path = tmp_path / "store.db"
    with opened(sqlite_store(tmp_path)) as store:
        for first in (1, 2, 3):
            store.put(signed(first))
    edit(path, "UPDATE bundles SET epoch = 'x' WHERE at = 2")
    with (
        closing(sqlite_schema.connect_writer(path, "full", sqlite3.connect)) as db,
        (tmp_path / "store.db.lock").open("wb") as lock,
        closing(DiskSpace(db, path, lock.fileno())) as space,
        closing(Eraser(db, path)) as eraser,
    ):
        limits = sqlite_writer.Limits(1_000.0, 10, 1 << 20)
        writer = sqlite_writer.SqliteWriter(db, path, limits, space, eraser, parse_bundle)
        # The writer thread batches queued calls, so share the transaction with another call.
        outcome = writer.apply([lambda w: w.drop_corrupt(2), lambda w: w.mark_seen(O1, 4, 4)], 1)
        assert (outcome.corrupt, outcome.sizes.bundles, outcome.sizes.messages) == (1, 2, 2)
        assert writer.apply([lambda w: w.mark_seen(O1, 5, 5)], 2).sizes == outcome.sizes


def test_undecodable_bundle_counts_as_corrupt(tmp_path):
    with opened(sqlite_store(tmp_path)) as store:
        store.put(signed(1))
        # The checksum is valid, but the bytes are not a bundle.
        store.put(signed(2).__class__(**{**fields(signed(2)), "raw": b"\0\1\2"}))
        store.settle()
        assert firsts(store.read_from(1)) == [1]
        store.settle()
        assert store.store.stats()["store_corrupt"] == 1


def fields(bundle):
    return {name: getattr(bundle, name) for name in bundle.__slots__ if not name.startswith("__")}


# --- disk failures --------------------------------------------------------------------------------


class FailingDisk:
    """While `on` is set, fails statements that contain `part`, at most `times` times."""

    def __init__(self, monkeypatch, part="COMMIT", when="before", error=None):
        self.part, self.when = part, when
        self.error = error or sqlite3.OperationalError("database or disk is full")
        self.on = False
        self.times = None
        self.failed = threading.Semaphore(0)
        monkeypatch.setattr(FaultyConnection, "hook", staticmethod(self))
        monkeypatch.setattr(sqlite, "RETRY_INTERVAL_S", 0.01)

    def __call__(self, when, statement):
        if self.on and when == self.when and self.part in statement:
            if self.times is not None:
                self.times -= 1
                self.on = self.times > 0
            self.failed.release()
            raise self.error

    def wait(self, times=1):
        for _ in range(times):
            assert self.failed.acquire(timeout=WAIT_S)


def faulty_store(directory, **options):
    return sqlite_store(
        directory, connect=partial(sqlite3.connect, factory=FaultyConnection), **options
    )


def events(caplog):
    return [each.event for each in caplog.records if hasattr(each, "event")]


def until_failing(store, reason):
    deadline = time.monotonic() + WAIT_S
    while reason not in store.store.failing:
        assert time.monotonic() < deadline
        time.sleep(0.001)


@pytest.mark.parametrize("part", ["BEGIN", "INSERT INTO bundles", "INSERT INTO streams", "COMMIT"])
def test_failed_writes_are_retried_in_order_and_logged_once(tmp_path, monkeypatch, caplog, part):
    caplog.set_level(logging.INFO, "plumtree_quic")
    disk = FailingDisk(monkeypatch, part)
    with opened(faulty_store(tmp_path, messages_max=4)) as store:
        store.put(signed(1))
        store.store.reader("r")
        store.settle()
        disk.on = True
        for first in (2, 3):
            store.put(signed(first))
        disk.wait(3)
        for first in (4, 5, 6):
            store.put(signed(first))
        store.store.acknowledge("r", 3, 3)
        failing = store.store.failing
        assert str(tmp_path / "store.db") in failing
        assert "database or disk is full" in failing
        assert store.store.waiting_bytes == 5 * len(signed(1).raw)
        assert store.store.stats()["store_waiting"] == 6
        assert firsts(store.read_from(1)) == [1]
        assert store.evicted == []
        disk.on = False
        store.settle()
        assert store.store.failing == ""
        assert store.store.waiting_bytes == 0
        assert store.evicted == [(O1, (1, 1)), (O1, (2, 2))]
        assert [(kept.at, kept.bundle.first) for kept in store.read_from(1).kept] == [
            (n, n) for n in (3, 4, 5, 6)
        ]
        stats = store.store.stats()
        assert stats["store_commit_errors"] >= 3
        assert (stats["store_evicted"], stats["store_unacked_evicted"]) == (2, 1)
        assert stats["store_messages"] == 4
    assert events(caplog) == ["store.failing", "store.recovered"]
    with opened(sqlite_store(tmp_path, messages_max=4)) as store:
        assert streams(store.recovered) == {O1: (((1, 6),), (), ((3, 6),))}
        assert store.store.reader("r") == ReaderState(2, ((3, 3),))


def test_writes_resume_after_a_real_disk_full_error(tmp_path, monkeypatch):
    full = threading.Event()
    rolled_back = threading.Semaphore(0)
    connections = []

    def connect(*arguments, **options):
        connections.append(sqlite3.connect(*arguments, factory=FaultyConnection, **options))
        return connections[0]

    def hook(when, statement):
        if statement.startswith("BEGIN") and when == "before":
            pages = 1 if full.is_set() else 1 << 20
            # SQLite never sets the limit below the current size.
            sqlite3.Connection.execute(connections[0], f"PRAGMA max_page_count = {pages}")
        if statement == "ROLLBACK" and when == "before":
            rolled_back.release()

    monkeypatch.setattr(FaultyConnection, "hook", staticmethod(hook))
    monkeypatch.setattr(sqlite, "RETRY_INTERVAL_S", 0.01)
    with opened(sqlite_store(tmp_path, connect=connect)) as store:
        store.put(signed(1))
        store.settle()
        full.set()
        for first in (2, 3):
            store.put(signed(first, payload=b"y" * 40_000))
        # Do not wait for ROLLBACK alone: SQLite may have aborted the transaction itself.
        while not store.store.failing:
            rolled_back.acquire(timeout=0.01)
        assert "full" in store.store.failing
        assert store.store.stats()["store_commit_errors"] > 0
        full.clear()
        store.settle()
        assert firsts(store.read_from(1)) == [1, 2, 3]


def test_eviction_to_make_room_is_reported_once_if_its_commit_raises(tmp_path, monkeypatch):
    full = sqlite3.OperationalError("database or disk is full")
    full.sqlite_errorcode = sqlite3.SQLITE_FULL
    faults = []

    def hook(when, statement):
        if faults and when == faults[0][0] and statement == "COMMIT":
            raise faults.pop(0)[1]

    monkeypatch.setattr(FaultyConnection, "hook", staticmethod(hook))
    monkeypatch.setattr(sqlite, "RETRY_INTERVAL_S", 0.01)
    with opened(faulty_store(tmp_path)) as store:
        store.put(signed(1))
        store.settle()
        faults += [("before", full), ("after", sqlite3.OperationalError("disk I/O error"))]
        store.put(signed(2, signed_at=2_000_000), now_ms=2_000_000)
        store.settle()
        assert not faults
        assert store.evicted == [(O1, (1, 1))]
        assert firsts(store.read_from(1)) == [2]


def test_moved_file_is_detected_and_writes_resume_when_it_returns(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "RETRY_INTERVAL_S", 0.01)
    path, aside = tmp_path / "store.db", tmp_path / "aside"
    with opened(sqlite_store(tmp_path)) as store:
        store.put(signed(1))
        store.settle()
        path.rename(aside)
        store.put(signed(2))
        until_failing(store, "No such file")
        path.touch()
        until_failing(store, "the file has been replaced")
        aside.replace(path)
        store.settle()
        assert store.store.failing == ""
    with opened(sqlite_store(tmp_path)) as store:
        assert firsts(store.read_from(1)) == [1, 2]


def test_corruption_found_while_reading_fails_the_store_permanently(tmp_path):
    path = tmp_path / "store.db"
    with opened(sqlite_store(tmp_path, bytes_max=1 << 30)) as store:
        for first in range(1, 13):
            store.put(signed(first, payload=os.urandom(50_000)))
        store.settle()
        edit(path, "PRAGMA wal_checkpoint(TRUNCATE)")
        size = path.stat().st_size
        with path.open("r+b") as file:
            file.seek(size // 2)
            file.write(bytes(size // 2))
        assert store.read_from(1, 1 << 30).more
        # The next start would reject the file, so anything accepted now would be lost.
        assert "is damaged" in store.store.failing
        assert "move it away" in store.store.failing
        store.store.see(O1, 100, 100)
        store.settle()
        assert "is damaged" in store.store.failing
    assert "is damaged" in open_error(sqlite_store(tmp_path))


def test_commit_that_succeeds_but_raises_is_not_applied_twice(tmp_path, monkeypatch):
    disk = FailingDisk(monkeypatch, "COMMIT", when="after")
    with opened(faulty_store(tmp_path, messages_max=3)) as store:
        for first in (1, 2, 3):
            store.put(signed(first))
        store.settle()
        disk.times, disk.on = 1, True
        store.put(signed(4))
        disk.wait()
        store.put(signed(5))
        store.settle()
        assert store.evicted == [(O1, (1, 1)), (O1, (2, 2))]
        assert [(kept.at, kept.bundle.first) for kept in store.read_from(1).kept] == [
            (n, n) for n in (3, 4, 5)
        ]
        assert store.store.stats()["store_evicted"] == 2


def test_writes_resume_after_another_connection_releases_its_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "RETRY_INTERVAL_S", 0.01)
    monkeypatch.setattr(sqlite_schema, "BUSY_TIMEOUT_S", 0.01)
    with opened(sqlite_store(tmp_path)) as store:
        with closing(sqlite3.connect(tmp_path / "store.db", isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            store.put(signed(1))
            waiting = threading.Event()
            while not store.store.failing:
                waiting.wait(0.01)
            assert "locked" in store.store.failing
            other.execute("ROLLBACK")
        store.settle()
        assert firsts(store.read_from(1)) == [1]


def test_unexpected_exception_does_not_kill_the_writer_thread(tmp_path, monkeypatch, caplog):
    disk = FailingDisk(monkeypatch, "COMMIT", error=ZeroDivisionError("ours"))
    with opened(faulty_store(tmp_path)) as store:
        disk.on = True
        store.put(signed(1))
        disk.wait(2)
        assert "ours" in store.store.failing
        disk.on = False
        store.settle()
        assert firsts(store.read_from(1)) == [1]
    assert [bool(each.exc_info) for each in caplog.records if each.event == "store.failing"] == [
        True
    ]


def test_close_flushes_pending_writes(tmp_path):
    store = Driven(sqlite_store(tmp_path))
    with store.store._condition:
        for first in range(1, 6):
            store.put(signed(first))
        closing_thread = threading.Thread(target=store.store.close)
        closing_thread.start()
    closing_thread.join(WAIT_S)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["store.db", "store.db.lock"]
    with opened(sqlite_store(tmp_path)) as store:
        assert firsts(store.read_from(1)) == [1, 2, 3, 4, 5]


def test_close_times_out_and_logs_the_unwritten_bundles(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(sqlite, "CLOSE_TIMEOUT_S", 0.05)
    disk = FailingDisk(monkeypatch)
    store = Driven(faulty_store(tmp_path))
    store.put(signed(1))
    store.settle()
    disk.on = True
    store.put(signed(2))
    disk.wait()
    store.put(signed(3))
    store.store.see(O1, 9, 9)
    store.store.close()
    store.store.close()
    (last,) = [each for each in caplog.records if each.event == "store.unwritten"]
    assert last.bundles == 2
    disk.on = False
    with opened(sqlite_store(tmp_path)) as store:
        assert streams(store.recovered) == {O1: (((1, 1),), (), ((1, 1),))}
        assert store.store.head == 2


def test_close_retries_a_failed_write_immediately(tmp_path, monkeypatch):
    disk = FailingDisk(monkeypatch)
    monkeypatch.setattr(sqlite, "RETRY_INTERVAL_S", WAIT_S)
    store = Driven(faulty_store(tmp_path))
    disk.on = True
    store.put(signed(1))
    disk.wait()
    disk.on = False
    store.store.close()
    with opened(sqlite_store(tmp_path)) as store:
        assert firsts(store.read_from(1)) == [1]


def test_store_survives_a_closed_event_loop(tmp_path):
    store = sqlite_store(tmp_path)
    store.open(parse_bundle, 0)
    ended = threading.Semaphore(0)

    def post(function):
        ended.release()
        raise RuntimeError("Event loop is closed")

    store.attach(post, lambda committed: None)
    store.put(signed(1), node("o"), 1, 0)
    assert ended.acquire(timeout=WAIT_S)
    store.read_from(1, 1, lambda page: None)
    assert ended.acquire(timeout=WAIT_S)
    store.put(signed(2), node("o"), 1, 0)
    store.close()
    with opened(sqlite_store(tmp_path)) as driven:
        assert firsts(driven.read_from(1)) == [1, 2]


def test_read_error_returns_an_empty_page_with_more_set(tmp_path, monkeypatch, caplog):
    real = sqlite_schema.connect_reader

    class Unreadable(sqlite3.Connection):
        on = False

        def execute(self, *arguments):
            if Unreadable.on:
                raise sqlite3.OperationalError("disk I/O error")
            return super().execute(*arguments)

    monkeypatch.setattr(
        sqlite, "connect_reader",
        lambda path: (real(path).close(), sqlite3.connect(
            path, factory=Unreadable, isolation_level=None, check_same_thread=False
        ))[1],
    )  # fmt: skip
    with opened(sqlite_store(tmp_path)) as store:
        store.put(signed(1))
        store.settle()
        Unreadable.on = True
        for page in (store.read_from(1), store.read(O1, 1, 1)):
            assert (page.kept, page.more) == ((), True)
        assert store.store.stats()["store_read_errors"] == 2
        Unreadable.on = False
        assert firsts(store.read_from(1)) == [1]
    assert events(caplog) == ["store.unreadable"]


# --- bounds ---


def test_wal_stays_bounded_during_concurrent_reads(tmp_path):
    with opened(sqlite_store(tmp_path, messages_max=50)) as store:
        for first in range(1, 400):
            store.put(signed(first, payload=b"z" * 30_000))
            if first % 10 == 0:
                store.settle()
                store.read_from(first - 5, 1)
        assert (tmp_path / "store.db-wal").stat().st_size < 8 << 20


@pytest.mark.parametrize("failing", ["store-reader", "store-writer"])
def test_failure_to_start_a_thread_releases_the_store(tmp_path, monkeypatch, failing):
    def start(thread):
        if thread.name == failing:
            raise RuntimeError("can't start new thread")
        real(thread)

    real = threading.Thread.start
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", start)
        assert "can't start new thread" in open_error(sqlite_store(tmp_path))
    assert not {each.name for each in threading.enumerate()} & {"store-writer", "store-reader"}
    with opened(sqlite_store(tmp_path)):
        pass


def test_read_error_at_the_end_of_recovery_releases_the_store(tmp_path, monkeypatch):
    error = sqlite3.OperationalError("disk I/O error")
    FailingDisk(monkeypatch, "SELECT name FROM unowned_readers", error=error).on = True
    assert "disk I/O error" in open_error(faulty_store(tmp_path))
    with opened(sqlite_store(tmp_path)):
        pass


def test_close_stops_the_threads_and_releases_the_lock(tmp_path):
    for _ in range(READERS_MAX // 8):
        with opened(sqlite_store(tmp_path)):
            assert {each.name for each in threading.enumerate()} >= {"store-writer", "store-reader"}
        assert not {each.name for each in threading.enumerate()} & {"store-writer", "store-reader"}


def test_full_disk_at_startup_asks_for_space_instead_of_discarding_the_store(tmp_path):
    def connect(*arguments, **options):
        db = sqlite3.connect(*arguments, **options)
        db.execute("PRAGMA max_page_count = 2")
        return db

    with pytest.raises(StoreError, match="disk is full; free some space"):
        Driven(sqlite_store(tmp_path, connect=connect))


# --- origins ---


def stored_origins(directory):
    with closing(sqlite3.connect(directory / "store.db")) as db:
        return {node_id.decode() for (node_id,) in db.execute("SELECT node_id FROM origins")}


@pytest.mark.parametrize("per_transaction", [1, 3, 100])
def test_origin_is_stored_exactly_as_long_as_it_has_bundles(tmp_path, per_transaction):
    bundles = list(enumerate("abacdefeba", 1))
    with opened(sqlite_store(tmp_path, messages_max=3)) as driven:
        for start in range(0, len(bundles), per_transaction):
            with driven.store._condition:
                for seq, origin in bundles[start : start + per_transaction]:
                    driven.put(signed(seq, origin=origin), origin)
            driven.settle()
            latest = bundles[: start + per_transaction][-3:]
            assert stored_origins(tmp_path) == {node(origin) for _, origin in latest}
    with opened(sqlite_store(tmp_path)) as driven:
        assert [each.origin for each in driven.read_from(1).kept] == list(map(node, "eba"))


def test_origin_is_deleted_with_its_last_stream(tmp_path):
    with opened(sqlite_store(tmp_path)) as driven:
        for epoch in (1, 2):
            driven.put(signed(1, epoch=epoch))
        for epoch, remaining in ((1, {node("o")}), (2, set())):
            driven.store.forget((key("o"), epoch))
            driven.settle()
            assert stored_origins(tmp_path) == remaining
