"""Parent selection: which link is an origin's parent, and when it is replaced."""

import attrs
import pytest

from plumtree_quic.messages.broadcast import Digest, DigestEntry, DigestHashes, Gossip, Graft, Prune
from plumtree_quic.proto.broadcast.streams import CONVERGENCE_BUNDLES
from plumtree_quic.proto.effects import GraftSent, PeerDemoted, PeerPromoted, PruneSent
from tests.rigs.broadcast import bundle, key
from tests.rigs.effects import shows_effect_of
from tests.rigs.tree import (
    LAN,
    ORIGIN,
    P,
    announced,
    delivered,
    gossip,
    grafts,
    grow,
    ihave,
    pushed_to,
    sent,
    up,
)

# --- parents and prunes ---------------------------------------------------------------------------


def test_first_link_to_push_an_origin_becomes_its_parent():
    me = up()
    me.receive(P[2], gossip(1), 0.0)
    assert me.trees.parent(ORIGIN) == P[2]


def test_first_push_wins_over_an_earlier_graft():
    me = up()
    assert grafts(me.receive(P[1], ihave(1), 0.0)) == [(P[1], ((1, 1),), True)]
    effects = me.receive(P[2], gossip(1), 0.01)
    assert me.trees.parent(ORIGIN) == P[2]
    assert sent(effects, Prune) == [(P[1], Prune((ORIGIN,)))]


def test_joiner_does_not_flood_a_push_that_overtakes_its_first_repair():
    me = up()
    me.receive(P[1], ihave(7), 0.0)
    assert pushed_to(me.receive(P[1], gossip(8), 0.01)) == []


def test_parent_is_not_an_eager_peer():
    me = up()
    me.receive(P[2], gossip(1), 0.0)
    me.receive(P[1], ihave(2), 0.0)
    assert P[2] not in me.trees.eager_peers(ORIGIN)


def test_pushed_duplicate_is_pruned_immediately():
    me = up()
    me.receive(P[0], gossip(1), 0.0)
    effects = me.receive(P[1], gossip(1), 0.0)
    assert sent(effects, Prune) == [(P[1], Prune((ORIGIN,)))]
    assert PruneSent(P[1], ORIGIN) in effects
    assert delivered(effects) == []


def test_parent_is_never_pruned():
    me = up()
    me.receive(P[0], gossip(1), 0.0)
    me.receive(P[1], gossip(2), 0.0)
    assert sent(me.receive(P[0], gossip(2), 0.0), Prune) == []
    assert sent(me.receive(P[0], gossip(1), 0.0), Prune) == []


def test_duplicates_in_flight_cause_no_second_prune():
    me = up()
    for seq in (1, 2, 3):
        me.receive(P[0], gossip(seq), 0.0)
    assert sent(me.receive(P[1], gossip(1), 0.0), Prune)
    assert not sent(me.receive(P[1], gossip(2), 0.1), Prune)
    assert sent(me.receive(P[1], gossip(3), 0.0 + LAN.graft_timeout), Prune)


def test_own_origin_has_no_parent_and_prunes_pushers():
    me = up()
    built = bundle(1, origin="me")
    me.broadcast(built, 0.0)
    assert sent(me.receive(P[1], Gossip(2, built), 0.0), Prune) == [(P[1], Prune((key("me"),)))]
    assert me.trees.parent(key("me")) is None


def test_link_that_is_first_three_times_in_a_row_becomes_the_parent():
    me = up()
    grow(me)
    for seq in (2, 3, 4):
        assert me.trees.parent(ORIGIN) == P[0]
        me.receive(P[1], gossip(seq), 1.0)
    assert me.trees.parent(ORIGIN) == P[1]


def test_first_copy_from_the_parent_resets_the_streak():
    me = up()
    grow(me)
    for seq, peer in enumerate((P[1], P[1], P[0], P[1], P[1]), start=2):
        me.receive(peer, gossip(seq), 1.0)
    assert me.trees.parent(ORIGIN) == P[0]


def test_prune_affects_only_outgoing_pushes():
    me = up()
    grow(me, parent=P[0])
    me.receive(P[1], Prune((ORIGIN,)), 1.0)
    assert me.trees.eager_peers(ORIGIN) == (P[2], P[3])
    assert me.trees.parent(ORIGIN) == P[0]
    me.receive(P[0], Prune((ORIGIN,)), 1.0)
    assert me.trees.parent(ORIGIN) == P[0]
    assert delivered(me.receive(P[1], gossip(2), 1.0)) == [2]


