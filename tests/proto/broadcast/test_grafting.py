"""How a node gets announced bundles that do not come: when it asks, whom, and how often."""

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.messages import (
    Announcement,
    Digest,
    DigestEntry,
    DigestHashes,
    Graft,
    GraftEntry,
    GraftRefused,
    GraftRefusedReason,
    IHave,
    Repair,
)
from plumtree_quic.proto.effects import GraftFailed, GraftSent
from tests.rigs.broadcast import bundle, key
from tests.rigs.effects import shows_effect_of
from tests.rigs.tree import LAN, ORIGIN, P, delivered, gossip, grafts, grow, ihave, sent, up


def test_a_node_waits_for_the_push_of_an_announced_bundle_while_its_parent_is_up():
    me = up()
    grow(me)
    assert grafts(me.receive(P[1], ihave(2), 1.0)) == []
    assert grafts(me.advance(1.0 + LAN.graft_timeout - 0.001)) == []
    effects = me.advance(1.0 + LAN.graft_timeout)
    assert grafts(effects) == [(P[1], ((2, 2),), True)]
    assert GraftSent(P[1], ORIGIN, ((2, 2),)) in effects
    assert me.trees.parent(ORIGIN) == P[1]


@shows_effect_of("graft_timeout")
@pytest.mark.parametrize("timeout", [0.1, 1.0])
def test_graft_timeout_is_the_time_that_a_push_has(timeout):
    me = up(config=attrs.evolve(LAN, graft_timeout=timeout))
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    assert grafts(me.advance(1.0 + timeout - 0.001)) == []
    assert grafts(me.advance(1.0 + timeout)) != []


def test_without_a_parent_an_announced_bundle_is_asked_for_at_once():
    assert grafts(up().receive(P[1], ihave(5, 9), 0.0)) == [(P[1], ((5, 9),), True)]


def test_a_bundle_that_comes_in_time_is_not_asked_for():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], gossip(2), 1.1)
    assert grafts(me.advance(5.0)) == []
    assert me.missing_count() == 0


def test_a_parent_that_fell_silent_is_not_waited_for():
    me = up()
    grow(me)
    me.links.on_activity(P[0], 1.0, 0.01, 0.05)
    me.receive(P[1], ihave(2), 1.0)
    assert grafts(me.advance(1.049)) == []
    assert grafts(me.advance(1.05)) == [(P[1], ((2, 2),), True)]


def test_a_parent_that_is_heard_meanwhile_keeps_its_time():
    me = up()
    grow(me)
    me.links.on_activity(P[0], 1.0, 0.01, 0.05)
    me.receive(P[1], ihave(2), 1.0)
    for at in (1.04, 1.08, 1.12, 1.16, 1.199):
        me.links.on_activity(P[0], at, 0.01, 0.05)
        assert grafts(me.advance(at)) == []
    assert grafts(me.advance(1.2)) == [(P[1], ((2, 2),), True)]


def test_a_parent_that_announces_a_bundle_is_asked_for_it_at_once():
    me = up()
    grow(me)
    assert grafts(me.receive(P[0], ihave(2), 1.0)) == [(P[0], ((2, 2),), True)]


def test_one_graft_is_outstanding_per_interval():
    me = up()
    assert len(grafts(me.receive(P[1], ihave(1), 0.0))) == 1
    assert grafts(me.receive(P[2], ihave(1), 0.0)) == []
    assert grafts(me.advance(LAN.graft_timeout / 2)) == []


def test_silence_turns_to_the_next_announcer():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[2], ihave(1), 0.0)
    effects = me.advance(LAN.graft_timeout)
    assert [(peer, ranges) for peer, ranges, _ in grafts(effects)] == [(P[2], ((1, 1),))]


@pytest.mark.parametrize("reason", [GraftRefusedReason.BUSY, GraftRefusedReason.GONE])
def test_a_refusal_turns_to_the_next_announcer_long_before_the_timeout(reason):
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[2], ihave(1), 0.0)
    effects = me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), reason), 0.01)
    effects += me.advance(0.05)
    assert [(peer, ranges) for peer, ranges, _ in grafts(effects)] == [(P[2], ((1, 1),))]


