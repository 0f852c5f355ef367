"""What may start while a keeper's barrier lasts, and when the keeper lifts it."""

from collections import Counter
from itertools import count

import pytest

from plumtree_quic.ids import member_key
from plumtree_quic.messages.groups import Report
from plumtree_quic.messages.job_stores import Answer, Shape
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.backlog import Declined
from plumtree_quic.queues.protocol.replica.barriers import FRESH_S
from plumtree_quic.queues.protocol.replica.ownership import owner_of
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from tests.queues.protocol.replica.test_replica import (
    IDS,
    STREAM,
    A,
    B,
    Members,
    exchange,
    work_off,
)
from tests.queues.protocol.replica.test_reservations import API, OTHER, job, replica_at, run

KEY_OF_B = next(key for each in count() if owner_of(key := b"%d" % each, [A, B]) == B)


def run_behind_barrier(replica, seconds):
    started = []
    for now in seconds:
        replica.set_barriers(API, ((STREAM, 1),), now)
        started += run(replica, now)
    return started


@pytest.mark.parametrize("has_first_job", [True, False])
def test_last_replica_starts_no_kept_job_while_a_keeper_has_earlier_ones(has_first_job):
    replica = replica_at(4, is_durable=True, is_kept=lambda *_: True)
    replica.receive(job(2, OTHER), 4.0)
    if has_first_job:
        replica.receive(job(1), 4.0)
    replica.leave(4.0)
    assert run_behind_barrier(replica, range(4, 14)) == []
    replica.receive(job(1), 13.0)
    replica.set_barriers(API, (), 13.0)
    assert run(replica, 13.0) == [1, 2]


def test_last_replica_does_not_wait_for_a_keeper_if_a_job_would_be_lost():
    replica = replica_at(4, is_durable=True, is_kept=lambda stream, *_: stream == STREAM)
    replica.receive(job(2, OTHER), 4.0)
    replica.leave(4.0)
    assert run_behind_barrier(replica, [4]) == [2]


def decliner_and_holder():
    """At time 2, B has declined job 1 and owns job 2. They have the same key."""
    replicas = {
        each: Replica(Members(each), 2, 10_000, 1 << 20, 100.0, is_keyed=True) for each in (A, B)
    }
    for each in replicas.values():
        each.start(0.0)
    replicas[A].receive(job(1, key=KEY_OF_B), 0.0)
    exchange(replicas, 1.0)
    report = Report(epoch=1, receiver_epoch=1, counter=1, view=1)
    replicas[B].decline(A, report, Declined(1, 1, 1, STREAM))
    for each in replicas.values():
        each.receive(job(2, OTHER, key=KEY_OF_B), 1.0)
    exchange(replicas, 2.0)
    return replicas


def hold_barrier(replicas, seconds):
    """Return when B starts a call, and its job. Nothing else starts."""
    for now in seconds:
        replicas[A].set_barriers(API, ((STREAM, 1),), now)
        exchange(replicas, now)
        assert replicas[A].take(now) is None
        if item := replicas[B].take(now):
            return now, item[0]
    return None


def test_decliner_waits_for_a_running_job_although_a_barrier_covers_it(monkeypatch):
    monkeypatch.setattr(Members, "may_receive", lambda *_: False)
    replicas = decliner_and_holder()
    next(iter(replicas[A].backlog.entries)).audience = object()  # B cannot see its key
    entry, _ = replicas[A].take(2.0)
    assert hold_barrier(replicas, range(2, 12)) is None
    replicas[A].finish(entry, 11.0, is_handled=True)
    assert hold_barrier(replicas, range(12, 15))[1].seq == 2


def test_declined_job_waits_for_the_call_that_has_overtaken_it():
    replicas = decliner_and_holder()
    replicas[A].set_barriers(API, ((STREAM, 1),), 2.0)
    replicas[A].new_view()
    now, entry = hold_barrier(replicas, range(2, 7))
    replicas[A].set_barriers(API, (), now)
    assert replicas[A].take(now) is None
    exchange(replicas, now)
    assert replicas[A].take(now) is None
    replicas[B].finish(entry, now, is_handled=True)
    exchange(replicas, now + 1)
    assert work_off(replicas[A], now + 1) == [1]


def test_decliner_waits_again_once_a_keeper_has_passed_the_job_to_another_replica(monkeypatch):
    monkeypatch.setattr(Members, "may_receive", lambda *_: False)
    options = {"is_keyed": True, "is_durable": True, "is_kept": lambda *_: True}
    replicas = {each: Replica(Members(each), 2, 100, 1 << 20, 100.0, **options) for each in (A, B)}
    for each in replicas.values():
        each.start(0.0)
    exchange(replicas, 1.0)
    replicas[B].skip(STREAM, 2, 2, 1.0)  # or the idle stream would be forgotten
    replicas[B].decline_from((member_key(API), 1), Declined(1, 1, 1, STREAM))
    for now in range(2, 5):
        exchange(replicas, now)
    assert not replicas[B].backlog.declined
    private = job(1, key=KEY_OF_B)
    private.entries[1].audience = object()
    replicas[A].receive(private, 4.0)
    assert replicas[A].take(4.0) is None
    exchange(replicas, 4.0)
    entry, _ = replicas[A].take(4.0)
    replicas[B].receive(job(2, OTHER, key=KEY_OF_B), 4.0)
    assert run(replicas[B], 4.0) == []
    replicas[A].finish(entry, 4.0, is_handled=True)
    for now in (5.0, 6.0):
        exchange(replicas, now)
    assert work_off(replicas[B], 6.0) == [2]


