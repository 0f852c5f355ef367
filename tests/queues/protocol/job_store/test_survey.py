"""The work of a keeper and a replica grows in proportion to the backlog, however fragmented."""

import random
from itertools import islice

import pytest

from plumtree_quic.intervals import Intervals
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.offer_planner import POLL_INTERVAL_S, RESULT_MEMORY_S
from plumtree_quic.queues.protocol.replica import answers
from plumtree_quic.queues.protocol.replica.answers import Answers
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from tests.queues.protocol.job_store.test_directory import STREAM, greet, index_of, process_of
from tests.queues.protocol.replica.test_answers import API
from tests.queues.protocol.replica.test_replica import A, Members, parcel

JOBS_PER_PASS = 10


class Pair:
    """A keeper, and a replica that holds its jobs, which have the odd sequence numbers."""

    def __init__(self, count, *, knows_gaps=True):
        directory = Directory(STREAM[0])
        greet(directory, "billing")
        (self.group,) = directory.groups
        self.group.ledger.finish_loading(1)
        self.replica = Replica(Members(A), 1, 1 << 20, 1 << 30, 100.0, is_durable=True)
        self.answers = Answers(self.replica, 1)
        self.now, self.calls, self.last, self.knows_gaps = 0.0, 0, -1, knows_gaps
        self.publish(count)
        self.poll()

    def publish(self, count):
        for _ in range(count):
            self.last += 2
            self.group.add(index_of((self.last, self.last)))
            self.replica.receive(parcel(self.last, self.last, stream=STREAM), self.now)
            if self.knows_gaps:
                self.replica.skip(STREAM, self.last + 1, self.last + 1, self.now)

    def finish(self, entries, *, fails=lambda seq: False):
        for entry in list(entries):
            entry.is_dropped = fails(entry.seq)
            self.replica._mark_done(entry, self.now)

    def poll(self):
        """Make the calls of one pass."""
        self.now += POLL_INTERVAL_S
        while self.group.choose(self.now, lambda _: True):
            offer = self.group.make_offer(process_of("billing"), self.now)
            self.group.on_answer(offer, self.answers.answer(API, offer, self.now), self.now)
            self.calls += 1
            if not self.group._visit.questions:
                break

    @property
    def pending(self):
        return self.group.ledger.pending.size()


@pytest.fixture(autouse=True)
def small_answers(monkeypatch):
    monkeypatch.setattr(answers, "MAX_RANGES", 10)


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["other topic", "unknown gaps", "failures behind a stuck job"])
def test_ranges_visited_per_job_do_not_grow_with_the_backlog(pattern, monkeypatch):
    visited = []
    for name in ("within", "missing", "ranges", "end_of"):
        original = getattr(Intervals, name)

        def counting(*arguments, method=original):
            result = method(*arguments)
            visited.append(1 + (len(result) if isinstance(result, list) else 0))
            return result

        monkeypatch.setattr(Intervals, name, counting)

    def cost_per_job(count):
        visited.clear()
        pair = Pair(count, knows_gaps=pattern != "unknown gaps")
        stuck_count = int("stuck" in pattern)
        while pair.pending > stuck_count:
            entries = islice(pair.replica.backlog.entries, stuck_count, JOBS_PER_PASS)
            pair.finish(entries, fails=lambda seq: bool(stuck_count) and seq % 3 == 0)
            pair.poll()
            assert pair.group.next_due() is None
            pair.group.sweep(lambda _: Intervals.of([(1, pair.last)]), pair.now)
        assert pair.group.ledger.lost["dropped"] == stuck_count * (count // 3)
        return sum(visited) / count

    assert cost_per_job(1_500) < 1.3 * cost_per_job(300)


def test_new_jobs_are_confirmed_at_once_behind_a_large_backlog():
    pair = Pair(1_000)
    pair.publish(25)
    pair.calls = 0
    pair.poll()
    assert pair.group.refusal(STREAM, pair.last, pair.last) == ""
    assert pair.calls < 10


def test_results_anywhere_in_the_backlog_are_found_while_new_jobs_arrive():
    pair = Pair(500)
    for seq in (901, 101, 501):
        pair.finish(pair.replica.backlog.between(STREAM, seq, seq))
        for _ in range(60):
            pair.publish(2)
            pair.poll()
        assert not pair.group.ledger.pending[STREAM].covers(seq, seq)


def test_every_result_of_a_leaving_replica_is_found_in_one_pass():
    pair = Pair(500)
    pair.finish(pair.replica.backlog.between(STREAM, 801, 801))
    pair.replica.leave(pair.now)
    pair.poll()
    assert pair.pending == 499


def test_job_that_becomes_pending_between_held_ones_is_offered():
    pair = Pair(5, knows_gaps=False)
    pair.group.add(index_of((4, 4)))
    assert pair.group.next_due()[1].ranges() == [(4, 4)]
    assert pair.group.at_risk(0.0) == {STREAM: [(4, 4)]}


def test_outside_matches_a_set_difference():
    rng = random.Random(1)
    for _ in range(200):
        numbers = [set(rng.sample(range(1, 40), rng.randrange(39))) for _ in range(3)]
        sets = [SeqSets() for _ in numbers]
        for each, chosen in zip(sets, numbers, strict=True):
            each.add(STREAM, [(seq, seq) for seq in chosen])
        first, last = rng.randint(1, 20), rng.randint(10, 45)
        expected = [n for n in numbers[0] - numbers[1] - numbers[2] if first <= n <= last]
        found = list(sets[0].outside(STREAM, sets[1:], last, first))
        assert found == Intervals.of((n, n) for n in expected).ranges()


def test_results_of_an_expired_stream_are_kept_for_a_keeper_that_missed_them():
    pair = Pair(2)
    pair.group._local_key = b"a named keeper"
    pair.group.sweep(lambda _: Intervals.of([(1, 3)]), 10.0)
    pair.finish(pair.replica.backlog.entries)
    pair.poll()
    for now, is_known in ((20.0, True), (10.0 + RESULT_MEMORY_S, False)):
        pair.group.sweep(lambda _: Intervals(), now)
        assert bool(pair.group.ledger.handled_rows()) is is_known
