"""Loans and resting messages among real `Replica`s, with the test in control of each report."""

from collections import Counter, defaultdict
from random import Random

import pytest

from plumtree_quic.messages.groups import Mark, Suspicion
from plumtree_quic.queues.protocol.replica import loans
from plumtree_quic.queues.protocol.replica.ownership import owner_of
from tests.rigs.replicas import CONCURRENCY, STREAMS, Group

MAX_RETRYING = 2


class Pool(Group):
    """Checks each call as it starts.

    Attributes:
        runners: the host that has started each job, unless it has given the job back.
        resting: the host of each resting entry.
    """

    def __init__(self, names, *, is_keyed=False):
        self.runners = {}
        self.resting = {}
        self.rest_count = 0
        super().__init__(names, max_messages=10_000, is_keyed=is_keyed, max_retrying=MAX_RETRYING)

    def work(self, names):
        """Start and lend as many jobs as possible."""
        for host in filter(None, map(self.alive.get, names)):
            for entry in host.replica.resume(self.now):
                del self.resting[entry]
            while not host.is_stopped and (item := host.replica.take(self.now)):
                self._start(host, item[0])
            host.replica.lend(self.now)
            assert len(self.in_call(host.name)) <= CONCURRENCY
            assert len(host.calls) <= CONCURRENCY + MAX_RETRYING

    def _start(self, host, entry):
        job = entry.message
        earlier = self.runners.get(job)
        assert earlier is None or earlier.state == "crashed", "a job ran twice"
        if all(each.state != "crashed" for each in self.hosts.values()):
            before = (each for each in self.jobs[: job.number] if each.key == job.key)
            assert all(map(self.successes.get, before)), "a job overtook another"
        self.runners[job] = host
        host.calls[entry] = job

    def in_call(self, name):
        return [each for each in self.hosts[name].calls if each not in self.resting]

    def end_call(self, name, outcome="success"):
        """End the oldest call with a "success", a "retry", or by giving the job "back"."""
        host = self.hosts[name]
        for entry in self.in_call(name)[:1]:
            if outcome != "retry":
                self._finish(host, entry, is_handled=outcome == "success")
            elif host.replica.rest(entry):
                self.resting[entry] = host
                self.rest_count += 1

    def _finish(self, host, entry, *, is_handled):
        job = host.calls.pop(entry)
        is_handled |= host.state == "running"
        self.successes[job] += is_handled
        if not is_handled:
            del self.runners[job]
        host.replica.finish(entry, self.now, is_handled=is_handled)

    def end_delays(self):
        for entry, host in self.resting.items():
            if entry in host.replica._schedule.slots.resting:
                host.replica.request_slot(entry)

    def run_out(self):
        for _ in range(200):
            self.end_delays()
            self.settle(1)
            for name in self.alive:
                for _ in self.in_call(name):
                    self.end_call(name)
            self.work(self.hosts)
            if not any(host.jobs for host in self.alive.values()):
                break
        assert all(self.successes[job] for job in self.jobs), "a job never ran"

    def total(self, name):
        return self._total(name)

    def submit(self, owner, count=1, *, heir=None, receivers=None):
        """Publish jobs of `owner`, which `heir` would own without it. Return the last."""
        ids = {name: host.id for name, host in self.hosts.items()}
        others = [each for name, each in ids.items() if name != owner]
        used = {job.key for job in self.jobs}
        keys = [
            key
            for key in (b"%d" % number for number in range(2_000))
            if key not in used and owner_of(key, ids.values()) == ids[owner]
            if heir is None or owner_of(key, others) == ids[heir]
        ]
        for key in keys[:count]:
            self.publish(receivers or list(self.hosts), key)
        return self.jobs[-1]

    def occupy(self, names):
        for name in names:
            self.submit(name, CONCURRENCY)
        self.do("work", names)
        self.idle(3)

    def idle(self, seconds):
        """Let time pass on a network without latency."""
        for _ in range(20 * seconds):
            self.wait(0.05)
            for sender, receiver, _ in list(self.in_flight):
                self.report(sender, receiver)

    def loans_in_flight(self):
        return [
            (sender, receiver, row.seq)
            for sender, receiver, report in self.in_flight
            for row in report.lent
        ]

    def level_at(self, name, job):
        backlog = self.hosts[name].replica.backlog
        return backlog.suspicion_of(backlog.find(STREAMS[0], job.seq))

    def mark_next_job(self, names, level):
        seq = len(self.jobs) + 1
        for name in names:
            self.hosts[name].replica.backlog.mark(Mark(STREAMS[0], STREAMS[1], level), seq, seq)


def lend_to_c(level=Suspicion.NONE):
    """Return a pool in which a loan from "a" to "c" is in flight, and that job. "b" is its heir."""
    pool = Pool("abc")
    pool.occupy("ab")
    pool.mark_next_job("a" if level else "", level)
    job = pool.submit("a", heir="b")
    pool.do("work", "a")
    assert pool.loans_in_flight() == [("a", "c", job.seq)]
    return pool, job