def test_keeper_lifts_its_barriers_at_every_replica_that_it_has_turned_away_from():
    ledger = Ledger("keep:g:00000000", A.identity, Shape(("orders",), (), False), Counter())
    ledger.finish_loading(1)
    group = OfferPlanner(ledger, b"web", 0.0)
    group.set_replicas({(member_key(each), 1): each for each in IDS}, 0.0)
    index = SeqSets()
    index.add((STREAM, "orders"), [(1, 1)])
    group.add(index)
    with_barrier = set()
    for _ in range(len(IDS)):
        target, node_id = group.choose(0.0, lambda _: True)
        offer = group.make_offer(target, 0.0)
        assert offer.barriers
        with_barrier.add(node_id)
        group.on_answer(offer, Answer(counter=1, room=0, is_leaving=True), 0.0)
        assert group.take_lifts() == []
    group.on_offered(target, STREAM, [(1, 1)], 0.0)
    assert not group.make_offer(target, 0.0).barriers
    assert {each for _, each, _ in group.take_lifts()} == with_barrier - {node_id}
    assert with_barrier == set(IDS)


def delayed(seq, due_ms, stream=STREAM, key=b"key"):
    parcel = job(seq, stream, key)
    parcel.has_delays = True
    parcel.entries[seq].due_ms = due_ms
    return parcel


def test_barrier_holds_a_delayed_job_until_the_transfer_has_reached_its_time():
    replica = replica_at(1, wall_ms=lambda: 100)
    replica.set_barriers(API, ((STREAM, 3),), 1.0)
    for each in (delayed(1, due_ms=4), job(2)):
        replica.receive(each, 1.0)
    assert run(replica, 1.0) == [2]
    for seq in (3, 5, 7):
        replica.receive(job(seq), 1.0)
    replica.set_barriers(API, ((STREAM, 6),), 1.0)
    assert run(replica, 1.0 + FRESH_S) == [3, 1, 5]


def test_held_delayed_job_reserves_its_key():
    replica = replica_at(1, wall_ms=lambda: 100)
    replica.set_barriers(API, ((STREAM, 2),), 1.0)
    for each in (delayed(1, due_ms=4), job(5, OTHER), job(6, OTHER, key=b"other")):
        replica.receive(each, 1.0)
    assert run(replica, 2.0) == [6]
    replica.receive(job(2), 2.0)
    replica.set_barriers(API, (), 2.0)
    assert run(replica, 2.0) == [2, 1, 5]


def test_held_delayed_jobs_count_toward_a_clogged_backlog():
    replica = replica_at(1, wall_ms=lambda: 100)
    replica.set_barriers(API, ((STREAM, 5),), 1.0)
    for each in (delayed(1, due_ms=50), delayed(2, due_ms=500), job(3), job(6)):
        replica.receive(each, 1.0)
    assert replica._assigner.barriers.load_behind(replica.backlog)[0] == 2


def decliner_with_a_delayed_job(due_ms, declined):
    """B owns the delayed job 1, and has declined job 5. They have the same key."""
    replicas = {
        each: Replica(Members(each), 2, 10_000, 1 << 20, 100.0, is_keyed=True, wall_ms=lambda: 100)
        for each in (A, B)
    }
    for each in replicas.values():
        each.start(0.0)
        each.receive(delayed(1, due_ms, stream=OTHER, key=KEY_OF_B), 0.0)
    replicas[A].receive(declined, 0.0)
    exchange(replicas, 1.0)
    report = Report(epoch=1, receiver_epoch=1, counter=1, view=1)
    replicas[B].decline(A, report, Declined(5, 5, 5, STREAM))
    for now in (2.0, 3.0, 4.0):
        exchange(replicas, now)
    return replicas


@pytest.mark.parametrize(
    ("due_ms", "declined_due_ms", "first"), [(9, 0, A), (4, 0, B), (9, 20, B), (30, 20, A)]
)
def test_declined_job_and_a_delayed_one_run_in_order_of_their_times(due_ms, declined_due_ms, first):
    replicas = decliner_with_a_delayed_job(due_ms, delayed(5, declined_due_ms, key=KEY_OF_B))
    second = A if first == B else B
    assert replicas[second].take(4.0) is None
    assert len(work_off(replicas[first], 4.0)) == 1
    exchange(replicas, 5.0)
    assert len(work_off(replicas[second], 5.0)) == 1


def test_sleeping_job_is_given_up_if_its_decliner_cannot_be_told_the_time(monkeypatch):
    monkeypatch.setattr(PeerReplica, "takes_due_times", False)
    replicas = decliner_with_a_delayed_job(9, delayed(5, due_ms=500, key=KEY_OF_B))
    assert replicas[A].counts["declined"] == 1
    assert work_off(replicas[B], 4.0) == [1]
