"""Zone-aware trees: which nodes push and graft across zones."""

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.messages.broadcast import (
    Digest,
    Graft,
    GraftEntry,
    GraftRefused,
    GraftRefusedReason,
    IHave,
    Prune,
    Repair,
)
from plumtree_quic.proto.broadcast.lazy_push import late_interval_s
from plumtree_quic.proto.effects import Deliver, Push
from tests.rigs.broadcast import bundle, core, key, node
from tests.rigs.tree import ORIGIN, gossip, ihave, pushed_to, sent

CONFIG = PlumtreeConfig(zone="home", sync=SyncConfig(enabled=False))
WAIT_S = CONFIG.graft_timeout
NEAR = [node(f"near{i}") for i in range(8)]
EAST = [node(f"east{i}") for i in range(4)]
WEST = [node(f"west{i}") for i in range(4)]


def up(near=4, east=2, west=2, *, config=CONFIG, members=100, name="me", mesh=False):
    me = core(name, config=config)
    me.set_overlay((), mesh=mesh, zone_members=members)
    links = [(peer, "home") for peer in NEAR[:near]]
    links += [(peer, "east") for peer in EAST[:east]] + [(peer, "west") for peer in WEST[:west]]
    for peer, zone in links:
        me.link_up(peer, 0.0, zone=zone)
        me.links.on_activity(peer, 0.0, 0.001, 100.0)
    me.receive(links[0][0], Digest(()), 0.0)
    return me


def own(first):
    return bundle(first, origin="me")


def grafts(effects):
    """Return (peer, promote) for each graft entry."""
    return [
        (peer, entry.promote) for peer, graft in sent(effects, Graft) for entry in graft.entries
    ]


def pruned(effects):
    return [peer for peer, _ in sent(effects, Prune)]


def until_grafts(me, now, end):
    """Advance until grafts are sent, and return (time, grafts)."""
    while (due := me.next_deadline()) <= end:
        now = max(now, due)
        found = grafts(me.advance(now))
        if found:
            return now, found
    return None, []


def zones_of(peers):
    return sorted(peer.name.rstrip("0123456789") for peer in peers)


# --- pushing ------------------------------------------------------------------------------------


@pytest.mark.parametrize("mesh", [False, True])
def test_origin_pushes_to_one_neighbor_in_each_other_zone(mesh):
    me = up(8, 4, 4, mesh=mesh)
    near = 8 if mesh else CONFIG.eager_fanout
    assert zones_of(pushed_to(me.broadcast(own(1), 0.0))) == ["east", *["near"] * near, "west"]


@pytest.mark.parametrize("mesh", [False, True])
def test_relay_pushes_only_within_its_zone(mesh):
    for source in (NEAR[0], EAST[0]):
        me = up(8, 4, 4, mesh=mesh)
        effects = me.receive(source, gossip(1), 0.0)
        assert set(zones_of(pushed_to(effects))) == {"near"}
        others = {*NEAR, *EAST, *WEST} - {source, *pushed_to(effects)}
        assert announced_until(me, 0.0, late_interval_s(CONFIG)) == others


def announced_until(me, now, end):
    """Return the peers that get an IHAVE between `now` and `end`."""
    found = set()
    while (due := me.next_deadline()) <= end:
        now = max(now, due)
        found |= {peer for peer, _ in sent(me.advance(now), IHave)}
    return found


def test_full_mesh_sends_late_ihaves_to_all_zones():
    me = up(4, 4, 4, mesh=True)
    me.receive(NEAR[0], gossip(1), 0.0)
    announced_until(me, 0.0, 0.5)
    for peer in NEAR[1:4]:
        me.receive(peer, Prune((ORIGIN,)), 0.5)
    me.receive(NEAR[0], gossip(2), 1.0)
    assert announced_until(me, 1.0, 1.0 + CONFIG.ihave_interval) == set()
    all_peers = {*NEAR[1:4], *EAST, *WEST}
    assert announced_until(me, 1.0, 1.0 + late_interval_s(CONFIG)) == all_peers


def test_new_tree_on_rings_sends_urgent_ihaves_to_other_zones():
    """A zone without a link to the origin depends on these."""
    me = up(1, 4, 4)
    me.receive(NEAR[0], gossip(1), 0.0)
    assert announced_until(me, 0.0, CONFIG.ihave_interval) == {*EAST, *WEST}


