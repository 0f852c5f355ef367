"""Push-pull: nodes compare their member tables and exchange the differences."""

import itertools

import pytest

from plumtree_quic import wire
from plumtree_quic.messages.membership import (
    BucketHashes,
    MemberEntries,
    MemberEntry,
    Records,
    RecordsRequest,
)
from plumtree_quic.proto.effects import MemberFailed, MemberJoined, MemberLeft, MemberSuspected
from plumtree_quic.proto.membership import push_pull
from plumtree_quic.proto.membership.members import MemberTable
from tests.rigs.effects import shows_effect_of
from tests.rigs.membership import WALL_MS, hello, node_id, record, state_update
from tests.rigs.swim import ALIVE, DEAD, LEFT, SUSPECT, Rig, key, members, of, sent, updates_to


def test_node_with_the_smaller_id_initiates():
    rig = Rig()
    assert sent(rig.link("z"), BucketHashes)
    assert not sent(rig.link("a"), BucketHashes)


def test_joiner_initiates_and_the_seed_only_after_a_timeout():
    rig = Rig()
    effects = rig.swim.link_up(node_id("a"), hello(of=record("a")), 0.0, initiate=True)
    assert sent(effects, BucketHashes)
    effects = rig.swim.link_up(node_id("z"), hello(of=record("z")), 0.0, initiate=False)
    assert not sent(effects, BucketHashes)
    effects = rig.run(push_pull.INITIATOR_TIMEOUT_S + 0.05, alive=("a", "z"))
    assert sent(effects, BucketHashes, "z")
    assert not sent(effects, BucketHashes, "a")


def test_link_to_a_known_member_skips_push_pull_during_the_cooldown():
    rig = Rig()
    assert sent(rig.link("z"), BucketHashes)
    rig.introduce("y")
    assert not sent(rig.link("y"), BucketHashes)
    assert sent(rig.link("x"), BucketHashes)
    rig.run(push_pull.COOLDOWN_S, alive=("z", "y", "x"))
    rig.swim.link_down(node_id("y"), rig.now)
    assert sent(rig.link("y"), BucketHashes)


def test_records_are_served_with_their_updates_in_bounded_frames():
    rig = Rig("a")
    for i in range(300):
        big = record(f"n{i}", meta=bytes(500))
        rig.receive("a", Records((big,), (state_update(f"n{i}", ALIVE),)))
    request = RecordsRequest(tuple(key(f"n{i}") for i in range(300)))
    frames = sent(rig.receive("a", request), Records)
    assert len(frames) > 1
    assert all(len(wire.encode(frame)) <= wire.frames.MAX_RECORDS_FRAME_BYTES for frame in frames)
    assert sum(len(frame.records) for frame in frames) == 256
    assert sum(len(frame.updates) for frame in frames) == 256


def test_duplicate_keys_in_a_request_are_served_once():
    rig = Rig("a")
    rig.introduce("x")
    (reply,) = sent(rig.receive("a", RecordsRequest((key("x"),) * 250)), Records)
    assert len(reply.records) == 1


def test_records_over_the_per_link_rate_are_withheld(monkeypatch):
    monkeypatch.setattr(push_pull, "RECORDS_SERVED_PER_S", 2.5)
    monkeypatch.setattr(push_pull, "RECORDS_SERVED_BURST", 3.0)
    rig = Rig("a", "b")
    names = [f"n{i}" for i in range(5)]
    rig.introduce(*names)
    request = RecordsRequest(tuple(key(name) for name in names))

    def served(peer):
        return sum(len(each.records) for each in sent(rig.receive(peer, request), Records))

    assert (served("a"), served("a"), served("b")) == (3, 0, 3)
    rig.run(1.0, alive=("a", "b"))
    assert served("a") == 2
    assert rig.swim.counters.records_withheld == 2 + 5 + 2 + 3


def test_equal_tables_cost_one_frame():
    rig = Rig("a")
    assert rig.receive("a", BucketHashes(rig.table.bucket_hashes())) == []


def test_differing_buckets_are_sent_and_requested():
    rig = Rig("a")
    other = MemberTable(record("a"), lambda: WALL_MS)
    other.add(record("m"))
    other.add(record("x"))
    (entries,) = sent(rig.receive("a", BucketHashes(other.bucket_hashes())), MemberEntries)
    assert entries.buckets == (key("x")[0],)
    assert entries.wants_reply


