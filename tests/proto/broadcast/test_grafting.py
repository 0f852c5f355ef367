"""Grafting: when, from which peer and how often a node requests announced bundles."""

from math import inf

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.messages.broadcast import (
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
from plumtree_quic.proto.broadcast.grafting import MAX_LAG_FACTOR, MAX_QUEUED_S
from plumtree_quic.proto.broadcast.plumtree import OVERLOAD_S
from plumtree_quic.proto.effects import GraftFailed, GraftSent
from tests.rigs.broadcast import bundle, key
from tests.rigs.effects import shows_effect_of
from tests.rigs.tree import LAN, ORIGIN, P, delivered, gossip, grafts, grow, ihave, sent, up


def test_graft_waits_for_the_timeout_while_the_parent_is_up():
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
def test_graft_timeout_sets_the_wait_for_a_push(timeout):
    me = up(config=attrs.evolve(LAN, graft_timeout=timeout))
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    assert grafts(me.advance(1.0 + timeout - 0.001)) == []
    assert grafts(me.advance(1.0 + timeout)) != []


def test_graft_is_immediate_without_a_parent():
    assert grafts(up().receive(P[1], ihave(5, 9), 0.0)) == [(P[1], ((5, 9),), True)]


def test_bundle_that_arrives_in_time_is_not_grafted():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], gossip(2), 1.1)
    assert grafts(me.advance(5.0)) == []
    assert me.grafted_range_count() == 0


def test_silent_parent_shortens_the_wait():
    me = up(config=attrs.evolve(LAN, probe_timeout=0.05))
    grow(me)
    me.links.on_activity(P[0], 1.0, 0.01, 0.05)
    me.receive(P[1], ihave(2), 1.0)
    assert grafts(me.advance(1.049)) == []
    assert grafts(me.advance(1.05)) == [(P[1], ((2, 2),), True)]


def test_briefly_silent_parent_is_given_up_only_after_an_unanswered_ping():
    me = up()
    grow(me)
    me.links.on_activity(P[0], 1.0, 0.01, 0.05)
    me.receive(P[1], ihave(2), 1.0)
    assert grafts(me.advance(1.1)) == []
    assert grafts(me.on_unanswered_ping(1.1)) == [(P[1], ((2, 2),), True)]


@pytest.mark.parametrize("responds", [False, True])
def test_idle_parent_is_checked_once_and_given_up_unless_it_responds(responds):
    me = up()
    grow(me)
    me.links.on_activity(P[0], 0.5, 0.01, 0.05)
    assert sent(me.receive(P[1], ihave(2), 1.0), IHave) == [(P[0], IHave(()))]
    assert me.receive(P[2], ihave(2), 1.01) == []
    if responds:
        me.links.on_activity(P[0], 1.02, 0.01, 0.05)
    assert grafts(me.advance(1.049)) == []
    assert bool(grafts(me.advance(1.05))) is not responds


def test_active_parent_gets_the_full_timeout():
    me = up()
    grow(me)
    me.on_unanswered_ping(1.0)
    me.links.on_activity(P[0], 1.0, 0.01, 0.05)
    me.receive(P[1], ihave(2), 1.0)
    for at in (1.04, 1.08, 1.12, 1.16, 1.199):
        me.links.on_activity(P[0], at, 0.01, 0.05)
        assert grafts(me.advance(at)) == []
    assert grafts(me.advance(1.2)) == [(P[1], ((2, 2),), True)]