def test_prune_of_an_unknown_origin_is_ignored():
    me = up()
    assert me.receive(P[0], Prune((key("unknown"),)), 0.0) == []
    assert me.stats()["streams"] == 0


def test_peer_is_eager_while_any_origin_is_pushed_to_it():
    me = up(2)
    one = me.receive(P[0], gossip(1, origin="a"), 0.0)
    assert PeerPromoted(P[1]) in one
    assert PeerPromoted(P[1]) not in me.receive(P[0], gossip(1, origin="b"), 0.0)
    assert me.links.by_peer[P[1]].is_eager
    assert me.receive(P[1], Prune((key("a"),)), 0.0) == []
    assert me.receive(P[1], Prune((key("b"),)), 0.0) == [PeerDemoted(P[1])]
    assert not me.links.by_peer[P[1]].is_eager


def test_tree_is_reset_after_ten_idle_minutes():
    me = up()
    grow(me)
    for peer in P[1:4]:
        me.receive(peer, Prune((ORIGIN,)), 1.0)
    assert pushed_to(me.receive(P[0], gossip(2), 590.0)) == []
    effects = me.receive(P[3], gossip(3), 590.0 + 601.0)
    assert delivered(effects) == [3]
    assert pushed_to(effects) == P[:3]
    assert me.trees.parent(ORIGIN) == P[3]


def test_rebalance_resets_every_tree():
    me = up()
    grow(me)
    for peer in P[1:4]:
        me.receive(peer, Prune((ORIGIN,)), 1.0)
    me.trees.rebalance()
    assert pushed_to(me.receive(P[0], gossip(2), 2.0)) == P[1:4]


# --- link failures --------------------------------------------------------------------------------


def test_orphaned_origins_are_grafted_in_one_frame_to_the_best_link():
    me = up()
    for name in "abc":
        grow(me, origin=name)
        for peer in P[1:4]:
            me.receive(peer, Prune((key(name),)), 0.5)
    for peer, rtt in ((P[1], 0.2), (P[2], 0.01), (P[3], 0.1)):
        me.links.on_activity(peer, 1.0, rtt, 10.0)
    effects = me.link_down(P[0], 1.0)
    ((peer, graft),) = sent(effects, Graft)
    assert peer == P[2]
    assert [(e.origin, e.promote) for e in graft.entries] == [(key(n), True) for n in "abc"]
    assert [me.trees.parent(key(n)) for n in "abc"] == [P[2]] * 3


def test_orphan_picks_the_lowest_latency_including_packet_loss():
    me = up()
    grow(me)
    for peer in P[1:4]:
        me.receive(peer, Prune((ORIGIN,)), 0.5)
    for peer, rtt, latency_s in ((P[1], 0.01, 0.2), (P[2], 0.05, 0.025), (P[3], 0.1, 0.05)):
        me.links.on_activity(peer, 1.0, rtt, 10.0, latency_s)
    ((peer, _),) = sent(me.link_down(P[0], 1.0), Graft)
    assert peer == P[2]


def test_orphan_is_not_grafted_to_its_own_child():
    me = up(2)
    grow(me)
    assert me.trees.eager_peers(ORIGIN) == (P[1],)
    assert sent(me.link_down(P[0], 1.0), Graft) == []


def test_graft_on_a_failed_link_fails_over_immediately():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[2], ihave(1), 0.0)
    effects = me.link_down(P[1], 0.01)
    assert (P[2], ((1, 1),)) in [(peer, ranges) for peer, ranges, _ in grafts(effects)]


def test_new_link_inherits_no_state_from_a_reused_slot():
    me = up(3)
    grow(me)
    me.receive(P[1], Prune((ORIGIN,)), 1.0)
    me.receive(P[0], gossip(2), 1.0)
    me.link_down(P[1], 1.0)
    me.link_down(P[2], 1.0)
    me.link_up(P[9], 1.0)
    me.link_up(P[8], 1.0)
    assert announced(me.advance(2.0)) == {}
    assert me.trees.eager_peers(ORIGIN) == ()
    me.receive(P[0], gossip(3), 2.0)
    assert announced(me.advance(3.0)) == {P[9]: [(3, 3, 1)], P[8]: [(3, 3, 1)]}


