"""Neighbor selection: which members a node keeps links with."""

from collections import deque
from math import inf
from random import Random

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import Connect, Disconnect
from plumtree_quic.proto.membership.directory import is_zoned, ring_positions
from plumtree_quic.proto.overlay.neighbors import MAX_MESH_MEMBERS, Overlay
from tests.rigs.effects import shows_effect_of
from tests.rigs.membership import node_id

RINGS = 5  # (3 + 6) / 2, rounded up


def names(count):
    return [f"n{i:03d}" for i in range(count)]


def overlay_of(count, *, me="me", config=None, link=True, now=0.0):
    """Return an overlay that knows `count` other members. Requested links come up immediately."""
    overlay = Overlay(node_id(me), config or PlumtreeConfig(), Random(1))
    for name in names(count):
        feed(overlay, overlay.on_member_alive(node_id(name), (f"{name}:1",), now), now, link)
    return overlay


def feed(overlay, effects, now, link=True):
    """Perform effects as a perfect network would; return all of them."""
    out, todo = [], deque(effects)
    while todo:
        effect = todo.popleft()
        out.append(effect)
        if link and isinstance(effect, Connect):
            todo.extend(overlay.link_up(effect.peer, now))
    return out


def converge(overlay, now=0.0, until=1_000.0, link=True):
    out = []
    while (deadline := overlay.next_deadline()) <= until:
        now = max(now, deadline)
        out += [(now, each) for each in feed(overlay, overlay.advance(now), now, link)]
    return out


def desired(overlay, count):
    return {name for name in names(count) if overlay.wants(node_id(name))}


def ring_order(ring, members, me):
    """Return the other members in ring order, starting after `me`, by the reference definition."""
    order = sorted(members, key=lambda name: ring_positions(node_id(name), RINGS)[ring])
    at = order.index(me)
    return order[at + 1 :] + order[:at]


def neighbors(members, me):
    found = set()
    for ring in range(RINGS):
        order = ring_order(ring, members, me)
        found |= {order[0], order[-1]}
        if ring == 0:
            found |= {order[1], order[-2]}
    return found


def test_up_to_16_members_form_a_full_mesh():
    overlay = overlay_of(MAX_MESH_MEMBERS - 1)
    assert overlay.is_mesh()
    assert len(desired(overlay, 15)) == 15


def test_above_16_members_only_ring_neighbors_are_linked():
    overlay = overlay_of(60)
    converge(overlay)
    assert not overlay.is_mesh()
    assert desired(overlay, 60) == neighbors([*names(60), "me"], "me")


def test_neighbors_do_not_depend_on_join_and_leave_order():
    members = names(80)
    for order in (members, members[::-1], members[40:] + members[:40]):
        overlay = Overlay(node_id("me"), PlumtreeConfig(), Random(1))
        for name in order:
            feed(overlay, overlay.on_member_alive(node_id(name), ("x:1",), 0.0), 0.0)
        for name in members[::3]:
            feed(overlay, overlay.on_member_gone(node_id(name), 0.0), 0.0)
        converge(overlay)
        left = [name for name in members if name not in members[::3]]
        assert desired(overlay, 80) == neighbors([*left, "me"], "me")


def test_neighbor_selection_is_symmetric():
    members = names(40)
    overlays = {}
    for me in members:
        overlay = overlays[me] = Overlay(node_id(me), PlumtreeConfig(), Random(1))
        for name in members:
            feed(overlay, overlay.on_member_alive(node_id(name), ("x:1",), 0.0), 0.0)
        converge(overlay)
    for a in members:
        for b in desired(overlays[a], 40):
            assert overlays[b].wants(node_id(a))


def test_overlay_stays_connected_when_a_third_of_the_members_fail():
    members = names(90)
    survivors = members[30:]
    edges = {me: neighbors(members, me) & set(survivors) for me in survivors}
    seen, todo = {survivors[0]}, [survivors[0]]
    while todo:
        for peer in edges[todo.pop()] - seen:
            seen.add(peer)
            todo.append(peer)
    assert seen == set(survivors)