@pytest.mark.parametrize(
    ("ack_times_s", "wait_s"),
    [
        ((0.7, 0.7, 0.7, 0.7), 0.7),
        ((0.9, 0.6, 0.7, 0.1), 0.6),
        ((0.5, 0.9, 0.9, 0.9), 0.5),
        ((9.0, 9.0, 9.0, 9.0), 5 * LAN.graft_timeout),
        ((0.1, 0.9, 0.9, 0.9), LAN.graft_timeout),
        ((0.9, 0.9, 0.1, 0.1), LAN.graft_timeout),
        ((0.9,), LAN.graft_timeout),
    ],
    ids=["all", "most", "parent_is_faster", "capped", "fast_parent", "only_half", "unmeasured"],
)
def test_overloaded_node_waits_longer_if_the_parent_and_most_links_are_slow(ack_times_s, wait_s):
    me = up()
    grow(me)
    me.on_overload(1.0)
    for peer, ack_time_s in zip(P, ack_times_s, strict=False):
        me.links.on_activity(peer, 1.0, ack_time_s / 6, ack_time_s)
    me.receive(P[1], ihave(2), 1.0)
    assert grafts(me.advance(1.0 + wait_s - 0.001)) == []
    assert grafts(me.advance(1.0 + wait_s)) == [(P[1], ((2, 2),), True)]


@pytest.mark.parametrize("was_overloaded", [False, True])
def test_slow_links_do_not_delay_the_graft_of_a_node_that_keeps_up(was_overloaded):
    me = up()
    grow(me)
    if was_overloaded:
        me.on_overload(5.0 - OVERLOAD_S)
    for peer in P[:4]:
        me.links.on_activity(peer, 5.0, 0.1, 0.9)
    me.receive(P[1], ihave(2), 5.0)
    assert grafts(me.advance(5.0 + LAN.graft_timeout)) == [(P[1], ((2, 2),), True)]


def test_overloaded_node_does_not_repeat_a_graft_before_a_slow_link_can_have_answered():
    me = up()
    me.on_overload(1.0)
    for peer in P[:4]:
        me.links.on_activity(peer, 1.0, 0.1, 0.7)
    assert [peer for peer, *_ in grafts(me.receive(P[1], ihave(2), 1.0))] == [P[1]]
    me.receive(P[2], ihave(2), 1.0)
    assert grafts(me.advance(1.699)) == []
    assert [peer for peer, *_ in grafts(me.advance(1.7))] == [P[2]]


def test_stalled_node_gives_the_parent_another_timeout():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    me.on_stall(1.5)
    assert grafts(me.advance(1.5 + LAN.graft_timeout - 0.001)) == []
    assert grafts(me.advance(1.5 + LAN.graft_timeout)) == [(P[1], ((2, 2),), True)]


def test_stalled_node_gives_an_outstanding_graft_another_timeout():
    me = up()
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[2], ihave(2), 1.0)
    me.on_stall(1.5)
    assert grafts(me.advance(1.5 + LAN.graft_timeout - 0.001)) == []
    assert [peer for peer, *_ in grafts(me.advance(1.5 + LAN.graft_timeout))] == [P[2]]


def test_node_that_stalls_in_every_turn_still_grafts():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    has_grafted = []
    for now in (1.25, 1.5, 1.75, 1.0 + MAX_LAG_FACTOR * LAN.graft_timeout):
        me.on_stall(now)
        has_grafted.append(bool(grafts(me.advance(now))))
    assert has_grafted == [False, False, False, True]


def test_ihave_from_the_parent_is_grafted_immediately():
    me = up()
    grow(me)
    assert grafts(me.receive(P[0], ihave(2), 1.0)) == [(P[0], ((2, 2),), True)]


def test_only_one_graft_is_outstanding_per_range():
    me = up()
    assert len(grafts(me.receive(P[1], ihave(1), 0.0))) == 1
    assert grafts(me.receive(P[2], ihave(1), 0.0)) == []
    assert grafts(me.advance(LAN.graft_timeout / 2)) == []


def test_unanswered_graft_fails_over_to_the_next_announcer():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[2], ihave(1), 0.0)
    effects = me.advance(LAN.graft_timeout)
    assert [(peer, ranges) for peer, ranges, _ in grafts(effects)] == [(P[2], ((1, 1),))]


@pytest.mark.parametrize("reason", [GraftRefusedReason.BUSY, GraftRefusedReason.GONE])
def test_rejected_graft_fails_over_before_the_timeout(reason):
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[2], ihave(1), 0.0)
    effects = me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), reason), 0.01)
    effects += me.advance(0.05)
    assert [(peer, ranges) for peer, ranges, _ in grafts(effects)] == [(P[2], ((1, 1),))]