def test_new_bridge_gets_no_second_copy_of_earlier_bundles():
    me = up(4, 4, 4, mesh=True)
    me.receive(NEAR[0], gossip(1), 0.0)
    me.receive(NEAR[0], gossip(2), 0.0 + CONFIG.ihave_interval + 0.01)
    effects = me.receive(EAST[0], Graft((GraftEntry(ORIGIN, 1, (), True),)), 0.12)
    assert [e.message.bundle.first for e in effects if isinstance(e, Push)] == [2]
    ((peer, announced),) = sent(effects, IHave)
    assert (peer, announced.announcements[0].last) == (EAST[0], 1)


def test_single_zone_behaves_like_no_zones():
    with_zone, without = up(8, 0, 0), up(8, 0, 0, config=attrs.evolve(CONFIG, zone=""))
    for peer in NEAR:
        without.set_peer_zone(peer, "")
    for me in (with_zone, without):
        me.receive(NEAR[0], gossip(1), 0.0)
    assert with_zone.trees.eager_peers(ORIGIN) == without.trees.eager_peers(ORIGIN)


def test_failed_bridge_is_replaced():
    me = up(4, 2, 2)
    me.broadcast(own(1), 0.0)
    (bridge,) = [peer for peer in me.trees.eager_peers(key("me")) if peer in EAST]
    me.link_down(bridge, 1.0)
    (other,) = [peer for peer in me.trees.eager_peers(key("me")) if peer in EAST]
    assert other != bridge
    # A bridge that prunes is not replaced, because its zone has another path.
    me.receive(other, Prune((key("me"),)), 2.0)
    me.broadcast(own(2), 3.0)
    assert not [peer for peer in me.trees.eager_peers(key("me")) if peer in EAST]


def test_only_bridge_into_a_zone_is_exempt_from_max_eager_peers():
    me = up(4, 2, 2, config=attrs.evolve(CONFIG, max_eager_peers=1))
    me.receive(NEAR[0], gossip(1), 0.0)
    graft = Graft((GraftEntry(ORIGIN, 1, (), True),))
    assert not sent(me.receive(EAST[0], graft, 1.0), GraftRefused)
    assert not sent(me.receive(WEST[0], graft, 1.0), GraftRefused)
    assert {EAST[0], WEST[0]} <= set(me.trees.eager_peers(ORIGIN))
    # A second bridge into the same zone is rejected like any other peer.
    assert sent(me.receive(EAST[1], graft, 1.0), GraftRefused)
    assert EAST[1] not in me.trees.eager_peers(ORIGIN)


def test_origin_builds_its_bridges_regardless_of_max_eager_peers():
    me = up(4, 2, 2, config=attrs.evolve(CONFIG, max_eager_peers=1))
    assert {"east", "west"} <= set(zones_of(pushed_to(me.broadcast(own(1), 0.0))))


def test_peer_that_changes_zone_is_treated_by_its_new_zone():
    me = up(1, 1, 0)
    me.set_peer_zone(EAST[0], "home")
    assert pushed_to(me.receive(NEAR[0], gossip(1), 0.0)) == [EAST[0]]
    me.set_peer_zone(EAST[0], "east")
    me.trees.rebalance()
    assert pushed_to(me.receive(NEAR[0], gossip(2), 1.0)) == []


# --- grafting -------------------------------------------------------------------------------------


def graft_delays(count, members):
    """Return how long each of `count` nodes waits to graft across zones, in graft timeouts."""
    found = []
    for number in range(count):
        me = up(members=members, name=f"m{number}")
        assert grafts(me.receive(EAST[0], ihave(1), 0.0)) == []
        when, grafted = until_grafts(me, 0.0, 100.0)
        assert grafted == [(EAST[0], True)]
        found.append(when / WAIT_S)
    return found


@pytest.mark.slow
def test_cross_zone_grafts_are_staggered_within_a_zone():
    found = sorted(graft_delays(256, 256))
    # The expected counts are 1, 2, 4, 8 and 16. The limits allow for chance.
    for at_most, by in ((6, 1.0), (8, 2.0), (12, 3.0), (20, 4.0), (32, 5.0)):
        assert sum(delay <= by + 1e-9 for delay in found) <= at_most
    assert found[0] <= 3.0
    assert found[-1] <= 9.0
    assert graft_delays(16, 256) == graft_delays(16, 256)


