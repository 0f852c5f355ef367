"""Pending IHAVEs: which links get them, when they are sent, and when they are canceled."""

import attrs
import pytest

from plumtree_quic.messages.broadcast import Prune, Repair
from plumtree_quic.proto.broadcast.lazy_push import late_interval_s, max_ihave_delay_s
from plumtree_quic.proto.broadcast.plumtree import ALERT_S
from tests.rigs.broadcast import bundle
from tests.rigs.effects import shows_effect_of
from tests.rigs.tree import (
    LAN,
    ORIGIN,
    P,
    announced,
    gossip,
    graft_for,
    grow,
    ihave,
    pruned,
    pushed_to,
    up,
)


def test_every_lazy_link_gets_an_ihave():
    me = up()
    grow(me)
    for peer in (P[1], P[2]):
        me.receive(peer, Prune((ORIGIN,)), 1.0)
    effects = me.receive(P[0], gossip(2, hop=3), 1.0)
    assert pushed_to(effects) == [P[3]]
    effects = me.advance(1.0 + late_interval_s(LAN))
    assert announced(effects) == {P[1]: [(2, 2, 3)], P[2]: [(2, 2, 3)]}


@shows_effect_of("ihave_interval")
@pytest.mark.parametrize("interval", [0.05, 2.0])
def test_ihave_is_sent_in_the_second_half_of_ihave_interval(interval):
    me = up(20, config=attrs.evolve(LAN, ihave_interval=interval), mesh=False)
    me.broadcast(bundle(1, origin="me"), 1.0)
    assert announced(me.advance(1.0 + 0.49 * interval)) == {}
    assert announced(me.advance(1.0 + interval))


@shows_effect_of("ihave_batch_size")
@pytest.mark.parametrize("size", [1, 4, 64])
def test_full_batch_is_sent_immediately(size):
    me = up(20, config=attrs.evolve(LAN, ihave_batch_size=size), mesh=False)
    flushed = [announced(me.receive(P[0], gossip(1, origin=f"o{n}"), 1.0)) for n in range(size)]
    assert [bool(each) for each in flushed] == [False] * (size - 1) + [True]


def test_later_prune_does_not_change_pending_ihaves():
    me = up()
    grow(me)
    me.receive(P[1], Prune((ORIGIN,)), 1.0)
    me.receive(P[0], gossip(2), 1.0)
    me.receive(P[2], Prune((ORIGIN,)), 1.0)
    assert announced(me.advance(2.0)) == {P[1]: [(2, 2, 1)]}


def test_mesh_ihave_delays_are_randomized_so_one_end_goes_first():
    waits = set()
    for seed in range(20):
        me = up(seed=seed)
        me.receive(P[1], gossip(1), 0.0)
        me.receive(P[2], Prune((ORIGIN,)), 0.5)
        me.receive(P[1], gossip(2), 1.0)
        due = me.next_deadline()
        waits.add(due - 1.0)
        assert announced(me.advance(due - 0.001)) == {}
        assert announced(me.advance(due)) == {P[2]: [(2, 2, 1)]}
    assert len(waits) > 10
    assert max(waits) - min(waits) > 0.1 * late_interval_s(LAN)


def flush_ihaves(me, now):
    """Flush all pending IHAVEs and return {peer: (time, ranges)}."""
    out = {}
    while me.stats()["announcements_owed"]:
        now = max(now, me.next_deadline())
        out |= {peer: (now, ranges) for peer, ranges in announced(me.advance(now)).items()}
    return out


def test_mesh_ihaves_reach_every_link_within_the_late_interval():
    for seed in range(10):
        me = pruned(8, seed=seed)
        me.receive(P[0], gossip(2), 2.0)
        me.receive(P[0], gossip(3), 2.001)
        ihaves = flush_ihaves(me, 2.001)
        assert ihaves.keys() == set(P[1:8])
        assert all(ranges == [(2, 3, 1)] for _, ranges in ihaves.values())
        times = sorted(at - 2.0 for at, _ in ihaves.values())
        assert LAN.ihave_interval < times[0]
        assert times[-1] <= late_interval_s(LAN)


