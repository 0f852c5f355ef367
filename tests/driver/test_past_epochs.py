"""What a node remembers of past epochs. Whenever it is unsure, no epoch predates its join."""

import pytest

from plumtree_quic import MemoryStore
from plumtree_quic.driver import past_epochs
from plumtree_quic.driver.past_epochs import PastEpochs
from plumtree_quic.ids import MemberKey

A, B, C, STRANGER = (MemberKey(bytes([number]) * 16) for number in range(1, 5))


def start(store, epoch, *, joined=True):
    epochs = PastEpochs(store)
    assert epochs.restore(store.recover_outbox().values, epoch, joined=joined) == {}
    return epochs


@pytest.fixture
def store():
    """The store of a node that joined in epoch 100, and met A in epoch 50."""
    store = MemoryStore()
    start(store, 100, joined=False).on_member(A, 50, 100)
    return store


def test_only_older_epochs_that_were_never_seen_running_predate_the_join(store):
    epochs = start(store, 200)
    assert [each for each in (40, 50, 99, 100, 150) if epochs.predates_join(A, each)] == [40, 99]


def test_latest_position_survives_a_restart(store):
    epochs = start(store, 200)
    epochs.record(A, 50, 7)
    epochs.record(A, 40, 9)
    epochs.on_member(A, 50, 200)
    epochs = start(store, 300)
    assert (epochs.seen_through(A, 50), epochs.seen_through(A, 40)) == (7, 0)


def test_earlier_epochs_of_an_origin_are_remembered_in_any_order():
    epochs = start(MemoryStore(), 100, joined=False)
    for epoch, last in [(110, 1), (140, 4), (120, 2)]:
        epochs.record(A, epoch, last)
    assert [epochs.seen_through(A, each) for each in (110, 120, 130, 140)] == [1, 2, 0, 4]
    assert not epochs.may_have_seen(A, 130)


def test_earlier_epochs_may_have_been_seen_before_a_restart(store):
    epochs = start(store, 200)
    epochs.record(A, 210, 1)
    epochs.record(A, 220, 2)
    epochs = start(store, 300)
    assert [each for each in (210, 220, 230) if epochs.may_have_seen(A, each)] == [210]


def test_earlier_epochs_are_limited(monkeypatch):
    monkeypatch.setattr(past_epochs, "MAX_EARLIER_EPOCHS", 2)
    epochs = start(MemoryStore(), 100, joined=False)
    for epoch in (110, 120, 140, 150):
        epochs.record(A, epoch, 1)
    assert [each for each in (110, 120, 130, 140) if epochs.seen_through(A, each)] == [120, 140]
    assert [each for each in (110, 120, 130, 140) if epochs.may_have_seen(A, each)] == [110]


def test_store_of_an_older_release_does_not_say_when_the_node_joined():
    store = MemoryStore()
    start(store, 100).on_member(A, 50, 100)
    assert not start(store, 200).predates_join(STRANGER, 1)


def test_corrected_clock_moves_the_join_back(store):
    start(store, 200).on_member(B, 90, 80)
    assert not start(store, 300).predates_join(STRANGER, 85)


def test_evicted_record_cannot_hide_a_gap(store, monkeypatch):
    monkeypatch.setattr(past_epochs, "MAX_ORIGINS", 2)
    epochs = start(store, 200)
    epochs.record(B, 150, 1)
    epochs.record(C, 160, 1)
    assert len(store.recover_outbox().values) == 3
    assert not start(store, 300).predates_join(A, 50)


@pytest.mark.parametrize("index", range(2))
def test_corrupt_value_is_logged_once_and_cannot_hide_a_gap(store, index, caplog):
    store.put_outbox_value(sorted(store.recover_outbox().values)[index], b"")
    for epoch in (200, 300):
        epochs = start(store, epoch)
        assert not epochs.predates_join(A, 50)
        epochs.on_member(B, 150, epoch)
    assert [record.event for record in caplog.records] == ["store.corrupt"]


def test_record_that_replaces_a_corrupt_one_is_kept(store):
    store.put_outbox_value(min(store.recover_outbox().values), b"")
    epochs = start(store, 200)
    epochs.record(A, 50, 7)
    epochs.on_member(B, 150, 200)
    assert start(store, 300).seen_through(A, 50) == 7


def test_other_values_are_passed_on(store):
    store.put_outbox_value("adopted", b"1")
    values = store.recover_outbox().values
    assert PastEpochs(store).restore(values, 200, joined=True) == {"adopted": b"1"}
