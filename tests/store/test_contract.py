"""The store contract, checked on MemoryStore and SqliteStore, and their equivalence."""

import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plumtree_quic.errors import StoreError
from plumtree_quic.intervals import Intervals
from plumtree_quic.store import memory, sqlite_writer
from plumtree_quic.store.contract import READERS_MAX, ReaderState
from plumtree_quic.store.memory import ENTRY_OVERHEAD_BYTES, MemoryStore
from plumtree_quic.store.sqlite import SqliteStore
from plumtree_quic.wire import parse_bundle
from tests.rigs.broadcast import key, node
from tests.rigs.marks import sweep
from tests.rigs.store import Driven, page_entries, signed, streams

O1 = (key("o"), 1)


class Harness:
    """Opens and reopens a store of either kind."""

    def __init__(self, kind, directory):
        self.kind, self.directory = kind, directory
        self.driven = None
        self._memory = None

    def open(self, now_ms=0, **limits):
        if self.kind == "sqlite":
            store = SqliteStore(self.directory / "store.db", synchronous="normal", **limits)
        else:
            store = self._memory = self._memory or MemoryStore(**limits)
        self.driven = Driven(store, now_ms)
        return self.driven

    def reopen(self, now_ms=0, **limits):
        self.driven.settle()
        self.driven.store.close()
        return self.open(now_ms, **limits)


@pytest.fixture(params=["memory", "sqlite"])
def harness(request, tmp_path):
    made = Harness(request.param, tmp_path)
    yield made
    if made.driven is not None:
        made.driven.store.close()


def numbers(page):
    return [(kept.bundle.first, kept.bundle.last) for kept in page.kept]


def test_bundle_round_trips(harness):
    store = harness.open()
    made = signed(1, count=3, key_id=b"k" * 16, signed_at=77)
    ticket, at = store.put(made, hop=4)
    store.settle()
    assert (ticket > 0, at, store.store.head) == (True, 1, 4)
    (kept,) = store.read(O1, 1, 1).kept
    assert (kept.at, kept.hop, kept.origin, kept.bundle) == (1, 4, node("o"), made)


def test_offsets_are_contiguous_and_tickets_increase(harness):
    store = harness.open()
    got = [store.put(signed(first, count=2)) for first in (5, 1, 9)]
    assert [at for _, at in got] == [1, 3, 5]
    assert sorted({ticket for ticket, _ in got}) == [ticket for ticket, _ in got]


def test_read_returns_overlapping_bundles_in_sequence_order(harness):
    store = harness.open()
    for first in (7, 1, 4, 20):
        store.put(signed(first, count=3))
    store.settle()
    assert numbers(store.read(O1, 3, 7)) == [(1, 3), (4, 6), (7, 9)]
    assert numbers(store.read(O1, 10, 19)) == []
    assert numbers(store.read(O1, 9, 20)) == [(7, 9), (20, 22)]
    assert numbers(store.read((key("o"), 2), 1, 99)) == []


def test_page_respects_the_byte_limit_but_holds_at_least_one_bundle(harness):
    store = harness.open()
    for first in (1, 2, 3):
        store.put(signed(first, payload=b"x" * 100))
    store.settle()
    size = len(signed(1, payload=b"x" * 100).raw)
    for bytes_limit, count, more in ((1, 1, True), (2 * size, 2, True), (3 * size, 3, False)):
        for page in (store.read(O1, 1, 3, bytes_limit), store.read_from(1, bytes_limit)):
            assert (len(page.kept), page.more) == (count, more)


def test_read_from_starts_at_the_bundle_containing_the_offset(harness):
    store = harness.open()
    for first in (10, 1):
        store.put(signed(first, count=3))
    store.settle()
    assert numbers(store.read_from(1)) == [(10, 12), (1, 3)]
    assert numbers(store.read_from(3)) == [(10, 12), (1, 3)]
    assert numbers(store.read_from(4)) == [(1, 3)]
    assert numbers(store.read_from(7)) == []


def test_messages_max_evicts_the_oldest_and_reports_it(harness):
    store = harness.open(messages_max=4)
    for first in (5, 1, 3):
        store.put(signed(first, count=2))
    store.settle()
    assert numbers(store.read_from(1)) == [(1, 2), (3, 4)]
    assert store.read_from(1).kept[0].at == 3
    assert store.evicted == [(O1, (5, 6))]
    assert store.store.stats()["store_evicted"] == 2


def test_bytes_max_evicts_the_oldest(harness):
    one = len(signed(1).raw) + ENTRY_OVERHEAD_BYTES
    store = harness.open(bytes_max=2 * one)
    for first in (1, 2, 3):
        store.put(signed(first))
    store.settle()
    assert numbers(store.read_from(1)) == [(2, 2), (3, 3)]
    assert store.store.stats()["store_bytes"] == 2 * one