def test_a_peer_that_no_longer_has_a_bundle_is_not_asked_again():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    effects = me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), GraftRefusedReason.GONE), 0.01)
    assert GraftFailed(ORIGIN, 1, (1, 1)) in effects
    assert me.next_deadline() is None


def test_a_full_peer_still_serves_but_is_no_parent_and_is_not_asked_to_push_again():
    me = up()
    grow(me, parent=P[0])
    me.link_down(P[0], 1.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, (), GraftRefusedReason.FULL), 1.0)
    assert me.trees.parent(ORIGIN) is None
    assert grafts(me.receive(P[1], ihave(2), 1.0)) == [(P[1], ((2, 2),), False)]
    assert grafts(me.receive(P[2], ihave(3), 1.0)) == [(P[2], ((3, 3),), True)]


def test_a_full_peer_may_be_asked_to_push_again_later():
    me = up()
    me.receive(P[0], Repair(1, bundle(1)), 0.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, (), GraftRefusedReason.FULL), 1.0)
    assert grafts(me.receive(P[1], ihave(2), 10.0)) == [(P[1], ((2, 2),), False)]
    me.receive(P[1], Repair(1, bundle(2)), 10.1)
    assert grafts(me.receive(P[1], ihave(3), 11.1)) == [(P[1], ((3, 3),), True)]


def test_a_parent_whose_pushes_are_usually_late_is_waited_for_longer():
    me = up()
    grow(me)
    late = LAN.graft_timeout * 0.9
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], gossip(2), 1.0 + late)
    me.receive(P[1], ihave(3), 2.0)
    assert grafts(me.advance(2.0 + LAN.graft_timeout)) == []
    # late + 4 deviations, and the first deviation is half of it (RFC 6298, section 2.2).
    assert grafts(me.advance(2.0 + 3 * late - 0.001)) == []
    assert [ranges for _, ranges, _ in grafts(me.advance(2.0 + 3 * late))] == [((3, 3),)]


def test_a_push_that_comes_after_the_graft_teaches_patience():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    assert grafts(me.advance(1.0 + LAN.graft_timeout))
    me.receive(P[1], Repair(1, bundle(2)), 1.0 + LAN.graft_timeout * 1.2)
    me.receive(P[0], gossip(2), 1.0 + LAN.graft_timeout * 1.5)
    parent = me.trees.parent(ORIGIN)
    other = P[2] if parent is not P[2] else P[3]
    me.receive(other, ihave(3), 5.0)
    assert grafts(me.advance(5.0 + LAN.graft_timeout * 1.5)) == []


@pytest.mark.parametrize("late", [1, 2, 3])
def test_most_parents_must_be_late_before_any_is_waited_for_longer(late):
    """One that sits on what it should push teaches nobody patience; a slow machine does."""
    me = up()
    origins = ["o", "p", "q"]
    for parent, origin in zip(P, origins, strict=False):
        grow(me, parent=parent, origin=origin)
    now, delay = 1.0, LAN.graft_timeout * 0.9
    for seq in range(2, 6):
        for number, (parent, origin) in enumerate(zip(P, origins, strict=False)):
            if number < late:
                me.receive(P[3], ihave(seq, origin=origin), now)
                assert grafts(me.advance(now + delay)) == []
                me.receive(parent, gossip(seq, origin=origin), now + delay)
            else:
                me.receive(parent, gossip(seq, origin=origin), now + delay)
            now += 1.0
    me.receive(P[3], ihave(6), now)
    asked = grafts(me.advance(now + LAN.graft_timeout))
    assert [ranges for _, ranges, _ in asked] == ([((6, 6),)] if late == 1 else [])


def test_patience_ends_after_five_graft_timeouts():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[1], Repair(1, bundle(2)), 1.1)
    me.receive(P[0], gossip(2), 61.0)
    me.receive(P[1], ihave(3), 100.0)
    assert grafts(me.advance(100.0 + 5 * LAN.graft_timeout))


