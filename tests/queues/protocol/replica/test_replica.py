"""The rules of the group protocol that a cluster rarely exercises."""

import hashlib
from types import SimpleNamespace

import attrs
import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.groups import ForwardedBundle, Mark, Report, Running, Suspicion
from plumtree_quic.messages.keys import Audience
from plumtree_quic.queues.protocol.replica import assigner
from plumtree_quic.queues.protocol.replica.backlog import Declined, Entry, Parcel
from plumtree_quic.queues.protocol.replica.ownership import owner_of
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.replica import SILENCE_S, STALL_S, Replica
from plumtree_quic.wire.groups import pack_report, read_report

A, B, C = IDS = [NodeId(f"spiffe://shop/billing#{name}") for name in "abc"]
STREAM = (member_key(NodeId("spiffe://shop/api")), 1)


@attrs.define
class Members:
    local_id: NodeId

    def local(self):
        return self.local_id, 1

    def advertisers(self):
        return [(member_key(each), 1) for each in (A, B)]

    def resolve(self, process):
        return next((each for each in (A, B) if member_key(each) == process[0]), None)

    def is_gone(self, process):
        return False

    def has_left(self, process):
        return False

    def may_read(self, member, topic):
        return True

    def may_receive(self, member, topic, audience):
        return member in audience.allow


def exchange(replicas, now, loses=lambda report: False):
    """Deliver reports until none is due."""
    while any(each.deadline <= now for each in replicas.values()):
        due = [(sender, *each) for sender in replicas for each in replicas[sender].advance(now)]
        for sender, receiver, report in due:
            if is_delivered := not loses(report):
                replicas[receiver].on_report(sender, read_report(pack_report(report)), now)
            replicas[sender].on_sent(receiver, report, now, is_delivered=is_delivered)


def parcel(first, last, *, key=None, stream=STREAM, arrived_at=0.0, **fields):
    entries = {
        n: Entry(stream, n, "", key or b"%d" % n, 1, n, arrived_at, **fields)
        for n in range(first, last + 1)
    }
    return Parcel(stream, first, last, (), entries, arrived_at, fields.get("sent_at", 0))


def pair(count, concurrency=1, **fields):
    """Return two replicas at time 1, which both hold `count` messages."""
    replicas = {
        each: Replica(Members(each), concurrency, 10_000, 1 << 20, 100.0, is_keyed=True)
        for each in (A, B)
    }
    for each in replicas.values():
        each.start(0.0)
        each.receive(parcel(1, count, **fields), 0.0)
    exchange(replicas, 1.0)
    return replicas


def work_off(replica, now):
    handled = []
    while item := replica.take(now):
        handled.append(item[0].seq)
        replica.finish(item[0], now, is_handled=True)
    return handled


def test_hash_never_changes():
    keys = [b"", b"cleanup", b"user-17", b"\xff", b"a", b"b"]
    assert "".join(owner_of(key, IDS)[-1] for key in keys) == "ccabbb"
    scores = {hashlib.blake2b(f"{n}\0cleanup".encode(), digest_size=8).digest(): n for n in IDS}
    assert owner_of(b"cleanup", IDS) == scores[max(scores)]


def test_stalled_replica_waits_for_a_fresh_report():
    replicas, now = pair(10), 1.1 + STALL_S
    assert replicas[A].take(now) is None
    exchange(replicas, now)
    assert replicas[A].take(now) is not None


def test_share_of_a_silent_replica_is_taken_over():
    replicas = pair(10)
    handled = work_off(replicas[A], 1.0)
    for second in range(2, int(SILENCE_S) + 3):
        assert not work_off(replicas[A], second)
        exchange(replicas, second, loses=lambda _: True)
    assert sorted(handled + work_off(replicas[A], second)) == list(range(1, 11))
    assert replicas[A].counts["taken_over"] == 10 - len(handled) > 0


def test_results_survive_lost_reports_and_span_several():
    replicas = pair(4_000)
    handled = work_off(replicas[A], 1.0)
    replicas[A].leave(1.0)
    for tenth in range(11, 40):
        exchange(replicas, tenth / 10, loses=lambda report: report.counter % 3 == 0)
        handled += work_off(replicas[B], tenth / 10)
    assert replicas[A].may_stop((), 4.0, is_stopped=False)
    assert sorted(handled) == list(range(1, 4_001))


