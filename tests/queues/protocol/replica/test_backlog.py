"""A backlog applies a report's results in one pass."""

import random

import pytest

from plumtree_quic.intervals import BundleIndex, Intervals
from plumtree_quic.messages.groups import MAX_REPORT_RANGES
from plumtree_quic.queues.protocol.replica import schedule
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry, Parcel
from plumtree_quic.queues.protocol.replica.sets import SeqSets

STREAM = (bytes(16), 1)


def parcel(first, last, seqs):
    entries = {seq: Entry(STREAM, seq, "orders", b"%d" % seq, 1, None, 0.0) for seq in seqs}
    return Parcel(STREAM, first, last, (), entries, 0.0)


def messages_in(rows):
    return {
        (stream, seq)
        for stream, ranges in rows
        for first, last in ranges
        for seq in range(first, last + 1)
    }


@pytest.mark.parametrize("seed", range(20))
def test_results_remove_exactly_their_messages(seed):
    rng = random.Random(seed)
    backlog, pending, done = Backlog(), set(), set()
    for first in rng.sample(range(1, 100, 10), 7):
        seqs = rng.sample(range(first, first + 10), rng.randint(1, 10))
        backlog.add(parcel(first, first + 9, seqs), 0.0)
        pending.update(seqs)
        done.update(set(range(first, first + 10)).difference(seqs))
    state = backlog.streams[STREAM]
    while pending:
        results = set(rng.sample(range(1, 111), rng.randint(1, 100)))
        ranges = Intervals.of((seq, seq) for seq in results).ranges()
        removed = backlog.mark_all_done(STREAM, ranges)
        assert [each.seq for each in removed] == sorted(pending & results)
        pending -= results
        done |= results
        assert {each.seq for each in backlog.entries} == pending
        assert state.done.ranges() == Intervals.of((seq, seq) for seq in done).ranges()
        assert state.received.size == len(done | pending)
    assert (backlog.size, state.parcels.snapshot()) == (0, [])


@pytest.mark.parametrize("seed", range(10))
def test_each_report_has_the_failures_among_its_own_results(seed):
    rng = random.Random(seed)
    backlog = Backlog()
    queue = SeqSets()
    expected = {}
    for epoch in range(1, 4):
        stream = (bytes(16), epoch)
        weights = [rng.choice([0, 1, 5]), rng.choice([0, 1, 5]), 1]
        outcomes = rng.choices(["dropped", "dead_lettered", "done"], weights, k=2_000)
        for seq, outcome in enumerate(outcomes, 1):
            getattr(backlog.streams[stream], outcome).add(seq, seq)
            expected[stream, seq] = outcome
        queue[stream].add(1, len(outcomes))
    reported = {}
    while queue:
        results = backlog.pop_results(queue, MAX_REPORT_RANGES)
        done = messages_in(results.done)
        assert done
        assert done.isdisjoint(reported)
        failures = results.dropped + results.dead_lettered
        assert sum(len(ranges) for _, ranges in failures) <= MAX_REPORT_RANGES
        assert messages_in(failures) <= done
        for outcome, rows in results._asdict().items():
            reported |= dict.fromkeys(messages_in(rows), outcome)
    assert reported == expected


def test_scattered_results_look_up_their_parcel_once(monkeypatch):
    backlog, lookups, find = Backlog(), [], BundleIndex.find
    backlog.add(parcel(1, 300, range(1, 301)), 0.0)
    monkeypatch.setattr(BundleIndex, "find", lambda *args: lookups.append(1) or find(*args))
    assert len(backlog.mark_all_done(STREAM, [(seq, seq) for seq in range(1, 301, 3)])) == 100
    assert len(lookups) == 1


def test_running_message_is_hashed_once_for_all_reports(monkeypatch):
    hashes, blake2b = [], schedule.blake2b
    monkeypatch.setattr(schedule, "blake2b", lambda *a, **k: hashes.append(1) or blake2b(*a, **k))
    entry = parcel(1, 1, [1]).entries[1]
    assert schedule.describe(entry) == schedule.describe(entry)
    assert len(hashes) == 1