def test_late_link_is_synced_and_then_gets_every_ihave():
    me = up(2)
    grow(me, count=3)
    ((peer, hashes),) = sent(me.link_up(P[5], 1.0), DigestHashes)
    assert (peer, hashes.wants_reply, hashes.is_joining) == (P[5], False, False)
    effects = me.receive(P[5], DigestHashes(bytes(2048), round=9), 1.0)
    assert sent(effects, Digest) == [(P[5], Digest((DigestEntry(ORIGIN, 1, ((1, 3),)),), round=9))]
    assert P[5] not in pushed_to(me.receive(P[0], gossip(4), 1.0))
    assert announced(me.advance(2.0)) == {P[5]: [(4, 4, 1)]}


# --- tree optimization ----------------------------------------------------------------------------


@shows_effect_of("optimization_threshold")
@pytest.mark.parametrize(
    ("threshold", "hop", "swaps"), [(2, 6, True), (2, 7, False), (6, 3, False)]
)
def test_optimization_threshold_is_the_hops_a_swap_must_save(threshold, hop, swaps):
    me = up(config=attrs.evolve(LAN, optimization_threshold=threshold))
    grow(me)
    me.receive(P[1], Prune((ORIGIN,)), 0.5)
    me.links.on_activity(P[1], 1.0, 0.05, 10.0)
    me.receive(P[0], gossip(2, hop=10), 1.0)
    effects = me.receive(P[1], ihave(2, hop=hop), 1.01)
    if swaps:
        assert grafts(effects) == [(P[1], (), True)]
        assert sent(effects, Prune) == [(P[0], Prune((ORIGIN,)))]
        assert me.trees.parent(ORIGIN) == P[1]
    else:
        assert effects == []
        assert me.trees.parent(ORIGIN) == P[0]


def test_late_ihave_causes_no_swap_whatever_its_hop_count():
    me = up()
    grow(me)
    me.receive(P[1], Prune((ORIGIN,)), 0.5)
    me.links.on_activity(P[1], 1.0, 0.05, 10.0)
    me.receive(P[0], gossip(2, hop=10), 1.0)
    assert me.receive(P[1], ihave(2, hop=1), 1.06) == []


# --- convergence ----------------------------------------------------------------------------------


def ring(links=6):
    """Return a core on rings, with a parent. Its tree converges from the second bundle on."""
    me = up(links, mesh=False)
    grow(me)
    for peer in P[1:links]:
        me.links.on_activity(peer, 1.0, 0.05, 10.0)
    return me


def test_converging_tree_announces_immediately_only_when_its_path_gets_shorter():
    me = ring()
    hops = [5, 5, 4, 6, 4, 3, *[3] * CONVERGENCE_BUNDLES, 1]
    immediate = []
    for seq, hop in enumerate(hops, 2):
        if announced(me.receive(P[0], gossip(seq, hop=hop), float(seq))):
            immediate.append(hop)
        me.advance(seq + 0.5)
    assert immediate == [5, 4, 3]


def test_first_bundle_is_announced_in_a_batch():
    assert announced(up(6, mesh=False).receive(P[0], gossip(1), 0.0)) == {}


def test_burst_causes_one_immediate_ihave_per_interval():
    me = ring()
    effects = [me.receive(P[0], gossip(seq), 1.0 + seq / 1000) for seq in range(2, 40)]
    assert [bool(announced(each)) for each in effects].count(True) == 1


def test_faster_announcer_replaces_the_parent_during_convergence():
    me = ring()
    me.receive(P[1], ihave(2), 1.0)
    effects = me.receive(P[0], gossip(2), 1.02)
    assert grafts(effects) == [(P[1], (), True)]
    assert sent(effects, Prune) == [(P[0], Prune((ORIGIN,)))]
    assert me.trees.parent(ORIGIN) == P[1]


@pytest.mark.parametrize("lead_s", [0.0, 0.05 / 9])
def test_lead_below_an_eighth_of_the_rtt_is_ignored_as_jitter(lead_s):
    me = ring()
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], gossip(2), 1.0 + lead_s)
    assert me.trees.parent(ORIGIN) == P[0]


@pytest.mark.threat("member")
def test_early_ihave_does_not_change_a_converged_tree():
    """A member announces a message early to become a node's parent. The IHAVE has no effect unless
    the tree is converging.
    """
    me = ring()
    for seq in range(2, CONVERGENCE_BUNDLES + 2):
        me.receive(P[0], gossip(seq), float(seq))
    me.receive(P[1], ihave(30), 100.0)
    me.receive(P[0], gossip(30), 100.1)
    assert me.trees.parent(ORIGIN) == P[0]


