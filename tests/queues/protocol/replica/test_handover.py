"""Hand-over, in random histories of two to four replicas. The invariant:

Whenever a leaving replica stops, each message that it was responsible for is done, held by a
remaining replica, retained by a keeper, or counted as lost.

`Group` asserts it at every stop.
"""

import contextlib
from random import Random

import pytest

from plumtree_quic.queues.protocol.replica.handover import Handover
from plumtree_quic.queues.protocol.replica.members import InTransit
from plumtree_quic.queues.protocol.replica.replica import SILENCE_S
from tests.rigs.marks import sweep
from tests.rigs.replicas import STREAMS, Group

NAMES = "abcdefgh"
MAX_ALIVE = 4
SEEDS_PER_TEST = 250
# The relative frequencies of the steps. Each history scales them again, and omits some.
ROUTINE = {
    "publish": 4,
    "release": 1,
    "take": 4,
    "finish": 3,
    "report": 8,
    "exchange": 6,
    "wait": 2,
    "learn": 3,
    "join": 1,
    "leave": 2,
    "try_to_stop": 3,
}
FAULTS = {"crash": 1, "stop_calls": 1, "time_out": 1}
KEY_OF_B = b"a"  # among a, b and c; see test_hash_never_changes


def random_step(rng, group, step, has_faults):
    """Return the arguments for a step, or None if it is not possible now."""

    def some(names, share):
        return "".join(each for each in names if rng.random() < share)

    alive = group.alive
    name = rng.choice(list(alive))
    match step:
        case "publish":
            declined_by = some(NAMES, rng.choice([0, 0, 0.4]) if has_faults else 0)
            key = b"%d" % rng.randrange(4)
            return some(alive, 0.6), key, rng.randrange(2), declined_by, some(alive, 0.2)
        case "finish":
            return name, rng.random() < 0.7
        case "report" if group.in_flight:
            fate = rng.choice(["delivered"] * 4 + ["lost", "unacknowledged", "late"])
            return *rng.choice(group.in_flight)[:2], fate
        case "exchange":
            return (some(group.hosts, 0.8),)
        case "wait":
            return (SILENCE_S + 1 if has_faults and rng.random() < 0.1 else 0.6,)
        case "learn":
            return name, some(group.hosts, 0.7)
        case "join" if len(alive) < MAX_ALIVE and len(group.hosts) < len(NAMES):
            return (NAMES[len(group.hosts)],)
        case "report" | "join":
            return None
        case "leave" | "try_to_stop" if not has_faults:
            others = [each for each in alive.values() if each.name != name]
            one_remains = any(each.state == "running" and each.replica.is_ready for each in others)
            return (name,) if one_remains else None
    return (name,)


@contextlib.contextmanager
def random_history(seed, *, has_faults):
    """Yield a group after some random steps. A failure lists them."""
    rng = Random(seed)
    names = NAMES[: rng.randint(2, MAX_ALIVE)]
    options = {
        "max_messages": 3 if has_faults and rng.random() < 0.1 else 100,
        "is_durable": rng.random() < 0.25,
    }
    steps = ROUTINE | FAULTS if has_faults else ROUTINE
    weights = [each * rng.choice([0.01, 1, 1, 3]) for each in steps.values()]
    group = Group(names, **options)
    try:
        for name in names:
            group.do("take", name)  # which makes it ready
        for step in ["publish", *rng.choices(list(steps), weights, k=rng.randint(10, 80))]:
            if group.alive and (arguments := random_step(rng, group, step, has_faults)):
                group.do(step, *arguments)
        yield group
    except Exception as error:
        error.add_note(f"seed {seed}:\ngroup = Group({names!r}, **{options})")
        error.add_note("\n".join(f"group.do{each}" for each in group.history))
        raise


def run_until_idle(group):
    """Let every call succeed, on a perfect network."""
    for _ in range(100):
        group.do("settle", 1)
        for name, host in group.alive.items():
            for step in ("release", "take", "finish"):
                group.do(step, name)
            if host.state == "leaving":
                group.do("try_to_stop", name)
        if not any(host.state == "leaving" or host.jobs for host in group.alive.values()):
            return
    raise AssertionError("a leave or a job never completes")


def check_with_faults(seed):
    with random_history(seed, has_faults=True) as group:
        for name in group.alive:
            group.do("time_out", name)


def check_routine(seed):
    with random_history(seed, has_faults=False) as group:
        run_until_idle(group)
        assert all(group.successes[job] for host in group.hosts.values() for job in host.duties)
        assert set(group.successes.values()) <= {0, 1}
        assert group.overlaps == []
        assert group.reported_count == 0


# The later ranges in CI reach rare branches of the handover.
@pytest.mark.slow
@pytest.mark.parametrize("first_seed", sweep(range(0, 2_000, SEEDS_PER_TEST), ci=[0, 500, 1_000]))
def test_no_message_is_lost_in_silence(first_seed):
    for seed in range(first_seed, first_seed + SEEDS_PER_TEST):
        check_with_faults(seed)


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", sweep(range(0, 500, SEEDS_PER_TEST), ci=[0]))
def test_each_message_succeeds_once_without_faults_while_a_replica_remains(first_seed):
    for seed in range(first_seed, first_seed + SEEDS_PER_TEST):
        check_routine(seed)


def test_histories_detect_reliance_on_an_unconfirmed_holder(monkeypatch):
    monkeypatch.setattr(Handover, "_confirmed", lambda _, peers: peers)
    with pytest.raises(AssertionError, match="lost jobs in silence"):
        test_no_message_is_lost_in_silence(0)