def test_expired_bundle_is_evicted_once_it_is_the_oldest(harness):
    store = harness.open(retention_s=10.0)
    for first, signed_at in ((1, 5_000), (2, 9_000), (3, 4_000)):
        store.put(signed(first, signed_at=signed_at), now_ms=10_000)
    store.store.expire(15_001)
    store.settle()
    # The third has expired too, but it is behind one that has not.
    assert numbers(store.read_from(1)) == [(2, 2), (3, 3)]
    store.store.expire(19_001)
    store.settle()
    assert store.evicted == [(O1, (1, 1)), (O1, (2, 2)), (O1, (3, 3))]


def test_expired_bundles_are_evicted_on_open(harness):
    store = harness.open(retention_s=10.0)
    store.put(signed(1, signed_at=1_000), now_ms=2_000)
    store.put(signed(2, signed_at=5_000), now_ms=5_000)
    store = harness.reopen(now_ms=12_000, retention_s=10.0)
    assert streams(store.recovered) == {O1: (((1, 2),), (), ((2, 2),))}


def test_seen_ranges_survive_eviction(harness):
    store = harness.open(messages_max=2)
    for first in range(1, 9):
        store.put(signed(first))
    store.store.see(O1, 20, 25)
    store = harness.reopen(messages_max=2)
    assert streams(store.recovered) == {O1: (((1, 8), (20, 25)), (), ((7, 8),))}


def test_offsets_continue_after_a_restart_with_an_empty_store(harness):
    store = harness.open(messages_max=2)
    store.put(signed(1, count=3))
    store = harness.reopen(messages_max=2)
    assert store.put(signed(4))[1] == 4


def test_floor_can_be_replaced_and_cleared(harness):
    store = harness.open()
    store.store.set_floor(O1, [(1, 3), (7, 7)])
    store.store.set_floor(O1, [(1, 2)])
    store.store.set_floor((key("p"), 2), [(1, 9)])
    store.store.see(O1, 5, 5)
    store = harness.reopen()
    assert streams(store.recovered) == {
        O1: (((5, 5),), ((1, 2),), ()),
        (key("p"), 2): ((), ((1, 9),), ()),
    }
    store.store.set_floor((key("p"), 2), [])
    store.store.set_floor(O1, [])
    store = harness.reopen()
    assert streams(store.recovered) == {O1: (((5, 5),), (), ())}


def test_stored_messages_are_removed_from_the_floor(harness):
    store = harness.open()
    store.store.set_floor(O1, [(1, 9)])
    store.put(signed(4, count=2), history=True)
    store = harness.reopen()
    assert streams(store.recovered) == {O1: (((4, 5),), ((1, 3), (6, 9)), ((4, 5),))}
    assert [kept.history for kept in store.read(O1, 1, 9).kept] == [True]


def test_joined_flag_survives_a_restart(harness):
    store = harness.open()
    assert not store.recovered.joined
    store.store.mark_joined()
    assert harness.reopen().recovered.joined


def test_new_reader_can_start_before_the_head(harness):
    store = harness.open()
    store.put(signed(1, count=3))
    assert store.store.reader("r", 1) == ReaderState(1)
    assert harness.reopen().store.reader("r", 2) == ReaderState(1)


def test_forgetting_an_epoch_removes_all_its_state(harness):
    store = harness.open()
    store.put(signed(1, key_id=b"k" * 16), chain=[b"der"])
    store.put(signed(1, origin="p"), origin="p")
    store.store.set_floor(O1, [(4, 5)])
    store.store.forget(O1)
    store.settle()
    assert numbers(store.read(O1, 1, 9)) == []
    assert store.evicted == []
    assert store.store.stats()["store_messages"] == 1
    store = harness.reopen()
    assert set(streams(store.recovered)) == {(key("p"), 1)}
    assert store.recovered.chains == {}


def test_forgotten_epoch_can_be_stored_again(harness):
    store = harness.open()
    store.put(signed(1, count=2))
    store.store.forget(O1)
    store.put(signed(2))
    store.settle()
    assert page_entries(store.read(O1, 1, 9)) == [(3, signed(2).raw, 1, node("o"), False)]


def test_certificates_are_retained_while_a_stored_bundle_needs_them(harness):
    store = harness.open(messages_max=2)
    a, b = b"a" * 16, b"b" * 16
    chains = {a: (b"leaf", b"intermediate"), b: (b"other",)}
    for first, key_id in ((1, a), (2, b), (3, a)):
        store.put(signed(first, key_id=key_id), chain=chains[key_id])
    store = harness.reopen(messages_max=2)
    assert store.recovered.chains == chains
    store.put(signed(4, key_id=a))
    store = harness.reopen(messages_max=2)
    assert set(store.recovered.chains) == {a}