def test_mesh_returns_only_below_12_members():
    overlay = overlay_of(20)
    converge(overlay)
    assert not overlay.is_mesh()
    alive = names(20)
    while len(alive) + 1 >= 12:
        assert not overlay.is_mesh()
        feed(overlay, overlay.on_member_gone(node_id(alive.pop()), 0.0), 0.0)
    assert overlay.is_mesh()
    assert desired(overlay, 20) == set(alive)


@shows_effect_of("max_peers")
def test_max_peers_is_the_size_of_the_mesh():
    assert overlay_of(29, config=PlumtreeConfig(max_peers=30)).is_mesh()
    assert not overlay_of(30, config=PlumtreeConfig(max_peers=30)).is_mesh()
    assert not overlay_of(9, config=PlumtreeConfig(max_peers=9)).is_mesh()


def test_max_peers_bounds_the_links_above_the_mesh():
    overlay = overlay_of(60, config=PlumtreeConfig(max_peers=9))
    converge(overlay)
    assert len(desired(overlay, 60)) == 9


@shows_effect_of("max_lazy_peers")
def test_max_lazy_peers_bounds_the_links_beyond_the_eager_fanout():
    overlay = overlay_of(60, config=PlumtreeConfig(eager_fanout=3, max_lazy_peers=4))
    converge(overlay)
    assert len(desired(overlay, 60)) == 7


def test_first_ring_is_kept_when_links_are_capped():
    overlay = overlay_of(60, config=PlumtreeConfig(eager_fanout=3, max_lazy_peers=1))
    converge(overlay)
    assert len(desired(overlay, 60)) == 4
    order = ring_order(0, [*names(60), "me"], "me")
    assert {order[0], order[-1]} <= desired(overlay, 60)


def test_surplus_mesh_links_close_one_per_second():
    overlay = overlay_of(16)
    assert not overlay.is_mesh()
    gone = converge(overlay)
    times = [at for at, each in gone if isinstance(each, Disconnect)]
    assert times == [float(i + 1) for i in range(len(times))]
    assert len(times) >= 5
    assert desired(overlay, 16) == neighbors([*names(16), "me"], "me")


def test_link_is_not_closed_before_its_replacement_is_up():
    overlay = overlay_of(60, link=False)
    for name in names(16):
        overlay.link_up(node_id(name), 0.0)
    surplus = [n for n in names(16) if n not in neighbors([*names(60), "me"], "me")]
    feed(overlay, overlay.on_member_alive(node_id("extra"), ("x:1",), 0.0), 0.0, link=False)
    dropped = [each.peer.name for _, each in converge(overlay, until=0.9, link=False)]
    assert not set(dropped) & set(surplus)


def test_suspect_gets_substitutes_and_keeps_its_link():
    overlay = overlay_of(60)
    converge(overlay)
    before = desired(overlay, 60)
    successor = ring_order(0, [*names(60), "me"], "me")[0]
    effects = feed(overlay, overlay.on_member_suspect(node_id(successor), 5.0), 5.0)
    assert not [each for each in effects if isinstance(each, Disconnect)]
    assert overlay.wants(node_id(successor))
    assert desired(overlay, 60) > before
    # After it refutes, the substitutes are dropped, one per second.
    feed(overlay, overlay.on_member_alive(node_id(successor), (f"{successor}:1",), 6.0), 6.0)
    converge(overlay, 6.0)
    assert desired(overlay, 60) == before


def test_dead_member_is_disconnected_and_replaced_immediately():
    overlay = overlay_of(60)
    converge(overlay)
    victim = sorted(desired(overlay, 60))[0]
    effects = feed(overlay, overlay.on_member_gone(node_id(victim), 5.0), 5.0)
    assert Disconnect(node_id(victim)) in effects
    rest = [name for name in names(60) if name != victim]
    assert desired(overlay, 60) >= neighbors([*rest, "me"], "me")