def test_peer_that_replied_gone_is_not_grafted_again():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    effects = me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), GraftRefusedReason.GONE), 0.01)
    assert GraftFailed(ORIGIN, 1, (1, 1)) in effects
    while me.next_deadline() < inf:  # until the message is counted as lost
        assert grafts(me.advance(me.next_deadline())) == []
    assert me.counters.tree_ids_missed == 1


def test_full_peer_still_repairs_but_is_not_promoted():
    me = up()
    grow(me, parent=P[0])
    me.link_down(P[0], 1.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, (), GraftRefusedReason.FULL), 1.0)
    assert me.trees.parent(ORIGIN) is None
    assert grafts(me.receive(P[1], ihave(2), 1.0)) == [(P[1], ((2, 2),), False)]
    assert grafts(me.receive(P[2], ihave(3), 1.0)) == [(P[2], ((3, 3),), True)]


def test_full_peer_may_be_promoted_again_later():
    me = up()
    me.receive(P[0], Repair(1, bundle(1)), 0.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, (), GraftRefusedReason.FULL), 1.0)
    assert grafts(me.receive(P[1], ihave(2), 10.0)) == [(P[1], ((2, 2),), False)]
    me.receive(P[1], Repair(1, bundle(2)), 10.1)
    assert grafts(me.receive(P[1], ihave(3), 11.1)) == [(P[1], ((3, 3),), True)]


def test_timeout_adapts_to_a_parent_whose_pushes_are_late():
    me = up()
    grow(me)
    late = LAN.graft_timeout * 0.9
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], gossip(2), 1.0 + late)
    me.receive(P[1], ihave(3), 2.0)
    assert grafts(me.advance(2.0 + LAN.graft_timeout)) == []
    # The mean plus four deviations; the first deviation is half the mean (RFC 6298, section 2.2).
    assert grafts(me.advance(2.0 + 3 * late - 0.001)) == []
    assert [ranges for _, ranges, _ in grafts(me.advance(2.0 + 3 * late))] == [((3, 3),)]


def test_push_that_arrives_after_the_graft_extends_the_timeout():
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
def test_timeout_grows_only_if_most_parents_are_late(late):
    """A slow machine extends the timeout, but one parent that delays its pushes does not."""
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
    requested = grafts(me.advance(now + LAN.graft_timeout))
    assert [ranges for _, ranges, _ in requested] == ([((6, 6),)] if late == 1 else [])


def test_adaptive_timeout_is_capped_at_five_graft_timeouts():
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
    requests = []
    for seq in range(2, 12):
        requests += grafts(me.receive(P[1 + seq % 3], ihave(seq), 1.0 + seq / 1000))
    requests += grafts(me.advance(1.0 + LAN.graft_timeout * 0.9))
    assert sum(len(ranges) for _, ranges, _ in requests) > 1
    assert [promote for _, _, promote in requests].count(True) == 1
    later = grafts(me.advance(1.0 + LAN.graft_timeout * 1.9))
    assert [promote for _, _, promote in later].count(True) == 1


def test_active_parent_is_not_replaced_for_one_gap():
    me = up()
    grow(me)
    me.receive(P[1], ihave(2), 1.0)
    me.receive(P[0], gossip(3), 1.05)
    assert grafts(me.advance(1.0 + LAN.graft_timeout)) == [(P[1], ((2, 2),), False)]
    assert me.trees.parent(ORIGIN) == P[0]


@shows_effect_of("graft_max_retries")
@pytest.mark.parametrize("retries", [1, 3])
def test_graft_fails_after_graft_max_retries(retries):
    me = up(config=attrs.evolve(LAN, graft_max_retries=retries))
    effects = me.receive(P[1], ihave(1), 0.0)
    attempts, now = len(grafts(effects)), 0.0
    while GraftFailed(ORIGIN, 1, (1, 1)) not in effects:
        now = me.next_deadline()
        effects = me.advance(now)
        attempts += len(grafts(effects))
    assert attempts == 1 + retries
    # 1 + 2 + 4 + ... graft_timeouts: exponential backoff.
    assert now == pytest.approx(LAN.graft_timeout * (2 ** (retries + 1) - 1))
    assert me.grafted_range_count() == 0
    assert me.stats()["grafts_failed"] == 1


