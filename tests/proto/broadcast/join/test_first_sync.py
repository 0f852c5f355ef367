"""What digests tell a node that joins or returns: which messages are old, and which it lacks."""

import attrs
import pytest

from plumtree_quic.config import SyncConfig
from plumtree_quic.messages import (
    Digest,
    DigestEntry,
    DigestHashes,
    GraftRefused,
    GraftRefusedReason,
    Repair,
)
from plumtree_quic.proto.broadcast.join.first_sync import MEMBER_WAIT_S
from plumtree_quic.proto.broadcast.sync.pull import AHEAD_IDS_MAX
from plumtree_quic.proto.effects import GraftFailed, Send
from tests.rigs.broadcast import bundle, core, key
from tests.rigs.effects import shows_effect_of
from tests.rigs.tree import (
    LAN,
    ORIGIN,
    P,
    delivered,
    gossip,
    grafts,
    grow,
    has_seen,
    ihave,
    sent,
    up,
)


def digest(*rows, last=True):
    return Digest(tuple(DigestEntry(key(o), e, held) for o, e, held in rows), last)


def test_a_joiner_takes_messages_in_the_first_digest_for_older_than_itself():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    assert grafts(me.receive(P[0], digest(("o", 1, ((5, 90),))), 0.0)) == []
    assert has_seen(me, bundle(1)), has_seen(me, bundle(90))
    assert not has_seen(me, bundle(91))
    assert grafts(me.receive(P[0], ihave(91, 92), 0.0)) == [(P[0], ((91, 92),), True)]


def test_a_message_that_arrives_while_the_first_digest_is_under_way_is_delivered():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.receive(P[0], digest(("o", 1, ((5, 90),))), 0.0)
    # Both left before the digest, which has them too, and came behind it.
    assert grafts(me.receive(P[0], ihave(89, 89), 0.0)) == [(P[0], ((89, 89),), True)]
    assert delivered(me.receive(P[0], gossip(90), 0.0)) == [90]
    assert delivered(me.receive(P[0], Repair(1, bundle(89)), 0.0)) == [89]
    assert delivered(me.receive(P[0], Repair(1, bundle(88)), 0.0)) == []


def test_the_floor_takes_all_pages_and_only_of_the_first_link():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.link_up(P[1], 0.0)
    assert me.receive(P[1], digest(("o", 1, ((5, 99),)), ("b", 1, ((1, 7),))), 0.0) == []
    me.receive(P[0], digest(("o", 1, ((5, 90),)), last=False), 0.0)
    effects = me.receive(P[0], digest(("a", 1, ((1, 3),))), 0.0)
    # What the second link holds beyond the floor is asked for.
    assert sorted(grafts(effects)) == sorted([(P[1], ((91, 99),), False), (P[1], ((1, 7),), False)])
    assert has_seen(me, bundle(3, origin="a"))


def test_messages_that_fill_holes_of_the_first_digest_are_delivered():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.receive(P[0], digest(("o", 1, ((5, 90), (95, 99)))), 0.0)
    assert delivered(me.receive(P[0], gossip(91, count=4), 0.0)) == [91]


def test_messages_pushed_or_announced_before_the_first_digest_are_delivered():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    assert delivered(me.receive(P[0], gossip(91), 0.0)) == [91]
    me.receive(P[0], ihave(89), 0.0)
    me.receive(P[0], digest(("o", 1, ((5, 90),))), 0.01)
    assert delivered(me.receive(P[0], Repair(1, bundle(89)), 0.02)) == [89]
    assert delivered(me.receive(P[0], Repair(1, bundle(88)), 0.02)) == []


def test_a_bundle_cut_by_a_false_floor_is_delivered_whole():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.receive(P[0], digest(("o", 1, ((5, 90),))), 0.0)
    assert delivered(me.receive(P[0], gossip(85, count=10), 0.0)) == [85]
    assert delivered(me.receive(P[0], gossip(85, count=10), 0.0)) == []


def test_announced_or_pushed_messages_are_delivered_whatever_the_first_link_claims():
    me = core(config=LAN)
    for peer in P[:2]:
        me.link_up(peer, 0.0)
    me.receive(P[0], digest(("o", 1, ((1, 1 << 40),))), 0.0)
    assert grafts(me.receive(P[1], ihave(80, 81), 0.0)) == [(P[1], ((80, 81),), True)]
    assert delivered(me.receive(P[1], Repair(1, bundle(80, count=2)), 0.0)) == [80]
    assert not me.streams.is_duplicate(bundle(82))
    assert delivered(me.receive(P[1], gossip(82), 0.0)) == [82]
    assert me.streams.is_duplicate(bundle(82))
    # And each of it once, when nobody holds it any more, too.
    me.advance(10 * LAN.message_cache_ttl)
    for peer in P[:2]:
        assert delivered(me.receive(peer, gossip(80, count=2), 9.0)) == []
        assert grafts(me.receive(peer, ihave(80, 82), 9.0)) == []