def test_unreachable_neighbor_stays_desired_and_gets_a_substitute():
    overlay = overlay_of(60)
    converge(overlay)
    order = ring_order(0, [*names(60), "me"], "me")
    feed(overlay, overlay.link_down(node_id(order[0]), 5.0), 5.0, link=False)
    feed(overlay, overlay.on_unreachable(node_id(order[0]), 5.1), 5.1)
    assert overlay.wants(node_id(order[0]))
    assert overlay.wants(node_id(order[2]))


def test_unreachable_member_is_missing_in_a_mesh_but_replaced_on_rings():
    for count, missing in ((5, [node_id("n000")]), (60, [])):
        overlay = overlay_of(count)
        converge(overlay)
        gone = node_id("n000" if count == 5 else ring_order(0, [*names(60), "me"], "me")[0])
        feed(overlay, overlay.link_down(gone, 5.0), 5.0, link=False)
        assert overlay.missing_neighbors() == [gone]
        feed(overlay, overlay.on_unreachable(gone, 5.1), 5.1)
        assert overlay.missing_neighbors() == missing
        # Suspects are reported separately.
        feed(overlay, overlay.on_member_suspect(gone, 5.2), 5.2)
        assert overlay.missing_neighbors() == []


def test_neighbor_without_a_hello_in_one_second_gets_a_substitute():
    overlay = overlay_of(60)
    converge(overlay)
    order = ring_order(0, [*names(60), "me"], "me")
    overlay.link_down(node_id(order[0]), 50.0)
    assert overlay.next_deadline() == 51.0
    assert overlay.advance(50.9) == []
    feed(overlay, overlay.advance(51.0), 51.0)
    assert {order[0], order[1], order[2]} <= desired(overlay, 60)


def test_at_most_three_candidates_are_dialed_per_slot():
    overlay = overlay_of(200, link=False)
    for _ in range(40):
        deadline = overlay.next_deadline()
        if deadline == inf:
            break
        overlay.advance(deadline)
    slots = 2 * RINGS + 2
    assert len(desired(overlay, 200)) <= 3 * slots


def test_new_addresses_of_a_neighbor_are_dialed():
    overlay = overlay_of(5)
    assert overlay.on_member_alive(node_id("n001"), ("moved:1",), 1.0) == [
        Connect(node_id("n001"), ("moved:1",))
    ]
    assert overlay.on_member_alive(node_id("n001"), ("moved:1",), 2.0) == []


def test_node_never_links_with_itself():
    overlay = overlay_of(5)
    assert overlay.on_member_alive(node_id("me"), ("me:1",), 0.0) == []
    assert not overlay.wants(node_id("me"))


def test_events_about_unknown_members_are_ignored():
    overlay = overlay_of(5)
    assert overlay.on_member_suspect(node_id("x"), 0.0) == []
    assert overlay.on_member_gone(node_id("x"), 0.0) == []
    assert overlay.on_unreachable(node_id("x"), 0.0) == []
    assert overlay.link_up(node_id("x"), 0.0) == []


@shows_effect_of("max_protected_neighbors")
def test_nearest_neighbors_on_the_first_ring_are_protected():
    order = ring_order(0, [*names(60), "me"], "me")
    nearest = [node_id(order[at]) for at in (0, -1, 1, -2)]
    for count in (0, 2, 4):
        config = PlumtreeConfig(use_hash_ring=True, max_protected_neighbors=count)
        assert list(overlay_of(60, config=config).protected_neighbors()) == nearest[:count]


@shows_effect_of("use_hash_ring", "protect_ring_neighbors")
def test_ring_neighbors_are_protected_only_if_configured():
    for ring, protect in ((True, True), (True, False), (False, True)):
        config = PlumtreeConfig(use_hash_ring=ring, protect_ring_neighbors=protect)
        assert bool(overlay_of(60, config=config).protected_neighbors()) is (ring and protect)


