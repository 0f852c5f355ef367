"""Simulated nodes that share a directory behave as if they had discovered every member."""

import copy
from random import Random

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.membership.directory import InitialMembers
from plumtree_quic.proto.membership.members import MemberTable
from plumtree_quic.proto.overlay.neighbors import Overlay
from tests.rigs.membership import node_id, record

WALL_MS = 1_700_000_000_000
NAMES = [f"n{number:02}" for number in range(40)]


@pytest.fixture
def records():
    return [record(name) for name in NAMES]


def discovered(records):
    """Return the table of n00 after it has added each member individually."""
    table = MemberTable(records[0], lambda: WALL_MS)
    for each in records[1:]:
        member = table.add(each)
        member.reported_state = MemberState.ALIVE
    return table


def shared(records):
    return MemberTable(records[0], lambda: WALL_MS, InitialMembers(records))


def test_table_with_a_directory_equals_one_built_member_by_member(records):
    ours, theirs = shared(records), discovered(records)
    assert ours.alive_count() == theirs.alive_count() == len(NAMES)
    assert ours.bucket_hashes() == theirs.bucket_hashes()
    assert ours.members() == theirs.members()
    assert [ours.entries(bucket) for bucket in range(256)] == [
        theirs.entries(bucket) for bucket in range(256)
    ]


def test_changes_do_not_leak_between_nodes_sharing_a_directory(records):
    directory = InitialMembers(records)
    one = MemberTable(records[0], lambda: WALL_MS, directory)
    other = MemberTable(records[1], lambda: WALL_MS, directory)
    before = other.bucket_hashes()
    key = member_key(node_id("n07"))
    one.set_state(one.get(key), MemberState.DEAD)
    assert one.state_of(key) is MemberState.DEAD
    assert (one.alive_count(), other.alive_count()) == (39, 40)
    assert other.state_of(key) is MemberState.ALIVE
    assert other.bucket_hashes() == before != one.bucket_hashes()
    one.remove(key)
    assert one.get(key) is None
    assert one.node_id_of(key) is None
    assert key not in {member.key for member in one}
    assert other.node_id_of(key) == node_id("n07")


def test_removed_member_can_be_added_again(records):
    table = shared(records)
    key = member_key(node_id("n07"))
    table.set_state(table.get(key), MemberState.LEFT)
    table.remove(key)
    assert len(list(table)) == 39
    table.add(records[7])
    assert len(list(table)) == 40
    assert [member.key for member in table].count(key) == 1
    assert sum(member.key == key for member in table.entries(key[0])) == 1


def test_overlay_with_a_directory_selects_the_same_neighbors(records):
    config = PlumtreeConfig.lan()
    directory = InitialMembers(records)
    ours = Overlay(node_id("n00"), config, Random(1), directory)
    ours.start(0.0)
    theirs = Overlay(node_id("n00"), config, Random(1))
    for each in records:
        theirs.on_member_alive(each.node_id, each.addresses, 0.0)
    for each in records:
        # It learned of the members one by one, and drops the links that it no longer needs.
        theirs.link_up(each.node_id, 0.0)
    desired = [name for name in NAMES if ours.wants(node_id(name))]
    assert 10 <= len(desired) <= 12
    assert set(desired) == {each.name for each in theirs._desired}


def test_overlay_changes_do_not_modify_the_directory(records):
    config = PlumtreeConfig.lan()
    directory = InitialMembers(records)
    before = copy.deepcopy((directory.ring_members(5), directory.addresses, directory.zones))
    overlay = Overlay(node_id("n00"), config, Random(1), directory)
    overlay.start(0.0)
    overlay.on_member_gone(node_id("n03"), 1.0)
    overlay.on_member_alive(node_id("new"), ("new:1",), 2.0, zone="elsewhere")
    overlay.on_member_alive(node_id("n05"), ("n05:1",), 3.0, zone="elsewhere")
    assert (directory.ring_members(5), directory.addresses, directory.zones) == before
    assert not overlay.wants(node_id("n03"))


def test_overlay_reads_zones_from_the_directory(records):
    zoned = [attrs.evolve(each, zone=f"z{number % 3}") for number, each in enumerate(records)]
    config = PlumtreeConfig.lan(zone="z0")
    ours = Overlay(node_id("n00"), config, Random(1), InitialMembers(zoned))
    ours.start(0.0)
    theirs = Overlay(node_id("n00"), config, Random(1))
    for each in zoned:
        theirs.on_member_alive(each.node_id, each.addresses, 0.0, zone=each.zone)
    assert ours.rings.zone_size() == theirs.rings.zone_size() == 14
    assert set(ours._desired) == set(theirs._desired)
    for watcher in NAMES:
        for watched in NAMES:
            pair = node_id(watcher), node_id(watched)
            assert ours.is_monitor(*pair) is theirs.is_monitor(*pair)
