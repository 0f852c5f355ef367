"""A single Plumtree core: how it delivers, forwards and announces bundles."""

import attrs
import pytest

from plumtree_quic.messages.broadcast import (
    Chunk,
    Gossip,
    GraftRefused,
    GraftRefusedReason,
    Prune,
    Repair,
)
from plumtree_quic.messages.link import Lane
from plumtree_quic.proto.broadcast.trees import TreeSnapshot
from plumtree_quic.proto.effects import Deliver, Push
from tests.rigs.broadcast import bundle, key
from tests.rigs.effects import shows_effect_of
from tests.rigs.tree import (
    LAN,
    ORIGIN,
    P,
    announced,
    delivered,
    gossip,
    graft_for,
    grafts,
    grow,
    ihave,
    pushed_to,
    rejections,
    repairs,
    sent,
    up,
)

# --- first copies ---------------------------------------------------------------------------------


def test_first_copy_is_delivered_before_it_is_pushed():
    effects = up().receive(P[1], gossip(1, hop=4), 0.0)
    assert isinstance(effects[0], Deliver)
    assert (effects[0].hop, effects[0].peer) == (4, P[1])
    (push,) = [e for e in effects if isinstance(e, Push)]
    assert push.peers == (P[0], P[2], P[3])
    assert push.message.hop == 5


def test_bundle_is_relayed_byte_for_byte():
    built = bundle(1, count=3)
    effects = up().receive(P[0], Gossip(1, built), 0.0)
    (push,) = [e for e in effects if isinstance(e, Push)]
    assert push.message.bundle.raw is built.raw


def test_hop_count_saturates_at_255():
    effects = up().receive(P[0], gossip(1, hop=255), 0.0)
    assert next(e for e in effects if isinstance(e, Push)).message.hop == 255


def test_own_bundle_is_pushed_but_not_delivered():
    effects = up().broadcast(bundle(1, origin="me"), 0.0)
    assert delivered(effects) == []
    assert pushed_to(effects) == P[:4]


def test_new_origin_is_eager_on_every_link_of_a_full_mesh():
    assert pushed_to(up(16).receive(P[0], gossip(1), 0.0)) == P[1:16]


@shows_effect_of("eager_fanout")
@pytest.mark.parametrize("fanout", [2, 5])
def test_eager_fanout_sets_the_initial_eager_links_outside_a_mesh(fanout):
    me = up(12, config=attrs.evolve(LAN, eager_fanout=fanout), mesh=False)
    peers = pushed_to(me.receive(P[0], gossip(1), 0.0))
    assert len(set(peers) - {P[0]}) == fanout


@pytest.mark.parametrize("mesh", [False, True])
def test_link_that_announced_a_new_origin_starts_lazy(mesh):
    """Otherwise this push would be skipped, and the next one would be a duplicate."""
    config = attrs.evolve(LAN, eager_fanout=3)
    me = up(5, config=config, mesh=mesh)
    for peer in P[1:4]:
        me.receive(peer, ihave(1), 0.0)
    assert pushed_to(me.receive(P[0], gossip(1), 0.01)) == [P[4]]
    assert pushed_to(me.receive(P[0], gossip(2), 0.02)) == [P[4]]


def test_origin_announced_by_all_peers_starts_without_eager_links():
    me = up(3)
    for peer in P[1:3]:
        me.receive(peer, ihave(1), 0.0)
    assert pushed_to(me.receive(P[0], gossip(1), 0.01)) == []
    assert pushed_to(me.receive(P[0], gossip(2), 0.02)) == []
    assert repairs(me.receive(P[1], graft_for((2, 2), promote=True), 0.1)) == [(P[1], 2)]
    assert pushed_to(me.receive(P[0], gossip(3), 0.2)) == [P[1]]


def test_initial_eager_links_depend_only_on_the_seed():
    def starts(seed):
        me = up(30, seed=seed, mesh=False)
        return [pushed_to(me.receive(P[0], gossip(1, origin=f"o{n}"), 0.0)) for n in range(5)]

    assert starts(1) == starts(1)
    assert starts(1) != starts(2)


