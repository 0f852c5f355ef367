"""How long a waiting message holds up the later ones with its key, and which ones."""

import pytest

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.queues.protocol.job_store.offer_planner import CALL_TIMEOUT_S
from plumtree_quic.queues.protocol.replica import assigner, reservations
from plumtree_quic.queues.protocol.replica.backlog import Declined
from plumtree_quic.queues.protocol.replica.barriers import FRESH_S, Barriers
from plumtree_quic.queues.protocol.replica.replica import MAX_RECOVERY_S, RECOVERY_S, Replica
from plumtree_quic.queues.protocol.replica.reservations import MAX_RESERVATION_S
from tests.queues.protocol.replica.test_replica import (
    STREAM,
    A,
    B,
    Members,
    exchange,
    parcel,
    work_off,
)

API = NodeId("spiffe://shop/api")
OTHER = (member_key(NodeId("spiffe://shop/cron")), 1)


class OneMember(Members):
    def advertisers(self):
        return [(member_key(A), 1)]


def replica_at(now, **options):
    """Return the only replica of a group, which has joined at time 1."""
    replica = Replica(OneMember(A), 1, 10_000, 1 << 20, 100.0, is_keyed=True, **options)
    replica.start(0.0)
    for second in range(1, now + 1):
        run(replica, second)
    return replica


def run(replica, now):
    """Return the numbers of the messages that start."""
    replica.advance(now)
    while replica.deadline <= now:
        replica.advance(now)
    return work_off(replica, now)


def job(seq, stream=STREAM, key=b"key"):
    """Messages are published in the order of their numbers."""
    return parcel(seq, seq, stream=stream, key=key, sent_at=seq)


def test_held_back_message_holds_up_only_the_later_ones_with_its_key():
    replica = replica_at(1)
    replica.reserve_keys(job(2), 1.0, 1.0)
    for each in (job(1, OTHER), job(3, OTHER), job(4, OTHER, key=b"other")):
        replica.receive(each, 1.0)
    assert sorted(run(replica, 1.0)) == [1, 4]
    assert replica.waiting_count == 1
    replica.receive(job(2), 1.5)
    assert work_off(replica, 1.5) == [2, 3]


def test_delayed_job_does_not_pass_a_reservation_that_precedes_its_due_time():
    replica = replica_at(1, wall_ms=lambda: 10)
    replica.reserve_keys(job(2), 1.0, 1.0)
    replica.receive(parcel(1, 1, stream=OTHER, key=b"key", sent_at=1, due_ms=5), 1.0)
    assert run(replica, 1.0) == []
    replica.receive(job(2), 1.5)
    assert work_off(replica, 1.5) == [2, 1]


def test_reservation_outlasts_a_later_message_that_another_replica_has_finished():
    replica = replica_at(1)
    replica.reserve_keys(job(1), 1.0, 1.0)
    replica.reserve_keys(job(2, key=b"other"), 1.0, 1.0)
    replica.receive(job(3, OTHER), 1.0)
    replica.backlog.mark_done(STREAM, 2, 2)
    assert run(replica, 3.0) == []
    replica.receive(job(1), 3.0)
    assert work_off(replica, 3.0) == [1, 3]


def test_reservation_survives_a_change_of_the_replicas():
    replica = replica_at(1)
    replica.reserve_keys(job(1), 1.0, 1.0)
    replica.receive(job(2, OTHER), 1.0)
    replica.new_view()
    assert run(replica, 1.0) == []
    replica.receive(job(1), 1.5)
    assert run(replica, 1.5) == [1, 2]


def test_lost_message_holds_up_other_publishers_only_at_the_start_of_its_stream():
    replica = replica_at(1)
    started = []
    for second in range(1, 11):
        replica.reserve_keys(job(2 * second), 1.0, second)
        replica.receive(job(2 * second + 1, OTHER), second)
        started.append(len(run(replica, second)))
    assert started == [0, 0, 0, 0, 0, 0, 7, 1, 1, 1]


