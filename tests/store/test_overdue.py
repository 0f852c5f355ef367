"""Both stores keep unacknowledged messages beyond their limits, and nothing else."""

import random
import sqlite3
import tracemalloc
from contextlib import closing

import pytest

from plumtree_quic import MemoryStore, SqliteStore, StoreError, Topic
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.resume.bookmark import pop_bookmark, set_bookmark
from plumtree_quic.store import memory
from plumtree_quic.store.contract import ACKED_RUNS_MAX, BOOKMARK_NAME, READERS_MAX
from plumtree_quic.store.interest import Interest
from plumtree_quic.store.names import reader_key
from plumtree_quic.store.overdue import MAX_OVERDUE_S
from plumtree_quic.wire import build_bundle, parse_bundle
from tests.rigs.broadcast import key, node
from tests.rigs.store import A, Driven

STREAM = (key("o"), 1)
EXPIRED_MS = 300_001
TOO_OLD_MS = int(1000 * MAX_OVERDUE_S) + 1
ORDERS = Interest(("orders.*",))


class Rig:
    """A store that can be reopened."""

    def __init__(self, path):
        self.path = path
        self.store = None

    def open(self, now_ms=0, **limits):
        if self.store is not None:
            self.store.close()
        elif self.path is None:
            self.store = MemoryStore(**limits)
        else:
            self.store = SqliteStore(self.path, synchronous="normal", **limits)
        self.driven = Driven(self.store, now_ms)
        return self.store

    def subscribe(self, name="r", interest=ORDERS):
        self.store.reader(name)
        self.store.set_interest(name, interest)

    def put(self, *topics, size=1, now_ms=0, origin="o"):
        bundle = build_bundle(
            origin=key(origin),
            epoch=1,
            first=self.store.head,
            messages=[(topic, bytes(size)) for topic in topics],
            key_id=A,
            signed_at=now_ms,
        )
        self.driven.put(bundle, origin, now_ms=now_ms, chain=[b"certificate"])

    def offsets(self):
        self.driven.settle()
        return [each.at for each in self.driven.read_from(1).kept]

    def stat(self, name):
        self.driven.settle()
        return self.store.stats()[f"store_{name}"]


@pytest.fixture(params=["memory", "sqlite"])
def rig(request, tmp_path):
    rig = Rig(tmp_path / "store.db" if request.param == "sqlite" else None)
    yield rig
    rig.store.close()


@pytest.mark.parametrize("size", [1, 5_000])
def test_only_unacknowledged_messages_on_the_readers_topics_outlive_retention(rig, size):
    store = rig.open()
    rig.subscribe()
    for topic in ("orders.eu", "news", "orders.eu", "orders.us"):
        rig.put(topic, size=size)
    store.acknowledge("r", 3, 3)
    store.expire(EXPIRED_MS)
    assert rig.offsets() == [1, 4]
    assert len(rig.driven.evicted) == 4  # peers are offered none of them
    rig.open(EXPIRED_MS)
    assert rig.offsets() == [1, 4]
    assert [each.held for each in rig.driven.recovered.streams] == [()]
    assert store.kept.seqs(STREAM).ranges() == [(1, 1), (4, 4)]
    assert store.kept.chains == {A: (b"certificate",)}
    store.acknowledge("r", 4, 4)
    assert rig.offsets() == [1]
    store.forget_reader("r")
    assert rig.offsets() == []
    assert (rig.stat("overdue_bytes"), rig.stat("unacked_evicted")) == (0, 0)
    assert (store.kept.sweep(), store.kept.chains) == (set(), {})


def test_own_messages_and_literal_topics_are_told_apart_after_a_restart(rig):
    rig.open()
    rig.subscribe(interest=Interest((Topic("a.*"),), (), key("me")))
    rig.put("a.*")
    rig.put("a.b")
    rig.put("a.*", origin="me")
    rig.open(EXPIRED_MS)
    assert rig.offsets() == [1]


def test_eviction_after_two_weeks_counts_only_the_needed_messages(rig):
    store = rig.open()
    rig.subscribe()
    rig.put("news", "orders.eu", "orders.eu", "news")
    store.acknowledge("r", 2, 2)
    store.expire(TOO_OLD_MS - 1)
    assert rig.offsets() == [1]
    store.expire(TOO_OLD_MS)
    assert (rig.offsets(), rig.stat("unacked_evicted")) == ([], 1)
    assert rig.open(TOO_OLD_MS).last_lost == {"r": 3}


def test_overdue_messages_have_a_budget_of_their_own(rig):
    rig.open(bytes_max=35_000)
    rig.subscribe()
    for topic in ["orders.eu"] * 4 + ["news"] * 20:
        rig.put(topic, size=10_000)
    assert rig.offsets() == [2, 3, 4, 22, 23, 24]
    assert rig.stat("unacked_evicted") == 1


def test_other_users_fill_only_half_of_the_budget(rig):
    store = rig.open(bytes_max=45_000)
    rig.subscribe()
    rig.subscribe(reader_key("r", 1000), Interest(("news",)))
    for topic in ["orders.eu"] + ["news"] * 20:
        rig.put(topic, size=10_000)
    assert rig.offsets() == [1, 2, 18, 19, 20, 21]
    assert "r" not in store.last_lost


def test_new_topics_release_the_messages_on_the_old_ones(rig):
    store = rig.open()
    rig.subscribe()
    rig.put("orders.eu")
    rig.put("orders.us")
    store.expire(EXPIRED_MS)
    store.set_interest("r", Interest(("orders.us",)))
    assert rig.offsets() == [2]