def test_reader_starts_at_the_head_and_resumes_after_a_restart(harness):
    store = harness.open()
    store.put(signed(1, count=2))
    assert store.store.reader("r") == ReaderState(3)
    store.put(signed(3, count=4))
    store.store.acknowledge("r", 1, 3)
    store.store.acknowledge("r", 5, 5)
    store.store.acknowledge("r", 1, 2)
    assert store.store.reader("r") == ReaderState(3, ((3, 3), (5, 5)))
    store = harness.reopen()
    assert store.store.reader("r") == ReaderState(3, ((3, 3), (5, 5)))
    store.store.forget_reader("r")
    store = harness.reopen()
    assert store.store.reader("r") == ReaderState(7)


def test_number_of_readers_is_limited(harness):
    store = harness.open()
    for number in range(READERS_MAX):
        store.store.reader(f"r{number}")
    with pytest.raises(StoreError, match=r"delete one with Node\.forget_reader"):
        store.store.reader("one more")
    store.store.forget_reader("r0")
    store.store.reader("one more")


def test_acked_ranges_are_compacted_over_evicted_messages(harness, monkeypatch):
    for module in (sqlite_writer, memory):
        monkeypatch.setattr(module, "ACKED_RUNS_MAX", 8)
    store = harness.open(messages_max=10)
    store.store.reader("r")
    for first in range(1, 41):
        store.put(signed(first))
        if first % 2:
            store.store.acknowledge("r", first, first)
    store.settle()
    state = store.store.reader("r")
    assert len(state.acked) <= 8
    runs = Intervals()
    for each in state.acked:
        runs.add(*each)
    # Acks of messages that are still stored are unchanged.
    assert [runs.covers(n, n) for n in range(31, 41)] == [bool(n % 2) for n in range(31, 41)]
    assert harness.reopen(messages_max=10).store.reader("r") == state


@pytest.mark.parametrize("name", ["", "a\nb", "x" * 256, "\udc80"])
def test_invalid_reader_name_is_rejected(harness, name):
    with pytest.raises(StoreError, match=r"name .* 1 to 255 bytes"):
        harness.open().store.reader(name)


def test_eviction_of_unacked_messages_is_counted(harness):
    store = harness.open(messages_max=2)
    store.put(signed(1))
    store.store.reader("r")
    store.put(signed(2))
    store.put(signed(3))
    store.store.acknowledge("r", 2, 2)
    for first in (4, 5):
        store.put(signed(first))
    store.settle()
    # Message 1 predates the reader, 2 was acknowledged, and 3 is lost.
    assert store.store.stats()["store_unacked_evicted"] == 1


# --- equivalence ----------------------------------------------------------------------------------

STREAMS = [(key(name), epoch) for name in ("o", "p") for epoch in (1, 2)]
NAMES = {key("o"): "o", key("p"): "p"}
STREAM_INDEX = st.integers(0, 3)
PUTS = st.tuples(
    st.just("put"), STREAM_INDEX, st.integers(0, 2), st.integers(1, 4), st.integers(0, 2),
    st.integers(-30, 0), st.integers(0, 40),
)  # fmt: skip
CALLS = st.one_of(
    PUTS,
    PUTS,
    PUTS,
    st.tuples(st.just("fill"), STREAM_INDEX, st.integers(0, 2)),
    st.tuples(st.just("see"), STREAM_INDEX, st.integers(1, 40), st.integers(0, 5)),
    st.tuples(st.just("floor"), STREAM_INDEX, st.sampled_from([(), ((1, 3),), ((2, 2), (5, 9))])),
    st.tuples(st.just("join")),
    st.tuples(st.just("forget"), STREAM_INDEX),
    st.tuples(st.just("reader"), st.sampled_from("rs")),
    st.tuples(st.just("ack"), st.sampled_from("rs"), st.integers(1, 60), st.integers(0, 4)),
    st.tuples(st.just("forget_reader"), st.sampled_from("rs")),
    st.tuples(st.just("expire"), st.integers(0, 25)),
    st.tuples(st.just("compare"), STREAM_INDEX, st.integers(1, 40), st.integers(1, 200)),
    st.tuples(st.just("hold")),
    st.tuples(st.just("reopen"), st.integers(0, 3)),
)
KEYS = [b"", b"a" * 16, b"b" * 16]