def test_protection_moves_on_when_a_neighbor_is_suspected():
    overlay = overlay_of(60, config=PlumtreeConfig(use_hash_ring=True))
    order = ring_order(0, [*names(60), "me"], "me")
    overlay.on_member_suspect(node_id(order[0]), 1.0)
    assert overlay.protected_neighbors()[0] == node_id(order[1])


def test_ring_positions_are_stable_across_versions():
    assert ring_positions(node_id("a"), 2) == (16711658929560082922, 8544818574020372688)


def test_all_members_of_a_full_mesh_monitor_each_other():
    overlay = overlay_of(10)
    assert all(overlay.is_monitor(node_id(a), node_id(b)) for a in names(10) for b in names(10))


def test_only_members_within_2k_ring_positions_are_monitors():
    members = [*names(300), "me"]
    overlay = overlay_of(300)
    for watched in ("n007", "n123", "me"):
        near = set()
        for ring in range(RINGS):
            order = ring_order(ring, members, watched)
            near |= {*order[: 2 * RINGS], *order[-2 * RINGS :]}
        counted = {
            name
            for name in members
            if name != watched and overlay.is_monitor(node_id(name), node_id(watched))
        }
        assert counted == near
        assert len(counted) <= 2 * RINGS * 2 * RINGS


def test_ring_neighbors_monitor_each_other():
    overlay = overlay_of(300)
    converge(overlay)
    for name in desired(overlay, 300):
        assert overlay.is_monitor(node_id("me"), node_id(name))
        assert overlay.is_monitor(node_id(name), node_id("me"))


def test_joiner_finds_its_neighbors_from_keys_alone():
    unknown = names(200)
    overlay = Overlay(node_id("me"), PlumtreeConfig(), Random(1))
    chosen = overlay.likely_neighbors([member_key(node_id(name)) for name in unknown])
    assert {member_key(node_id(name)) for name in neighbors([*unknown, "me"], "me")} <= set(chosen)
    # One spare on each side of every ring.
    assert len(chosen) <= 4 * RINGS + 2
    # Unknown members that are farther away than known ones are not chosen.
    half = overlay_of(100)
    rest = [member_key(node_id(name)) for name in unknown[100:]]
    more = half.likely_neighbors(rest)
    near = neighbors([*unknown, "me"], "me") - set(names(100))
    assert {member_key(node_id(name)) for name in near} <= set(more)
    assert len(more) < len(chosen)


def test_joiner_of_a_small_cluster_chooses_all_members():
    keys = [member_key(node_id(name)) for name in names(MAX_MESH_MEMBERS - 1)]
    assert Overlay(node_id("me"), PlumtreeConfig(), Random(1)).likely_neighbors(keys) == keys
    assert len(overlay_of(5).likely_neighbors(keys)) < len(keys)


def test_joiner_defers_links_and_skips_the_mesh_in_a_large_cluster():
    overlay = Overlay(node_id("me"), PlumtreeConfig(), Random(1))
    overlay.pause()
    assert [e for n in names(5) for e in overlay.on_member_alive(node_id(n), ("x:1",), 0.0)] == []
    assert not overlay.is_connected()
    effects = overlay.resume(100, 1.0)
    assert {type(each) for each in effects} == {Connect}
    assert not overlay.is_mesh()
    assert not overlay.is_connected()
    for effect in effects:
        overlay.link_up(effect.peer, 1.1)
    assert overlay.is_connected()
    # The size estimate turns out to be wrong.
    overlay.set_size_estimate(0, 2.0)
    assert overlay.is_mesh()


def test_shedding_member_stays_desired_and_gets_a_substitute():
    overlay = overlay_of(60)
    converge(overlay)
    first = sorted(desired(overlay, 60))[0]
    effects = overlay.on_shed(node_id(first), 1.0)
    assert [each for each in effects if isinstance(each, Connect)]
    assert overlay.wants(node_id(first))
    feed(overlay, effects, 1.0)
    assert overlay.is_connected()
    # It accepts the link after all, so the substitute is dropped.
    overlay.link_up(node_id(first), 2.0)
    converge(overlay, 2.0)
    assert desired(overlay, 60) == neighbors([*names(60), "me"], "me")