def test_local_announcer_is_grafted_immediately():
    me = up()
    me.receive(EAST[0], ihave(1), 0.0)
    assert grafts(me.receive(NEAR[2], ihave(1), 0.1)) == [(NEAR[2], True)]


def test_node_without_local_neighbors_grafts_across_zones_immediately():
    me = up(0, 2, 0)
    assert grafts(me.receive(EAST[0], ihave(1), 0.0)) == [(EAST[0], True)]


def test_local_parent_gets_one_extra_graft_timeout():
    alone, me = up(), up()
    me.receive(NEAR[0], gossip(1), 0.0)
    for each in (alone, me):
        each.receive(EAST[0], ihave(2), 1.0)
    without, grafted = until_grafts(alone, 1.0, 100.0)
    assert grafted == [(EAST[0], True)]
    with_parent, grafted = until_grafts(me, 1.0, 100.0)
    assert grafted == [(EAST[0], True)]
    assert with_parent - without == pytest.approx(WAIT_S)


def test_bridge_with_a_failing_parent_is_not_staggered():
    me = up()
    me.receive(EAST[0], gossip(1), 0.0)
    assert me.trees.parent(ORIGIN) == EAST[0]
    me.receive(EAST[1], ihave(2), 1.0)
    when, grafted = until_grafts(me, 1.0, 100.0)
    assert when == pytest.approx(1.0 + WAIT_S)
    assert grafted == [(EAST[1], True)]


def test_node_that_grafts_across_zones_starts_the_local_tree():
    me = up(8, 2, 0)
    me.receive(EAST[0], ihave(1), 0.0)
    until_grafts(me, 0.0, 100.0)
    effects = me.receive(EAST[0], Repair(4, bundle(1)), 9.0)
    assert [e.bundle.first for e in effects if isinstance(e, Deliver)] == [1]
    assert len(pushed_to(effects)) == CONFIG.eager_fanout
    assert set(zones_of(pushed_to(effects))) == {"near"}
    assert me.trees.parent(ORIGIN) == EAST[0]


def test_failed_local_graft_goes_across_zones_without_promotion():
    me = up(members=1 << 40)
    me.receive(NEAR[1], gossip(1), 0.0)
    me.receive(EAST[0], ihave(2), 1.0)
    me.receive(NEAR[2], ihave(2), 1.0)
    when, grafted = until_grafts(me, 1.0, 100.0)
    assert grafted == [(NEAR[2], True)]
    # This node's slot is far off, so it fetches the bundle without becoming a bridge.
    when, grafted = until_grafts(me, when, 100.0)
    assert grafted == [(EAST[0], False)]


def test_orphan_grafts_within_the_zone_of_its_lost_parent():
    me = up(4, 2, 2)
    me.receive(NEAR[0], Prune((ORIGIN,)), 0.0)
    me.receive(NEAR[1], gossip(1), 0.0)
    for peer in NEAR:
        me.receive(peer, Prune((ORIGIN,)), 0.1)
    ((grafted, promote),) = grafts(me.link_down(NEAR[1], 1.0))
    assert promote
    assert grafted in NEAR
    bridge = up(4, 2, 2)
    bridge.receive(EAST[0], gossip(1), 0.0)
    assert grafts(bridge.link_down(EAST[0], 1.0)) == [(EAST[1], True)]


# --- removing redundant bridges -------------------------------------------------------------------


def test_local_push_with_fewer_hops_replaces_a_remote_parent():
    me = up()
    me.receive(EAST[0], gossip(1, hop=3), 0.0)
    effects = me.receive(NEAR[3], gossip(1, hop=3), 0.1)
    assert me.trees.parent(ORIGIN) == NEAR[3]
    assert pruned(effects) == [EAST[0]]
    assert NEAR[3] not in me.trees.eager_peers(ORIGIN)


