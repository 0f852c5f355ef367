"""Tombstones that a copy's hashes no longer cover."""

import random

import pytest

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.maps.protocol import state as state_module
from plumtree_quic.maps.protocol import tables
from plumtree_quic.maps.protocol.audiences import AudienceUpdate
from plumtree_quic.maps.protocol.state import MapState
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.maps import Attribution, Comparison, MapEntry
from plumtree_quic.wire.maps import pack_items, pack_page, read_page

NOW = 10**15
OLD = MapEntry(1, False, b"old")
A, B = (NodeId(f"spiffe://example/node/{name}") for name in "ab")
EVERYTHING = Comparison(0, (1,) * 256)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(state_module, "MAX_TOMBSTONES", 5)
    monkeypatch.setattr(tables, "MAX_EVICTED_BYTES", 1_500)  # ten tombstones


def evicted_state(now=NOW):
    state = MapState()
    for offset, key in enumerate(["key", *"abcde"]):
        state.write({key: None}, now + offset, Attribution(A))
    assert list(state.evicted.entries) == ["key"]
    return state


def pull(caller, supplier, *, reads_marks=True):
    supplier.refill()
    page = read_page(pack_page(supplier.answer(caller.summary({}), (), is_ready=True)))
    for key, entry in page.items:
        is_evicted = reads_marks and key in page.evicted
        caller.merge(key, entry, NOW, page.attributions[key], is_evicted=is_evicted)


def test_key_stays_deleted_until_the_budget_is_used_up():
    state = evicted_state()
    for number in range(10):
        assert state.merge("key", OLD, NOW) == "stale"
        assert state.write({"key": b"default"}, NOW, is_default=True) == []
        state.write({str(number): None}, NOW + 10 + number, Attribution(A))
        assert state.evicted.size <= 1_500
    assert state.merge("key", MapEntry(NOW, True, b""), NOW) == "stale"
    assert state.merge("key", OLD, NOW) == "merged"


def test_write_by_a_slower_clock_beats_an_evicted_tombstone():
    state = evicted_state()
    assert state.write({"key": b"on"}, NOW - 50) == [("key", MapEntry(NOW + 100, False, b"on"))]
    assert not state.evicted.entries


def test_evicted_tombstone_from_a_wrong_clock_neither_spreads_nor_wins():
    state = evicted_state(NOW + 10**10)
    assert MapState().merge("key", state.entry_of("key"), NOW, is_evicted=True) == "ahead"
    assert state.merge("key", MapEntry(0, False, b"default"), NOW) == "stale"
    assert state.merge("key", OLD, NOW) == "merged"


def test_authors_count_toward_the_budget_and_not_against_live_entries():
    state = MapState()
    for number in range(50):
        attribution = Attribution(A, Audience(("x" * 500,), ()), number)
        state.merge(str(number), MapEntry(number, True, b""), NOW, attribution, is_evicted=True)
    assert (list(state.evicted.entries), state.attribution_bytes) == (["48", "49"], 0)


def test_evicted_tombstones_are_outside_the_hashes_but_sent_with_their_bucket():
    state, stale, without = evicted_state(), MapState(), MapState()
    for other in (stale, without):
        other.load(list(state.entries.items()), state.attributions)
    assert without.summary({}) == state.summary({})
    assert not state.answer(without.summary({}), (), is_ready=True).items
    stale.merge("key", OLD, NOW)
    pull(stale, state)
    assert (stale.values, stale.summary({})) == ({}, state.summary({}))
    assert stale.evicted.attributions == {"key": Attribution(A)}


def test_withheld_evicted_tombstone_is_neither_sent_nor_counted():
    page = evicted_state().answer(EVERYTHING, {"key"}, is_ready=True)
    assert (list(dict(page.items)), page.withheld) == (list("abcde"), 0)


def test_audience_update_and_rewrite_include_evicted_tombstones():
    state, audience = evicted_state(), Audience(("/node/*",), ())
    update = AudienceUpdate(state, A.with_instance("new"), audience)
    update.begin(NOW)
    assert update.apply([], NOW)
    assert state.evicted.attributions["key"].audience == audience
    assert state.rewrite(["key"], NOW, Attribution(B)) == []
    assert state.evicted.attributions == {"key": Attribution(B)}


def test_value_cannot_be_marked_as_evicted():
    marked = pack_items([("a", MapEntry(0, True, b""))])[:-1] + b"\x40\x00"
    attributed = pack_page(evicted_state().answer(EVERYTHING, {"a"}, is_ready=True))
    with pytest.raises(WireError, match="marked"):
        read_page(attributed + marked + pack_items([("a", OLD)]))


@pytest.mark.slow
@pytest.mark.parametrize("reads_marks", [True, False])
def test_hashes_converge_whatever_the_copies_have_missed(reads_marks):
    for seed in range(40):
        rng = random.Random(seed)
        left, right = MapState(), MapState()
        for now in range(NOW, NOW + 100_000, 1_000):
            author, other = rng.sample([left, right], 2)
            change = {str(rng.randrange(30)): rng.choice([None, None, b"on"])}
            ((key, entry),) = author.write(change, now, Attribution(A))
            if rng.random() < 0.7:
                other.merge(key, entry, now, Attribution(A))
        for _ in range(6):
            pull(left, right)
            pull(right, left, reads_marks=reads_marks)
        assert left.summary({}) == right.summary({}), seed
        joiner = MapState()
        pull(joiner, left, reads_marks=reads_marks)
        assert joiner.summary({}) == left.summary({}), seed