@pytest.mark.parametrize(("sender", "seq", "failed"), [(1, 2, 0), (1, 1, 1), (1, 3, 1), (0, 2, 1)])
def test_only_an_answer_to_the_graft_keeps_it_from_counting_as_failed(sender, seq, failed):
    me = up()
    effects = me.receive(P[1], ihave(2), 0.0)
    me.on_unverifiable(P[sender], gossip(seq).bundle)
    while GraftFailed(ORIGIN, 1, (2, 2)) not in effects:
        effects = me.advance(me.next_deadline())
    assert me.stats()["grafts_failed"] == failed


def test_failed_range_is_requested_again_when_a_digest_lists_it():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), GraftRefusedReason.GONE), 0.01)
    effects = me.receive(P[2], Digest((DigestEntry(ORIGIN, 1, ((1, 1),)),)), 1.0)
    assert grafts(effects) == [(P[2], ((1, 1),), False)]


def test_failed_range_triggers_a_sync():
    me = up(config=attrs.evolve(LAN, sync=SyncConfig(enabled=True, sync_interval=30.0)))
    me.receive(P[1], ihave(1), 0.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 1),), GraftRefusedReason.GONE), 0.01)
    effects = me.advance(2.0)
    assert len(sent(effects, DigestHashes)) == 1


def test_exhausted_retries_trigger_a_sync_with_the_announcer():
    me = up(config=attrs.evolve(LAN, sync=SyncConfig(enabled=True, sync_interval=3600.0)))
    me.receive(P[2], ihave(1), 0.0)
    requested = []
    while not requested and (now := me.next_deadline()) < 60.0:
        requested = sent(me.advance(now), DigestHashes)
    assert [peer for peer, _ in requested] == [P[2]]
    # The announcer still holds the bundle, so the retries start over.
    effects = me.receive(P[2], Digest((DigestEntry(ORIGIN, 1, ((1, 1),)),)), now)
    assert grafts(effects) == [(P[2], ((1, 1),), False)]


@pytest.mark.parametrize("preset", [PlumtreeConfig.lan, PlumtreeConfig.wan])
def test_fast_sender_does_not_evict_bundles_a_slow_peer_may_graft(preset):
    me = up(config=preset(message_cache_max_size=10, sync=SyncConfig(enabled=False)))
    for number in range(1, 201):
        me.broadcast(bundle(number, origin="me"), number * 0.05)
    requested = Graft((GraftEntry(key("me"), 1, ((1, 1),), False),))
    (reply,) = sent(me.receive(P[1], requested, 14.0), Repair)
    assert reply[1].bundle.first == 1


@shows_effect_of("message_cache_max_size")
def test_cache_size_limit_is_suspended_while_a_peer_is_grafting():
    config = PlumtreeConfig.lan(message_cache_max_size=10, sync=SyncConfig(enabled=False))
    me = up(config=config)
    requested = Graft((GraftEntry(key("me"), 1, ((1, 1),), False),))
    for number in range(1, 51):
        me.broadcast(bundle(number, origin="me"), number * 0.5)
        if number % 25 == 0:
            me.receive(P[1], requested, number * 0.5)
    assert len(sent(me.receive(P[1], requested, 29.0), Repair)) == 1
    # After 15 s without grafts, the limit applies again.
    me.broadcast(bundle(51, origin="me"), 45.0)
    assert me.cached_message_count() == 10


def test_ranges_due_together_share_one_frame_per_peer():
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


def test_graft_frame_holds_at_most_64_ranges():
    me = up()
    grow(me)
    entries = tuple(Announcement(ORIGIN, 1, 3 + 2 * n, 3 + 2 * n, 1) for n in range(150))
    me.receive(P[1], IHave(entries), 1.0)
    frames = [graft for _, graft in sent(me.advance(2.0), Graft)]
    assert [sum(len(e.ranges) for e in g.entries) for g in frames] == [64, 64, 22]
    assert [e.promote for g in frames for e in g.entries] == [True, False, False]


