"""Nodes compare their member tables and send each other what is missing."""

import itertools

import pytest

from plumtree_quic import wire
from plumtree_quic.messages import BucketHashes, MemberEntries, MemberEntry, Records, RecordsRequest
from plumtree_quic.proto.effects import MemberFailed, MemberJoined, MemberLeft, MemberSuspected
from plumtree_quic.proto.membership import push_pull as comparing
from plumtree_quic.proto.membership.members import MemberTable
from tests.rigs.effects import shows_effect_of
from tests.rigs.membership import WALL_MS, fact, hello, node_id, record
from tests.rigs.swim import ALIVE, DEAD, LEFT, SUSPECT, Rig, facts_to, key, members, of, sent


def test_the_node_with_the_smaller_id_begins_to_compare_tables():
    rig = Rig()
    assert sent(rig.link("z"), BucketHashes)
    assert not sent(rig.link("a"), BucketHashes)


def test_the_end_that_dialled_a_seed_begins_to_compare_and_the_other_end_only_after_a_while():
    rig = Rig()
    assert sent(rig.take(rig.swim.link_up(node_id("a"), hello(of=record("a")), 0.0, initiate=True)),
                BucketHashes)  # fmt: skip
    assert not sent(
        rig.take(rig.swim.link_up(node_id("z"), hello(of=record("z")), 0.0, initiate=False)),
        BucketHashes,
    )
    effects = rig.run(comparing.INITIATOR_TIMEOUT_S + 0.05, alive=("a", "z"))
    assert sent(effects, BucketHashes, "z")
    assert not sent(effects, BucketHashes, "a")


def test_a_new_link_between_nodes_that_know_each_other_causes_no_second_comparison_so_soon():
    rig = Rig()
    assert sent(rig.link("z"), BucketHashes)
    rig.know("y")
    assert not sent(rig.link("y"), BucketHashes)
    assert sent(rig.link("x"), BucketHashes)
    rig.run(comparing.COOLDOWN_S, alive=("z", "y", "x"))
    rig.swim.link_down(node_id("y"), rig.now)
    assert sent(rig.link("y"), BucketHashes)


def test_records_are_served_with_the_subjects_own_fact_in_frames_of_bounded_size():
    rig = Rig("a")
    for i in range(300):
        big = record(f"n{i}", meta=bytes(500))
        rig.receive("a", Records((big,), (fact(f"n{i}", ALIVE),)))
    asked = RecordsRequest(tuple(key(f"n{i}") for i in range(300)))
    frames = sent(rig.receive("a", asked), Records)
    assert len(frames) > 1
    assert all(len(wire.encode(frame)) <= wire.RECORDS_FRAME_BYTES_MAX for frame in frames)
    assert sum(len(frame.records) for frame in frames) == 256
    assert sum(len(frame.updates) for frame in frames) == 256


def test_a_record_that_is_asked_for_many_times_in_one_question_is_sent_once():
    rig = Rig("a")
    rig.know("x")
    (answer,) = sent(rig.receive("a", RecordsRequest((key("x"),) * 250)), Records)
    assert len(answer.records) == 1


def test_records_above_the_rate_of_one_link_are_asked_for_again_later(monkeypatch):
    monkeypatch.setattr(comparing, "RECORDS_SERVED_PER_S", 2.5)
    monkeypatch.setattr(comparing, "RECORDS_SERVED_BURST", 3.0)
    rig = Rig("a", "b")
    names = [f"n{i}" for i in range(5)]
    rig.know(*names)
    asked = RecordsRequest(tuple(key(name) for name in names))

    def served(peer):
        return sum(len(each.records) for each in sent(rig.receive(peer, asked), Records))

    assert (served("a"), served("a"), served("b")) == (3, 0, 3)
    rig.run(1.0, alive=("a", "b"))
    assert served("a") == 2
    assert rig.swim.counters.records_withheld == 2 + 5 + 2 + 3


def test_equal_tables_cost_one_frame():
    rig = Rig("a")
    assert rig.receive("a", BucketHashes(rig.table.bucket_hashes())) == []


def test_rows_of_the_buckets_that_differ_are_sent_and_asked_for():
    rig = Rig("a")
    other = MemberTable(record("a"), lambda: WALL_MS)
    other.add(record("m"))
    other.add(record("x"))
    (rows,) = sent(rig.receive("a", BucketHashes(other.bucket_hashes())), MemberEntries)
    assert rows.buckets == (key("x")[0],)
    assert rows.answer