def test_relay_in_a_mesh_neither_starts_nor_wins_a_race_between_equal_paths():
    me = up(6)
    grow(me)
    assert announced(me.receive(P[0], gossip(2), 1.0)) == {}
    me.receive(P[1], ihave(3), 2.0)
    me.receive(P[0], gossip(3), 2.2)
    assert me.trees.parent(ORIGIN) == P[0]


@pytest.mark.threat("member")
def test_announcer_that_failed_to_repair_does_not_become_the_parent():
    """A member announces a message and ignores the request for it. It does not become the
    parent.
    """
    me = ring()
    me.receive(P[1], ihave(2), 1.0)
    # The parent is silent, and the announcer ignores the graft.
    me.advance(1.0 + LAN.graft_timeout)
    me.advance(1.0 + 4 * LAN.graft_timeout)
    me.receive(P[0], gossip(2), 3.0)
    me.receive(P[0], gossip(3), 3.1)
    me.receive(P[0], gossip(4), 3.2)
    me.receive(P[0], gossip(5), 3.3)
    assert me.trees.parent(ORIGIN) == P[0]
    me.receive(P[1], ihave(6), 4.0)
    me.receive(P[0], gossip(6), 4.1)
    assert me.trees.parent(ORIGIN) == P[0]


def test_broken_tree_converges_again():
    me = ring()
    for seq in range(2, CONVERGENCE_BUNDLES + 3):
        me.receive(P[0], gossip(seq), float(seq))
        me.advance(seq + 0.5)
    me.link_down(P[0], 50.0)
    parent = me.trees.parent(ORIGIN)
    assert parent is not None
    me.receive(parent, gossip(40), 51.0)
    faster = next(peer for peer in P[1:6] if peer != parent)
    me.receive(faster, ihave(41), 52.0)
    me.receive(parent, gossip(41), 52.02)
    assert me.trees.parent(ORIGIN) == faster


def test_lost_parent_is_replaced_by_the_announcer_closest_to_the_origin():
    me = ring()
    for peer, hop in zip(P[1:6], (4, 3, 5, 2, 3), strict=True):
        me.receive(peer, Prune((ORIGIN,)), 1.0)
        me.receive(peer, ihave(1, hop=hop), 1.0)
    me.link_down(P[0], 2.0)
    assert me.trees.parent(ORIGIN) == P[4]


def test_busy_relay_attracts_no_more_children():
    me = ring()
    for number in range(5):
        grow(me, origin=f"o{number}")
    assert announced(me.receive(P[0], gossip(2), 1.0)) == {}


# --- demoted peers --------------------------------------------------------------------------------


def test_demoted_parent_is_replaced_immediately():
    me = up(3)
    me.receive(P[0], gossip(1), 0.0)
    assert me.trees.parent(ORIGIN) == P[0]
    me.receive(P[1], Prune((ORIGIN,)), 0.5)
    effects = me.demote(P[0], 1.0)
    assert me.trees.parent(ORIGIN) == P[1]
    assert [each.peer for each in effects if isinstance(each, PruneSent)] == [P[0]]
    assert [each.peer for each in effects if isinstance(each, GraftSent)] == [P[1]]


def test_pushes_from_a_demoted_peer_are_delivered_and_pruned():
    me = up(3)
    me.demote(P[0], 0.0)
    for first in (1, 2, 3, 4):
        effects = me.receive(P[0], gossip(first), float(first))
        assert delivered(effects) == [first]
        assert me.trees.parent(ORIGIN) is None
        assert [each.peer for each in effects if isinstance(each, PruneSent)] == [P[0]]


def test_demoted_sole_announcer_is_grafted_but_not_promoted():
    me = up(3)
    me.receive(P[0], gossip(1), 0.0)
    me.demote(P[1], 1.0)
    effects = me.receive(P[1], ihave(2), 2.0) + me.advance(2.6)
    assert [peer for peer, _, _ in grafts(effects)] == [P[1]]
    assert me.trees.parent(ORIGIN) == P[0]


def test_demoted_peer_is_grafted_last():
    me = up(3)
    me.demote(P[1], 0.0)
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[2], ihave(1), 0.1)
    assert [peer for peer, _, _ in grafts(me.advance(5.0))] == [P[2]]