def test_local_push_with_more_hops_is_pruned():
    me = up()
    me.receive(EAST[0], gossip(1, hop=3), 0.0)
    assert pruned(me.receive(NEAR[3], gossip(1, hop=5), 0.1)) == [NEAR[3]]
    assert me.trees.parent(ORIGIN) == EAST[0]


def test_local_ihave_with_fewer_hops_replaces_a_remote_parent():
    me = up(8)
    me.receive(EAST[0], gossip(1, hop=3), 0.0)
    lazy = next(peer for peer in NEAR if peer not in me.trees.eager_peers(ORIGIN))
    assert grafts(me.receive(lazy, ihave(1, hop=4), 1.0)) == []
    effects = me.receive(lazy, ihave(1, hop=2), 1.0)
    assert grafts(effects) == [(lazy, True)]
    assert pruned(effects) == [EAST[0]]
    assert me.trees.parent(ORIGIN) == lazy


def test_full_local_peer_is_not_grafted_again():
    me = up(8)
    me.receive(EAST[0], gossip(1, hop=3), 0.0)
    lazy = next(peer for peer in NEAR if peer not in me.trees.eager_peers(ORIGIN))
    assert grafts(me.receive(lazy, ihave(1, hop=2), 1.0)) == [(lazy, True)]
    me.receive(lazy, GraftRefused(ORIGIN, 1, (), GraftRefusedReason.FULL), 1.1)
    me.receive(EAST[1], gossip(2, hop=3), 2.0)
    assert me.trees.parent(ORIGIN) == EAST[1]
    assert grafts(me.receive(lazy, ihave(2, hop=2), 3.0)) == []
    assert me.trees.parent(ORIGIN) == EAST[1]


def test_one_of_two_bridges_with_equal_hops_yields():
    yielding = []
    for name, peer in (("near0", NEAR[1]), ("near1", NEAR[0])):
        me = core(name, config=CONFIG)
        me.link_up(peer, 0.0, zone="home")
        me.link_up(EAST[0], 0.0, zone="east")
        me.receive(EAST[0], gossip(1, hop=2), 0.0)
        me.receive(peer, gossip(1, hop=3), 0.0)
        yielding.append(me.trees.parent(ORIGIN) == peer)
    assert sorted(yielding) == [False, True]


def test_faster_local_neighbor_replaces_a_remote_parent_immediately():
    me = up()
    me.receive(EAST[0], gossip(1), 0.0)
    me.receive(NEAR[3], gossip(2), 1.0)
    assert me.trees.parent(ORIGIN) == NEAR[3]
    assert pruned(me.receive(EAST[0], gossip(2), 1.1)) == [EAST[0]]


def test_push_in_flight_during_a_prune_does_not_change_the_parent():
    me = up()
    me.receive(EAST[0], gossip(1, hop=3), 0.0)
    assert pruned(me.receive(NEAR[3], gossip(1, hop=5), 0.1)) == [NEAR[3]]
    me.receive(NEAR[3], gossip(2, hop=2), 0.1)
    assert me.trees.parent(ORIGIN) == EAST[0]
    assert pruned(me.receive(EAST[0], gossip(2, hop=3), 0.1)) == []


def test_faster_peer_in_another_zone_is_not_pruned():
    # Other nodes may now depend on this one for that peer's pushes. Pruning would starve them all.
    me = up()
    me.receive(NEAR[0], gossip(1), 0.0)
    for seq in (2, 3):
        assert pruned(me.receive(EAST[0], gossip(seq, hop=1), float(seq))) == []
        assert pruned(me.receive(NEAR[0], gossip(seq, hop=9), float(seq))) == []
        assert me.trees.parent(ORIGIN) == NEAR[0]
    me.receive(EAST[0], gossip(4, hop=1), 4.0)
    assert me.trees.parent(ORIGIN) == EAST[0]
    assert pruned(me.receive(NEAR[0], gossip(4, hop=9), 4.1)) == [NEAR[0]]


def test_bundle_not_received_from_the_parent_changes_no_parent():
    me = up()
    me.receive(EAST[0], gossip(1, hop=3), 0.0)
    me.receive(EAST[1], gossip(2, hop=5), 1.0)
    assert pruned(me.receive(NEAR[3], gossip(2, hop=4), 1.1)) == [NEAR[3]]
    assert me.trees.parent(ORIGIN) == EAST[0]