def test_publishers_that_take_turns_cannot_keep_a_message_waiting():
    replica = replica_at(1)
    started = []
    for second in range(1, 4 + int(MAX_RESERVATION_S)):
        replica.reserve_keys(job(1, (bytes([second]) * 16, 1)), second, second)
        if second == 1:
            replica.receive(job(2, OTHER), second)
        started += run(replica, second)
    assert started == [2]


@pytest.mark.parametrize(("is_durable", "started"), [(False, [2]), (True, [])])
def test_last_replica_gives_up_the_order_rather_than_lose_messages(is_durable, started):
    replica = replica_at(4, is_durable=is_durable)
    replica.reserve_keys(job(1), 4.0, 4.0)
    replica.receive(job(2, OTHER), 4.0)
    replica.leave(4.0)
    assert run(replica, 4.0) == started


def test_last_replica_runs_an_earlier_message_that_arrives_after_it_stopped_taking_new_ones():
    replica = replica_at(1)
    replica.receive(job(2, OTHER), 1.0)
    replica.leave(1.0)
    replica.ignore_later_messages(1.0, ())
    for seq in (1, 3):
        late = parcel(seq, seq, key=b"key", sent_at=seq, arrived_at=1.5)
        replica.receive(late, 1.5, is_forwarded=True)
    assert run(replica, 1.5) == [1, 2]


@pytest.mark.parametrize("is_lifted", [True, False])
def test_backlog_is_not_overtaken_while_a_keeper_turns_to_the_replica(is_lifted):
    replica = replica_at(1)
    replica.set_barriers(API, ((STREAM, 1),), 1.0)
    for each in (job(1), job(2, OTHER), job(3), job(4, OTHER)):
        replica.receive(each, 1.0)
    assert run(replica, 1.0) == []
    if is_lifted:
        replica.set_barriers(API, (), 1.2)
    assert run(replica, 1.0 + FRESH_S) == ([1, 2, 3, 4] if is_lifted else [2, 4])


def test_backlog_is_not_overtaken_while_a_call_of_the_keeper_times_out():
    replica = replica_at(1)
    replica.set_barriers(API, ((STREAM, 1),), 1.0)
    for each in (job(1), job(2, OTHER)):
        replica.receive(each, 1.0)
    lifted_at = 1.5 + CALL_TIMEOUT_S
    assert run(replica, 1.0) + run(replica, 3.0) + run(replica, lifted_at) == []
    replica.set_barriers(API, (), lifted_at)
    assert run(replica, lifted_at) == [1, 2]


@pytest.mark.parametrize(("is_lifted", "started"), [(True, [2, 3, 4]), (False, [3, 4])])
def test_fresh_barrier_outlasts_an_earlier_reservation_of_its_publisher(is_lifted, started):
    replica = replica_at(5)
    replica.reserve_keys(job(2), 1.0, 5.0)  # until time 6
    replica.receive(job(3, OTHER), 5.0)
    replica.set_barriers(API, ((STREAM, 1),), 5.5)
    replica.receive(job(2), 5.5)
    assert run(replica, 7.0) == []
    replica.receive(job(4, OTHER), 7.0)
    assert run(replica, 9.0) == []
    if is_lifted:
        replica.set_barriers(API, (), 9.0)
    assert run(replica, 5.5 + FRESH_S) == started


def test_barrier_that_keeps_moving_cannot_keep_a_message_waiting():
    replica = replica_at(1)
    started = []
    for second in range(1, 3 + 2 * int(MAX_RESERVATION_S)):
        replica.set_barriers(API, ((STREAM, second),), second)
        replica.receive(parcel(100 + second, 100 + second, key=b"key", sent_at=1), second)
        if second == 1:
            replica.receive(job(2, OTHER), second)
        started += run(replica, second)
    assert started == [2]


def test_barrier_that_moves_twice_in_a_row_keeps_the_order(monkeypatch):
    monkeypatch.setattr(assigner, "SLICE_MESSAGES", 2)
    replica = replica_at(1)
    replica.set_barriers(API, ((STREAM, 1),), 1.0)
    replica.receive(parcel(1, 8, key=b"key"), 1.0)
    run(replica, 1.0 + FRESH_S)
    replica.set_barriers(API, ((STREAM, 5),), 1.0 + FRESH_S)
    replica.set_barriers(API, (), 1.0 + FRESH_S)
    assert run(replica, 1.0 + FRESH_S) == list(range(1, 9))