# --- repairs --------------------------------------------------------------------------------------


def test_repair_is_delivered_and_forwarded_like_a_first_copy():
    me = up()
    grow(me)
    me.receive(P[2], Prune((ORIGIN,)), 0.5)
    me.receive(P[3], ihave(2), 1.0)
    me.advance(1.0 + LAN.graft_timeout)
    effects = me.receive(P[3], Repair(4, bundle(2)), 1.3)
    assert delivered(effects) == [2]
    assert pushed_to(effects) == [P[1]]
    # P[0] was the parent until the graft, and P[3] sent the repair.
    assert announced(me.advance(2.0)) == {P[0]: [(2, 2, 4)], P[2]: [(2, 2, 4)]}
    assert me.grafted_range_count() == 0


def test_origin_first_seen_in_a_repair_is_announced_not_pushed():
    me = up()
    effects = me.receive(P[1], Repair(3, bundle(1)), 0.0)
    assert (delivered(effects), pushed_to(effects)) == ([1], [])
    assert set(announced(me.advance(1.0))) == {P[0], P[2], P[3]}


def test_late_repair_is_not_a_duplicate_and_causes_no_prune():
    me = up()
    grow(me)
    effects = me.receive(P[1], Repair(2, bundle(1)), 1.0)
    assert effects == []
    assert me.stats()["tree_duplicates"] == 0


def test_repair_never_sets_the_parent():
    me = up()
    for seq in range(1, 6):
        me.receive(P[1], Repair(2, bundle(seq)), 0.0)
    assert me.trees.parent(ORIGIN) is None
    me.receive(P[2], gossip(6), 0.0)
    for seq in range(7, 12):
        me.receive(P[1], Repair(2, bundle(seq)), 0.0)
    assert me.trees.parent(ORIGIN) == P[2]


def test_partial_repair_resets_the_retry_count():
    me = up()
    me.receive(P[1], ihave(1, 10), 0.0)
    me.advance(LAN.graft_timeout)
    me.advance(LAN.graft_timeout * 3)
    me.receive(P[1], Repair(1, bundle(4)), LAN.graft_timeout * 4)
    gaps = me._missing.by_stream.get((ORIGIN, 1), [])
    assert [(g.first, g.last, g.retries) for g in gaps] == [(1, 3, 0), (5, 10, 0)]


# --- congestion -----------------------------------------------------------------------------------


def test_congested_link_gets_ihaves_until_it_drains():
    me = up()
    grow(me)
    me.links.mark_congested(P[1])
    assert pushed_to(me.receive(P[0], gossip(2), 1.0)) == [P[2], P[3]]
    assert announced(me.advance(2.0)) == {P[1]: [(2, 2, 1)]}
    me.links.mark_drained(P[1])
    assert pushed_to(me.receive(P[0], gossip(3), 2.0)) == [P[1], P[2], P[3]]


def test_drained_link_gets_its_ihaves_at_once_unless_it_keeps_filling_up():
    me = up()
    grow(me)
    for seq, now, expected in [(2, 5.0, {P[1]: [(2, 2, 1)]}), (3, 5.5, {})]:
        me.links.mark_congested(P[1])
        me.receive(P[0], gossip(seq), now)
        assert announced(me.on_drained(P[1], Lane.GOSSIP, now)) == expected


def test_chunks_are_pushed_as_chunk_frames_and_others_as_gossip():
    me = up()
    grow(me)
    large = Chunk(1, bundle(2, chunk=(0, 2, 4), payload=b"xx"))
    effects = me.receive(P[0], large, 1.0)
    assert delivered(effects) == [2]
    (push,) = [e for e in effects if isinstance(e, Push)]
    assert push.message == Chunk(2, large.bundle)
    assert announced(me.advance(2.0)) == {}
    (push,) = [e for e in me.receive(P[0], gossip(4), 2.0) if isinstance(e, Push)]
    assert type(push.message) is Gossip
    ((_, repair),) = sent(me.receive(P[1], graft_for((2, 2)), 3.0), Repair)
    assert repair.bundle == large.bundle


