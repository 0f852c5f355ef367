"""What a store deletes leaves its files, and nothing else does."""

import asyncio
import errno
import itertools
import os
import re
import shutil
import sqlite3
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from random import Random

import pytest

from plumtree_quic.store import sqlite_eraser, sqlite_pages
from plumtree_quic.store.contract import StoredKey
from plumtree_quic.store.interest import Interest
from plumtree_quic.store.sqlite_eraser import Eraser
from plumtree_quic.store.sqlite_pages import DatabaseFile
from tests.rigs import inside, waiting
from tests.rigs.broadcast import node
from tests.rigs.durable import kept
from tests.rigs.keeper_site import GROUP, TOPIC, KeeperSite, compare_often, confirm
from tests.rigs.store import opened, signed, sqlite_store
from tests.rigs.waiting import WAIT_S
from tests.store.test_outbox import STREAM

LATER_MS = 1_000_001
MONTH_MS = 30 * 86_400_000
# The first two ranges include the rows that leave part of their last overflow page unused.
LARGE_SIZES = ((3_900, 4_500), (8_000, 8_600), (4_000, 20_000))


@pytest.fixture
def soon(monkeypatch):
    monkeypatch.setattr(sqlite_eraser, "ERASE_DELAY_S", 0.005)
    monkeypatch.setattr(sqlite_eraser, "BLOCKED_RETRY_S", 0.005)


@pytest.fixture
def only_at_close(monkeypatch):
    monkeypatch.setattr(sqlite_eraser, "ERASE_DELAY_S", 3_600)


def until(condition):
    asyncio.run(waiting.until(condition))


