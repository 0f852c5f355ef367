"""`MissingRanges`, checked against a model that maps each id to its announcers."""

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.proto.broadcast.missing import (
    DIGEST_HOP,
    MAX_ANNOUNCED_IDS,
    MAX_BACKOFF_S,
    MissingRanges,
)
from tests.rigs.broadcast import key, node

STREAM = (key("o"), 1)
PEERS = [node(f"p{n}") for n in range(3)]
RANGES = st.tuples(st.integers(1, 50), st.integers(0, 15)).map(lambda p: (p[0], p[0] + p[1]))
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["ihave", "digest", "fill", "gone", "busy", "down", "due"]),
        RANGES,
        st.sampled_from(PEERS),
    ),
    max_size=40,
)


def announce(missing, run, peer, *, hop=1, due=1.0, now=0.0):
    return missing.add(STREAM, run, peer, hop=hop, due=due, now=now)


@pytest.mark.slow
@given(STEPS)
def test_ranges_and_announcers_match_the_model(steps):
    missing, model, now = MissingRanges(0.2), {}, 0.0
    for kind, (first, last), peer in steps:
        now += 0.05
        ids = range(first, last + 1)
        if kind in ("ihave", "digest"):
            hop = DIGEST_HOP if kind == "digest" else 1
            announce(missing, (first, last), peer, hop=hop, due=now, now=now)
            for n in ids:
                model.setdefault(n, set()).add(peer)
        elif kind == "fill":
            common = missing.mark_received(STREAM, first, last, now, peer)
            expected = set(PEERS)
            for n in ids:
                expected &= model.pop(n, set())
            assert set(common) == expected
        elif kind == "gone":
            missing.on_gone(STREAM, first, last, peer, now)
            for n in ids:
                model.get(n, set()).discard(peer)
        elif kind == "busy":
            missing.on_busy(STREAM, first, last, peer, now)
        elif kind == "down":
            missing.link_down(peer, now)
            for announcers in model.values():
                announcers.discard(peer)
        else:
            for gap in missing.pop_due(now):
                if gap.announcers:
                    missing.record_graft(gap, next(iter(gap.announcers)), now)
                    missing.schedule(gap, now + missing.timeout_s(gap))
                else:
                    missing.drop(gap)
                    for n in range(gap.first, gap.last + 1):
                        assert not model.pop(n)
        check(missing, model)


def check(missing, model):
    gaps = missing.by_stream.get(STREAM, [])
    assert [(g.first, g.last) for g in gaps] == sorted((g.first, g.last) for g in gaps)
    held = {n: set(g.announcers) for g in gaps for n in range(g.first, g.last + 1)}
    assert held == model
    assert bool(missing) == bool(model)
    for peer in PEERS:
        ids = sum(
            g.last - g.first + 1 for g in gaps if g.announcers.get(peer, DIGEST_HOP) != DIGEST_HOP
        )
        assert missing.announced_id_count(peer) == ids
        ranges = sum(1 for g in gaps if g.announcers.get(peer) == DIGEST_HOP)
        assert missing.digest_range_count(peer) == ranges
        ids = sum(g.last - g.first + 1 for g in gaps if g.announcers.get(peer) == DIGEST_HOP)
        assert missing.digest_id_count(peer) == ids
    # Every gap has a deadline.
    assert not gaps or missing.next_deadline() < inf


def test_announced_ids_are_clipped_at_1000_per_peer():
    missing = MissingRanges(0.2)
    assert announce(missing, (1, 600), PEERS[0])
    assert not announce(missing, (601, 1200), PEERS[0])
    assert missing.announced_id_count(PEERS[0]) == MAX_ANNOUNCED_IDS
    assert announce(missing, (601, 1200), PEERS[1])
    missing.mark_received(STREAM, 1, 500, 0.0)
    assert announce(missing, (1001, 1200), PEERS[0])


def test_digest_ranges_do_not_count_as_announced():
    missing = MissingRanges(0.2)
    assert announce(missing, (1, 100_000), PEERS[0], hop=DIGEST_HOP)
    assert missing.announced_id_count(PEERS[0]) == 0
    assert missing.digest_range_count(PEERS[0]) == 1
    assert missing.digest_id_count(PEERS[0]) == 100_000


def test_partial_repair_postpones_the_retry():
    missing = MissingRanges(0.2)
    announce(missing, (1, 900), PEERS[0], due=0.0)
    (gap,) = missing.pop_due(0.0)
    missing.record_graft(gap, PEERS[0], 0.0)
    missing.schedule(gap, 0.2)
    for first in range(1, 300, 3):
        now = first / 100
        missing.mark_received(STREAM, first, first + 2, now, PEERS[0])
        assert missing.pop_due(now + 0.19) == []
    # A repair from a peer other than the grafted one does not postpone it.
    missing.mark_received(STREAM, 301, 303, 3.1, PEERS[1])
    assert missing.next_deadline() == 2.98 + 0.2


def test_digest_ranges_of_a_peer_can_be_discarded():
    missing = MissingRanges(0.2)
    announce(missing, (1, 9), PEERS[0], hop=DIGEST_HOP, due=5.0)
    announce(missing, (5, 9), PEERS[1], due=5.0)
    announce(missing, (11, 12), PEERS[0], due=5.0)
    missing.discard_digest(PEERS[0], 1.0, STREAM)
    assert [list(gap.announcers) for gap in missing.by_stream[STREAM]] == [
        [],
        [PEERS[1]],
        [PEERS[0]],
    ]
    assert missing.digest_id_count(PEERS[0]) == missing.digest_range_count(PEERS[0]) == 0


def test_timeout_doubles_with_each_retry_up_to_a_limit():
    missing = MissingRanges(0.2)
    announce(missing, (1, 1), PEERS[0])
    (gap,) = missing.by_stream[STREAM]
    waits = []
    for gap.retries in range(8):
        waits.append(missing.timeout_s(gap))
    assert waits == [0.2, 0.4, 0.8, 1.6, 3.2, MAX_BACKOFF_S, MAX_BACKOFF_S, MAX_BACKOFF_S]


def test_later_announcer_can_only_bring_the_deadline_forward():
    missing = MissingRanges(0.2)
    announce(missing, (1, 9), PEERS[0], due=5.0)
    announce(missing, (1, 9), PEERS[1], due=7.0)
    assert missing.next_deadline() == 5.0
    announce(missing, (4, 6), PEERS[2], due=2.0)
    assert [(g.first, g.last) for g in missing.pop_due(2.0)] == [(4, 6)]


def test_separate_busy_replies_are_retried_together():
    missing = MissingRanges(0.2)
    for peer in PEERS[:2]:
        announce(missing, (1, 20), peer, due=0.0)
    (gap,) = missing.pop_due(0.0)
    missing.record_graft(gap, PEERS[0], 0.0)
    missing.schedule(gap, 0.2)
    for n in range(5, 21):
        missing.on_busy(STREAM, n, n, PEERS[0], 0.01)
    due = missing.pop_due(missing.next_deadline())
    assert [(g.first, g.last) for g in due] == [(n, n) for n in range(5, 21)]
    assert all(g.grafted_peer is None for g in due)