def test_owner_does_not_start_a_lent_job_when_a_slot_becomes_free():
    pool, job = lend_to_c()
    pool.do("end_call", "a")
    pool.do("work", "a")
    pool.do("report", "a", "c")
    pool.do("work", "c")
    assert pool.runners[job].name == "c"
    pool.run_out()
    assert (pool.total("lent"), pool.total("borrowed"), pool.total("taken_over")) == (1, 1, 0)


def test_own_jobs_go_first_and_a_refused_job_returns_to_its_owner():
    pool, job = lend_to_c()
    pool.submit("c", CONCURRENCY)
    pool.do("end_call", "a")
    pool.exchange("ac")
    pool.do("work", "ca")
    assert pool.runners[job].name == "a"
    assert (pool.total("lent"), pool.total("borrowed")) == (0, 0)


@pytest.mark.parametrize("fate", ["lost", "unacknowledged", "late"])
def test_job_in_a_failed_report_runs_once(fate):
    pool, _ = lend_to_c()
    pool.do("report", "a", "c", fate)
    pool.do("work", "c")
    pool.run_out()


def deliver_the_loan_after_the_heir_has_started():
    pool, job = lend_to_c()
    pool.do("leave", "a")
    # "c" confirms the view of "b", without having heard that "a" is leaving.
    for names in ("ab", "ab", "bc", "bc"):
        pool.exchange(names)
    pool.do("end_call", "b")
    pool.do("work", "b")
    assert pool.runners[job].name == "b"
    pool.do("report", "a", "c")
    pool.do("work", "c")


def test_loan_is_refused_once_the_borrower_has_seen_another_replicas_new_view():
    deliver_the_loan_after_the_heir_has_started()


def test_that_loan_would_run_twice_if_views_were_ignored(monkeypatch):
    monkeypatch.setattr(loans.Loans, "on_view", lambda *_: None)
    with pytest.raises(AssertionError, match="a job ran twice"):
        deliver_the_loan_after_the_heir_has_started()


def test_heir_leaves_a_job_to_the_borrower_that_has_claimed_it():
    pool, job = lend_to_c()
    pool.do("report", "a", "c")
    pool.do("work", "c")
    pool.do("leave", "a")
    pool.do("end_call", "b")
    pool.settle(2)
    pool.do("work", "b")
    assert pool.runners[job].name == "c"
    assert len(pool.in_call("b")) == CONCURRENCY - 1


def test_loan_that_is_in_no_report_yet_ends_with_the_view():
    pool = Pool("abc")
    pool.occupy("ab")
    pool.submit("a", heir="b")
    pool.work("a")  # without `do`, which would send the report
    assert pool.hosts["a"].replica.has_lent
    pool.do("leave", "a")
    assert not pool.loans_in_flight()
    pool.run_out()


def test_unanswered_loan_is_marked_everywhere_if_the_borrower_crashes():
    pool, job = lend_to_c()
    pool.do("report", "a", "c")
    pool.crash("c")
    pool.in_flight = [each for each in pool.in_flight if each[0] != "c"]
    pool.settle(2)
    assert {pool.level_at(name, job) for name in "ab"} == {Suspicion.TAKEN_OVER}


def test_borrower_announces_a_taken_over_job_so_that_its_crash_makes_a_suspect():
    pool, job = lend_to_c(Suspicion.TAKEN_OVER)
    pool.do("report", "a", "c")
    pool.do("work", "c")
    assert job not in pool.runners
    pool.exchange("abc")
    pool.do("work", "c")
    assert pool.runners[job].name == "c"
    pool.crash("c")
    pool.settle(2)
    assert {pool.level_at(name, job) for name in "ab"} == {Suspicion.SUSPECT}


@pytest.mark.parametrize("level", [Suspicion.SUSPECT, Suspicion.POISON])
def test_suspects_are_not_lent_and_do_not_hold_up_later_jobs(level):
    pool = Pool("ab")
    pool.occupy("a")
    pool.mark_next_job("ab", level)
    later = pool.submit("a", 2)
    pool.do("work", "a")
    assert pool.loans_in_flight() == [("a", "b", later.seq)]


def test_job_that_the_borrower_lacks_is_lent_once_and_then_skipped():
    pool = Pool("ab")
    pool.occupy("a")
    lacked = pool.submit("a", receivers="a")
    seqs = []
    later = pool.submit("a")
    for _ in range(100):
        pool.do("work", "ab")
        seqs += [seq for _, _, seq in pool.loans_in_flight()]
        pool.do("report", "b", "a")
        pool.do("report", "a", "b")
        pool.wait(0.002)
    assert seqs.count(lacked.seq) == 1
    assert pool.runners[later].name == "b"


def test_job_that_the_borrower_suspects_is_not_lent_in_a_loop():
    pool = Pool("ab")
    pool.occupy("a")
    pool.mark_next_job("b", Suspicion.SUSPECT)
    pool.submit("a")
    loan_count = 0
    for _ in range(50):
        pool.do("work", "ab")
        loan_count += len(pool.loans_in_flight())
        pool.do("report", "a", "b")
        pool.do("report", "b", "a")
    assert (loan_count, pool.total("borrowed")) == (1, 0)