def test_announcements_of_claimed_messages_are_bounded_like_any_other():
    me = core(config=LAN)
    for peer in P[:2]:
        me.link_up(peer, 0.0)
    me.receive(P[0], digest(("o", 1, ((1, 1 << 40),))), 0.0)
    me.receive(P[1], ihave(2, 5_000_000), 0.0)
    assert not has_seen(me, bundle(1_001))
    assert has_seen(me, bundle(1_002))


def test_false_claims_and_announcements_make_no_more_holes_than_a_stream_keeps():
    me = core(config=LAN)
    for peer in P[:2]:
        me.link_up(peer, 0.0)
    for page in range(10):
        held = tuple((n, n) for n in range(1 + 512 * page, 513 + 512 * page, 2))
        me.receive(P[0], digest(("o", 1, held), last=False), 0.0)
    me.receive(P[0], digest(("a", 1, ((1, 1 << 40),))), 0.0)
    for number in range(40):
        for first in range(1 + 100 * number, 101 + 100 * number, 2):
            me.receive(P[1], ihave(first, origin="a"), float(number))
        me.receive(P[1], GraftRefused(key("a"), 1, ((1, 5_000),), GraftRefusedReason.GONE), number)
    assert len(me.streams.by_key[ORIGIN, 1].seen) <= 1024
    assert len(me.streams.by_key[key("a"), 1].seen) <= 1024


def test_a_claim_far_above_what_others_hold_is_none():
    me = core(config=LAN)
    for peer in P[:2]:
        me.link_up(peer, 0.0)
    me.receive(P[0], digest(("o", 1, ((1, 1 << 40),))), 0.0)
    assert delivered(me.receive(P[1], gossip(1 << 30), 0.0)) == [1 << 30]
    assert grafts(me.receive(P[1], digest(("o", 1, ((1, 9),))), 0.0)) == []
    assert has_seen(me, bundle(9 + AHEAD_IDS_MAX))
    assert has_seen(me, bundle(1 << 30))
    assert not has_seen(me, bundle(10 + AHEAD_IDS_MAX))


def joiners_hashes(answer=False):
    return DigestHashes(bytes(2048), 1, answer=answer, joins=True)


def test_a_fellow_joiner_says_which_messages_are_old_if_no_member_comes():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.receive(P[0], joiners_hashes(), 0.01)
    assert grafts(me.receive(P[0], digest(("o", 1, ((1, 5),))), 0.01)) == []
    # What it got since is news, to us as well.
    assert grafts(me.receive(P[0], digest(("o", 1, ((1, 9),))), 0.4)) == []
    assert not me.baseline.is_set
    assert grafts(me.advance(MEMBER_WAIT_S + 0.01)) == [(P[0], ((6, 9),), False)]
    assert me.baseline.is_set


def test_a_member_says_which_messages_are_old_and_not_a_fellow_joiner():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.receive(P[0], joiners_hashes(), 0.01)
    me.receive(P[0], digest(("o", 1, ((4, 5),))), 0.01)
    (hashes,) = [e.message for e in me.link_up(P[1], 0.3) if isinstance(e, Send)]
    assert hashes.joins
    assert grafts(me.receive(P[1], digest(("o", 1, ((1, 90),)), ("a", 1, ((1, 7),))), 0.7)) == []
    assert has_seen(me, bundle(90))
    assert has_seen(me, bundle(7, origin="a"))


def test_messages_of_a_fellow_joiner_are_news_whichever_peer_names_them():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.receive(P[0], joiners_hashes(), 0.01)
    me.receive(P[0], digest(), 0.01)
    me.link_down(P[0], 0.2)
    me.link_up(P[1], 0.3)
    told = digest(("o", 1, ((1, 90),)), ("p0", 1, ((1, 3),)))
    assert grafts(me.receive(P[1], told, 0.4)) == [(P[1], ((1, 3),), False)]


