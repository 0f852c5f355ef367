"""Merging and comparing the copies of a map."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.maps.protocol.audiences import AudienceUpdate
from plumtree_quic.maps.protocol.state import MapState
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.maps import UNKNOWN, Attribution, Comparison, MapEntry, MapPage
from plumtree_quic.wire import MAX_PAYLOAD_BYTES
from plumtree_quic.wire import maps as codec
from plumtree_quic.wire.values import pack

NOW = 10**15
ENTRIES = st.builds(MapEntry, st.integers(0, 3), st.just(False), st.binary(max_size=1))
TOMBSTONES = st.builds(MapEntry, st.integers(0, 3), st.just(True), st.just(b""))
ITEMS = st.lists(st.tuples(st.sampled_from(["a", "b", "é"]), ENTRIES | TOMBSTONES))
A, B = (NodeId(f"spiffe://example/node/{name}") for name in "ab")
AUDIENCES = [None, Audience(("/node/a",), ()), Audience(("/node/*",), ("/node/b",))]
ATTRIBUTIONS = st.just(UNKNOWN) | st.builds(
    Attribution, st.sampled_from([A, B]), st.sampled_from(AUDIENCES), st.integers(0, 2)
)
ATTRIBUTED = st.lists(st.tuples(st.sampled_from("ab"), ENTRIES | TOMBSTONES, ATTRIBUTIONS))


def merged(items):
    state = MapState()
    for key, entry in items:
        state.merge(key, entry, NOW)
    return state


@pytest.mark.slow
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
        assert other.summary({}) == whole.summary({})


@pytest.mark.slow
def test_pages_carry_only_the_differing_buckets():
    full, partial = MapState(), MapState()
    items = full.write({f"key{number}": bytes(100) for number in range(10_000)}, NOW)
    partial.load(items[3:])
    page = full.answer(Comparison(0, partial.summary({}).hashes), (), is_ready=True)
    assert set(items[:3]) < set(page.items)
    assert (len(page.items) < 200, page.has_more) == (True, False)


def test_write_is_later_than_what_it_has_seen_unless_that_is_far_ahead():
    state = MapState()
    assert state.merge("a", MapEntry(NOW + 61_000_000, False, b"x"), NOW) == "ahead"
    assert state.merge("a", MapEntry(NOW + 50_000_000, False, b"x"), NOW) == "merged"
    assert state.write({"a": b"y"}, NOW) == [("a", MapEntry(NOW + 50_000_100, False, b"y"))]
    state.write({"a": b"wrong clock"}, NOW + 3_600_000_000)
    assert state.merge("a", MapEntry(NOW, False, b"z"), NOW) == "merged"


def test_rewrite_loses_to_a_concurrent_write_by_a_slower_clock():
    ahead, behind = MapState(), MapState()
    behind.load(ahead.write({"a": b"on"}, NOW + 20_000_000))
    [(_, written)] = behind.write({"a": b"off"}, NOW)
    [(_, rewritten)] = ahead.rewrite(["a"], NOW + 20_000_001, Attribution(A))
    assert written > rewritten


def test_writers_stop_at_the_limit_and_receivers_at_twice_that():
    state, value = MapState(), bytes(32_768 - 259)
    assert state.write({f"{n:03}": value for n in range(129)}, NOW) is None
    assert len(state.write({f"{n:03}": value for n in range(128)}, NOW)) == 128
    outcomes = [state.merge(f"{n:03}", MapEntry(NOW, False, value), NOW) for n in range(128, 258)]
    assert outcomes == ["merged"] * 128 + ["full"] * 2
    assert state.write({"000": None, "001": b"smaller"}, NOW) is not None


@pytest.mark.slow
@given(ITEMS)
def test_codec_round_trips(items):
    page, request = (
        MapPage(7, True, False, items, is_incomplete=True),
        Comparison(1, tuple(range(256)), "é"),
    )
    assert codec.read_page(codec.pack_page(page)) == page
    assert codec.read_comparison(codec.pack_comparison(request)) == request
    for key, entry in items:
        assert codec.read_change(codec.change_headers(key, entry), entry.value) == (key, entry)


@given(st.sampled_from([0, 9, 2_056]), st.binary(max_size=40))
def test_arbitrary_bytes_are_decoded_or_rejected(padding, data):
    state = merged([("a", MapEntry(1, False, b""))])
    with contextlib.suppress(WireError):
        request = codec.read_comparison(bytes(padding) + data)
        assert len(state.answer(request, (), is_ready=True).items) <= 1
    with contextlib.suppress(WireError):
        items = codec.read_page(bytes(padding) + data).items
        assert codec.read_items(codec.pack_items(items)) == items


@pytest.mark.slow
@given(ATTRIBUTED, st.randoms())
def test_attributions_converge(items, rng):
    left, right, loaded = MapState(), MapState(), MapState()
    for state, order in ((left, items), (right, rng.sample(2 * items, 2 * len(items)))):
        for key, entry, attribution in order:
            state.merge(key, entry, NOW, attribution)
    body = codec.pack_attributed(list(left.entries.items()), left.attributions)
    loaded.load(*codec.read_attributed(body))
    for other in (right, loaded):
        assert (other.entries, other.attributions) == (left.entries, left.attributions)
        assert other.summary({}) == left.summary({})


def test_audience_update_changes_no_entry_and_only_those_of_one_identity():
    state = MapState()
    state.write({"a": b"1"}, NOW, Attribution(A.with_instance("old")))
    state.write({"b": b"1"}, NOW, Attribution(B))
    entries, revision = dict(state.entries), state.revision
    before = state.summary({})
    update = AudienceUpdate(state, A, AUDIENCES[1])
    update.begin(NOW)
    assert update.apply([B], NOW + 5)
    assert not update.apply([B], NOW + 6)
    assert state.attributions == {
        "a": Attribution(A.with_instance("old"), AUDIENCES[1], NOW + 5),
        "b": Attribution(B),
    }
    assert (state.entries, state.changes_since(revision)[0]) == (entries, [])
    assert state.summary({}).root != before.root
    ahead = Attribution(B, None, NOW + 61_000_000)
    assert state.merge("b", entries["b"], NOW, ahead) == "ahead"


def test_attributions_count_toward_pages_and_memory():
    state, audience = MapState(), Audience(("x" * 16_000,), ())
    outcomes = [
        state.merge(
            f"{n:255}", MapEntry(1, False, bytes(n * 200)), NOW, Attribution(A, audience, n)
        )
        for n in range(140)
    ]
    assert (outcomes[120], outcomes[-1]) == ("merged", "full")
    for key in state.entries:
        page = state.answer(Comparison(0, (0,) * 256, key), (), is_ready=True)
        assert page.items or not page.has_more
        assert len(codec.pack_page(page)) <= MAX_PAYLOAD_BYTES


def test_withheld_entry_leaves_no_trace_in_a_page():
    state, without = MapState(), MapState()
    state.write({"open": b"1", "secret": b"2"}, NOW)
    without.write({"open": b"1"}, NOW)
    page = state.answer(Comparison(0, (0,) * 256, ""), {"secret"}, is_ready=True)
    assert (page.root, dict(page.items), page.withheld) == (
        without.summary({}).root,
        without.entries,
        1,
    )


@pytest.mark.parametrize("hashes", [(), (2**64 - 1,) * 256])
def test_marker_of_a_comparison_is_not_confused_with_a_hash(hashes):
    request = Comparison(2**64 - 1, hashes, "")
    assert codec.read_comparison(codec.pack_comparison(request)) == request


FIELDS = st.sampled_from([str(A), "", "a\n", -1, 0, 2**63, b"", None, (), ("/a",), (1,), ("\n",)])


@given(st.integers(0, 1), st.binary(max_size=20) | st.lists(FIELDS, max_size=5).map(pack))
def test_arbitrary_attributions_are_decoded_or_rejected(index, value):
    body = codec.pack_items([("a", MapEntry(index, False, value)), ("a", MapEntry(1, True, b""))])
    with contextlib.suppress(WireError):
        page = codec.read_page(bytes(8) + b"\x04\x00" + body)
        assert page.attributions["a"].digest
        assert codec.read_page(codec.pack_page(page)).items == page.items