def test_entries_get_one_reply_and_unknown_members_are_fetched():
    rig = Rig("a")
    bucket = key("x")[0]
    theirs = MemberEntries((bucket,), (MemberEntry(key("x"), 1, 0, ALIVE),), True)
    (reply,) = sent(rig.receive("a", theirs), MemberEntries)
    assert reply == MemberEntries((bucket,), tuple(rig.table.entries(bucket)), False)
    assert sent(rig.flush(), RecordsRequest) == [RecordsRequest((key("x"),))]


def test_unsigned_entries_do_not_change_member_state():
    rig = Rig("a")
    members(rig, "x")
    for state in (SUSPECT, DEAD, LEFT):
        rig.receive("a", MemberEntries((), (MemberEntry(key("x"), 1, 5, state),), False))
        assert rig.table.get(key("x")).rank == (1, 0)
        assert rig.state("x") is ALIVE


def test_unknown_dead_members_are_not_fetched():
    rig = Rig("a")
    entries = (MemberEntry(key("x"), 1, 0, DEAD), MemberEntry(key("y"), 1, 0, LEFT))
    rig.receive("a", MemberEntries((), entries, False))
    assert not sent(rig.flush(), RecordsRequest)


def test_record_with_a_leave_or_suspicion_reports_no_join():
    rig = Rig("a")
    members(rig, "b")
    effects = rig.receive(
        "a",
        Records(
            (record("x"), record("y")),
            (state_update("x", LEFT), state_update("y", SUSPECT, signer="b")),
        ),
    )
    effects += rig.run(60.0, alive=("a",))
    assert not of(effects, (MemberJoined, MemberSuspected, MemberFailed, MemberLeft))
    assert rig.state("x") is LEFT
    assert rig.state("y") is DEAD


def test_peer_that_lists_a_dead_member_as_alive_gets_the_suspicion():
    rig = Rig("a", "b")
    rig.run(30.0, alive=("b",))
    effects = rig.receive("b", MemberEntries((), (MemberEntry(key("a"), 1, 0, ALIVE),), False))
    assert (key("a"), SUSPECT, 0) in updates_to(effects, "b")


def test_node_refutes_an_entry_that_lists_it_as_dead():
    rig = Rig("a")
    rig.receive("a", MemberEntries((), (MemberEntry(key("m"), 1, 3, DEAD),), False))
    assert updates_to(rig.flush(), "a") == [(key("m"), ALIVE, 4)]


def test_missed_leave_is_recovered_by_push_pull():
    rig = Rig("a", "b")
    rig.receive("a", MemberEntries((), (MemberEntry(key("b"), 1, 0, LEFT),), False))
    assert sent(rig.flush(), RecordsRequest, "a") == [RecordsRequest((key("b"),))]
    effects = rig.receive("a", Records((record("b"),), (state_update("b", LEFT),)))
    assert of(effects, MemberLeft)


@shows_effect_of("maintenance_interval", "maintenance_jitter")
@pytest.mark.parametrize(("interval", "jitter"), [(2.0, 0.0), (2.0, 1.0), (10.0, 0.0)])
def test_push_pull_runs_every_maintenance_interval_plus_jitter(interval, jitter):
    rig = Rig("a", "b", maintenance_interval=interval, maintenance_jitter=jitter)
    rig.run(60.0, alive=("a", "b"))
    # Skip the first second, in which the new links sync.
    times = [at for at, each in rig.out if at > 1.0 and sent([each], BucketHashes)]
    gaps = [after - before for before, after in itertools.pairwise(times)]
    assert interval <= min(gaps) + 1e-9
    assert max(gaps) <= interval + jitter + 1e-9
    assert (max(gaps) - min(gaps) > 0.4) is (jitter > 0)


def test_push_pull_replies_are_rate_limited():
    rig = Rig("a")
    members(rig, "x")
    assert rig.receive("a", BucketHashes(bytes(2_048)))
    assert rig.receive("a", BucketHashes(bytes(2_048))) == []
    rig.run(0.2, alive=("a",))
    assert rig.receive("a", BucketHashes(bytes(2_048)))


def test_record_older_than_the_latest_update_is_fetched():
    rig = Rig("a", maintenance_interval=1.0)
    members(rig, "x")
    rig.updates("a", state_update("x", ALIVE, incarnation=1))
    assert sent(rig.run(2.0, alive=("a",)), RecordsRequest) == [RecordsRequest((key("x"),))]
    rig.receive("a", Records((record("x", incarnation=1),)))
    assert not sent(rig.run(5.0, alive=("a",)), RecordsRequest)