def test_replaced_links_are_dropped_first():
    overlay = overlay_of(MAX_MESH_MEMBERS + 20)
    effects = overlay.drop_surplus()
    assert [type(each) for each in effects] == [Disconnect]
    assert not overlay.wants(effects[0].peer)
    converge(overlay)
    assert overlay.drop_surplus() == []


def test_link_limit_is_three_times_the_neighbors_or_two_meshes():
    assert Overlay(node_id("me"), PlumtreeConfig(), Random(1)).max_links == 3 * (2 * RINGS + 2)
    small = PlumtreeConfig(eager_fanout=1, lazy_fanout=1)
    assert Overlay(node_id("me"), small, Random(1)).max_links == 2 * MAX_MESH_MEMBERS


def test_large_link_surplus_closes_faster_than_one_per_second():
    overlay = overlay_of(MAX_MESH_MEMBERS - 1, config=PlumtreeConfig(eager_fanout=1, lazy_fanout=1))
    for name in names(40):
        overlay.link_up(node_id(name), 0.0)
    feed(overlay, overlay.on_member_alive(node_id("n038"), ("n038:1",), 0.0), 0.0)
    feed(overlay, overlay.on_member_alive(node_id("n039"), ("n039:1",), 0.0), 0.0)
    assert not overlay.is_mesh()
    times = [at for at, each in converge(overlay) if isinstance(each, Disconnect)]
    assert times.count(1.0) > 5


def test_would_be_neighbor_matches_the_actual_selection():
    names = [f"m{number:03}" for number in range(60)]
    lost = node_id("lost")
    for name in names[:20]:
        overlay = Overlay(node_id(name), PlumtreeConfig.lan(), Random(1))
        for other in names:
            overlay.on_member_alive(node_id(other), (f"{other}:1",), 0.0)
        would = overlay.would_be_neighbor(lost)
        overlay.on_member_alive(lost, ("lost:1",), 1.0)
        assert overlay.wants(lost) == would


# --- zones --------------------------------------------------------------------------------------


def in_zones(members, *, zones=4):
    """Assign zones round-robin and return {name: zone}."""
    return {name: f"z{number % zones}" for number, name in enumerate(members)}


def zoned(zone_of, *, me="me", config=None, now=0.0):
    """Return an overlay for the cluster `zone_of`, which maps names to zones."""
    config = attrs.evolve(config or PlumtreeConfig(), zone=zone_of[me])
    overlay = Overlay(node_id(me), config, Random(1))
    for name, zone in zone_of.items():
        feed(overlay, overlay.on_member_alive(node_id(name), (f"{name}:1",), now, zone=zone), now)
    converge(overlay)
    return overlay


def desired_among(overlay, zone_of):
    return {name for name in zone_of if overlay.wants(node_id(name))}


def zoned_neighbors(zone_of, me):
    """Return the reference neighbors. Of the five rings, 1 and 2 are per zone."""
    found = set()
    own = [name for name in zone_of if zone_of[name] == zone_of[me]]
    for ring in range(RINGS):
        order = ring_order(ring, own if ring in (1, 2) else list(zone_of), me)
        found |= {order[0], order[-1]}
        if ring == 0:
            found |= {order[1], order[-2]}
    return found


def test_half_of_the_rings_are_zoned_but_never_the_first():
    kinds = {
        count: [is_zoned(ring, count) for ring in range(count)] for count in (1, 2, 3, 5, 6, 8)
    }
    assert {count: sum(kind) for count, kind in kinds.items()} == {
        1: 0, 2: 1, 3: 2, 5: 2, 6: 3, 8: 4
    }  # fmt: skip
    assert not any(kind[0] for kind in kinds.values())