@pytest.mark.parametrize(
    ("is_resting", "level"), [(True, Suspicion.TAKEN_OVER), (False, Suspicion.SUSPECT)]
)
def test_crash_makes_a_suspect_only_of_a_job_that_was_in_a_call(is_resting, level):
    pool = Pool("ab")
    pool.mark_next_job("ab", Suspicion.TAKEN_OVER)
    job = pool.submit("a")
    for _ in range(2):
        pool.do("work", "a")
        pool.exchange("ab")
    pool.do("end_call", "a", "retry")
    pool.settle(3)
    if not is_resting:
        pool.end_delays()
        pool.do("work", "a")
        assert not pool.in_call("a")  # the retry is announced first
        pool.exchange("ab")
        pool.do("work", "a")
        assert pool.in_call("a")
    pool.crash("a")
    pool.settle(2)
    assert pool.level_at("b", job) == level


def test_jobs_beyond_max_retrying_keep_slots_from_new_jobs_but_not_from_retries():
    pool = Pool("a")
    for number in range(10):
        pool.do("publish", "a", b"%d" % number)
    for _ in range(10):
        pool.do("work", "a")
        pool.do("end_call", "a", "retry")
    assert len(pool.runners) == len(pool.resting) == CONCURRENCY + MAX_RETRYING
    pool.end_delays()
    pool.do("work", "a")
    assert [each.seq for each in pool.in_call("a")] == [1, 2]
    pool.do("end_call", "a")
    pool.do("work", "a")
    assert [each.seq for each in pool.in_call("a")] == [2, 3]


def test_retry_that_a_suspect_has_delayed_goes_before_new_jobs():
    pool = Pool("ab")
    retried = pool.submit("a")
    pool.do("work", "a")
    pool.do("end_call", "a", "retry")
    pool.mark_next_job("ab", Suspicion.SUSPECT)
    suspect = pool.submit("a")
    for _ in range(2):
        pool.do("work", "a")
        pool.exchange("ab")
    pool.submit("a", CONCURRENCY)
    pool.end_delays()
    pool.do("work", "a")
    assert [each.seq for each in pool.in_call("a")] == [suspect.seq]
    pool.do("end_call", "a")
    pool.exchange("ab")
    pool.do("work", "a")
    assert retried.seq in [each.seq for each in pool.in_call("a")]


# --- random histories -----------------------------------------------------------------------------

FATES = {"delivered": 12, "lost": 1, "unacknowledged": 1, "late": 1}
STEPS = {"publish": 30, "call": 50, "wait": 10, "retry": 3, "learn": 4, "change": 2, "stop": 3}


def draw(rng, weights):
    return rng.choices(list(weights), list(weights.values()))[0]


def change_replicas(pool, rng, name, *, has_crashes):
    staying = [host for host in pool.alive.values() if host.state == "running"]
    if rng.random() < 0.5 and len(staying) < 5:
        pool.do("join", chr(ord("a") + len(pool.hosts)))
    elif sum(host.replica.is_ready for host in staying) > 1:
        pool.do("crash" if has_crashes and rng.random() < 0.5 else "leave", name)


def run_history(seed, *, has_crashes=False, is_keyed=False):
    """Some links and replicas are far slower than the others, and which ones keeps changing."""
    rng = Random(seed)
    pool = Pool("abcd"[: rng.randint(2, 4)], is_keyed=is_keyed)
    speeds = defaultdict(lambda: 0.03 if rng.random() < 0.2 else 1.0)
    for number in range(300):
        if rng.random() < 0.04:
            speeds.clear()
        for link in [each[:2] for each in pool.in_flight]:
            if rng.random() < speeds[link] / 2:
                pool.do("report", *link, draw(rng, FATES))
                pool.do("work", link[1])
        name = rng.choice(list(pool.alive))
        match draw(rng, STEPS):
            case "publish":
                pool.do("publish", list(pool.alive), b"%d" % (number % 12 if is_keyed else number))
            case "call" if rng.random() < speeds[name]:
                pool.do("end_call", name, draw(rng, {"success": 4, "retry": 1, "back": 1}))
            case "retry":
                pool.do("end_delays")
            case "learn":
                pool.do("learn", name, [rng.choice(list(pool.hosts))])
            case "change":
                change_replicas(pool, rng, name, has_crashes=has_crashes)
            case "stop" if pool.hosts[name].state == "leaving":
                pool.do("try_to_stop", name)
            case _:
                pool.do("wait", 0.02)
        pool.do("work", name)
    pool.run_out()
    return Counter(borrowed=pool.total("borrowed"), rested=pool.rest_count)


@pytest.mark.slow
@pytest.mark.parametrize("has_crashes", [False, True])
def test_no_job_runs_twice_unless_its_replica_has_crashed(has_crashes):
    counts = sum((run_history(seed, has_crashes=has_crashes) for seed in range(15)), Counter())
    assert min(counts["borrowed"], counts["rested"]) > 50


@pytest.mark.slow
def test_jobs_with_keys_rest_in_order_and_are_not_lent():
    counts = sum((run_history(seed, is_keyed=True) for seed in range(8)), Counter())
    assert counts["borrowed"] == 0
    assert counts["rested"] > 20
