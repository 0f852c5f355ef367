"""What is remembered of members that have ended, and for how long."""

import pytest

from plumtree_quic.messages import Digest, DigestEntry, DigestHashes, Gossip
from plumtree_quic.proto.broadcast.join.restart import RestartRecovery
from plumtree_quic.proto.effects import Send
from tests.rigs.broadcast import bundle, core, key, node


def test_an_absence_is_told_once():
    absences = RestartRecovery(30.0, 4.0)
    absences.on_stopped(node("a"), synced_until=10.0, now=12.0)
    assert node("a") in absences
    assert absences.on_returned(node("a"), 15.0) == 10.0
    assert absences.on_returned(node("a"), 15.0) is None


def test_an_absence_longer_than_the_caches_last_is_none():
    absences = RestartRecovery(30.0, 4.0)
    absences.on_stopped(node("a"), synced_until=10.0, now=12.0)
    assert absences.on_returned(node("a"), 41.0) is None


def test_members_that_never_come_back_are_forgotten():
    absences = RestartRecovery(30.0, 4.0)
    for number in range(100):
        absences.on_stopped(node(str(number)), synced_until=number, now=number)
    assert len(absences._by_peer) <= 31


def greeted(peer, *, ended_at=None):
    """The ranges that `peer`, which joins without history, is told are before its time."""
    me = core()
    me.link_up(node("other"), 0.0)
    for seq in range(1, 11):
        me.receive(node("other"), Gossip(1, bundle(seq)), float(seq))
    if ended_at is not None:
        me.baseline.on_peer_stopped(peer, ended_at, 10.0)
    return me, before_its_time(me, peer)


def before_its_time(me, peer):
    me.link_up(peer, 11.0)
    effects = me.receive(peer, DigestHashes(bytes(2_048), 1, joins=True), 11.0)
    pages = [each.message for each in effects if isinstance(each, Send) and each.peer == peer]
    rows = [row for page in pages if isinstance(page, Digest) for row in page.entries]
    return [run for row in rows for run in row.held]


def test_messages_since_the_end_of_its_earlier_start_are_news_for_a_restarted_node():
    _, told = greeted(node("back"), ended_at=6.0)
    assert told == [(1, 5)]


def test_a_sign_of_life_that_was_noticed_late_does_not_move_the_end_of_a_neighbour():
    me, back = core(), node("back")
    for each in (node("other"), back):
        me.link_up(each, 0.0)
    for seq in range(1, 11):
        me.receive(node("other"), Gossip(1, bundle(seq)), float(seq))
    me.links.on_activity(back, 10.0, rtt_s=0.01, silent_after_s=1.0)
    me.baseline.on_peer_stopped(back, 6.0, 10.0)
    me.link_down(back, 10.0)
    assert before_its_time(me, back) == [(1, 5)]


def test_what_a_leaving_node_acknowledges_after_its_farewell_is_news_for_its_next_start():
    me, back = core(), node("back")
    for each in (node("other"), back):
        me.link_up(each, 0.0)
    for seq in range(1, 11):
        me.receive(node("other"), Gossip(1, bundle(seq)), float(seq))
    me.baseline.on_peer_stopped(back, 6.0, 6.0)  # it says that it leaves
    me.baseline.on_peer_stopped(back, 9.5, 9.5, has_left=True)  # its link ends
    me.link_down(back, 9.5)
    assert before_its_time(me, back) == [(1, 5)]


def test_for_a_new_node_all_earlier_messages_are_old():
    _, told = greeted(node("new"))
    assert told == [(1, 10)]


def test_a_restarted_node_is_asked_to_compare_and_so_finds_missed_messages():
    me, _ = greeted(node("back"), ended_at=6.0)
    effects = []
    while not effects and (due := me.next_deadline()) is not None and due < 15.0:
        effects = [
            each.message
            for each in me.advance(due)
            if isinstance(each, Send)
            and each.peer == node("back")
            and isinstance(each.message, DigestHashes)
        ]
    assert effects[0].answer


def test_an_end_that_others_notice_may_have_been_some_seconds_earlier():
    absences = RestartRecovery(30.0, 4.0)
    absences.on_failed(node("a"), 12.0)
    assert absences.on_returned(node("a"), 15.0) == 8.0


def test_an_end_that_a_link_has_shown_is_not_guessed_again():
    absences = RestartRecovery(30.0, 4.0)
    absences.on_stopped(node("a"), synced_until=11.0, now=12.0)
    absences.on_failed(node("a"), 13.0)
    assert absences.on_returned(node("a"), 15.0) == 11.0
    absences.on_stopped(node("a"), synced_until=11.0, now=12.0)
    absences.on_failed(node("a"), 50.0)
    assert absences.on_returned(node("a"), 51.0) == 46.0


def digests(effects):
    return [
        each.message for each in effects if isinstance(each, Send) and type(each.message) is Digest
    ]


def returns_through_others(me, back):
    """What `me` tells a peer that greets it as a member does, which others have let in."""
    me.link_up(back, 11.0, supports_cutoff=True)
    effects = me.receive(back, DigestHashes(bytes(2_048), 1), 11.0)
    return [page for page in digests(effects) if page.round == 0]


def test_a_former_neighbour_tells_what_came_since_an_end_that_the_first_member_may_not_know_of():
    me, back = core(), node("back")
    me.link_up(node("other"), 0.0)
    for seq in range(1, 11):
        me.receive(node("other"), Gossip(1, bundle(seq)), float(seq))
    absences = me.baseline.recovery
    absences.on_failed(back, 10.0)  # it would be a guess
    absences.on_started(node("young"), 10.5)
    assert returns_through_others(me, back) == []
    me.link_down(back, 11.0)
    me.baseline.on_peer_stopped(back, 6.0, 11.0)
    (page,) = returns_through_others(me, back)
    assert [row.held for row in page.entries] == [((6, 10),)]
    me.link_down(back, 11.0)
    assert returns_through_others(me, back) == []  # once


def test_a_former_neighbour_tells_of_more_bundles_than_a_row_has_ranges():
    me, back = core(), node("back")
    me.link_up(node("other"), 0.0)
    for seq in range(1, 1_001):
        me.receive(node("other"), Gossip(1, bundle(seq)), 8.0)
    me.baseline.on_peer_stopped(back, 6.0, 10.0)
    me.baseline.recovery.on_started(node("young"), 10.5)
    (page,) = returns_through_others(me, back)
    assert [row.held for row in page.entries] == [((1, 1_000),)]


@pytest.mark.parametrize("started", [{"old": 5.0}, {"back": 10.9}, {"old": 5.0, "back": 10.9}])
def test_nobody_else_tells_what_the_member_knows_that_lets_a_restarted_node_in(started):
    me, back = core(), node("back")
    me.link_up(node("other"), 0.0)
    me.receive(node("other"), Gossip(1, bundle(1)), 8.0)
    me.baseline.on_peer_stopped(back, 6.0, 10.0)
    for name, at in started.items():
        me.baseline.recovery.on_started(node(name), at)
    assert returns_through_others(me, back) == []


def test_a_restarted_node_believes_its_former_neighbours():
    me, first, other = core(), node("first"), node("other")
    me.link_up(first, 0.0, supports_cutoff=True)
    row = DigestEntry(key("o"), 1, ((1, 10),))
    me.receive(first, Digest((row,), round=1), 0.0)
    me.link_up(other, 0.1, supports_cutoff=True)
    me.receive(other, Digest((DigestEntry(key("o"), 1, ((6, 10),)),)), 0.2)
    assert me.streams.by_key[key("o"), 1].seen.ranges() == [(1, 5)]