def test_zoned_neighbors_match_the_reference():
    zone_of = in_zones([*names(200), "me"])
    assert desired_among(zoned(zone_of), zone_of) == zoned_neighbors(zone_of, "me")


def test_zoned_neighbors_do_not_depend_on_membership_history():
    members = [*names(120), "me"]
    zone_of = in_zones(members)
    overlay = Overlay(node_id("me"), PlumtreeConfig(zone=zone_of["me"]), Random(1))
    for name in members[::-1]:
        # Every member starts in another zone and then moves.
        feed(overlay, overlay.on_member_alive(node_id(name), ("x:1",), 0.0, zone="z9"), 0.0)
    for name in members:
        feed(
            overlay, overlay.on_member_alive(node_id(name), ("x:1",), 0.0, zone=zone_of[name]), 0.0
        )
    for name in names(120)[::3]:
        feed(overlay, overlay.on_member_gone(node_id(name), 0.0), 0.0)
        del zone_of[name]
    converge(overlay)
    assert desired_among(overlay, zone_of) == zoned_neighbors(zone_of, "me")
    assert overlay.rings.zone_size() == list(zone_of.values()).count(zone_of["me"])


def test_single_zone_behaves_like_no_zones():
    members = [*names(60), "me"]
    for zone in ("", "z"):
        zone_of = dict.fromkeys(members, zone)
        assert desired_among(zoned(zone_of), zone_of) == neighbors(members, "me")


@pytest.mark.slow
def test_zoned_neighbor_selection_is_symmetric():
    zone_of = in_zones(names(80))
    overlays = {me: zoned(zone_of, me=me) for me in zone_of}
    for me, overlay in overlays.items():
        assert all(overlays[peer].wants(node_id(me)) for peer in desired_among(overlay, zone_of))


def test_node_in_a_tiny_zone_has_the_usual_number_of_links():
    for alone in ({"me"}, {"me", "n007"}, {"me", "n007", "n033", "n050"}):
        zone_of = {name: "small" if name in alone else "large" for name in [*names(100), "me"]}
        links = desired_among(zoned(zone_of), zone_of)
        assert alone - {"me"} <= links
        assert 2 * RINGS <= len(links) <= 2 * RINGS + 2


@shows_effect_of("lazy_fanout", "zone")
def test_tiny_zone_has_the_usual_number_of_links_with_fewer_rings():
    for fanouts, links in (((1, 2), 6), ((2, 3), 8), ((1, 1), 4)):
        config = PlumtreeConfig(eager_fanout=fanouts[0], lazy_fanout=fanouts[1])
        zone_of = dict.fromkeys(names(100), "large") | {"me": "small"}
        assert len(desired_among(zoned(zone_of, config=config), zone_of)) == links


@pytest.mark.slow
def test_zones_are_connected_internally_and_to_each_other():
    zone_of = in_zones(names(100)) | {"n000": "alone", "n001": "two", "n002": "two"}
    edges = {me: desired_among(zoned(zone_of, me=me), zone_of) for me in zone_of}
    for zone in ("z0", "z1", "z2", "z3", "two", None):
        inside = {name for name in zone_of if zone in (None, zone_of[name])}
        first = min(inside)
        seen, todo = {first}, [first]
        while todo:
            for peer in edges[todo.pop()] & inside - seen:
                seen.add(peer)
                todo.append(peer)
        assert seen == inside


@pytest.mark.slow
def test_every_zone_has_three_outgoing_links_even_when_capped():
    # The first ring contains all members, so it enters and leaves every zone.
    for config in (PlumtreeConfig(), PlumtreeConfig(max_lazy_peers=1)):
        zone_of = in_zones(names(60), zones=10)
        edges = {me: desired_among(zoned(zone_of, me=me, config=config), zone_of) for me in zone_of}
        for zone in dict.fromkeys(zone_of.values()):
            out = [(a, b) for a in zone_of for b in edges[a] if zone_of[a] == zone != zone_of[b]]
            assert len(out) >= 3