def test_rows_are_answered_once_and_unknown_members_are_fetched():
    rig = Rig("a")
    bucket = key("x")[0]
    theirs = MemberEntries((bucket,), (MemberEntry(key("x"), 1, 0, ALIVE),), True)
    (answer,) = sent(rig.receive("a", theirs), MemberEntries)
    assert answer == MemberEntries((bucket,), tuple(rig.table.entries(bucket)), False)
    assert sent(rig.flush(), RecordsRequest) == [RecordsRequest((key("x"),))]


def test_rows_alone_change_nothing():
    rig = Rig("a")
    members(rig, "x")
    for state in (SUSPECT, DEAD, LEFT):
        rig.receive("a", MemberEntries((), (MemberEntry(key("x"), 1, 5, state),), False))
        assert rig.table.get(key("x")).rank == (1, 0)
        assert rig.state("x") is ALIVE


def test_a_node_does_not_fetch_dead_members_that_it_never_knew():
    rig = Rig("a")
    rows = (MemberEntry(key("x"), 1, 0, DEAD), MemberEntry(key("y"), 1, 0, LEFT))
    rig.receive("a", MemberEntries((), rows, False))
    assert not sent(rig.flush(), RecordsRequest)


def test_a_record_that_comes_with_a_farewell_or_an_accusation_reports_no_new_member():
    rig = Rig("a")
    members(rig, "b")
    effects = rig.receive(
        "a",
        Records((record("x"), record("y")), (fact("x", LEFT), fact("y", SUSPECT, signer="b"))),
    )
    effects += rig.run(60.0, alive=("a",))
    assert not of(effects, (MemberJoined, MemberSuspected, MemberFailed, MemberLeft))
    assert rig.state("x") is LEFT
    assert rig.state("y") is DEAD


def test_a_peer_that_holds_a_dead_member_for_alive_gets_the_accusation():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    effects = rig.receive("b", MemberEntries((), (MemberEntry(key("a"), 1, 0, ALIVE),), False))
    assert (key("a"), SUSPECT, 0) in facts_to(effects, "b")


def test_a_node_refutes_a_row_that_has_it_as_dead():
    rig = Rig("a")
    rig.receive("a", MemberEntries((), (MemberEntry(key("m"), 1, 3, DEAD),), False))
    assert facts_to(rig.flush(), "a") == [(key("m"), ALIVE, 4)]


def test_a_missed_farewell_is_learnt_by_comparing():
    rig = Rig("a", "b")
    rig.receive("a", MemberEntries((), (MemberEntry(key("b"), 1, 0, LEFT),), False))
    assert sent(rig.flush(), RecordsRequest, "a") == [RecordsRequest((key("b"),))]
    effects = rig.receive("a", Records((record("b"),), (fact("b", LEFT),)))
    assert of(effects, MemberLeft)


@shows_effect_of("maintenance_interval", "maintenance_jitter")
@pytest.mark.parametrize(("interval", "jitter"), [(2.0, 0.0), (2.0, 1.0), (10.0, 0.0)])
def test_tables_are_compared_every_maintenance_interval_spread_by_jitter(interval, jitter):
    rig = Rig("a", "b", maintenance_interval=interval, maintenance_jitter=jitter)
    rig.run(60.0, alive=("a", "b"))
    # The first second belongs to the new links.
    times = [at for at, each in rig.out if at > 1.0 and sent([each], BucketHashes)]
    gaps = [after - before for before, after in itertools.pairwise(times)]
    assert interval <= min(gaps) + 1e-9
    assert max(gaps) <= interval + jitter + 1e-9
    assert (max(gaps) - min(gaps) > 0.4) is (jitter > 0)


def test_a_peer_that_compares_too_often_is_not_answered():
    rig = Rig("a")
    members(rig, "x")
    assert rig.receive("a", BucketHashes(bytes(2_048)))
    assert rig.receive("a", BucketHashes(bytes(2_048))) == []
    rig.run(0.2, alive=("a",))
    assert rig.receive("a", BucketHashes(bytes(2_048)))


def test_a_record_that_is_older_than_its_members_last_word_is_fetched_when_comparing():
    rig = Rig("a", maintenance_interval=1.0)
    members(rig, "x")
    rig.facts("a", fact("x", ALIVE, incarnation=1))
    assert sent(rig.run(2.0, alive=("a",)), RecordsRequest) == [RecordsRequest((key("x"),))]
    rig.receive("a", Records((record("x", incarnation=1),)))
    assert not sent(rig.run(5.0, alive=("a",)), RecordsRequest)