def test_congestion_affects_only_its_own_lane():
    me = up()
    grow(me)
    chunks = [Chunk(1, bundle(2 + n, chunk=(n, 3, 6), payload=b"xx")) for n in range(3)]
    me.links.mark_congested(P[1], Lane.BULK)
    assert pushed_to(me.receive(P[0], chunks[0], 1.0)) == [P[2], P[3]]
    assert pushed_to(me.receive(P[0], gossip(5), 1.0)) == [P[1], P[2], P[3]]
    assert announced(me.advance(2.0)) == {P[1]: [(2, 2, 1)]}
    assert len(repairs(me.receive(P[1], graft_for((2, 2)), 2.0))) == 1
    me.links.mark_drained(P[1], Lane.BULK)
    assert pushed_to(me.receive(P[0], chunks[1], 2.0)) == [P[1], P[2], P[3]]
    me.links.mark_congested(P[1])
    assert pushed_to(me.receive(P[0], chunks[2], 3.0)) == [P[1], P[2], P[3]]


def test_graft_on_a_congested_link_is_rejected_as_busy():
    me = up()
    grow(me)
    me.links.mark_congested(P[1])
    effects = me.receive(P[1], graft_for((1, 1), promote=True), 1.0)
    assert rejections(effects) == [(GraftRefusedReason.BUSY, ((1, 1),))]
    assert repairs(effects) == []


def test_busy_parent_is_replaced_by_the_next_announcer():
    me = up()
    grow(me)
    me.receive(P[0], ihave(2), 1.0)
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], GraftRefused(ORIGIN, 1, ((2, 2),), GraftRefusedReason.BUSY), 1.01)
    assert grafts(me.advance(1.1)) == [(P[1], ((2, 2),), True)]
    assert me.trees.parent(ORIGIN) == P[1]
    assert me.stats()["grafts_refused"] == 1


# --- robustness -----------------------------------------------------------------------------------


def test_frame_from_an_unknown_link_is_ignored():
    assert up().receive(P[20], gossip(1), 0.0) == []


# --- tree reports ---------------------------------------------------------------------------------


def test_tree_reports_parent_children_and_hops():
    me = up()
    assert me.trees.snapshots() == []
    me.receive(P[1], gossip(1, hop=4), 1.0)
    (tree,) = me.trees.snapshots()
    assert tree == TreeSnapshot(ORIGIN, P[1], (P[0], P[2], P[3]), 4, 1.0)
    me.receive(P[2], Prune((ORIGIN,)), 2.0)
    assert me.trees.snapshots() == [TreeSnapshot(ORIGIN, P[1], (P[0], P[3]), 4, 1.0)]


def test_trees_are_sorted_by_most_recent_message():
    me = up()
    me.receive(P[1], gossip(1), 1.0)
    me.receive(P[1], gossip(1, origin="other"), 2.0)
    me.broadcast(bundle(1, origin="me"), 3.0)
    assert [tree.origin for tree in me.trees.snapshots()] == [key("me"), key("other"), ORIGIN]
    me.trees.rebalance()
    me.receive(P[1], gossip(2), 4.0)
    assert [tree.origin for tree in me.trees.snapshots()] == [ORIGIN, key("me"), key("other")]


def test_duplicate_does_not_update_the_tree_report():
    me = up()
    me.receive(P[1], gossip(1, hop=2), 1.0)
    me.receive(P[2], gossip(1, hop=7), 5.0)
    (tree,) = me.trees.snapshots()
    assert (tree.hops, tree.received_at) == (2, 1.0)


def test_publishers_are_origins_active_in_the_last_ten_seconds():
    me = up()
    assert me.trees.count_publishers(0.0) == 0
    me.receive(P[1], gossip(1), 1.0)
    me.receive(P[1], gossip(1, origin="other"), 4.0)
    me.receive(P[1], gossip(2, origin="other"), 5.0)
    me.broadcast(bundle(1, origin="me"), 6.0)
    assert me.trees.count_publishers(6.0) == 3
    assert me.trees.count_publishers(11.5) == 2
    assert me.trees.count_publishers(15.5) == 1
    assert me.trees.count_publishers(17.0) == 0
