"""A node's links, its farewell and its slow timers, as its membership sees them."""

from plumtree_quic.messages import Ping
from plumtree_quic.proto.effects import (
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    Send,
    SendDatagram,
)
from tests.rigs.membership import DAY_MS, fact, node_id, record
from tests.rigs.swim import ALIVE, LEFT, SUSPECT, Rig, facts_to, key, members, of


def test_a_greeted_peer_is_a_member():
    rig = Rig()
    assert of(rig.link("a"), MemberJoined) == [MemberJoined(record("a"))]
    assert rig.state("a") is ALIVE


def test_each_side_announces_itself_when_a_link_comes_up():
    rig = Rig()
    assert facts_to(rig.link("a"), "a") == [(key("m"), ALIVE, 0)]


def test_a_leaving_node_tells_every_link():
    rig = Rig("a", "b")
    effects = rig.take(rig.swim.leave(rig.now))
    assert facts_to(effects, "a") == facts_to(effects, "b") == [(key("m"), LEFT, 0)]


def test_a_node_that_leaves_as_soon_as_it_has_joined_tells_it_too():
    rig = Rig("a", "b")
    rig.swim.set_joining(node_id("b"), True, rig.now)
    effects = rig.take(rig.swim.leave(rig.now))
    assert facts_to(effects, "a") == facts_to(effects, "b") == [(key("m"), LEFT, 0)]


def test_a_node_that_has_left_probes_and_compares_no_more():
    rig = Rig("a", "z", maintenance_interval=1.0)
    rig.take(rig.swim.leave(rig.now))
    assert not of(rig.run(60.0), (Send, SendDatagram))


def test_messages_on_a_link_that_is_gone_are_ignored():
    rig = Rig("a")
    rig.swim.link_down(node_id("a"), rig.now)
    assert rig.receive("a", Ping(bytes(8))) == []
    rig.swim.on_activity(node_id("a"), rig.now, 0.1)
    assert node_id("a") not in rig.swim._prober.links


def test_a_jump_of_the_wall_clock_changes_no_state():
    rig = Rig("a", "b")
    for jump in (DAY_MS, -2 * DAY_MS):
        rig.wall += jump
        effects = rig.run(120.0, alive=("a", "b"))
        assert not of(effects, (MemberSuspected, MemberFailed, MemberLeft, MemberJoined))
    assert rig.table.alive_count() == 3


def test_tombstones_are_forgotten_when_their_record_has_expired():
    rig = Rig("a", "b")
    rig.facts("b", fact("b", LEFT))
    rig.wall += DAY_MS
    rig.run(61.0, alive=("a",))
    assert rig.state("b") is None
    assert rig.state("a") is ALIVE


def test_a_leaving_node_ignores_further_accusations():
    rig = Rig("a", "b")
    members(rig, "x")
    rig.facts("a", fact("x", SUSPECT, signer="b"))
    rig.take(rig.swim.leave(rig.now))
    rig.facts("a", fact("x", SUSPECT, signer="a"))
    assert rig.state("x") is SUSPECT