def test_a_link_that_returns_while_two_nodes_join_makes_no_message_old():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.receive(P[0], joiners_hashes(), 0.01)
    me.receive(P[0], digest(("o", 1, ((1, 5),))), 0.01)
    me.link_down(P[0], 0.2)
    assert me.link_up(P[0], 0.3) == []
    (hashes,) = [e.message for e in me.advance(MEMBER_WAIT_S + 0.01) if isinstance(e, Send)]
    assert not hashes.joins
    told = digest(("o", 1, ((1, 9),)))
    assert grafts(me.receive(P[0], told, 0.6)) == [(P[0], ((6, 9),), False)]


def test_a_fellow_joiner_is_told_that_we_join():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    assert me.link_up(P[1], 0.0) == []
    told = [e.message for e in me.receive(P[1], joiners_hashes(), 0.01) if isinstance(e, Send)]
    assert [each.joins for each in told if isinstance(each, DigestHashes)] == [True]


def test_a_first_link_that_never_ends_its_digest_holds_nothing_up_for_long():
    me = core(config=LAN)
    me.link_up(P[0], 0.0)
    me.link_up(P[1], 0.0)
    me.receive(P[1], digest(("o", 1, ((1, 3),))), 0.0)
    assert grafts(me.advance(me.next_deadline())) == [(P[1], ((1, 3),), False)]


@pytest.mark.parametrize("then", ["goes down", "answers"])
def test_a_node_that_returns_with_its_store_asks_for_everything_it_lacks(then):
    me = up(1)
    grow(me, count=3)
    me.link_down(P[0], 1.0)
    me.link_up(P[1], 60.0)
    effects = me.receive(P[1], digest(("o", 1, ((1, 50),)), ("new", 4, ((9, 9),))), 60.0)
    assert sorted(grafts(effects)) == sorted([(P[1], ((4, 50),), False), (P[1], ((9, 9),), False)])


@shows_effect_of("sync.max_batch_size")
@pytest.mark.parametrize("batch", [3, 10])
def test_max_batch_size_bounds_the_ranges_asked_of_one_peer_and_it_goes_on_when_answered(batch):
    me = up(config=attrs.evolve(LAN, sync=SyncConfig(enabled=False, max_batch_size=batch)))
    held = tuple((n, n) for n in range(1, 60, 2))
    wanted = {n for n, _ in held}
    effects = me.receive(P[1], digest(("o", 1, held)), 0.0)
    asked = [r for _, ranges, _ in grafts(effects) for r in ranges]
    assert len(asked) == batch
    got, now = set(), 0.0
    while asked:
        first, _ = asked.pop(0)
        now += 0.01
        effects = me.receive(P[1], Repair(1, bundle(first)), now)
        got |= set(delivered(effects))
        asked += [r for _, ranges, _ in grafts(effects) for r in ranges]
        assert len(asked) <= batch
    assert got == wanted


def test_a_range_that_a_peer_no_longer_has_is_not_asked_for_again():
    me = up()
    me.receive(P[1], digest(("o", 1, ((1, 9),))), 0.0)
    effects = me.receive(P[1], GraftRefused(ORIGIN, 1, ((1, 9),), GraftRefusedReason.GONE), 0.1)
    assert [e for e in effects if isinstance(e, GraftFailed)] == [GraftFailed(ORIGIN, 1, (1, 9))]
    assert me.stats()["missing_ranges"] == 0


def test_new_messages_in_a_digest_are_waited_for_like_announced_ones():
    me = up()
    grow(me)
    assert grafts(me.receive(P[1], digest(("o", 1, ((1, 2),))), 1.0)) == []
    assert grafts(me.advance(1.0 + LAN.graft_timeout)) == [(P[1], ((2, 2),), False)]


@shows_effect_of("sync.sync_interval")
@pytest.mark.parametrize("interval", [10.0, 40.0])
def test_sync_interval_is_how_often_a_random_link_is_compared_with(interval):
    config = attrs.evolve(LAN, sync=SyncConfig(enabled=True, sync_interval=interval))
    me = up(4, config=config)
    grow(me)
    asked = []
    while me.next_deadline() < 1000.0:
        now = me.next_deadline()
        asked += [(now, peer) for peer, d in sent(me.advance(now), DigestHashes) if d.answer]
        me.trees.rebalance()
    assert 1000 / interval * 0.8 <= len(asked) <= 1000 / interval * 1.25
    assert len({peer for _, peer in asked}) > 1


@shows_effect_of("sync.enabled")
def test_without_sync_nothing_is_compared_later():
    me = up()
    assert me.next_deadline() is None
