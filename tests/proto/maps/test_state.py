"""Merging and comparing the copies of a map."""

import contextlib
import functools
import operator

from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.errors import WireError
from plumtree_quic.messages.maps import Comparison, MapEntry, MapPage
from plumtree_quic.proto.maps import state as state_module
from plumtree_quic.proto.maps.state import MapState
from plumtree_quic.wire import maps as codec

NOW = 10**15
ENTRIES = st.builds(MapEntry, st.integers(0, 3), st.just(False), st.binary(max_size=1))
TOMBSTONES = st.builds(MapEntry, st.integers(0, 3), st.just(True), st.just(b""))
ITEMS = st.lists(st.tuples(st.sampled_from(["a", "b", "é"]), ENTRIES | TOMBSTONES))


def merged(items):
    state = MapState()
    for key, entry in items:
        state.merge(key, entry, NOW)
    return state


@given(ITEMS, ITEMS, st.randoms())
def test_merging_ignores_order_grouping_and_repetition(left, right, rng):
    whole = merged(left + right)
    shuffled = rng.sample(2 * (left + right), 2 * len(left + right))
    grouped = [*merged(right).entries.items(), *merged(left).entries.items()]
    for other in (merged(shuffled), merged(grouped), merged(whole.entries.items())):
        assert (other.entries, other.values, other.size) == (
            whole.entries,
            whole.values,
            whole.size,
        )
        assert other.hashes == whole.hashes
        assert other.root == functools.reduce(operator.xor, whole.hashes)


def test_pages_carry_only_the_differing_buckets():
    full, partial = MapState(), MapState()
    items = full.write({f"key{number}": bytes(100) for number in range(10_000)}, NOW)
    partial.load(items[3:])
    page, has_more = full.differences(Comparison(0, tuple(partial.hashes)))
    assert set(items[:3]) < set(page)
    assert (len(page) < 200, has_more) == (True, False)


def test_write_is_later_than_what_it_has_seen_unless_that_is_far_ahead():
    state = MapState()
    assert state.merge("a", MapEntry(NOW + 61_000_000, False, b"x"), NOW) == "ahead"
    assert state.merge("a", MapEntry(NOW + 50_000_000, False, b"x"), NOW) == "merged"
    assert state.write({"a": b"y"}, NOW) == [("a", MapEntry(NOW + 50_000_001, False, b"y"))]
    state.write({"a": b"wrong clock"}, NOW + 3_600_000_000)
    assert state.merge("a", MapEntry(NOW, False, b"z"), NOW) == "merged"


def test_writers_stop_at_the_limit_and_receivers_at_twice_that():
    state, value = MapState(), bytes(32_768 - 259)
    assert state.write({f"{n:03}": value for n in range(129)}, NOW) is None
    assert len(state.write({f"{n:03}": value for n in range(128)}, NOW)) == 128
    outcomes = [state.merge(f"{n:03}", MapEntry(NOW, False, value), NOW) for n in range(128, 258)]
    assert outcomes == ["merged"] * 128 + ["full"] * 2
    assert state.write({"000": None, "001": b"smaller"}, NOW) is not None


def test_key_stays_deleted_until_its_tombstone_is_displaced(monkeypatch):
    monkeypatch.setattr(state_module, "MAX_TOMBSTONES", 50)
    state, old = MapState(), MapEntry(1, False, b"old")
    ((_, tombstone),) = state.write({"key": None}, NOW)
    for number in range(50):
        assert state.merge("key", old, NOW) == "stale"
        state.write({str(number): None}, NOW + 1 + number)
    assert state.merge("key", tombstone, NOW) == "stale"
    assert state.merge("key", old, NOW) == "merged"


@given(ITEMS)
def test_codec_round_trips(items):
    page, request = MapPage(7, True, False, items), Comparison(1, tuple(range(256)), "é")
    assert codec.read_page(codec.pack_page(page)) == page
    assert codec.read_comparison(codec.pack_comparison(request)) == request
    for key, entry in items:
        assert codec.read_change(codec.change_headers(key, entry), entry.value) == (key, entry)


@given(st.sampled_from([0, 9, 2_056]), st.binary(max_size=40))
def test_arbitrary_bytes_are_decoded_or_rejected(padding, data):
    state = merged([("a", MapEntry(1, False, b""))])
    with contextlib.suppress(WireError):
        assert len(state.differences(codec.read_comparison(bytes(padding) + data))[0]) <= 1
    with contextlib.suppress(WireError):
        items = codec.read_page(bytes(padding) + data).items
        assert codec.read_items(codec.pack_items(items)) == items