def test_at_most_one_promotion_per_origin_and_graft_timeout():
    me = up()
    me.receive(P[0], gossip(1), 0.0)
    me.link_down(P[0], 1.0)
    me.advance(1.0)
    wanted = []
    for seq in range(2, 12):
        wanted += grafts(me.receive(P[1 + seq % 3], ihave(seq), 1.0 + seq / 1000))
    wanted += grafts(me.advance(1.0 + LAN.graft_timeout * 0.9))
    assert sum(len(ranges) for _, ranges, _ in wanted) > 1
    assert [promote for _, _, promote in wanted].count(True) == 1
    later = grafts(me.advance(1.0 + LAN.graft_timeout * 1.9))
    assert [promote for _, _, promote in later].count(True) == 1


def test_a_parent_that_goes_on_pushing_is_not_replaced_for_one_hole():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], gossip(3), 1.05)
    assert grafts(me.advance(1.0 + LAN.graft_timeout)) == [(P[1], ((2, 2),), False)]
    assert me.trees.parent(ORIGIN) == P[0]


@shows_effect_of("graft_max_retries")
@pytest.mark.parametrize("retries", [1, 3])
def test_graft_max_retries_then_it_failed(retries):
    me = up(config=attrs.evolve(LAN, graft_max_retries=retries))
    effects = me.receive(P[1], ihave(1), 0.0)
    asks, now = len(grafts(effects)), 0.0
    while GraftFailed(ORIGIN, 1, (1, 1)) not in effects:
        now = me.next_deadline()
        effects = me.advance(now)
        asks += len(grafts(effects))
    assert asks == 1 + retries
    # 1 + 2 + 4 + ... graft_timeouts: exponential backoff.
    assert now == pytest.approx(LAN.graft_timeout * (2 ** (retries + 1) - 1))
    assert me.missing_count() == 0
    assert me.stats()["grafts_failed"] == 1


def test_a_range_that_failed_is_asked_for_again_when_a_digest_names_it():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), GraftRefusedReason.GONE), 0.01)
    effects = me.receive(P[2], Digest((DigestEntry(ORIGIN, 1, ((1, 1),)),)), 1.0)
    assert grafts(effects) == [(P[2], ((1, 1),), False)]


def test_a_range_that_no_peer_served_leads_to_a_comparison():
    me = up(config=attrs.evolve(LAN, sync=SyncConfig(enabled=True, sync_interval=30.0)))
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), GraftRefusedReason.GONE), 0.01)
    effects = me.advance(2.0)
    assert len(sent(effects, DigestHashes)) == 1


def test_when_all_tries_are_used_up_the_announcer_itself_is_asked_for_a_digest():
    me = up(config=attrs.evolve(LAN, sync=SyncConfig(enabled=True, sync_interval=3600.0)))
    me.receive(P[2], ihave(1), 0.0)
    asked = []
    while not asked and (now := me.next_deadline()) is not None and now < 60.0:
        asked = sent(me.advance(now), DigestHashes)
    assert [peer for peer, _ in asked] == [P[2]]
    # It still holds it: the tries begin again.
    effects = me.receive(P[2], Digest((DigestEntry(ORIGIN, 1, ((1, 1),)),)), now)
    assert grafts(effects) == [(P[2], ((1, 1),), False)]


@pytest.mark.parametrize("preset", [PlumtreeConfig.lan, PlumtreeConfig.wan])
def test_a_fast_sender_does_not_push_out_bundles_that_a_late_node_still_asks_for(preset):
    me = up(config=preset(message_cache_max_size=10, sync=SyncConfig(enabled=False)))
    for number in range(1, 201):
        me.broadcast(bundle(number, origin="me"), number * 0.05)
    asked = Graft((GraftEntry(key("me"), 1, ((1, 1),), False),))
    (answer,) = sent(me.receive(P[1], asked, 14.0), Repair)
    assert answer[1].bundle.first == 1


@shows_effect_of("message_cache_max_size")
def test_while_a_peer_asks_for_missing_bundles_none_leaves_the_cache_early():
    config = PlumtreeConfig.lan(message_cache_max_size=10, sync=SyncConfig(enabled=False))
    me = up(config=config)
    asked = Graft((GraftEntry(key("me"), 1, ((1, 1),), False),))
    for number in range(1, 51):
        me.broadcast(bundle(number, origin="me"), number * 0.5)
        if number % 25 == 0:
            me.receive(P[1], asked, number * 0.5)
    assert len(sent(me.receive(P[1], asked, 29.0), Repair)) == 1
    # Nobody has asked for 15 s: the bound holds again.
    me.broadcast(bundle(51, origin="me"), 45.0)
    assert me.cache_messages() == 10