def test_replica_known_only_from_a_report_blocks_until_it_is_no_longer_named():
    replica = pair(10)[A]
    report = Report(epoch=1, receiver_epoch=1, counter=100, view=9, confirms=0)
    for counter, names in ((100, ((member_key(C), 1),)), (102, ())):
        for step in (0, 1):
            replica.on_report(
                B,
                attrs.evolve(
                    report, counter=counter + step, replicas=names, confirms=replica._view
                ),
                1.0,
            )
            replica.advance(1.0)
        assert (replica.take(1.0) is None) == bool(names)


def reports_of(replica, now):
    return [report for _, report in replica.advance(now)]


@pytest.mark.slow
def test_backlog_is_reassigned_in_slices_and_work_resumes_after_the_first(monkeypatch):
    replicas, hashed = pair(9_000), []
    monkeypatch.setattr(assigner, "owner_of", lambda *args: hashed.append(1) or owner_of(*args))
    replicas[A].new_view()
    while not hashed:
        for sender, receiver in ((A, B), (B, A)):
            for report in reports_of(replicas[sender], 1.0):
                replicas[receiver].on_report(sender, report, 1.0)
                replicas[sender].on_sent(receiver, report, 1.0, is_delivered=True)
    assert len(hashed) == assigner.SLICE_MESSAGES
    assert replicas[A].take(1.0) is not None
    exchange(replicas, 1.0)
    assert len(hashed) == 9_000


@pytest.mark.slow
def test_dropped_messages_do_not_pile_up_in_the_schedule():
    replicas = pair(1, key=b"key")
    owner = replicas[owner_of(b"key", [A, B])]
    assert owner.take(1.0)
    for second in range(1, 41):
        owner.receive(parcel(second * 1_000, second * 1_000 + 999, key=b"key"), second)
        exchange(replicas, second)
    assert owner.counts["overflow"] == 30_001
    assert 9_000 < owner.waiting_count < 13_000


def test_idle_stream_is_not_revived_by_a_replica_that_learned_of_it_later():
    replicas = pair(10)
    for each in replicas.values():
        work_off(each, 1.0)
    for second in range(2, 104):
        if second == 90:
            replicas[B] = Replica(Members(B), 1, 10_000, 1 << 20, 100.0)
            replicas[B].start(0.0)
            del replicas[A].peers[member_key(B), 1]
        exchange(replicas, second)
        if second == 95:
            assert all(STREAM in each.backlog.streams for each in replicas.values())
    assert not any(each.backlog.streams for each in replicas.values())


def test_key_stays_blocked_until_its_result_has_arrived():
    """A result can be on a later page than the first report that no longer lists its call."""
    replicas = pair(20)
    entry, _ = replicas[A].take(1.0)
    replicas[A].leave(1.0)
    exchange(replicas, 1.0)
    assert len(work_off(replicas[B], 1.0)) == 19
    replicas[A].finish(entry, 1.0, is_handled=True)
    (report,) = reports_of(replicas[A], 1.0)
    first_page = attrs.evolve(report, done=(), confirms=0)
    replicas[B].on_report(A, first_page, 1.0)
    assert list(replicas[B].backlog.entries)
    assert work_off(replicas[B], 1.0) == []


def test_reports_to_a_member_outside_the_audience_do_not_depend_on_the_key():
    replicas = pair(10, audience=Audience((A,), ()))
    entry, _ = replicas[A].take(1.0)
    replicas[A].new_view()
    (report,) = reports_of(replicas[A], 1.0)
    assert (report.running, report.sample) == ((), ())
    replicas[A].on_sent(B, report, 1.0, is_delivered=True)
    # Every reader repeats the result with its next sweep, so it does not show who the owner was.
    replicas[A].finish(entry, 1.0, is_handled=True)
    exchange(replicas, 1.5)
    assert replicas[B].backlog.find(STREAM, entry.seq)
    exchange(replicas, 2.0)
    assert not replicas[B].backlog.find(STREAM, entry.seq)


@pytest.mark.parametrize("readers", [(A,), (A, B)])
def test_finished_message_is_a_sample_only_for_its_readers(readers):
    replica = pair(1, key=b"user-17", audience=Audience(readers, ()))[A]
    assert work_off(replica, 1.0) == [1]
    (report,) = reports_of(replica, 2.0)
    assert report.done
    assert bool(report.sample) == (B in readers)