@pytest.mark.parametrize("now_ms", [0, EXPIRED_MS])
def test_unacknowledged_messages_outlive_their_stream(rig, now_ms):
    store = rig.open()
    rig.subscribe()
    rig.put("orders.eu")
    rig.put("orders.eu")
    store.acknowledge("r", 2, 2)
    store.expire(now_ms)
    store.forget(STREAM)
    rig.open(now_ms)
    assert (rig.offsets(), rig.driven.recovered.streams) == ([1], ())
    assert store.kept.deleted(STREAM, 1, 9) == [(2, 2)]  # the others never arrived
    store.expire(EXPIRED_MS)
    store.acknowledge("r", 1, 1)
    assert (rig.offsets(), list(store.kept.streams())) == ([], [])
    if rig.path is not None:
        with closing(sqlite3.connect(rig.path)) as db:
            for table in ("streams", "forgotten_streams", "chains", "origins"):
                assert db.execute(f"SELECT * FROM {table}").fetchall() == []


@pytest.mark.slow
def test_acknowledged_ranges_do_not_grow_with_the_overdue_messages(rig):
    store = rig.open(retention_s=0)
    rig.subscribe()
    for now_ms in range(ACKED_RUNS_MAX + 500):
        rig.put("orders.eu", now_ms=now_ms)
        rig.put("news", now_ms=now_ms)
        store.acknowledge("r", store.head - 1, store.head - 1)
    assert len(rig.open().reader("r").acked) <= ACKED_RUNS_MAX + 2
    assert rig.stat("overdue_messages") == ACKED_RUNS_MAX + 499


def bookmark_orders(store):
    options = SubscribeOptions.parse(
        topic=ORDERS.patterns, own=False, order=None, since=None, ack="auto", name=None
    )
    set_bookmark(store, 1, [options], ORDERS.local)


def test_bookmark_takes_no_name(rig):
    store = rig.open()
    rig.put("orders.eu")
    bookmark_orders(store)
    for number in range(READERS_MAX):
        store.reader(f"r{number}")
    assert pop_bookmark(store, None) == (1, None)
    bookmark_orders(store)
    assert pop_bookmark(rig.open(), None) == (1, None)
    with pytest.raises(StoreError, match="reserved"):
        reader_key(BOOKMARK_NAME, None)


@pytest.mark.parametrize(("topic", "lost"), [("orders.eu", 1), ("news", 0)])
def test_bookmark_keeps_nothing_and_counts_only_its_topics(rig, topic, lost):
    store = rig.open()
    rig.put("news", topic)
    bookmark_orders(store)
    rig.open(EXPIRED_MS)
    assert (rig.offsets(), rig.stat("unacked_evicted")) == ([], lost)
    assert pop_bookmark(store, None) == (3, None)


def test_number_of_messages_is_not_limited_by_default(rig):
    rig.open()
    for _ in range(101):
        rig.put(*[""] * 1_000, size=0)
    assert rig.stat("messages") == 101_000


@pytest.mark.slow
@pytest.mark.parametrize("topic_count", [1, 16])
def test_flood_of_empty_messages_stays_within_both_budgets(topic_count):
    budget = 1 << 20
    store = MemoryStore(bytes_max=budget)
    store.reader("r")
    store.set_interest("r", Interest(("**",)))
    origin = node("o")
    raws = [
        build_bundle(
            origin=key("o"),
            epoch=1,
            first=1 + number * topic_count,
            messages=[(f"t{number % 100}.{each}", b"") for each in range(topic_count)],
        ).raw
        for number in range(3_500 if topic_count == 1 else 1_200)
    ]
    bundles = (parse_bundle(bytes(bytearray(raw))) for raw in raws)
    tracemalloc.start()
    try:
        for bundle in bundles:
            store.put(bundle, origin, 1, 0)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert store.stats()["store_unacked_evicted"] > 0
    assert used < 2 * budget


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_both_stores_keep_the_same_messages(tmp_path, monkeypatch, seed):
    # SQLite holds no decoded topics, so it does not charge for them.
    monkeypatch.setattr(
        memory, "_size_of", lambda each: len(each.raw) + memory.ENTRY_OVERHEAD_BYTES
    )

    def run(rig):
        rng = random.Random(seed)
        store = rig.open(bytes_max=20_000, retention_s=10)
        states = []
        forgot_ms = 0  # a node forgets a stream at most once per retention period
        for now_ms in range(0, 100_000, 250):
            name = rng.choice("rs")
            action = rng.random()
            if action < 0.6:
                topics = rng.choices("abc", k=rng.randint(1, 3))
                rig.put(
                    *topics, size=rng.choice([1, 3_000]), now_ms=now_ms, origin=rng.choice("op")
                )
            elif action < 0.85:
                first = rng.randint(1, store.head)
                store.acknowledge(name, first, min(first + rng.randint(0, 9), store.head - 1))
            elif action < 0.92:
                rig.subscribe(name, Interest((rng.choice("abc"),)))
            elif action < 0.94:
                store.forget_reader(name)
            elif action < 0.97 and now_ms > forgot_ms + 15_000:
                forgot_ms = now_ms
                store.forget((key(rng.choice("op")), 1))
            else:
                rig.open(now_ms)
            offsets = rig.offsets()
            streams = [(key(origin), 1) for origin in "op"]
            kept = [store.kept.seqs(each).within(0, store.expired_below - 1) for each in streams]
            sizes = rig.stat("bytes"), rig.stat("overdue_bytes")
            states.append((offsets, kept, sizes, dict(store.last_lost)))
        store.close()
        return states

    assert run(Rig(tmp_path / "store.db")) == run(Rig(None))
