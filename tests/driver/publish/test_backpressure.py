"""Peers wait while their bundles fill a link, and no longer than that is of use."""

import pytest

from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.publish.backpressure import BLOCKED_S, BLOCKED_S_MAX, Backpressure
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Lane

PARENT, CHILD, OTHER = (NodeId(f"spiffe://test/node/{name}") for name in "abc")


class Link:
    def __init__(self, peer):
        self.peer, self.held, self.taken = peer, {}, 0

    def hold(self, lane, held):
        self.held[lane] = held

    def progress(self, lane):
        return self.taken


class Endpoint:
    def __init__(self):
        self.of = {peer: Link(peer) for peer in (PARENT, CHILD, OTHER)}
        self.link = self.of.get

    def links(self):
        return list(self.of.values())


@pytest.fixture
def endpoint():
    return Endpoint()


@pytest.fixture
def pressure(endpoint):
    """A node that pushes to CHILD what PARENT sends; since second 0 CHILD has no room."""
    made = Backpressure(endpoint, Counters())
    made.on_full(endpoint.link(CHILD), Lane.GOSSIP, PARENT, 0.0)
    return made


def waits(endpoint, lane=Lane.GOSSIP):
    return endpoint.link(PARENT).held.get(lane, False)


@pytest.mark.parametrize("end", ["room", "link down", "time"])
def test_a_parent_waits_while_a_child_has_no_room_and_goes_on_whatever_ends_that(
    end, endpoint, pressure
):
    assert waits(endpoint)
    assert not waits(endpoint, Lane.BULK)
    assert not pressure.is_writable(Lane.GOSSIP)
    match end:
        case "room":
            assert not pressure.on_writable(CHILD, Lane.GOSSIP)
        case "link down":
            pressure.link_down(CHILD)
        case "time":
            assert pressure.due == BLOCKED_S
            assert pressure.advance(BLOCKED_S) == [(CHILD, Lane.GOSSIP)]
    assert not waits(endpoint)
    assert pressure.is_writable(Lane.GOSSIP)
    pressure.advance(BLOCKED_S)
    assert pressure.due == float("inf")


def test_a_parent_waits_until_the_last_full_child_has_room(endpoint, pressure):
    pressure.on_full(endpoint.link(OTHER), Lane.GOSSIP, PARENT, 0.0)
    pressure.on_writable(CHILD, Lane.GOSSIP)
    assert waits(endpoint)
    pressure.on_writable(OTHER, Lane.GOSSIP)
    assert not waits(endpoint)


def test_a_slow_link_that_still_moves_may_delay_others_for_longer(endpoint, pressure):
    now = 0.0
    while now + BLOCKED_S < BLOCKED_S_MAX:
        now += BLOCKED_S
        endpoint.link(CHILD).taken += 1
        assert pressure.advance(now) == []
    assert pressure.advance(now + BLOCKED_S) == [(CHILD, Lane.GOSSIP)]


def test_a_publisher_waits_once_most_links_are_congested(endpoint, pressure):
    pressure.advance(BLOCKED_S)
    assert pressure.is_writable(Lane.GOSSIP)
    pressure.on_full(endpoint.link(OTHER), Lane.GOSSIP, None, 1.0)
    pressure.advance(1.0 + BLOCKED_S)
    assert not pressure.is_writable(Lane.GOSSIP)
    assert pressure.on_writable(OTHER, Lane.GOSSIP)
    assert pressure.is_writable(Lane.GOSSIP)


def test_everybody_waits_while_the_disk_is_full(endpoint, pressure):
    pressure.set_disk_full(True)
    held = dict.fromkeys((Lane.GOSSIP, Lane.BULK, Lane.SYNC), True) | {Lane.DIRECT: False}
    assert [each.held for each in endpoint.links()] == [held] * 3
    pressure.set_disk_full(False)
    assert [any(each.held.values()) for each in endpoint.links()] == [True, False, False]