def test_keys_that_differ_are_noticed_after_both_replicas_have_run_the_message():
    replicas = pair(1)
    for name, key in ((A, b"user-17"), (B, b"a")):
        replicas[name].receive(parcel(2, 2, key=key), 1.0)
        assert 2 in work_off(replicas[name], 1.0)
        replicas[name].skip(STREAM, 1, 1, 1.0)
    exchange(replicas, 1.5)
    assert [each.active_peers()[0].disagreed_at for each in replicas.values()] == [1.5, 1.5]


def test_replicas_that_decline_each_others_messages_do_not_wait_for_each_other():
    replicas = pair(1)
    work_off(replicas[A], 1.0)
    work_off(replicas[B], 1.0)
    # Each holds a message that is later than the one that it declines, by the clocks.
    for holder, decliner, seq in ((A, B, 2), (B, A, 3)):
        replicas[holder].receive(parcel(seq, seq, sent_at=20), 1.0)
        exchange(replicas, 1.0 + seq / 5)
        report = Report(epoch=1, receiver_epoch=1, counter=1, view=1)
        replicas[decliner].decline(holder, report, Declined(10, seq, seq, STREAM))
    exchange(replicas, 1.9)
    assert (work_off(replicas[A], 1.9), work_off(replicas[B], 1.9)) == ([2], [3])


def test_ownerless_message_is_forgotten_once_its_holder_is_done_with_it(monkeypatch):
    monkeypatch.setattr(Members, "may_read", lambda _, member, topic: topic != "pay")
    replicas = pair(1)
    replicas[A].receive(parcel(2, 2), 1.0)
    exchange(replicas, 1.5)
    report = Report(epoch=1, receiver_epoch=1, counter=1, view=1)
    replicas[B].decline(A, report, Declined(0, 2, 2, STREAM, ("pay",)))
    exchange(replicas, 2.5)
    backlog = replicas[B].backlog
    assert len(backlog.ownerless) == 1
    assert 2 in work_off(replicas[A], 2.5)
    for now in (3.0, 4.0):
        exchange(replicas, now)
    assert (len(backlog.ownerless), backlog.streams[STREAM].declined_count) == (0, 0)


def test_nothing_starts_after_a_suspect_until_its_result_is_delivered():
    replicas = pair(20, concurrency=5)
    suspect = next(each for each in replicas[A].backlog.entries if each.owner == A)
    mark = Mark(STREAM, (member_key(C), 1), Suspicion.SUSPECT)
    replicas[A].backlog.mark(mark, suspect.seq, suspect.seq)
    assert replicas[A].take(1.0) is None
    exchange(replicas, 1.0)
    assert replicas[A].take(1.0) == (suspect, Suspicion.SUSPECT)
    assert replicas[A].take(1.0) is None
    replicas[A].finish(suspect, 1.0, is_handled=True)
    assert replicas[A].take(1.0) is None
    exchange(replicas, 1.0)
    assert replicas[A].take(1.0) is not None


def test_marks_are_cleared_when_the_same_process_returns():
    replicas = pair(10)
    for second in range(2, int(SILENCE_S) + 3):
        exchange(replicas, second, loses=lambda _: True)
    backlog = replicas[A].backlog
    assert any(map(backlog.suspicion_of, backlog.entries))
    for now in (second + 1, second + 2, second + 3):
        exchange(replicas, now)
    for each in replicas.values():
        assert not any(map(each.backlog.suspicion_of, each.backlog.entries))


def test_results_are_relayed_to_a_replica_that_their_sender_has_not_met():
    replica = pair(10)[A]
    replica.peers[member_key(C), 1] = joiner = PeerReplica(Members(A), C, 1.0)
    report = Report(epoch=1, receiver_epoch=1, counter=100, view=9, done=((STREAM, ((2, 2),)),))
    replica.on_report(B, attrs.evolve(report, replicas=((member_key(C), 1),)), 1.0)
    assert not joiner.unsent_done
    replica.on_report(B, attrs.evolve(report, counter=101, done=((STREAM, ((2, 3),)),)), 1.0)
    assert joiner.unsent_done[STREAM].ranges() == [(3, 3)]


def test_hidden_messages_that_no_replica_handles_take_bounded_memory():
    replica = Replica(Members(A), 1, 100, 1 << 20, 100.0)
    for seq in range(1, 2_000, 2):
        replica.receive(Parcel(STREAM, seq, seq + 1, (), {}, 0.0, hidden=[(seq, seq)]), 0.0)
    replica.advance(1.0)
    state = replica.backlog.streams[STREAM]
    assert (len(state.declined), len(state.done)) == (100, 101)


