"""Announced messages that follow the last one received are counted once they cannot arrive."""

from math import inf

import pytest

from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import Announcement, Digest, DigestEntry, IHave
from plumtree_quic.proto.broadcast import lost_ends
from plumtree_quic.proto.broadcast.lost_ends import MAX_COUNT, MAX_SOURCES, LostEnds
from plumtree_quic.proto.broadcast.streams import Origin, Stream
from plumtree_quic.proto.effects import Missed
from tests.rigs.broadcast import core, key, node

INTERVAL_S = 60.0
MAX_WAIT_S = 300.0
STARTED_MS = 1_000
KEY = (key("o"), 1)
PEER = node("p")


def counter(*seen, offered=inf):
    stream = Stream(KEY, Origin(key("o")), Intervals.of(seen))
    local_key = (key("me"), STARTED_MS)
    return LostEnds(INTERVAL_S, MAX_WAIT_S, local_key, {KEY: stream}, lambda _: offered), stream


def scan(ends, is_uncertain=False):
    ends.check(ends.check_at, is_uncertain=is_uncertain)
    return [gap for missed in ends.pop_missed() for gap in missed.gaps]


def scan_twice(ends):
    return scan(ends) + scan(ends)


def test_end_is_counted_without_moving_any_position():
    ends, stream = counter((1, 10))
    ends.on_announced(PEER, KEY, 15, 0.0)
    assert [scan(ends), scan(ends)] == [[], [(11, 15)]]
    assert (stream.seen.ranges(), stream.settled_through, ends.check_at) == ([(1, 10)], 0, inf)


@pytest.mark.parametrize(
    ("kind", "peer", "last", "is_counted"),
    [
        ("on_queried", PEER, 15, False),
        ("on_queried", PEER, 14, True),
        ("on_queried", node("q"), 15, True),
        ("on_announced", PEER, 15, True),
    ],
)
def test_only_the_same_claim_from_the_same_peer_is_not_counted_again(kind, peer, last, is_counted):
    ends, _ = counter((1, 10))
    ends.on_queried(PEER, KEY, 15, 0.0)
    assert scan_twice(ends) == [(11, 15)]
    getattr(ends, kind)(peer, KEY, last, 2 * INTERVAL_S)
    assert scan_twice(ends) == [(11, last)] * is_counted


def test_end_is_not_counted_while_its_messages_keep_arriving():
    ends, stream = counter((1, 10))
    ends.on_announced(PEER, KEY, 20, 0.0)
    for seq in range(11, 21):
        stream.seen.add(seq, seq)
        assert scan(ends) == []
    assert ends.check_at == inf


def test_end_is_not_counted_while_a_peer_keeps_listing_it():
    ends, _ = counter((1, 10))
    for index in range(4):
        ends.on_announced(PEER, KEY, 15, index * INTERVAL_S)
        assert scan(ends) == []


@pytest.mark.parametrize(("peers", "expected"), [([PEER], {KEY: 15}), ([node("q")], {})])
def test_stopping_node_counts_an_end_whose_announcers_are_gone(peers, expected):
    ends, _ = counter((1, 10))
    ends.on_announced(PEER, KEY, 15, 0.0)
    ends.check_before_stop(peers, 5.0)
    assert (ends.awaited(), bool(ends.pop_missed())) == (expected, not expected)


@pytest.mark.parametrize(("offered", "is_uncertain"), [(15, False), (inf, True)])
def test_offer_delays_the_report_only_until_the_messages_are_too_old(offered, is_uncertain):
    ends, _ = counter((1, 10), offered=offered)
    ends.on_announced(PEER, KEY, 15, 0.0)
    assert [scan(ends, is_uncertain) for _ in range(5)] == [[], [], [], [], [(11, 15)]]


def test_history_and_own_messages_are_not_counted():
    ends, stream = counter()
    stream.settled_through = 10
    ends.on_announced(PEER, KEY, 10, 0.0)
    ends.on_announced(PEER, (key("me"), STARTED_MS - 1), 10, 0.0)
    assert ends.check_at == inf


@pytest.mark.parametrize(
    ("stream", "has_received", "expected"),
    [(KEY, False, []), (KEY, True, [(12, 15)]), ((key("o"), STARTED_MS + 1), False, [(1, 15)])],
)
def test_query_counts_only_if_its_messages_cannot_predate_the_join(stream, has_received, expected):
    ends, known = counter((1, 10 + has_received))
    known.baseline.add(1, 10)
    ends.on_queried(PEER, stream, 15, 0.0)
    assert scan_twice(ends) == expected


def test_flood_of_false_announcements_is_bounded_and_displaces_no_report(monkeypatch):
    monkeypatch.setattr(lost_ends, "MAX_ENDS", 3)
    ends, _ = counter((1, 10))
    ends.on_announced(PEER, KEY, 15, 0.0)
    for epoch in range(10):
        ends.on_announced(PEER, (key("false"), epoch), 1 << 60, 0.0)
    assert len(ends._ends) == 3
    assert scan_twice(ends) == [(11, 15)] + [(1, MAX_COUNT)] * 10
    assert len(ends._counted) == 3


@pytest.mark.threat("member")
@pytest.mark.parametrize(
    "claim",
    [
        lambda tree, key: tree.receive(PEER, IHave((Announcement(*key, 1, 1, 1),)), 0.0),
        lambda tree, key: tree.receive(PEER, Digest((DigestEntry(*key, ((1, 1),)),)), 0.0),
        lambda tree, key: tree.on_queried(PEER, key, 1, 0.0),
    ],
    ids=["ihave", "digest", "query"],
)
def test_evicted_ends_are_reported_at_once_instead_of_piling_up(monkeypatch, claim):
    """A member announces messages of made-up publishers. The node's memory stays bounded."""
    monkeypatch.setattr(lost_ends, "MAX_ENDS", 3)
    tree = core()
    tree.baseline.mark_rejoined()
    tree.link_up(PEER, 0.0)
    keys = [(key("false"), epoch) for epoch in range(1_000, 1_010)]
    effects = [effect for each in keys for effect in claim(tree, each)]
    assert [each.stream for each in effects if isinstance(each, Missed)] == keys[:-3]
    assert (tree.lost_ends.missed, tree.stats()["tree_ids_missed"]) == ([], 7)


def test_end_remembers_only_its_latest_sources():
    ends, _ = counter((1, 10))
    peers = [PEER.with_instance(str(number)) for number in range(100)]
    for peer in peers:
        ends.on_announced(peer, KEY, 15, 0.0)
    assert [peer for peer, _ in ends._ends[KEY].claims] == peers[-MAX_SOURCES:]
