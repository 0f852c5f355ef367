"""A replica's side of the exchange with keepers: its limits, and what it reports as dropped."""

import attrs
import pytest

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.groups import (
    MAX_REPORT_RANGES,
    ForwardedBundle,
    Mark,
    Report,
    Suspicion,
)
from plumtree_quic.messages.job_stores import Offer, Question
from plumtree_quic.queues.protocol.replica import answers, replica
from plumtree_quic.queues.protocol.replica.answers import Answers
from plumtree_quic.queues.protocol.replica.backlog import Declined
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from tests.queues.protocol.replica.test_replica import (
    STREAM,
    A,
    B,
    Members,
    exchange,
    pair,
    parcel,
    work_off,
)

API = NodeId("spiffe://shop/api")
EVIL = NodeId("spiffe://shop/evil")
EVIL_STREAM = (member_key(EVIL), 1)


def alone(**options):
    return Replica(Members(A), 1, 10_000, 1 << 20, 100.0, is_keyed=True, **options)


def progress_of(target, last):
    offer = Offer(receiver_epoch=1, questions=(Question(STREAM, 1, last),))
    return Answers(target, 1).answer(API, offer, 1.0).progress[0]


def test_finished_messages_do_not_pile_up_behind_a_barrier():
    replicas = pair(1)
    target = replicas[A]
    for second in range(1, 11):
        span = (1_000 * second, 1_000 * second + 999)
        target.set_barriers(EVIL, ((EVIL_STREAM, 1),), second)
        target.receive(parcel(*span, stream=EVIL_STREAM), second)
        target.share_done(EVIL_STREAM, [span], second)
        exchange(replicas, second)
    assert sum(map(len, target._assigner.barriers._parked.values())) < 2_000


def test_declined_message_behind_a_barrier_delays_other_publishers_for_two_seconds_in_total():
    replicas = pair(1)
    replicas[B].set_barriers(EVIL, ((EVIL_STREAM, 1),), 1.0)
    replicas[B].receive(parcel(1, 1, stream=EVIL_STREAM, sent_at=1), 1.0)
    exchange(replicas, 1.5)
    report = Report(epoch=1, receiver_epoch=1, counter=1, view=1)
    replicas[A].decline(B, report, Declined(1, 1, 1, EVIL_STREAM))
    for each in replicas.values():
        each.receive(parcel(2, 20, sent_at=2), 1.5)
    exchange(replicas, 2.0)
    assert replicas[A].backlog.declined
    assert work_off(replicas[A], 2.0) + work_off(replicas[A], 3.0) == [1]  # it is older
    exchange(replicas, 4.0)
    assert sorted(work_off(replicas[A], 4.0) + work_off(replicas[B], 4.0)) == list(range(2, 21))


def test_leaving_replica_does_not_skip_the_earlier_messages_that_a_barrier_waited_for():
    replicas = pair(1)
    for each in replicas.values():
        work_off(each, 1.0)
        each.set_barriers(API, ((STREAM, 2),), 1.0)
        each.receive(parcel(4, 4, key=b"key"), 1.0)
        each.leave(1.0)
        each.ignore_later_messages(1.0, ())
    for each in replicas.values():
        each.receive(parcel(2, 3, key=b"key", arrived_at=2.0), 2.0)
        each.receive(parcel(5, 5, key=b"key", arrived_at=2.0), 2.0)
        each.set_barriers(API, (), 2.0)
    exchange(replicas, 2.0)
    assert work_off(replicas[A], 2.0) + work_off(replicas[B], 2.0) == [2, 3, 4]


@pytest.mark.slow
def test_keeper_cannot_use_up_the_memory_allowance_of_another():
    target = alone()
    served = Answers(target, 1)
    for epoch in range(1, 10_000):
        done = (((EVIL_STREAM[0], epoch), ((1, 1),)),)
        served.apply(EVIL, Offer(receiver_epoch=1, done=done), 1.0)
    assert len(target.backlog.streams) < 9_999
    served.apply(API, Offer(receiver_epoch=1, done=((STREAM, ((1, 5),)),)), 1.0)
    assert progress_of(target, 9).done == ((1, 5),)


def test_repeated_greetings_do_not_use_up_the_allowance():
    target = alone()
    served = Answers(target, 1)
    ranges = tuple((seq, seq) for seq in range(101, 901, 2))
    for _ in range(300):
        served.apply(API, Offer(receiver_epoch=1, done=((STREAM, ranges),)), 1.0)
    served.apply(API, Offer(receiver_epoch=1, done=((STREAM, ((1, 5), *ranges)),)), 1.0)
    assert progress_of(target, 9).done == ((1, 5),)


def test_marks_of_a_stream_are_limited():
    target = alone()
    marks = tuple(
        (Mark(EVIL_STREAM, (b"x" * 16, epoch), Suspicion.POISON), ((1, 1),))
        for epoch in range(1, 501)
    )
    Answers(target, 1).apply(EVIL, Offer(receiver_epoch=1, marks=marks), 1.0)
    assert len(target.backlog.streams[EVIL_STREAM].marks) == answers.MAX_MARKS