def test_ranges_due_together_leave_in_one_frame_per_peer():
    me = up()
    grow(me, origin="a")
    grow(me, origin="b")
    entries = tuple(
        Announcement(key(name), 1, first, first, 1) for name in "ab" for first in (3, 4, 6)
    )
    me.receive(P[1], IHave(entries), 1.0)
    ((peer, graft),) = sent(me.advance(2.0), Graft)
    assert peer == P[1]
    assert [entry.ranges for entry in graft.entries] == [((3, 4), (6, 6)), ((3, 4), (6, 6))]


def test_a_graft_frame_names_at_most_64_ranges():
    me = up()
    grow(me)
    entries = tuple(Announcement(ORIGIN, 1, 3 + 2 * n, 3 + 2 * n, 1) for n in range(150))
    me.receive(P[1], IHave(entries), 1.0)
    frames = [graft for _, graft in sent(me.advance(2.0), Graft)]
    assert [sum(len(e.ranges) for e in g.entries) for g in frames] == [64, 64, 22]
    assert [e.promote for g in frames for e in g.entries] == [True, False, False]


def test_the_most_reliable_then_nearest_announcer_is_asked():
    me = up()
    grow(me)
    for peer, rtt in ((P[1], 0.2), (P[2], 0.01), (P[3], 0.1)):
        me.links.on_activity(peer, 1.0, rtt, 10.0)
        me.receive(peer, ihave(2), 1.0)
    assert grafts(me.advance(1.2))[0][0] == P[2]
    assert grafts(me.advance(2.0))[0][0] == P[3]
    # P[2] did not answer once: the other two come first from now on.
    for peer in P[1:4]:
        me.receive(peer, ihave(9), 2.0)
    assert P[2] not in {peer for peer, _, _ in grafts(me.advance(2.2))}


def test_at_most_1000_announced_ids_are_outstanding_per_peer():
    me = up()
    for n in range(3000):
        me.receive(P[1], ihave(1 + 20 * n, 10 + 20 * n), n * 0.0001)
    assert me._missing.announced_ids(P[1]) == 1000
    assert me.stats()["missing_ranges"] <= 1000
    assert me.stats()["announcements_clipped"] > 0


def test_a_million_unknown_ids_in_one_announcement_take_one_range():
    me = up()
    me.receive(P[1], ihave(1, 1 << 61), 0.0)
    assert me.stats()["missing_ranges"] == 1
    assert me._missing.announced_ids(P[1]) == 1000


def test_announcements_of_origins_that_do_not_exist_leave_nothing_behind():
    me = up()
    now = 0.0
    for n in range(2000):
        now += 0.01
        me.receive(P[1], ihave(1, origin=f"ghost{n}"), now)
        me.advance(now)
    while me.next_deadline() is not None:
        me.advance(me.next_deadline())
    assert me.stats()["missing_ranges"] == 0
    assert me.stats()["streams"] == 0
    assert len(me.streams.origins) == 1  # our own
    assert len(me.streams.pending_parents) < 1000


def test_ids_withheld_by_their_announcer_still_come_by_others():
    me = up()
    now = 0.0
    for seq in range(1, 30):
        now += 1.0
        me.receive(P[1], ihave(seq), now)
        effects = me.receive(P[2], ihave(seq), now)
        while P[2] not in [peer for peer, _, _ in grafts(effects)]:
            effects = me.advance(me.next_deadline())
        assert delivered(me.receive(P[2], Repair(2, bundle(seq)), now)) == [seq]
    assert me.stats()["grafts_failed"] == 0


def test_an_announcement_far_above_what_was_seen_is_left_to_a_digest():
    me = up(config=attrs.evolve(LAN, sync=SyncConfig(enabled=True)))
    grow(me)
    me.receive(P[1], ihave(1_000_000), 1.0)
    assert me.stats()["missing_ranges"] == 0
    assert [peer for peer, _ in sent(me.advance(2.0), DigestHashes)] == [P[1]]
