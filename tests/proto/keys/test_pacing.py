"""The rate of key requests on a link."""

from math import inf

import pytest

from plumtree_quic.messages.keys import KeyRequest
from plumtree_quic.proto.effects import DialMember, Send
from plumtree_quic.proto.keys.pacing import KEYS_PER_S, KeyPacer
from tests.rigs.broadcast import key, node

PEER, OTHER = node("peer"), node("other")
RATE, BURST = map(int, KEYS_PER_S)


def requests(peer, count):
    return [Send(peer, KeyRequest(key("origin"), number.to_bytes(32))) for number in range(count)]


def always(ref):
    return True


@pytest.fixture
def pacer():
    return KeyPacer(lambda peer: peer in (PEER, OTHER))


def test_requests_beyond_the_burst_are_sent_later_in_order_and_once(pacer):
    wanted = requests(PEER, BURST + 2 * RATE)
    sent = pacer.pace(wanted, always, 0.0)
    assert len(sent) == BURST
    sent += pacer.pace(wanted[BURST:], always, 0.0)
    while pacer.deadline < inf:
        now = pacer.deadline
        sent += pacer.pace([], always, now)
    assert sent == wanted
    assert now == pytest.approx(2, abs=0.1)


def test_full_link_delays_nothing_else(pacer):
    pacer.pace(requests(PEER, BURST + 1), always, 0.0)
    others = [*requests(OTHER, 1), DialMember(PEER)]
    assert pacer.pace(others, always, 0.0) == others


def test_queued_request_is_dropped_once_its_key_has_arrived(pacer):
    pacer.pace(requests(PEER, BURST + 1), always, 0.0)
    assert pacer.pace([], lambda _: False, 0.0) == []
    assert pacer.deadline == inf


def test_nothing_is_queued_for_a_peer_without_a_link(pacer):
    pacer.pace(requests(PEER, BURST + 1), always, 0.0)
    pacer.link_down(PEER)
    assert pacer.pace(requests(node("unlinked"), 1), always, 1.0) == []
    assert pacer.deadline == inf
