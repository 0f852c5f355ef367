"""The rules of the group protocol that a cluster rarely exercises."""

import hashlib

import attrs
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.groups import ForwardedBundle, Report, Running
from plumtree_quic.proto.groups.backlog import Entry, Parcel
from plumtree_quic.proto.groups.ownership import owner_of
from plumtree_quic.proto.groups.replica import SILENCE_S, STALL_S, Replica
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

    def may_read(self, member, topic):
        return True


def exchange(replicas, now, loses=lambda report: False):
    """Deliver reports until none is due."""
    while due := [(sender, *each) for sender in replicas for each in replicas[sender].advance(now)]:
        for sender, receiver, report in due:
            if is_delivered := not loses(report):
                replicas[receiver].on_report(sender, read_report(pack_report(report)), now)
            replicas[sender].on_sent(receiver, report, now, is_delivered=is_delivered)


def pair(count):
    """Return two replicas at time 1, which both hold `count` messages."""
    replicas = {each: Replica(Members(each), 1, 10_000, 1 << 20, 100.0) for each in (A, B)}
    for each in replicas.values():
        each.start(0.0)
        entries = {n: Entry(STREAM, n, "", b"%d" % n, 1, n, 0.0) for n in range(1, count + 1)}
        each.receive(Parcel(STREAM, 1, count, (), entries, 0.0), 0.0)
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
    replicas[A].leave()
    for tenth in range(11, 40):
        exchange(replicas, tenth / 10, loses=lambda report: report.counter % 3 == 0)
        handled += work_off(replicas[B], tenth / 10)
    assert replicas[A].has_informed_all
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


ROWS = ((STREAM, ((1, 5), (7, 7))),)
REPORT = Report(
    epoch=1,
    receiver_epoch=2,
    counter=3,
    view=4,
    confirms=5,
    running=(Running(bytes(8), STREAM, 6, True),),
    replicas=(STREAM,),
    received=ROWS,
    done=ROWS,
    taken_over=ROWS,
    bundles=(ForwardedBundle(A, (b"leaf",), b"raw"),),
)


def test_report_round_trips():
    assert read_report(pack_report(REPORT)) == REPORT


@given(st.integers(0, len(pack_report(REPORT))), st.binary(max_size=3), st.integers(0, 3))
def test_damaged_report_is_decoded_or_rejected(at, inserted, removed):
    data = pack_report(REPORT)
    try:
        report = read_report(data[:at] + inserted + data[at + removed :])
    except WireError:
        return
    assert read_report(pack_report(report)) == report