def test_received_mesh_ihave_defers_pending_ones_but_drops_none():
    me = pruned(8)
    me.receive(P[0], gossip(2), 2.0)
    me.receive(P[0], gossip(3), 2.05)
    me.receive(P[1], ihave(2), 2.09)
    ihaves = flush_ihaves(me, 2.09)
    # No peer has announced the newer bundle, so its deadline is unchanged.
    assert all(at <= 2.05 + late_interval_s(LAN) for at, _ in ihaves.values())
    assert ihaves[P[1]][1] == [(3, 3, 1)]
    assert ihaves[P[2]][1] == [(2, 3, 1)]
    me.receive(P[0], gossip(4), 5.0)
    me.receive(P[1], ihave(4), 5.1)
    # The same applies if the IHAVE arrives before the bundle.
    me.receive(P[1], ihave(5), 5.1)
    me.receive(P[0], gossip(5), 5.101)
    assert me.next_deadline() > 5.1 + 5 * late_interval_s(LAN)
    ihaves = flush_ihaves(me, 5.101)
    assert ihaves.keys() == set(P[2:8])
    assert all(ranges == [(4, 5, 1)] for _, ranges in ihaves.values())
    assert all(at <= 5.1 + max_ihave_delay_s(LAN) for at, _ in ihaves.values())


def test_peer_that_announces_first_gets_no_ihave():
    me = pruned(8)
    me.receive(P[0], gossip(2), 2.0)
    me.receive(P[1], ihave(2), 2.06)
    assert flush_ihaves(me, 2.06).keys() == set(P[2:8])


def test_congested_child_gets_an_urgent_ihave():
    for child in P[1:8]:
        me = pruned(8)
        me.receive(child, graft_for(promote=True), 1.0)
        me.links.mark_congested(child)
        me.receive(P[0], gossip(2), 2.0)
        assert child in announced(me.advance(2.0 + LAN.ihave_interval))


def test_own_message_without_a_push_is_announced_urgently():
    me = up(8)
    for peer in P[:8]:
        me.links.mark_congested(peer)
    assert pushed_to(me.broadcast(bundle(1, origin="me"), 2.0)) == []
    assert announced(me.advance(2.0 + LAN.ihave_interval)).keys() == set(P[:8])


def test_link_failure_expedites_ihaves_on_all_other_links():
    me = pruned(8)
    me.receive(P[0], gossip(2), 2.0)
    me.link_down(P[0], 2.001)
    assert announced(me.advance(2.001 + LAN.ihave_interval)).keys() == set(P[1:8])


def leaf_on_rings():
    """Return a core on rings whose parent is P[0], with seven lazy links and nothing queued."""
    me = up(8, mesh=False)
    grow(me)
    for peer in P[1:8]:
        me.receive(peer, Prune((ORIGIN,)), 1.0)
    grow(me, first=2, now=1.0)
    return me


def test_links_on_rings_take_turns():
    me = leaf_on_rings()
    me.receive(P[0], gossip(3), 2.0)
    ihaves = flush_ihaves(me, 2.0)
    assert ihaves.keys() == set(P[1:8])
    times = {at for at, _ in ihaves.values()}
    assert len(times) == 7
    assert min(times) <= 2.0 + late_interval_s(LAN)


def test_repaired_bundle_is_announced_urgently_on_rings():
    me = leaf_on_rings()
    me.receive(P[1], Repair(1, bundle(3)), 2.0)
    assert announced(me.advance(2.0 + LAN.ihave_interval)).keys() == {P[0], *P[2:8]}


def test_unanswered_ping_makes_all_ihaves_urgent_for_a_while():
    me = leaf_on_rings()
    me.receive(P[0], gossip(3), 2.0)
    me.on_unanswered_ping(2.0)
    assert len(announced(me.advance(2.0 + LAN.ihave_interval))) == 7
    me.receive(P[0], gossip(4), 2.2)
    assert len(announced(me.advance(2.2 + LAN.ihave_interval))) == 7
    me.receive(P[1], Repair(1, bundle(5)), 2.4)
    assert len(announced(me.advance(2.4 + LAN.ihave_interval / 4))) == 7
    me.receive(P[0], gossip(6), 2.0 + ALERT_S)
    assert announced(me.advance(2.0 + ALERT_S + LAN.ihave_interval)) == {}


@pytest.mark.parametrize("how", ["announces", "sends"])
def test_ihave_is_canceled_once_the_peer_has_the_bundle(how):
    me = up(3)
    grow(me)
    for peer in P[1:3]:
        me.receive(peer, Prune((ORIGIN,)), 0.0)
    for seq in (2, 3, 4):
        me.receive(P[0], gossip(seq), 1.0)
    me.receive(P[1], ihave(3) if how == "announces" else gossip(3), 1.0)
    ihaves = announced(me.advance(2.0))
    assert sorted(ihaves[P[1]]) == [(2, 2, 1), (4, 4, 1)]
    assert ihaves[P[2]] == [(2, 4, 1)]


def test_announcer_gets_neither_push_nor_ihave_for_its_bundle():
    me = up(3)
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    effects = me.receive(P[0], gossip(2), 1.0)
    assert pushed_to(effects) == [P[2]]
    assert announced(me.advance(2.0)) == {}
