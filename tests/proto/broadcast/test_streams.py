"""Per-origin state: epochs, gaps and equivocation."""

import pytest

from plumtree_quic.messages.broadcast import Digest, Gossip, Repair
from plumtree_quic.proto.effects import EpochExpired, Equivocated, Missed, Skipped
from tests.rigs.broadcast import bundle, core, key
from tests.rigs.tree import (
    LAN,
    ORIGIN,
    P,
    delivered,
    gossip,
    graft_for,
    grafts,
    grow,
    has_seen,
    ihave,
    pushed_to,
    repairs,
    up,
)


def test_replay_is_detected_after_cache_eviction():
    me = up()
    grow(me)
    me.advance(1000.0)
    assert me.cached_message_count() == 0
    assert delivered(me.receive(P[0], gossip(1), 1000.0)) == []
    assert has_seen(me, bundle(1))


def test_epochs_with_stored_messages_are_kept():
    me = up()
    for epoch in range(1, 13):
        effects = me.receive(P[0], gossip(1, epoch=epoch), 0.0)
        assert delivered(effects)
        me.streams.on_stored((ORIGIN, epoch), 1, 1)
    assert not delivered(me.receive(P[1], gossip(1, epoch=1), 0.0))
    assert me.stats()["tree_stale"] == 0
    # Once the store evicts the oldest epochs, the next new epoch expires them.
    for epoch in range(1, 11):
        me.streams.on_evicted((ORIGIN, epoch), 1, 1)
    effects = me.receive(P[0], gossip(1, epoch=13), 0.0)
    assert [each.epoch for each in effects if isinstance(each, EpochExpired)] == [1, 2, 3, 4, 5]
    assert [type(each) for each in me.receive(P[1], gossip(1, epoch=5), 0.0)] == [Missed]
    assert me.stats()["tree_stale"] == 1


def test_epochs_with_stored_messages_are_bounded(monkeypatch):
    monkeypatch.setattr("plumtree_quic.proto.broadcast.streams.MAX_STORED_EPOCHS", 10)
    me = up()
    for epoch in range(1, 15):
        me.receive(P[0], gossip(1, epoch=epoch), 0.0)
        me.streams.on_stored((ORIGIN, epoch), 1, 1)
    assert sorted(each for key, each in me.streams.by_key if key == ORIGIN) == list(range(5, 15))


def test_newest_8_epochs_are_kept_and_older_ones_are_stale():
    me = up()
    for epoch in range(10, 20):
        assert delivered(me.receive(P[0], gossip(1, epoch=epoch), 0.0)) == [1]
    assert me.stats()["streams"] == 8
    assert [type(each) for each in me.receive(P[0], gossip(1, epoch=11), 0.0)] == [Missed]
    assert [type(each) for each in me.receive(P[0], ihave(5, epoch=11), 0.0)] == [Missed]
    assert me.stats()["tree_stale"] == 2


@pytest.mark.parametrize(
    "second",
    [bundle(3, count=4), bundle(2, count=2), bundle(1, count=4, payload=b"y")],
    ids=["overlaps", "contained", "different bytes"],
)
def test_equivocation_keeps_the_first_bundle(second):
    me = up()
    me.receive(P[0], gossip(1, count=4), 0.0)
    assert delivered(me.receive(P[0], Gossip(1, second), 0.0)) == []
    assert me.stats()["tree_equivocations"] == 1
    assert repairs(me.receive(P[1], graft_for((1, 9)), 1.0)) == [(P[1], 1)]


def test_equivocation_reports_a_held_bundle_that_starts_later():
    me, first = up(), bundle(3)
    me.receive(P[0], Gossip(1, first), 0.0)
    effects = me.receive(P[0], Gossip(1, bundle(2, count=2)), 0.0)
    (event,) = [each for each in effects if isinstance(each, Equivocated)]
    assert event.original.raw == first.raw


def test_foreign_bundles_with_the_local_key_and_epoch_are_rejected():
    me = up()
    me.broadcast(bundle(1, origin="me"), 0.0)
    for seq in (1, 2, 7):
        assert delivered(me.receive(P[0], gossip(seq, origin="me", payload=b"no"), 0.0)) == []
    assert me.stats()["tree_equivocations"] == 3
    me.broadcast(bundle(2, origin="me"), 0.0)


def test_own_messages_from_an_earlier_epoch_are_forwarded():
    me = core(config=LAN, epoch=9)
    for peer in P[:3]:
        me.link_up(peer, 0.0)
    me.receive(P[0], Digest(()), 0.0)
    effects = me.receive(P[0], gossip(7, origin="me", epoch=3), 0.0)
    assert pushed_to(effects) == P[1:3]
    assert me.trees.parent(key("me")) is None


def test_lowest_unoffered_gap_is_abandoned_beyond_1024_gaps():
    me = up()
    for n in range(1030):
        assert delivered(me.receive(P[0], gossip(2 + 2 * n), 0.0)) == [2 + 2 * n]
    assert me.streams.by_key[ORIGIN, 1].seen.gaps <= 1024
    assert me.stats()["tree_ids_lost"] > 0


def test_bundle_over_the_gap_limit_is_dropped_while_a_gap_is_offered():
    me = up()
    me.receive(P[1], ihave(1), 0.0)
    for n in range(1024):
        me.receive(P[0], gossip(2 + 2 * n), 0.0)
    assert delivered(me.receive(P[0], gossip(5000), 0.0)) == []
    assert me.stats()["tree_over_gaps"] == 1
    assert delivered(me.receive(P[1], Repair(1, bundle(1)), 0.0)) == [1]
    assert delivered(me.receive(P[0], gossip(5000), 0.0)) == [5000]


def test_rejected_bundle_is_dropped_and_never_requested_again():
    me = up()
    assert me.reject(P[0], gossip(1), 0.0) == [Skipped(ORIGIN, 1, 1, 1)]
    assert me.stats()["tree_refused"] == 1
    assert has_seen(me, bundle(1))
    assert me.cached_message_count() == 0
    assert me.trees.parent(ORIGIN) == P[0]
    assert delivered(me.receive(P[1], gossip(1), 0.0)) == []
    assert grafts(me.receive(P[2], ihave(1), 0.0)) == []
