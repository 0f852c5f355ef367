"""The record of reported gaps is bounded, and never hides a gap that is new."""

from plumtree_quic import MemoryStore
from plumtree_quic.driver import reported_gaps
from plumtree_quic.driver.reported_gaps import ReportedGaps
from plumtree_quic.proto.effects import Missed

ORIGIN = b"o" * 16


def saved_values(*epochs):
    store = MemoryStore()
    gaps = ReportedGaps(store)
    for epoch in epochs:
        gaps.add("order_gaps", (ORIGIN, epoch), 5)
        gaps.save({})
    return store.recover_outbox()[1]


def covers(values, reason="order_gaps", epoch=1, last=5):
    gaps = ReportedGaps(None)
    assert gaps.restore({**values, "other": b""}) == {"other": b""}
    return gaps.covers(Missed(reason, (ORIGIN, epoch), last=last))


def test_only_the_same_gap_is_covered():
    values = saved_values(1)
    assert covers(values)
    for difference in ({"last": 6}, {"last": 0}, {"epoch": 2}, {"reason": "bundles_expired"}):
        assert not covers(values, **difference)


def test_corrupt_record_covers_nothing():
    assert not covers(dict.fromkeys(saved_values(1), b""))


def test_oldest_epochs_are_forgotten(monkeypatch):
    monkeypatch.setattr(reported_gaps, "MAX_RECORDS", 2)
    values = saved_values(16, 9, 17)
    assert [covers(values, epoch=epoch) for epoch in (9, 16, 17)] == [False, True, True]
