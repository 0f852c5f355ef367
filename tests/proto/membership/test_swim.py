"""SWIM as a whole: link events, leaving, and periodic maintenance."""

from plumtree_quic.messages.membership import Ping
from plumtree_quic.proto.effects import (
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    Send,
    SendDatagram,
)
from tests.rigs.membership import DAY_MS, node_id, record, state_update
from tests.rigs.swim import ALIVE, LEFT, SUSPECT, Rig, key, members, of, updates_to


def test_linked_peer_becomes_a_member():
    rig = Rig()
    assert of(rig.link("a"), MemberJoined) == [MemberJoined(record("a"))]
    assert rig.state("a") is ALIVE


def test_each_side_announces_itself_when_a_link_comes_up():
    rig = Rig()
    assert updates_to(rig.link("a"), "a") == [(key("m"), ALIVE, 0)]


def test_leave_is_sent_on_every_link():
    rig = Rig("a", "b")
    effects = rig.collect(rig.swim.leave(rig.now))
    assert updates_to(effects, "a") == updates_to(effects, "b") == [(key("m"), LEFT, 0)]


def test_leave_is_sent_on_join_links_too():
    rig = Rig("a", "b")
    rig.swim.set_join_only(node_id("b"), True, rig.now)
    effects = rig.collect(rig.swim.leave(rig.now))
    assert updates_to(effects, "a") == updates_to(effects, "b") == [(key("m"), LEFT, 0)]


def test_node_stops_probing_and_syncing_after_leaving():
    rig = Rig("a", "z", maintenance_interval=1.0)
    rig.collect(rig.swim.leave(rig.now))
    assert not of(rig.run(60.0), (Send, SendDatagram))


def test_frames_on_a_closed_link_are_ignored():
    rig = Rig("a")
    rig.swim.link_down(node_id("a"), rig.now)
    assert rig.receive("a", Ping(bytes(8))) == []
    rig.swim.on_activity(node_id("a"), rig.now, 0.1)
    assert node_id("a") not in rig.swim._prober.links


def test_wall_clock_jump_changes_no_state():
    rig = Rig("a", "b")
    for jump in (DAY_MS, -2 * DAY_MS):
        rig.wall += jump
        effects = rig.run(120.0, alive=("a", "b"))
        assert not of(effects, (MemberSuspected, MemberFailed, MemberLeft, MemberJoined))
    assert rig.table.alive_count() == 3


def test_tombstone_expires_with_its_record():
    rig = Rig("a", "b")
    rig.updates("b", state_update("b", LEFT))
    rig.wall += DAY_MS
    rig.run(61.0, alive=("a",))
    assert rig.state("b") is None
    assert rig.state("a") is ALIVE


def test_leaving_node_ignores_further_suspicions():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.updates("a", state_update("x", SUSPECT, signer="b"))
    rig.collect(rig.swim.leave(rig.now))
    rig.updates("a", state_update("x", SUSPECT, signer="a"))
    assert rig.state("x") is SUSPECT