def test_pending_messages_between_dropped_ones_do_not_count_as_dropped():
    other = (EVIL_STREAM[0], 2)
    replicas = pair(2 * MAX_REPORT_RANGES - 20)
    replicas[A].receive(parcel(1, 1, stream=other), 1.0)
    replicas[A].share_done(other, [(1, 1)], 1.0)
    for entry in list(replicas[A].backlog.entries)[::2]:
        entry.is_dropped = True
        replicas[A]._mark_done(entry, 1.0)
    exchange(replicas, 1.5)
    work_off(replicas[B], 1.5)
    assert replicas[B].counts["handled"]
    assert progress_of(replicas[B], 20).dropped == tuple((seq, seq) for seq in range(1, 20, 2))


def test_merging_old_dropped_ranges_spares_pending_messages_and_recent_results():
    target = alone()
    for seq in range(1, 41):
        if seq % 2:
            target.backlog.mark_dropped(STREAM, seq, seq)
        if seq != 4:
            target.backlog.mark_done(STREAM, seq, seq)
    target.backlog.trim_dropped(3)
    assert progress_of(target, 40).dropped == ((1, 3), (5, 35), (37, 37), (39, 39))


@pytest.mark.parametrize("loses_reports", [False, True])
def test_other_replicas_learn_exactly_which_messages_were_dropped(loses_reports):
    replicas = pair(6_000)
    streams = (STREAM, EVIL_STREAM)
    replicas[A].receive(parcel(1, 900, stream=EVIL_STREAM), 1.0)
    for entry in list(replicas[A].backlog.entries):
        entry.is_dropped = entry.seq % 3 == 0
        replicas[A]._mark_done(entry, 1.0)
    for step in range(40):
        exchange(replicas, 1.5 + step / 2, lambda each: loses_reports and each.counter % 3 == 0)
    for stream, count in zip(streams, (6_000, 900), strict=True):
        state = replicas[B].backlog.streams[stream]
        assert state.done.ranges() == [(1, count)]
        assert state.dropped.ranges() == [(seq, seq) for seq in range(3, count + 1, 3)]


@pytest.mark.parametrize("loses_reports", [False, True])
def test_other_replicas_learn_exactly_which_messages_were_dead_lettered(loses_reports):
    count = 3 * MAX_REPORT_RANGES
    replicas = pair(count)
    for entry in list(replicas[A].backlog.entries):
        entry.is_dead_lettered = entry.seq % 2 == 1
        entry.is_dropped = entry.seq % 8 == 0
        replicas[A]._mark_done(entry, 1.0)
    for step in range(40):
        exchange(replicas, 1.5 + step / 2, lambda each: loses_reports and each.counter % 3 == 0)
    state = replicas[B].backlog.streams[STREAM]
    assert state.done.ranges() == [(1, count)]
    assert state.dead_lettered.ranges() == [(seq, seq) for seq in range(1, count + 1, 2)]
    assert state.dropped.ranges() == [(seq, seq) for seq in range(8, count + 1, 8)]
    assert progress_of(replicas[B], 4).dead_lettered == ((1, 1), (3, 3))


def test_late_dead_letter_does_not_replace_a_success():
    replicas = pair(2)
    replicas[B]._mark_done(next(iter(replicas[B].backlog.entries)), 1.0)
    for entry in list(replicas[A].backlog.entries):
        entry.is_dead_lettered = True
        replicas[A]._mark_done(entry, 1.0)
    exchange(replicas, 1.5)
    assert progress_of(replicas[B], 2).dead_lettered == ((2, 2),)


def test_oldest_dead_lettered_messages_count_as_dropped_beyond_the_limit():
    target = alone()
    target.receive(parcel(1, 10), 0.0)
    for entry in list(target.backlog.entries):
        entry.is_dead_lettered = entry.seq % 2 == 1
        target._mark_done(entry, 1.0)
    target.backlog.trim_dropped(3)
    progress = progress_of(target, 10)
    assert progress.dropped == ((1, 1), (3, 3))
    assert progress.dead_lettered == ((5, 5), (7, 7), (9, 9))


@pytest.mark.slow
def test_durable_group_lists_every_failure_of_a_full_backlog():
    target = Replica(Members(A), 1, 30_000, 1 << 20, 100.0, is_durable=True)
    target.receive(parcel(1, 30_000), 0.0)
    for entry in list(target.backlog.entries):
        entry.is_dropped = entry.seq % 2 == 1
        target._mark_done(entry, 1.0)
    target.advance(2.0)
    assert progress_of(target, 4).dropped == ((1, 1), (3, 3))


@pytest.mark.parametrize("is_durable", [False, True])
def test_only_a_plain_group_gives_up_on_work_that_has_waited_for_a_day(is_durable):
    target = alone(is_durable=is_durable)
    target.receive(parcel(1, 5), 0.0)
    target.advance(100_000.0)
    assert target.counts["abandoned"] == (0 if is_durable else 5)