def test_announcers_are_ranked_by_reliability_then_latency():
    me = up()
    grow(me)
    for peer, rtt in ((P[1], 0.2), (P[2], 0.01), (P[3], 0.1)):
        me.links.on_activity(peer, 1.0, rtt, 10.0)
        me.receive(peer, ihave(2), 1.0)
    assert grafts(me.advance(1.2))[0][0] == P[2]
    assert grafts(me.advance(2.0))[0][0] == P[3]
    # P[2] has missed a reply, so the other two now rank higher.
    for peer in P[1:4]:
        me.receive(peer, ihave(9), 2.0)
    assert P[2] not in {peer for peer, _, _ in grafts(me.advance(2.2))}


def test_at_most_1000_announced_ids_are_outstanding_per_peer():
    me = up()
    for n in range(3000):
        me.receive(P[1], ihave(1 + 20 * n, 10 + 20 * n), n * 0.0001)
    assert me._missing.announced_id_count(P[1]) == 1000
    assert me.stats()["missing_ranges"] <= 1000
    assert me.stats()["announcements_clipped"] > 0


def test_huge_announcement_costs_one_range():
    me = up()
    me.receive(P[1], ihave(1, 1 << 61), 0.0)
    assert me.stats()["missing_ranges"] == 1
    assert me._missing.announced_id_count(P[1]) == 1000


def test_announcements_of_nonexistent_origins_leave_no_state():
    me = up()
    now = 0.0
    for n in range(2000):
        now += 0.01
        me.receive(P[1], ihave(1, origin=f"ghost{n}"), now)
        me.advance(now)
    while me.next_deadline() < inf:
        me.advance(me.next_deadline())
    assert me.stats()["missing_ranges"] == 0
    assert me.stats()["streams"] == 0
    assert len(me.streams.origins) == 1  # our own
    assert len(me.streams.pending_parents) < 1000


def test_ids_withheld_by_one_announcer_arrive_from_another():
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


def test_announcement_far_ahead_triggers_a_sync_instead_of_a_graft():
    me = up(config=attrs.evolve(LAN, sync=SyncConfig(enabled=True)))
    grow(me)
    me.receive(P[1], ihave(1_000_000), 1.0)
    assert me.stats()["missing_ranges"] == 0
    assert [peer for peer, _ in sent(me.advance(2.0), DigestHashes)] == [P[1]]


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("other_announces_at", [0.1, 3.0, inf])
def test_peer_that_seems_to_serve_other_grafts_cannot_withhold_a_message(
    other_announces_at, is_busy
):
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    busy = GraftRefused(key("p"), 1, ((1, 1),), GraftRefusedReason.BUSY)
    for tick in range(1, 200):
        now = tick / 10
        if now == other_announces_at:
            me.receive(P[2], ihave(1), now)
        frame = busy if is_busy else Repair(1, bundle(tick, origin="p"))
        if requests := grafts([*me.receive(P[1], frame, now), *me.advance(now)]):
            break
    assert now == pytest.approx(min(other_announces_at, MAX_QUEUED_S), abs=LAN.graft_timeout + 0.11)
    assert requests[0][0] == (P[1] if other_announces_at == inf else P[2])


def test_rest_of_a_partly_served_graft_is_requested_in_pages():
    me = up()
    me.receive(P[1], ihave(1, 500), 0.0)
    me.receive(P[1], GraftRefused(ORIGIN, 1, ((9, 500),), GraftRefusedReason.BUSY), 0.01)
    for seq in range(1, 9):
        me.receive(P[1], Repair(1, bundle(seq, payload=bytes(30_000))), 0.02)
    assert grafts(me.advance(0.01 + LAN.graft_timeout)) == [(P[1], ((9, 16),), False)]
    # A digest that was sent before the IHAVE does not cancel the rest.
    me.receive(P[1], Digest((DigestEntry(ORIGIN, 1, ((1, 10),)),)), 0.3)
    assert max(last for _, last in me.puller.backlog_of((ORIGIN, 1))) == 500