def card(number, size=100):
    """Return a payload of which any fragment of 21 bytes identifies it."""
    return b"<card%05d>" % number * (size // 11)


def file_contents(directory):
    # Read the log first, or a concurrent checkpoint could hide a page.
    paths = sorted(directory.glob("*.db*"), reverse=True)
    return b"".join(path.read_bytes() for path in paths)


def cards_on_disk(directory):
    return set(map(int, set(re.findall(rb"<card(\d{5})>", file_contents(directory)))))


def wait_until_erased(driven):
    driven.settle()
    until(lambda: driven.store._eraser.timeout_s is None)


def put_job(store, number, size=100):
    store.put_outbox_row(signed(number, payload=card(number, size)), node("o"), is_own=True)


def finish_jobs(store, numbers):
    store.forget_outbox_rows(STREAM, [(number, number) for number in numbers])


def churn(driven, seed):
    """Add jobs of random sizes, and finish most of them in random order. Return the others.

    SQLite leaves copies of a few small jobs where they were before it moved them. The large jobs
    reuse the pages of others, and make the log restart.
    """
    random = Random(seed)
    store = driven.store
    pending = list(range(1, 3_001))
    with store._condition:  # one transaction
        for number in pending:
            put_job(store, number, random.randint(20, 600))
    driven.settle()
    random.shuffle(pending)
    with store._condition:
        for _ in range(2_100):
            finish_jobs(store, [pending.pop()])
    driven.settle()
    for first in range(4_000, 5_000, 100):
        with store._condition:
            finish_jobs(store, range(first - 90, first))
            for number in range(first, first + 100):
                put_job(store, number, random.randint(*random.choice(LARGE_SIZES)))
        driven.settle()
        pending += range(first, first + 10)
    return {*pending, *range(4_900, 5_000)}


def assert_intact(directory, pending):
    """Opening verifies the file's structure and each row's checksum."""
    with opened(sqlite_store(directory)) as driven:
        assert {row.first for row in driven.store.recover_outbox().rows} == pending


@contextmanager
def old_release(directory):
    """Open a store as releases up to 0.10.0 did, which erased nothing."""

    class Connection(sqlite3.Connection):
        def execute(self, statement, *arguments):
            statement = statement.replace("secure_delete = ON", "secure_delete = OFF")
            return super().execute(statement, *arguments)

    def connect(*arguments, **options):
        return sqlite3.connect(*arguments, factory=Connection, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Eraser, "_erase", lambda *_, **__: None)
        patch.setattr(Eraser, "finish", lambda _: False)
        with opened(sqlite_store(directory, connect=connect)) as driven:
            yield driven


def leave_old_store(directory):
    """Leave a store with job 1, and the remains of job 2."""
    with old_release(directory) as driven:
        put_job(driven.store, 1)
        put_job(driven.store, 2, 30_000)
        driven.settle()
        finish_jobs(driven.store, [2])
    assert cards_on_disk(directory) == {1, 2}


def events(caplog):
    return [record.event for record in caplog.records]


# --- a running store ------------------------------------------------------------------------------


def put_message(store, data):
    store.put(signed(1, payload=data), node("o"), 1, 0)


def put_overdue(store, data):
    store.reader("r")
    store.set_interest("r", Interest(("**",)))
    put_message(store, data)
    store.expire(LATER_MS)


def put_key(store, data):
    store.put_key(StoredKey(node("o"), b"k", data, 0, (data.decode(),)))


def put_row(store, data):
    store.put_outbox_row(signed(1, payload=data), node("o"), is_own=True)


def put_value(store, data):
    store.put_outbox_value("v", data)


def put_ledger(store, data):
    store.put_ledger("g", data)


def evict(store):
    store.put(signed(2, count=12), node("o"), 1, 0)


DELETIONS = {
    "expired message": (put_message, lambda store: store.expire(LATER_MS)),
    "evicted message": (put_message, evict),
    "forgotten stream": (put_message, lambda store: store.forget(STREAM)),
    "acknowledged overdue message": (put_overdue, lambda store: store.acknowledge("r", 1, 1)),
    "evicted overdue message": (put_overdue, lambda store: store.expire(MONTH_MS)),
    "forgotten reader": (put_overdue, lambda store: store.forget_reader("r")),
    "forgotten key": (put_key, lambda store: store.forget_key(b"k")),
    "replaced key": (put_key, lambda store: put_key(store, b"other")),
    "finished job": (put_row, lambda store: finish_jobs(store, [1])),
    "replaced job": (put_row, lambda store: put_row(store, b"other")),
    "forgotten value": (put_value, lambda store: store.forget_outbox_value("v")),
    "replaced value": (put_value, lambda store: put_value(store, b"other")),
    "forgotten ledger": (put_ledger, lambda store: store.forget_ledger("g")),
    "replaced ledger": (put_ledger, lambda store: put_ledger(store, b"other")),
}


@pytest.mark.parametrize("size", [100, 20_000])
@pytest.mark.parametrize("name", DELETIONS)
def test_deleted_data_is_erased_without_a_further_write(tmp_path, soon, caplog, name, size):
    put, delete = DELETIONS[name]
    with opened(sqlite_store(tmp_path)) as driven:
        put(driven.store, card(1, size))
        wait_until_erased(driven)
        assert cards_on_disk(tmp_path) == {1}
        delete(driven.store)
        until(lambda: not cards_on_disk(tmp_path))
    assert "store.not_erased" not in events(caplog)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_no_copy_of_a_moved_row_remains(tmp_path, soon, seed):
    with opened(sqlite_store(tmp_path)) as driven:
        pending = churn(driven, seed)
        wait_until_erased(driven)
        assert cards_on_disk(tmp_path) == pending
    assert_intact(tmp_path, pending)


def test_erased_bytes_do_not_return_from_the_page_cache(tmp_path, only_at_close):
    path = tmp_path / "store.db"
    with opened(sqlite_store(tmp_path)) as driven:
        put_job(driven.store, 1)
    with closing(sqlite3.connect(path)) as db:
        query = "SELECT rootpage FROM sqlite_master WHERE name = 'outbox'"
        (page,) = db.execute(query).fetchone()
    with old_release(tmp_path), path.open("r+b") as file:
        file.seek((page - 1) * 4_096 + 1_000)
        file.write(card(2))
    with opened(sqlite_store(tmp_path)) as driven:  # reads the page, and then erases it
        put_job(driven.store, 3)
        driven.settle()
        assert cards_on_disk(tmp_path) == {1, 3}


@pytest.mark.slow
def test_close_erases_what_is_not_due_yet(tmp_path, only_at_close):
    with opened(sqlite_store(tmp_path)) as driven:
        pending = churn(driven, seed=1)
    assert cards_on_disk(tmp_path) == pending
    assert_intact(tmp_path, pending)


@pytest.mark.slow
def test_one_step_erases_everything_however_much_has_changed(tmp_path, only_at_close, monkeypatch):
    """Otherwise a busy store could make pages stale faster than it erases them."""
    with opened(sqlite_store(tmp_path)) as driven:
        pending = churn(driven, seed=1)
        eraser = driven.store._eraser
        monkeypatch.setattr(sqlite_eraser, "STEP_INTERVAL_S", 3_600)
        eraser._due_at = 0
        driven.store.expire(0)  # wakes the writer
        until(lambda: eraser.timeout_s is None)
        assert cards_on_disk(tmp_path) == pending


def test_idle_store_neither_wakes_up_nor_writes(tmp_path, soon):
    with opened(sqlite_store(tmp_path)) as driven:
        put_job(driven.store, 1)
        wait_until_erased(driven)
        before = file_contents(tmp_path)
        driven.store.expire(0)
        driven.settle()
        assert driven.store._eraser.timeout_s is None
        assert file_contents(tmp_path) == before


def test_foreign_reader_delays_erasure_but_not_writes(tmp_path, soon, monkeypatch, caplog):
    def connect(*arguments, **options):
        return sqlite3.connect(*arguments, **options | {"timeout": 10 * WAIT_S})

    monkeypatch.setattr(sqlite_eraser, "DEADLINE_S", 0)
    with opened(sqlite_store(tmp_path, connect=connect)) as driven:
        put_job(driven.store, 1)
        wait_until_erased(driven)
        with closing(sqlite3.connect(tmp_path / "store.db")) as backup:
            backup.execute("BEGIN")
            (raw,) = backup.execute("SELECT raw FROM outbox").fetchone()
            finish_jobs(driven.store, [1])
            until(lambda: caplog.records)
            put_job(driven.store, 2)
            driven.settle()
            assert backup.execute("SELECT raw FROM outbox").fetchall() == [(raw,)]
        until(lambda: cards_on_disk(tmp_path) == {2})
        assert not driven.store.failing
    assert events(caplog) == ["store.not_erased"]


def test_continuous_reads_do_not_starve_erasure(tmp_path, soon, monkeypatch, caplog):
    monkeypatch.setattr(sqlite_eraser, "MAX_READ_PAUSE_S", WAIT_S)
    monkeypatch.setattr(sqlite_eraser, "DEADLINE_S", 0)
    reads = threading.Semaphore(0)
    is_reading = threading.Event()
    store = sqlite_store(tmp_path)
    load_bundle = store._load_bundle

    def load_slowly(*arguments):
        is_reading.set()
        reads.acquire(timeout=WAIT_S)
        return load_bundle(*arguments)

    monkeypatch.setattr(store, "_load_bundle", load_slowly)
    with opened(store) as driven:
        for first in (1, 2, 3):
            driven.put(signed(first))
        put_job(store, 1)
        wait_until_erased(driven)
        for _ in range(2):
            store.read_from(1, 1 << 20, lambda page: None)
        assert is_reading.wait(WAIT_S)
        finish_jobs(store, [1])
        until(lambda: not store._eraser._may_read.is_set())
        driven.settle()  # writes continue
        reads.release(3)  # ends the first read, but not the second
        until(lambda: not cards_on_disk(tmp_path))
        reads.release(3)
    assert not caplog.records


@pytest.mark.slow
async def test_keeper_erases_finished_jobs_and_topic_keys(tmp_path, soon, monkeypatch):
    compare_often(monkeypatch)

    def outbox():
        with closing(sqlite3.connect(disk / "messages.db")) as db:
            jobs = [raw for (raw,) in db.execute("SELECT raw FROM outbox")]
            return jobs, [secret for (secret,) in db.execute("SELECT secret FROM topic_keys")]

    def count_on_disk(secrets):
        contents = file_contents(disk)
        return sum(secret[-32:] in contents for secret in secrets)

    async with KeeperSite(tmp_path) as site:
        disk = site.disk("a")
        keeper = await site.keeper("a")
        web = await site.web(keeper)
        receipts = [await web.broadcast(b"%d" % number, TOPIC) for number in range(20)]
        for receipt in receipts:
            await confirm(receipt, copies=1)
        jobs, keys = outbox()
        assert count_on_disk(jobs) == len(jobs) > 0
        assert count_on_disk(keys) == len(keys) > 0

        site.declined = {7}
        await site.worker(keeper)
        await waiting.until(lambda: len(site.billed) == 19 and kept(keeper).failed == 1)
        await keeper.discard_failed(GROUP)
        await web.shutdown()
        later_ms = time.time_ns() // 1_000_000 + MONTH_MS
        inside.driver(keeper).keyring.expire(0, later_ms)
        inside.store(keeper).expire(later_ms)
        await waiting.until(lambda: not count_on_disk(jobs + keys))


# --- what an earlier run has left -----------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_old_store_is_erased_when_it_opens(tmp_path, only_at_close, seed):
    with old_release(tmp_path) as driven:
        pending = churn(driven, seed)
    assert cards_on_disk(tmp_path) > pending
    with opened(sqlite_store(tmp_path)):
        assert cards_on_disk(tmp_path) == pending
    assert_intact(tmp_path, pending)


def impatient_store(directory):
    def connect(*arguments, **options):
        return sqlite3.connect(*arguments, **options | {"timeout": 0})

    return sqlite_store(directory, connect=connect)


@contextmanager
def foreign_read(directory):
    with closing(sqlite3.connect(directory / "store.db")) as db:
        db.execute("BEGIN")
        db.execute("SELECT * FROM meta").fetchall()
        yield db


def test_reader_during_the_start_only_delays_the_scan(tmp_path, soon, caplog):
    leave_old_store(tmp_path)
    with foreign_read(tmp_path) as reader, opened(impatient_store(tmp_path)):
        assert cards_on_disk(tmp_path) == {1, 2}
        reader.rollback()
        until(lambda: cards_on_disk(tmp_path) == {1})
    assert events(caplog) == []


def test_reader_during_the_close_is_reported(tmp_path, only_at_close, caplog):
    with ExitStack() as stack, opened(impatient_store(tmp_path)) as driven:
        put_job(driven.store, 1)
        driven.settle()
        stack.enter_context(foreign_read(tmp_path))
        finish_jobs(driven.store, [1])
    assert events(caplog) == ["store.not_erased"]
    assert_intact(tmp_path, set())
    assert cards_on_disk(tmp_path) == set()


def test_store_is_scanned_once_and_again_after_a_rollback(tmp_path, monkeypatch):
    leave_old_store(tmp_path)
    assert_intact(tmp_path, {1})
    with monkeypatch.context() as patch:
        scans = []
        patch.setattr(DatabaseFile, "erase_all", scans.append)
        assert_intact(tmp_path, {1})
        assert not scans
    leave_old_store(tmp_path)
    assert_intact(tmp_path, {1})
    assert cards_on_disk(tmp_path) == {1}


@pytest.mark.slow
def test_what_a_crash_has_left_is_erased_at_the_next_start(tmp_path, only_at_close):
    assert_intact(tmp_path / "live", set())
    with opened(sqlite_store(tmp_path / "live")) as driven:
        pending = churn(driven, seed=1)
        shutil.copytree(tmp_path / "live", tmp_path / "crashed")
    assert cards_on_disk(tmp_path / "crashed") > pending
    with opened(sqlite_store(tmp_path / "crashed")):
        assert cards_on_disk(tmp_path / "crashed") == pending
    assert_intact(tmp_path / "crashed", pending)


@pytest.mark.parametrize("good_writes", [0, 1, 4])
def test_interrupted_scan_loses_nothing_and_is_repeated(tmp_path, monkeypatch, caplog, good_writes):
    write_zeros = sqlite_pages._write_zeros
    writes = itertools.count()

    def write_half(descriptor, start, end):
        if next(writes) < good_writes:
            return write_zeros(descriptor, start, end)
        write_zeros(descriptor, start, (start + end) // 2)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    leave_old_store(tmp_path)
    monkeypatch.setattr(sqlite_pages, "_write_zeros", write_half)
    with opened(sqlite_store(tmp_path)) as driven:
        monkeypatch.undo()
        put_job(driven.store, 3)
        driven.settle()
    # The first write precedes the scan, which this run can therefore still try.
    assert events(caplog) == (["store.not_erased"] if good_writes else [])
    assert cards_on_disk(tmp_path) == ({1, 2, 3} if good_writes else {1, 3})
    assert_intact(tmp_path, {1, 3})
    assert cards_on_disk(tmp_path) == {1, 3}


def test_unsupported_page_layout_is_left_alone(tmp_path, caplog):
    leave_old_store(tmp_path)
    with closing(sqlite3.connect(tmp_path / "store.db")) as db:
        db.executescript("PRAGMA auto_vacuum = FULL; VACUUM")
    assert_intact(tmp_path, {1})
    assert events(caplog) == ["store.not_erased"]
    assert_intact(tmp_path, {1})