@pytest.mark.parametrize(("is_moving", "wait_s"), [(True, MAX_RECOVERY_S), (False, RECOVERY_S)])
def test_first_replica_waits_longer_only_for_a_keeper_that_makes_progress(is_moving, wait_s):
    replica = replica_at(1, is_durable=True)
    replica.receive(job(1, OTHER), 1.0)
    for second in range(1, 20):
        replica.set_barriers(API, ((STREAM, second if is_moving else 1),), second)
        if run(replica, second):
            break
    assert second == 1 + wait_s


@pytest.mark.parametrize("is_leaving", [True, False])
def test_joining_replica_waits_for_keepers_unless_a_staying_one_works(is_leaving):
    old, new = (
        Replica(Members(each), 1, 10_000, 1 << 20, 100.0, is_keyed=True, is_durable=each == B)
        for each in (A, B)
    )
    old.start(0.0)
    new.start(0.0)
    if is_leaving:
        old.leave(0.0)
    new.set_barriers(API, ((STREAM, 1),), 1.0)
    exchange({A: old, B: new}, 1.0)
    assert new.is_recovering is is_leaving


def test_earlier_barrier_does_not_end_all_later_waits_for_declined_messages():
    barriers = Barriers(lambda *_: 0)

    def may_wait(now, *positions):
        barriers.set(API, positions, now)
        barriers.update(now, has_room=True)
        return barriers.may_wait_for(Declined(1, 1, 1, STREAM), now)

    assert [may_wait(now, (STREAM, 1)) for now in (1.0, 3.0, 60.0)] == [True, False, False]
    assert may_wait(61.0)
    assert [may_wait(now, (STREAM, 1)) for now in (71.0, 71.5, 72.5)] == [True, True, False]


def test_messages_that_barriers_release_together_are_merged():
    replica = replica_at(1)
    replica.set_barriers(API, ((STREAM, 1), (OTHER, 1)), 1.0)
    for each in (job(1), job(2, OTHER), job(3), job(4, OTHER)):
        replica.receive(each, 1.0)
    assert run(replica, 1.0 + FRESH_S) == []
    replica.set_barriers(API, (), 1.5 + FRESH_S)
    assert run(replica, 1.5 + FRESH_S) == [1, 2, 3, 4]


@pytest.mark.parametrize(("has_left", "started"), [(True, [1]), (False, [])])
def test_keeper_lifts_its_barrier_that_a_departed_replica_passed_on(monkeypatch, has_left, started):
    monkeypatch.setattr(OneMember, "has_left", lambda *_: has_left)
    replica = replica_at(1)
    replica._assigner.barriers.set((member_key(B), 1), ((STREAM, 1), (OTHER, 1)), 1.0)
    replica._update_barriers(1.0)
    for each in (job(1), job(2, OTHER)):
        replica.receive(each, 1.0)
    assert run(replica, 2.0) == []
    replica.set_barriers(API, (), 2.0)
    assert run(replica, 2.0) == started


def test_end_of_a_reservation_does_not_sort_the_messages_that_still_wait(monkeypatch):
    replica = replica_at(1)
    held = [job(1, (bytes([number]) * 16, 1)) for number in range(20)]
    for each in held:
        replica.reserve_keys(each, 1.0, 1.0)
    replica.receive(parcel(1, 100, stream=OTHER, key=b"key", sent_at=2), 1.0)
    sizes = []
    sort = reservations.in_publishing_order
    monkeypatch.setattr(
        reservations, "in_publishing_order", lambda each: sizes.append(len(each)) or sort(each)
    )
    for each in held:
        replica.receive(each, 1.5)
    assert sum(sizes) <= 120  # each message once
    assert work_off(replica, 1.5) == [1] * 20 + list(range(1, 101))