class Pair:
    """Applies the same calls to both stores and checks that they agree."""

    LIMITS = {"retention_s": 25.0, "messages_max": 10, "bytes_max": 7 * ENTRY_OVERHEAD_BYTES}

    def __init__(self, directory):
        self.harness = [Harness("memory", directory), Harness("sqlite", directory)]
        self.now_ms = 100_000
        for side in self.harness:
            side.open(self.now_ms, **self.LIMITS)
        self.next = dict.fromkeys(STREAMS, 1)
        self.gaps = {stream: [] for stream in STREAMS}
        self.readers = set()
        self.held = None

    def hold(self):
        """Group the following calls into one transaction, until the next `compare`."""
        if self.held is None:
            self.held = self.harness[1].driven.store._condition
            self.held.acquire()

    def commit(self):
        if self.held is not None:
            self.held.release()
            self.held = None

    def both(self, call):
        first, second = (call(side.driven.store) for side in self.harness)
        return first, second

    def put(self, index, skip, count, key_id, age_s, more_bytes):
        stream = STREAMS[index]
        first = self.next[stream] + skip
        self.gaps[stream] += range(first - skip, first)
        self.next[stream] = first + count
        self._put(stream, first, count, KEYS[key_id], age_s, b"x" * more_bytes)

    def fill(self, index, which):
        stream = STREAMS[index]
        if len(self.gaps[stream]) > which:
            self._put(stream, self.gaps[stream].pop(which), 1, b"", 0, b"")

    def _put(self, stream, first, count, key_id, age_s, payload):
        origin = NAMES[stream[0]]
        made = signed(
            first, origin=origin, epoch=stream[1], count=count, payload=payload, key_id=key_id,
            signed_at=self.now_ms + age_s * 1000,
        )  # fmt: skip
        chain = [key_id, b"ca"] if key_id else ()
        (_, a), (_, b) = self.both(
            lambda store: store.put(made, node(origin), 3, self.now_ms, chain=chain)
        )
        assert a == b

    def see(self, index, first, more):
        stream = STREAMS[index]
        self.gaps[stream] = [n for n in self.gaps[stream] if not first <= n <= first + more]
        self.next[stream] = max(self.next[stream], first + more + 1)
        self.both(lambda store: store.see(stream, first, first + more))

    def floor(self, index, ranges):
        self.both(lambda store: store.set_floor(STREAMS[index], ranges))

    def join(self):
        self.both(lambda store: store.mark_joined())

    def forget(self, index):
        self.both(lambda store: store.forget(STREAMS[index]))

    def reader(self, name):
        self.readers.add(name)
        a, b = self.both(lambda store: store.reader(name))
        assert a == b

    def ack(self, name, first, more):
        if name in self.readers:
            self.both(lambda store: store.acknowledge(name, first, first + more))

    def forget_reader(self, name):
        self.readers.discard(name)
        self.both(lambda store: store.forget_reader(name))

    def expire(self, seconds):
        self.now_ms += seconds * 1000
        self.both(lambda store: store.expire(self.now_ms))

    def compare(self, index, first, bytes_max):
        self.commit()
        memory, sqlite = (side.driven for side in self.harness)
        sqlite.settle()
        for query in (
            lambda driven: driven.read(STREAMS[index], first, first + 9, bytes_max),
            lambda driven: driven.read_from(first, bytes_max),
            lambda driven: driven.read_from(1),
        ):
            a, b = query(memory), query(sqlite)
            assert (page_entries(a), a.more) == (page_entries(b), b.more)
        assert memory.evicted == sqlite.evicted
        ours, theirs = self.both(lambda store: store.stats())
        for name in ("bundles", "messages", "bytes"):
            assert ours[f"store_{name}"] == theirs[f"store_{name}"]

    def reopen(self, seconds):
        self.compare(0, 1, 1)
        self.now_ms += seconds * 1000
        a, b = (side.reopen(self.now_ms, **self.LIMITS).recovered for side in self.harness)
        assert streams(a) == streams(b)
        assert (a.chains, a.joined) == (b.chains, b.joined)
        for name in self.readers:
            self.reader(name)
        ours, theirs = self.both(lambda store: store.head)
        assert ours == theirs


@pytest.mark.slow
@pytest.mark.parametrize("examples", sweep([20, 100], ci=[20]))
def test_sqlite_store_matches_memory_store_across_restarts(examples):
    calls = st.lists(CALLS, min_size=10, max_size=60)
    settings(max_examples=examples)(given(calls)(check_equivalence))()


def check_equivalence(calls):
    with tempfile.TemporaryDirectory() as directory:
        pair = Pair(Path(directory))
        try:
            for name, *arguments in [*calls, ("reopen", 0)]:
                getattr(pair, name)(*arguments)
        finally:
            pair.commit()
            for side in pair.harness:
                side.driven.store.close()


def test_bundle_fixture_round_trips_through_the_wire_decoder():
    assert parse_bundle(signed(1).raw) == signed(1)
