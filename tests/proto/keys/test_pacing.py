"""The rate of key requests and replies on a link."""

from math import inf

import pytest

from plumtree_quic.messages.keys import KeyRequest
from plumtree_quic.proto.effects import DialMember, Send
from plumtree_quic.proto.keys.pacing import KEYS_PER_S, SLOW_KEYS_PER_S, KeyPacer
from tests.rigs.broadcast import key, node

NEW, OLD = node("new"), node("old")
VERSIONS = {NEW: (1, 8), OLD: (1, 7)}
SLOW_BURST = int(SLOW_KEYS_PER_S[1])


def requests(peer, count):
    return [Send(peer, KeyRequest(key("origin"), number.to_bytes(32))) for number in range(count)]


def always(ref):
    return True


@pytest.fixture
def pacer():
    return KeyPacer(VERSIONS.get)


@pytest.mark.parametrize(("peer", "limit"), [(NEW, KEYS_PER_S), (OLD, SLOW_KEYS_PER_S)])
def test_requests_beyond_the_burst_are_sent_later_in_order_and_once(pacer, peer, limit):
    rate, burst = map(int, limit)
    wanted = requests(peer, burst + 2 * rate)
    sent = pacer.pace(wanted, always, 0.0)
    assert len(sent) == burst
    sent += pacer.pace(wanted[burst:], always, 0.0)
    while pacer.deadline < inf:
        now = pacer.deadline
        sent += pacer.pace([], always, now)
    assert sent == wanted
    assert now == pytest.approx(2, abs=0.1)


def test_full_link_delays_nothing_else(pacer):
    pacer.pace(requests(OLD, SLOW_BURST + 1), always, 0.0)
    others = [*requests(NEW, 1), DialMember(OLD)]
    assert pacer.pace(others, always, 0.0) == others


def test_queued_request_is_dropped_once_its_key_has_arrived(pacer):
    pacer.pace(requests(OLD, SLOW_BURST + 1), always, 0.0)
    assert pacer.pace([], lambda _: False, 0.0) == []
    assert pacer.deadline == inf


def test_nothing_is_queued_for_a_peer_without_a_link(pacer):
    pacer.pace(requests(OLD, SLOW_BURST + 1), always, 0.0)
    pacer.link_down(OLD)
    assert pacer.pace(requests(node("unlinked"), 1), always, 1.0) == []
    assert pacer.deadline == inf


@pytest.mark.parametrize(("peer", "expected"), [(NEW, 20_000), (OLD, SLOW_BURST)])
def test_replies_are_limited_only_for_a_peer_that_does_not_pace(pacer, peer, expected):
    assert sum(pacer.may_reply(peer, 0.0) for _ in range(20_000)) == expected
