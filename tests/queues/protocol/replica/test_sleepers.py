"""The sleeping jobs of a backlog, and the waits of `retry_for`."""

from math import inf

import pytest

from plumtree_quic.messages.groups import Mark, Suspicion
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry, Parcel
from plumtree_quic.queues.protocol.replica.sleepers import MAX_OUTDATED, next_attempt_ms

STREAM = (b"k" * 16, 7)
HOUR_MS = 3_600_000


def backlog_of(count):
    """Return a backlog with one parcel, and its jobs of 10 bytes."""
    entries = [Entry(STREAM, seq, "t", b"%d" % seq, 10, None, 0.0) for seq in range(1, count + 1)]
    backlog = Backlog()
    backlog.add(Parcel(STREAM, 1, count, (), {each.seq: each for each in entries}, 0.0), 0.0)
    return backlog, entries


def test_jobs_wake_in_order_of_their_latest_time_and_never_early():
    backlog, (first, second, third) = backlog_of(3)
    for entry, due_ms in [(first, 10), (second, 20), (third, 5), (first, 30)]:
        backlog.put_to_sleep(entry, due_ms)
    backlog.mark_done(STREAM, 3, 3)
    assert (backlog.asleep.next_ms, backlog.asleep.first_due(19)) == (20, None)
    while entry := backlog.asleep.first_due(30):
        backlog.wake(entry)
    assert (list(backlog.entries), backlog.asleep.next_ms) == ([second, first], inf)


def test_parcel_counts_once_for_as_long_as_any_of_its_jobs_sleeps():
    backlog, (first, second, third) = backlog_of(3)
    backlog.put_to_sleep(first, 10)
    backlog.put_to_sleep(second, 10)
    assert (backlog.asleep.size, backlog.count, backlog.oldest) == (30, 3, third)
    backlog.wake(first)
    assert backlog.asleep.size == 30
    backlog.mark_done(STREAM, 2, 2)
    assert (backlog.asleep.size, backlog.count) == (0, 2)


def test_canceled_jobs_do_not_pile_up_behind_an_earlier_one():
    backlog, entries = backlog_of(3 * MAX_OUTDATED)
    for entry in entries:
        backlog.put_to_sleep(entry, entry.seq)
    backlog.mark_done(STREAM, 2, len(entries))
    assert len(backlog.asleep._heap) <= MAX_OUTDATED + 2


@pytest.mark.parametrize(
    ("level", "expected"),
    [(Suspicion.TAKEN_OVER, Suspicion.NONE), (Suspicion.SUSPECT, Suspicion.SUSPECT)],
)
def test_waking_clears_only_the_guess_that_a_crashed_replica_had_started_it(level, expected):
    backlog, (sleeper, other) = backlog_of(2)
    backlog.put_to_sleep(sleeper, 10)
    backlog.mark(Mark(STREAM, (b"r" * 16, 1), level), 1, 2)
    backlog.wake(sleeper)
    assert (backlog.suspicion_of(sleeper), backlog.suspicion_of(other)) == (expected, level)


@pytest.mark.parametrize(
    ("age_ms", "shortest", "longest"),
    [
        (-5_000, 500, 500),  # the publisher's clock is ahead
        (0, 500, 500),
        (60_000, 30_000, 60_000),
        (10 * HOUR_MS, HOUR_MS / 2, HOUR_MS),
        (24 * HOUR_MS - 1, 1, 1),
    ],
)
def test_wait_grows_with_the_age_up_to_an_hour_and_ends_at_the_deadline(age_ms, shortest, longest):
    waits = [next_attempt_ms(0, age_ms, 24 * HOUR_MS, jitter) - age_ms for jitter in (1, 0)]
    assert waits == [shortest, longest]


def test_failure_at_the_deadline_is_final():
    assert next_attempt_ms(1_000, 6_000, 5_000, 0.5) is None
