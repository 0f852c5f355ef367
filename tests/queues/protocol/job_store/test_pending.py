"""`PendingJobs`, against a dictionary of due times."""

from math import inf
from random import Random

import pytest

from plumtree_quic.messages.job_stores import Progress
from plumtree_quic.queues.protocol.job_store import pending
from plumtree_quic.queues.protocol.job_store.pending import PendingJobs

STREAM = (b"web", 1)


def numbers(sets):
    return {seq for each in sets.values() for a, b in each.ranges() for seq in range(a, b + 1)}


@pytest.mark.parametrize("seed", range(10))
def test_sets_follow_the_due_times(seed, monkeypatch):
    monkeypatch.setattr(pending, "MAX_OUTDATED", 0)
    rng = Random(seed)
    jobs = PendingJobs()
    times, retries, now_ms = {}, set(), 100
    jobs.wake(now_ms)
    for _ in range(500):
        first = rng.randint(1, 10)
        last = first + rng.randint(0, 4)
        span = range(first, last + 1)
        due_ms = now_ms + rng.randint(-5, 30)
        match rng.randrange(5):
            case 0:
                jobs.add(STREAM, iter([(first, last)]))
                times = dict.fromkeys(span, 0) | times
            case 1:
                jobs.remove(STREAM, iter([(first, last)]))
                times = {seq: at for seq, at in times.items() if seq not in span}
            case 2:
                jobs.delay(STREAM, first, due_ms)
                if times.get(first) == 0:
                    times[first] = due_ms
            case 3:
                told = dict.fromkeys(retries.intersection(span), now_ms) | {first: due_ms}
                news = {seq: at for seq, at in told.items() if times.get(seq, at) != at}
                progress = Progress(STREAM, first, last, retries=((first, due_ms),))
                assert jobs.note_retries(progress) == bool(news)
                times |= news
                retries.update(news)
            case 4:
                woken = {(STREAM, seq) for seq, at in times.items() if now_ms < at <= now_ms + 9}
                now_ms += 9
                assert set(jobs.wake(now_ms)) == woken
                future = [(at - now_ms) / 1000 for at in times.values() if at > now_ms]
                assert jobs.next_due_s == min(future, default=inf)
        retries = {seq for seq in retries if times.get(seq, 0) > now_ms}
        assert {seq: jobs.due_ms((STREAM, seq)) for seq in numbers(jobs)} == times
        assert numbers(jobs.awake) == {seq for seq, at in times.items() if at <= now_ms}
        assert numbers(jobs.untimed) == {seq for seq, at in times.items() if not at}
        assert len(jobs.asleep) + len(jobs.woken) == sum(map(bool, times.values()))