def test_results_within_bundles_are_applied_without_any_budget():
    target = alone()
    served = Answers(target, 1)
    served.charge(API, answers.RANGES_BURST, 1.0)
    spans = SeqSets()
    spans.add(STREAM, [(10, 19)])
    offer = Offer(receiver_epoch=1, done=((STREAM, ((1, 2), (5, 9), (12, 12), (30, 30))),))
    assert served.apply(API, offer, 1.0, spans)
    assert progress_of(target, 40).done == ()
    served.before_adding(offer, spans, 1.0)
    assert progress_of(target, 40).done == ((5, 9), (12, 12))


def test_only_budgets_that_have_refilled_are_dropped():
    served = Answers(alone(), 1)
    served.charge(EVIL, 2 * answers.RANGES_BURST, 0.0)
    for number in range(100):
        served.charge(NodeId(f"spiffe://shop/job{number}"), 5, 10.0 * number)
    assert set(served._budgets) == {EVIL, "spiffe://shop/job99"}
    assert not served.apply(EVIL, Offer(receiver_epoch=1), 1_000.0)


def test_budget_allows_a_gap_after_each_of_a_million_jobs_but_not_many_more():
    target = alone()
    served = Answers(target, 1)
    spans = SeqSets()
    spans.add(STREAM, [(1, 1)])
    target.skip(STREAM, 1, 1, 1.0)
    before = served.footprint(spans)
    for seq in range(3, 2_003, 2):
        target.skip(STREAM, seq, seq, 1.0)
    cost = served.footprint(spans) - before
    served.charge(API, 1_000 * cost, 1.0)
    assert served.apply(API, Offer(receiver_epoch=1), 1.0)
    served.charge(API, 500 * cost, 1.0)
    assert not served.apply(API, Offer(receiver_epoch=1), 1.0)


def test_parcel_that_fills_a_gap_is_forwarded():
    replicas = pair(1)
    (peer,) = replicas[A].peers.values()
    forwarded = []
    for seq in (3, 9, 6):
        late = attrs.evolve(parcel(seq, seq), bundles=(ForwardedBundle(API, (), b"%d" % seq),))
        replicas[A].receive(late, 1.0)
        peer.queue_parcels(replicas[A].backlog, 1.0, 1.0)
        forwarded += [each.raw for each in peer.forwarder.pop_page(replicas[A].backlog, B, 1.0)]
    assert forwarded == [b"3", b"9", b"6"]


def test_durable_group_remembers_a_limited_number_of_idle_streams(monkeypatch):
    monkeypatch.setattr(replica, "MAX_IDLE_STREAMS", 5)
    target = alone(is_durable=True)
    for epoch in range(1, 6):
        target.skip((STREAM[0], epoch), 1, 1, 0.0)
    target.advance(1_000.0)
    assert len(target.backlog.streams) == 5
    target.skip((STREAM[0], 6), 1, 1, 1_000.0)
    target.advance(1_001.0)
    assert list(target.backlog.streams) == [(STREAM[0], 6)]


def test_replica_without_room_lifts_its_barriers_at_the_other_replicas():
    replicas = pair(1)
    replicas[A]._max_messages = 100
    replicas[A].set_barriers(API, ((STREAM, 2),), 1.0)
    exchange(replicas, 1.2)
    for each in replicas.values():
        each.receive(parcel(3, 100), 1.2)
    exchange(replicas, 1.5)
    assert len(work_off(replicas[B], 1.5)) > 1


@pytest.mark.parametrize("is_witness", [False, True])
def test_suspect_is_announced_as_poison_only_to_a_witness(is_witness):
    target = pair(1)[A]
    target._schedule.running[parcel(1, 1).entries[1]] = Suspicion.SUSPECT
    served = Answers(target, 1)
    offer = Offer(receiver_epoch=1, has_marks=is_witness, questions=(Question(STREAM, 1, 1),))
    served.apply(API, offer, 1.0)
    ((mark, _),) = served.answer(API, offer, 1.0).announced
    assert mark.level is (Suspicion.POISON if is_witness else Suspicion.SUSPECT)


def test_keeper_tells_a_replica_what_its_predecessors_have_dropped():
    target = alone()
    offer = Offer(receiver_epoch=1, done=((STREAM, ((1, 1),)),), dropped=((STREAM, ((1, 3),)),))
    Answers(target, 1).apply(API, answers.restrict(offer, lambda stream: False), 1.0)
    assert progress_of(target, 9).done == ()
    Answers(target, 1).apply(API, offer, 1.0)
    progress = progress_of(target, 9)
    assert (progress.done, progress.dropped) == (((1, 3),), ((2, 3),))


def test_keeper_does_not_drop_a_message_that_may_be_running_again():
    target = pair(1)[A]
    target.is_ready = True
    target.receive(parcel(1, 1), 1.0)
    Answers(target, 1).apply(API, Offer(receiver_epoch=1, dropped=((STREAM, ((1, 2),)),)), 1.0)
    progress = progress_of(target, 9)
    assert (progress.done, progress.dropped) == (((2, 2),), ((2, 2),))