def test_zoned_neighbors_monitor_each_other():
    zone_of = in_zones([*names(300), "me"]) | {"n001": "alone", "n002": "two", "n003": "two"}
    for me in ("me", "n001", "n002"):
        overlay = zoned(zone_of, me=me)
        for name in desired_among(overlay, zone_of):
            assert overlay.is_monitor(node_id(me), node_id(name))
            assert overlay.is_monitor(node_id(name), node_id(me))


def test_all_nodes_agree_on_the_monitors():
    zone_of = in_zones(names(150))
    views = [zoned(zone_of, me=me) for me in ("n000", "n001", "n050")]
    for watched in ("n000", "n013", "n077"):
        near = set()
        for ring in range(RINGS):
            own = [name for name in zone_of if zone_of[name] == zone_of[watched]]
            order = ring_order(ring, own if ring in (1, 2) else list(zone_of), watched)
            near |= {*order[: 2 * RINGS], *order[-2 * RINGS :]}
        for view in views:
            assert near == {
                name
                for name in zone_of
                if name != watched and view.is_monitor(node_id(name), node_id(watched))
            }


def test_suspect_is_replaced_by_a_member_of_the_same_zone():
    zone_of = in_zones([*names(200), "me"])
    overlay = zoned(zone_of)
    own = [name for name in zone_of if zone_of[name] == zone_of["me"]]
    order = ring_order(1, own, "me")
    feed(overlay, overlay.on_member_suspect(node_id(order[0]), 5.0), 5.0)
    assert overlay.wants(node_id(order[1]))


def test_member_that_changes_zone_leaves_the_old_zone_rings():
    zone_of = in_zones([*names(200), "me"])
    overlay = zoned(zone_of)
    own = [name for name in zone_of if zone_of[name] == zone_of["me"]]
    mover = next(
        name
        for name in ring_order(1, own, "me")[:1]
        if name not in zoned_neighbors(zone_of | {name: "away"}, "me")
    )
    assert overlay.wants(node_id(mover))
    overlay.on_member_alive(node_id(mover), (f"{mover}:1",), 5.0, zone="away")
    converge(overlay, 5.0)
    assert not overlay.wants(node_id(mover))
    assert desired_among(overlay, zone_of) == zoned_neighbors(zone_of | {mover: "away"}, "me")


def test_joiner_uses_zoned_rings_only_once_all_members_are_known():
    zone_of = in_zones([*names(200), "me"])
    config = PlumtreeConfig(zone=zone_of["me"])
    overlay = Overlay(node_id("me"), config, Random(1))
    overlay.pause()
    some = names(200)[::9]
    for name in some:
        overlay.on_member_alive(node_id(name), (f"{name}:1",), 0.0, zone=zone_of[name])
    feed(overlay, overlay.resume(201, 1.0), 1.0)
    known = {name: zone_of[name] for name in (*some, "me")}
    expected = set()
    for ring in (0, 3, 4):
        order = ring_order(ring, list(known), "me")
        expected |= {order[0], order[-1]}
        if ring == 0:
            expected |= {order[1], order[-2]}
    assert desired_among(overlay, known) == expected
    for name in names(200):
        feed(
            overlay, overlay.on_member_alive(node_id(name), ("x:1",), 1.1, zone=zone_of[name]), 1.1
        )
    feed(overlay, overlay.set_size_estimate(0, 1.2), 1.2)
    converge(overlay, 1.2)
    assert desired_among(overlay, zone_of) == zoned_neighbors(zone_of, "me")


def test_joiner_in_a_single_zone_uses_all_rings_immediately():
    overlay = Overlay(node_id("me"), PlumtreeConfig(zone="z"), Random(1))
    overlay.pause()
    for name in names(40):
        overlay.on_member_alive(node_id(name), (f"{name}:1",), 0.0, zone="z")
    feed(overlay, overlay.resume(200, 1.0), 1.0)
    assert desired(overlay, 40) == neighbors([*names(40), "me"], "me")