def all_leaving(names, job_count=12):
    group = Group(names)
    for number in range(job_count):
        group.do("publish", names, b"%d" % number)
    for name in names:
        group.do("close", name)
    group.do("settle", 2)
    return group


@pytest.mark.parametrize("seed", range(30))
def test_last_replicas_count_each_loss_once_in_whatever_order_they_stop(seed):
    rng = Random(seed)
    names = NAMES[: rng.randint(2, MAX_ALIVE)]
    group = all_leaving(names)
    for name in names:
        group.do("stop_calls", name)
        for _ in range(rng.randrange(6)):
            group.do("report", *rng.sample(names, 2))
    group.do("settle", 3)
    for name in rng.sample(names, len(names)):
        group.do("try_to_stop", name)
    assert (list(group.alive), group.reported_count) == ([], 12)


def test_share_of_a_replica_that_stops_first_runs_on_one_that_still_works():
    group = all_leaving("ab")
    group.do("stop_calls", "a")
    run_until_idle(group)
    assert (group.successes.total(), group.reported_count) == (12, 0)


def test_replicas_that_cannot_exchange_their_ranks_each_count_their_own_share():
    group = all_leaving("ab")
    group.do("time_out", "a")
    group.do("time_out", "b")
    assert group.reported_count == 12


def test_replica_does_not_count_the_message_that_a_stopped_one_is_still_running():
    group = all_leaving("ab", job_count=2)
    for name in "ab":
        group.do("take", name)
    group.do("finish", "a")
    assert group.hosts["b"].calls
    for name in "ba":
        group.do("stop_calls", name)
        group.do("settle", 2)
    group.do("try_to_stop", "a")
    assert (list(group.alive), group.reported_count) == (["b"], 0)


def test_message_that_was_given_back_runs_again_if_the_other_replica_leaves_too():
    group = Group("ab")
    group.do("publish", "ab", KEY_OF_B)
    group.do("take", "b")
    group.do("leave", "b")
    group.do("finish", "b", False)
    group.do("leave", "a")
    run_until_idle(group)
    assert (group.successes.total(), group.reported_count) == (1, 0)


@pytest.mark.parametrize("end", ["crash", "try_to_stop"])
def test_message_is_counted_if_its_leaving_owner_is_gone_before_it_confirms(end):
    group = Group("ab")
    group.do("publish", "ab", KEY_OF_B)
    group.do("leave", "b")
    group.do("settle", 1)
    group.do(end, "b")
    group.do("time_out", "a")
    assert (len(group.lost), group.reported_count) == (1, 1)


def test_message_is_counted_if_its_leaving_owner_never_receives_it():
    group = Group("ab")
    group.do("leave", "a")
    group.do("leave", "b")
    group.do("settle", 2)
    group.do("publish", "a", KEY_OF_B)
    group.do("try_to_stop", "a")
    assert "a" in group.alive
    group.do("time_out", "a")
    assert group.reported_count == 1


def test_late_message_that_a_draining_owner_has_yet_to_report_is_not_a_loss():
    group = Group("ab")
    group.do("close", "a")
    group.do("leave", "b")
    group.do("settle", 2)
    group.do("publish", "ab", KEY_OF_B)
    group.do("try_to_stop", "a")
    assert list(group.alive) == ["b"]
    run_until_idle(group)
    assert (group.successes.total(), group.reported_count) == (1, 0)


def test_late_message_that_a_joining_replica_has_missed_and_declines_is_counted():
    group = Group("ab")
    group.do("close", "a")
    group.do("close", "b")
    group.do("publish", "ab", KEY_OF_B, 0, "c")
    group.do("join", "c")
    group.do("settle", 4)
    group.do("time_out", "a")
    assert group.reported_count == 1


@pytest.mark.parametrize(("names", "lost_count"), [("a", 2), ("ab", 0)])
def test_messages_in_transit_are_lost_without_a_keeper_or_a_staying_replica(names, lost_count):
    group = Group(names, is_durable=True)
    group.do("close", "a")
    group.do("settle", 2)
    in_transit = [InTransit(STREAMS[0], 1, 2, [1, 2]), InTransit(STREAMS[1], 1, 3, [1, 2, 3])]
    assert group.hosts["a"].replica.count_lost(in_transit) == lost_count


def test_idle_replica_stops_without_an_alarm_while_a_leaving_owner_works():
    group = Group("abc")
    group.do("publish", "abc", KEY_OF_B)
    group.do("take", "b")
    for name in "abc":
        group.do("leave", name)
    group.do("settle", 2)
    for name in "abc":
        group.do("try_to_stop", name)
    assert list(group.alive) == ["b"]
    run_until_idle(group)
    assert (group.successes.total(), group.reported_count) == (1, 0)


@pytest.mark.parametrize(("has_crashed", "lost_count"), [(True, 1), (False, 0)])
def test_late_message_is_left_to_gossip_only_if_a_replica_has_confirmed(has_crashed, lost_count):
    group = Group("ab")
    if has_crashed:
        group.do("crash", "b")
    group.do("close", "a")
    group.do("exchange", "ab")
    group.do("publish", "ab")
    group.do("time_out", "a")
    assert group.reported_count == lost_count


def test_held_back_message_still_runs_if_its_forwarded_copy_arrives_during_the_leave():
    group = Group("ab")
    group.do("take", "b")
    group.publish("ab", KEY_OF_B, held_back_by="b")
    group.do("close", "b")
    group.do("close", "a")
    run_until_idle(group)
    assert (group.successes.total(), group.reported_count) == (1, 0)