def test_hidden_messages_that_another_replica_holds_never_count_as_done():
    replica = Replica(Members(A), 1, 10, 1 << 20, 100.0)
    for seq in range(1, 100, 2):
        replica.receive(Parcel(STREAM, seq, seq + 1, (), {}, 0.0, hidden=[(seq, seq)]), 0.0)
    received = ((STREAM, ((1, 100),)),)
    replica.on_report(
        B, Report(epoch=1, receiver_epoch=1, counter=1, view=1, received=received), 0.0
    )
    replica.advance(1.0)
    assert not replica.backlog.streams[STREAM].done.covers(1, 1)


ROWS = ((STREAM, ((1, 5), (7, 7))),)
REPORT = Report(
    epoch=1,
    receiver_epoch=2,
    counter=3,
    view=4,
    confirms=5,
    running=(Running(bytes(8), STREAM, 6, True, True),),
    replicas=(STREAM,),
    received=ROWS,
    done=ROWS,
    taken_over=ROWS,
    bundles=(
        ForwardedBundle(A, (b"leaf",), b"raw", ("pay",)),
        ForwardedBundle(A, (), b"raw", (), is_spare=True),
    ),
    is_starting=True,
    wants_sets=True,
    declined=ROWS,
    marks=((Mark(STREAM, STREAM, Suspicion.POISON), ((2, 3),)),),
    idle=((STREAM, 0),),
    horizon=((STREAM, 9),),
    sample=(Running(bytes(8), STREAM, 8, False),),
    is_recovering=True,
    is_waiting=True,
    defers_readiness=True,
    dropped=ROWS,
    dead_lettered=((STREAM, ((2, 3),)),),
    barriers=((STREAM, 4),),
    stop_rank=2,
    stranded=ROWS,
    borrows=True,
    is_overloaded=True,
    free_slots=3,
    seen=7,
    lent=(Running(bytes(8), STREAM, 9, True),),
)


@pytest.mark.parametrize("stop_rank", [0, 2])
@pytest.mark.parametrize("stranded", [(), ROWS])
@pytest.mark.parametrize("loans", [{}, {"free_slots": 0, "seen": 0, "lent": ()}])
def test_report_round_trips(stop_rank, stranded, loans):
    report = attrs.evolve(REPORT, stop_rank=stop_rank, stranded=stranded, **loans)
    assert read_report(pack_report(report)) == report


@pytest.mark.parametrize("field_count", range(13, 20))
def test_extended_report_with_missing_fields_is_rejected(field_count):
    with pytest.raises(WireError):
        read_report(msgpack.packb(msgpack.unpackb(pack_report(REPORT))[:field_count]))


@given(st.integers(0, len(pack_report(REPORT))), st.binary(max_size=3), st.integers(0, 3))
def test_damaged_report_is_decoded_or_rejected(at, inserted, removed):
    data = pack_report(REPORT)
    try:
        report = read_report(data[:at] + inserted + data[at + removed :])
    except WireError:
        return
    assert read_report(pack_report(report)) == report


@pytest.mark.parametrize("later_stream", [STREAM, (STREAM[0], 2)])
def test_forwarded_message_does_not_overtake_an_earlier_one_that_arrives_next(later_stream):
    replicas = pair(1, key=b"k")
    replica = replicas[owner_of(b"k", (A, B))]
    replica._is_fifo = True
    replica.receive(parcel(5, 5, key=b"k", stream=later_stream), 1.0, is_forwarded=True)
    exchange(replicas, 1.0)
    assert replica.take(1.0)[0].seq == 1
    replica.receive(parcel(3, 3, key=b"k"), 1.0)
    replica.finish(next(iter(replica._schedule.running)), 1.0, is_handled=True)
    exchange(replicas, 1.0)
    assert work_off(replica, 1.0) == [3, 5]


@pytest.mark.parametrize(("peer_epoch", "is_gap"), [(0, False), (2, True)])
def test_replica_that_joined_alone_leaves_earlier_messages_to_an_older_one(peer_epoch, is_gap):
    replica = pair(1)[A]
    work_off(replica, 1.0)
    replica._arrivals = SimpleNamespace(horizon=lambda: [(STREAM, 6)])
    replica.on_report(C, Report(epoch=peer_epoch, receiver_epoch=1, counter=1, view=1), 1.0)
    assert replica.is_gap(STREAM, 3, 4) == is_gap
    assert replica.is_gap(STREAM, 7, 7)
