"""The member table: ranks, tombstones, bounds, bucket hashes."""

import pytest

from plumtree_quic.ids import member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.membership import members as members_module
from plumtree_quic.proto.membership.members import (
    MAX_EPOCH_SKEW_MS,
    MAX_INCARNATION_STEP,
    MemberTable,
)
from tests.rigs.membership import DAY_MS, WALL_MS, node_id, record


class WallClock:
    def __init__(self):
        self.ms = WALL_MS

    def __call__(self):
        return self.ms


@pytest.fixture
def wall():
    return WallClock()


@pytest.fixture
def table(wall):
    return MemberTable(record("me"), wall)


def add_member(table, name, **fields):
    new = record(name, **fields)
    assert table.rejection_reason(new) is None
    entry = table.add(new)
    entry.reported_state = MemberState.ALIVE
    return entry


def key(name):
    return member_key(node_id(name))


def test_node_is_a_member_of_its_own_table(table):
    assert table.alive_count() == table.known_count() == 1
    assert table.members() == [(record("me"), MemberState.ALIVE)]
    assert table.node_id_of(key("me")) == node_id("me")


def test_members_are_sorted_by_id(table):
    for name in ("c", "a", "b"):
        add_member(table, name)
    assert [rec.node_id.name for rec, _ in table.members()] == ["a", "b", "c", "me"]


def test_unreported_member_is_not_listed(table):
    table.add(record("a"))
    assert [rec.node_id.name for rec, _ in table.members()] == ["me"]


def test_expired_record_is_rejected(table):
    assert table.rejection_reason(record("a", valid_until=WALL_MS)) == "record expired"
    assert table.rejection_reason(record("a", valid_until=WALL_MS + 1)) is None


def test_epoch_more_than_a_day_ahead_is_rejected(table):
    ahead = WALL_MS + MAX_EPOCH_SKEW_MS
    assert table.rejection_reason(record("a", epoch=ahead)) is None
    assert table.rejection_reason(record("a", epoch=ahead + 1)) == "epoch more than 24 h ahead"


def test_incarnation_step_is_bounded(table):
    entry = add_member(table, "a", incarnation=5)
    assert table.rejection_reason(record("a", incarnation=5 + MAX_INCARNATION_STEP)) is None
    too_far = record("a", incarnation=6 + MAX_INCARNATION_STEP)
    assert table.rejection_reason(too_far) == "incarnation jump too large"
    table.raise_rank(entry, 1, 5 + MAX_INCARNATION_STEP)
    assert table.rejection_reason(too_far) is None


def test_new_epoch_may_have_any_incarnation(table):
    add_member(table, "a", incarnation=5)
    assert (
        table.rejection_reason(record("a", epoch=2, incarnation=10 * MAX_INCARNATION_STEP)) is None
    )


def test_full_table_rejects_unknown_members(table, monkeypatch):
    monkeypatch.setattr(members_module, "MAX_MEMBERS", 3)
    add_member(table, "a")
    add_member(table, "b")
    assert table.rejection_reason(record("c")) == "table full"
    assert table.rejection_reason(record("a", incarnation=1)) is None


def test_full_table_evicts_the_oldest_tombstone(table, monkeypatch):
    monkeypatch.setattr(members_module, "MAX_MEMBERS", 3)
    table.set_state(add_member(table, "a"), MemberState.DEAD)
    add_member(table, "b")
    add_member(table, "c")
    assert table.get(key("a")) is None
    assert table.alive_count() == 3


def test_tombstone_stays_until_its_record_expires(table, wall):
    table.set_state(add_member(table, "a"), MemberState.LEFT)
    wall.ms += DAY_MS - 1
    table.expire()
    assert table.state_of(key("a")) is MemberState.LEFT
    wall.ms += 1
    table.expire()
    assert table.state_of(key("a")) is None
    assert table.rejection_reason(record("a")) == "record expired"


def test_live_members_never_expire(table, wall):
    add_member(table, "a")
    wall.ms += 10 * DAY_MS
    table.expire()
    assert table.alive_count() == 2


def test_counts_follow_states(table):
    entry = add_member(table, "a")
    for state, alive, known in (
        (MemberState.SUSPECT, 2, 2),
        (MemberState.DEAD, 1, 2),
        (MemberState.ALIVE, 2, 2),
        (MemberState.LEFT, 1, 1),
    ):
        table.set_state(entry, state)
        entry.reported_state = state
        assert (table.alive_count(), table.known_count()) == (alive, known)


def test_late_older_record_does_not_lower_the_rank(table):
    entry = add_member(table, "a")
    table.raise_rank(entry, 1, 7)
    table.replace_record(entry, record("a", incarnation=3, meta=b"x"))
    assert entry.rank == (1, 7)
    assert entry.record.meta == b"x"


def test_higher_rank_clears_suspicions(table):
    entry = add_member(table, "a")
    entry.votes[key("b")] = object()
    table.raise_rank(entry, 1, 1)
    assert entry.votes == {}


def test_bucket_hashes_do_not_depend_on_insertion_order(wall):
    one, two = MemberTable(record("a"), wall), MemberTable(record("c"), wall)
    for table, names in ((one, "bc"), (two, "ba")):
        for name in names:
            add_member(table, name)
    assert one.bucket_hashes() == two.bucket_hashes()
    assert len(one.bucket_hashes()) == 2_048
    assert one.differing_buckets(two.bucket_hashes()) == ()


@pytest.mark.parametrize("change", ["incarnation", "state", "dead"])
def test_difference_changes_only_its_own_bucket(wall, change):
    one, two = MemberTable(record("me"), wall), MemberTable(record("me"), wall)
    added = [add_member(table, "a") for table in (one, two)]
    before = one.bucket_hashes()
    if change == "incarnation":
        two.raise_rank(added[1], 1, 1)
    elif change == "state":
        two.set_state(added[1], MemberState.SUSPECT)
    else:
        two.set_state(added[1], MemberState.DEAD)
    assert one.differing_buckets(two.bucket_hashes()) == (key("a")[0],)
    assert one.bucket_hashes() == before


def test_tombstones_are_in_the_entries_but_not_in_the_hashes(wall):
    one, two = MemberTable(record("me"), wall), MemberTable(record("me"), wall)
    two.set_state(add_member(two, "gone"), MemberState.LEFT)
    assert one.bucket_hashes() == two.bucket_hashes()
    (entry,) = [entry for entry in two.entries(key("gone")[0]) if entry.key == key("gone")]
    assert (entry.state, entry.epoch, entry.incarnation) == (MemberState.LEFT, 1, 0)


def test_own_record_is_replaced_by_a_newer_one(table):
    table.replace_record(table.local_member, record("me", incarnation=4))
    assert table.local_record.incarnation == 4
    assert table.local_member.rank == (1, 4)


def test_table_reports_the_ttl_of_its_own_record(table, wall):
    assert table.local_record_ttl_s() == pytest.approx(24 * 3600)
    wall.ms += DAY_MS // 2
    assert table.local_record_ttl_s() == pytest.approx(12 * 3600)
