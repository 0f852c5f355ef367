"""Announcements that a node owes its peers: to whom, when, and when not any more."""

import attrs
import pytest

from plumtree_quic.messages import Prune
from plumtree_quic.proto.broadcast.lazy_push import late_interval_s, max_ihave_delay_s
from tests.rigs.broadcast import bundle
from tests.rigs.effects import shows_effect_of
from tests.rigs.tree import (
    LAN,
    ORIGIN,
    P,
    announced,
    ask,
    gossip,
    grow,
    ihave,
    pruned,
    pushed_to,
    up,
)


def test_every_link_without_a_push_is_owed_an_announcement():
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
def test_an_announcement_leaves_within_ihave_interval_and_not_before_half_of_it(interval):
    me = up(20, config=attrs.evolve(LAN, ihave_interval=interval), mesh=False)
    me.broadcast(bundle(1, origin="me"), 1.0)
    assert announced(me.advance(1.0 + 0.49 * interval)) == {}
    assert announced(me.advance(1.0 + interval))


@shows_effect_of("ihave_batch_size")
@pytest.mark.parametrize("size", [1, 4, 64])
def test_ihave_batch_size_announcements_leave_before_their_time(size):
    me = up(20, config=attrs.evolve(LAN, ihave_batch_size=size), mesh=False)
    leave = [announced(me.receive(P[0], gossip(1, origin=f"o{n}"), 1.0)) for n in range(size)]
    assert [bool(each) for each in leave] == [False] * (size - 1) + [True]


def test_a_bundle_is_owed_an_announcement_whatever_its_link_becomes_later():
    me = up()
    grow(me)
    me.receive(P[1], Prune((ORIGIN,)), 1.0)
    me.receive(P[0], gossip(2), 1.0)
    me.receive(P[2], Prune((ORIGIN,)), 1.0)
    assert announced(me.advance(2.0)) == {P[1]: [(2, 2, 1)]}


def test_announcements_in_a_mesh_wait_for_times_of_their_own_so_that_one_end_of_a_link_is_first():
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


def run_out(me, now):
    """{peer: (when, what)} of all announcements that wait at `now`."""
    out = {}
    while me.stats()["announcements_owed"]:
        now = max(now, me.next_deadline())
        out |= {peer: (now, what) for peer, what in announced(me.advance(now)).items()}
    return out


def test_in_a_full_mesh_every_link_hears_late_and_in_time():
    for seed in range(10):
        me = pruned(8, seed=seed)
        me.receive(P[0], gossip(2), 2.0)
        me.receive(P[0], gossip(3), 2.001)
        heard = run_out(me, 2.001)
        assert heard.keys() == set(P[1:8])
        assert all(what == [(2, 3, 1)] for _, what in heard.values())
        times = sorted(at - 2.0 for at, _ in heard.values())
        assert LAN.ihave_interval < times[0]
        assert times[-1] <= late_interval_s(LAN)


def test_in_a_full_mesh_one_announcement_puts_off_those_of_the_others_and_drops_none():
    me = pruned(8)
    me.receive(P[0], gossip(2), 2.0)
    me.receive(P[0], gossip(3), 2.05)
    me.receive(P[1], ihave(2), 2.09)
    heard = run_out(me, 2.09)
    # Nobody has announced the newer one: it is due as if nothing had been said.
    assert all(at <= 2.05 + late_interval_s(LAN) for at, _ in heard.values())
    assert heard[P[1]][1] == [(3, 3, 1)]
    assert heard[P[2]][1] == [(2, 3, 1)]
    me.receive(P[0], gossip(4), 5.0)
    me.receive(P[1], ihave(4), 5.1)
    # Before it comes, too.
    me.receive(P[1], ihave(5), 5.1)
    me.receive(P[0], gossip(5), 5.101)
    assert me.next_deadline() > 5.1 + 5 * late_interval_s(LAN)
    heard = run_out(me, 5.101)
    assert heard.keys() == set(P[2:8])
    assert all(what == [(4, 5, 1)] for _, what in heard.values())
    assert all(at <= 5.1 + max_ihave_delay_s(LAN) for at, _ in heard.values())


def test_a_peer_that_announces_first_needs_no_announcement_later():
    me = pruned(8)
    me.receive(P[0], gossip(2), 2.0)
    me.receive(P[1], ihave(2), 2.06)
    assert run_out(me, 2.06).keys() == set(P[2:8])


def test_a_child_whose_push_had_no_room_hears_soon():
    for child in P[1:8]:
        me = pruned(8)
        me.receive(child, ask(promote=True), 1.0)
        me.links.mark_congested(child)
        me.receive(P[0], gossip(2), 2.0)
        assert child in announced(me.advance(2.0 + LAN.ihave_interval))


def test_an_own_message_without_any_push_is_announced_soon_on_all_links():
    me = up(8)
    for peer in P[:8]:
        me.links.mark_congested(peer)
    assert pushed_to(me.broadcast(bundle(1, origin="me"), 2.0)) == []
    assert announced(me.advance(2.0 + LAN.ihave_interval)).keys() == set(P[:8])


def test_a_lost_link_makes_a_node_announce_soon_on_all_other_links():
    me = pruned(8)
    me.receive(P[0], gossip(2), 2.0)
    me.link_down(P[0], 2.001)
    assert announced(me.advance(2.001 + LAN.ihave_interval)).keys() == set(P[1:8])


@pytest.mark.parametrize("how", ["announces", "sends"])
def test_a_link_that_had_it_meanwhile_is_owed_nothing(how):
    me = up(3)
    grow(me)
    for peer in P[1:3]:
        me.receive(peer, Prune((ORIGIN,)), 0.0)
    for seq in (2, 3, 4):
        me.receive(P[0], gossip(seq), 1.0)
    me.receive(P[1], ihave(3) if how == "announces" else gossip(3), 1.0)
    told = announced(me.advance(2.0))
    assert sorted(told[P[1]]) == [(2, 2, 1), (4, 4, 1)]
    assert told[P[2]] == [(2, 4, 1)]


def test_an_announcer_whose_bundle_comes_by_another_link_gets_neither_push_nor_announcement():
    me = up(3)
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    effects = me.receive(P[0], gossip(2), 1.0)
    assert pushed_to(effects) == [P[2]]
    assert announced(me.advance(2.0)) == {}
