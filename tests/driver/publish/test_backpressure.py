"""Backpressure: a parent is paused while its bundles fill a child's link, but not indefinitely."""

from types import SimpleNamespace

import pytest

from plumtree_quic.driver.counters import Counters
from plumtree_quic.driver.publish.backpressure import (
    BLOCKED_S,
    MAX_BLOCKED_S,
    STALLED_S,
    Backpressure,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.link import Lane

PARENT, CHILD, OTHER = (NodeId(f"spiffe://test/node/{name}") for name in "abc")


class Link:
    def __init__(self, peer):
        self.peer, self.held, self.consumed = peer, {}, 0
        self.last_ack_at = 0.0

    def path(self):
        return SimpleNamespace(pto_s=0.03)

    def withhold_credit(self, lane, held):
        self.held[lane] = held

    def progress(self, lane):
        return self.consumed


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
def backpressure(endpoint):
    """A node that forwards from PARENT to CHILD, whose link has been full since time 0."""
    result = Backpressure(endpoint, Counters())
    result.on_full(endpoint.link(CHILD), Lane.GOSSIP, PARENT, 0.0)
    return result


def is_parent_paused(endpoint, lane=Lane.GOSSIP):
    return endpoint.link(PARENT).held.get(lane, False)


@pytest.mark.parametrize("end", ["writable", "link down", "timeout"])
def test_parent_is_paused_until_the_child_stops_blocking(end, endpoint, backpressure):
    assert is_parent_paused(endpoint)
    assert not is_parent_paused(endpoint, Lane.BULK)
    assert not backpressure.is_writable(Lane.GOSSIP)
    match end:
        case "writable":
            assert not backpressure.on_writable(CHILD, Lane.GOSSIP)
        case "link down":
            backpressure.link_down(CHILD)
        case "timeout":
            assert backpressure.next_check_at == BLOCKED_S
            assert backpressure.advance(BLOCKED_S) == [(CHILD, Lane.GOSSIP)]
    assert not is_parent_paused(endpoint)
    assert backpressure.is_writable(Lane.GOSSIP)
    backpressure.advance(BLOCKED_S)
    assert backpressure.next_check_at == float("inf")


def test_parent_is_paused_until_the_last_full_child_is_writable(endpoint, backpressure):
    backpressure.on_full(endpoint.link(OTHER), Lane.GOSSIP, PARENT, 0.0)
    backpressure.on_writable(CHILD, Lane.GOSSIP)
    assert is_parent_paused(endpoint)
    backpressure.on_writable(OTHER, Lane.GOSSIP)
    assert not is_parent_paused(endpoint)


def test_link_that_makes_progress_may_block_others_for_longer(endpoint, backpressure):
    now = 0.0
    while now + BLOCKED_S < MAX_BLOCKED_S:
        now += BLOCKED_S
        endpoint.link(CHILD).consumed += 1
        assert backpressure.advance(now) == []
    assert backpressure.advance(now + BLOCKED_S) == [(CHILD, Lane.GOSSIP)]


def test_bulk_lane_stalls_once_and_only_if_it_stays_congested(endpoint, backpressure):
    for peer in (PARENT, OTHER):
        backpressure.on_full(endpoint.link(peer), Lane.BULK, None, 0.0)
    backpressure.advance(BLOCKED_S)
    assert backpressure.next_check_at == BLOCKED_S + STALLED_S
    assert backpressure.pop_stalled(STALLED_S) == []
    backpressure.on_writable(PARENT, Lane.BULK)
    assert backpressure.pop_stalled(BLOCKED_S + STALLED_S) == [OTHER]
    backpressure.advance(BLOCKED_S + STALLED_S)
    assert backpressure.next_check_at == float("inf")


def test_publisher_waits_once_most_links_are_congested(endpoint, backpressure):
    backpressure.advance(BLOCKED_S)
    assert backpressure.is_writable(Lane.GOSSIP)
    backpressure.on_full(endpoint.link(OTHER), Lane.GOSSIP, None, 1.0)
    backpressure.advance(1.0 + BLOCKED_S)
    assert not backpressure.is_writable(Lane.GOSSIP)
    assert backpressure.on_writable(OTHER, Lane.GOSSIP)
    assert backpressure.is_writable(Lane.GOSSIP)


@pytest.mark.parametrize(
    ("last_acks", "is_writable"),
    [((2.0, 0.0, 0.0), True), ((2.0, 0.0, 2.0), True), ((2.0, 1.95, 1.95), False)],
    ids=["both silent", "one silent", "both slow"],
)
def test_silent_peers_do_not_make_a_majority(endpoint, backpressure, last_acks, is_writable):
    backpressure.on_full(endpoint.link(OTHER), Lane.GOSSIP, None, 0.0)
    backpressure.advance(BLOCKED_S)
    for link, acked_at in zip(endpoint.links(), last_acks, strict=True):
        link.last_ack_at = acked_at
    assert backpressure.is_writable(Lane.GOSSIP) == is_writable
    backpressure.on_full(endpoint.link(PARENT), Lane.GOSSIP, None, 2.0)
    backpressure.advance(2.0 + BLOCKED_S)
    assert not backpressure.is_writable(Lane.GOSSIP)


def test_all_peers_are_paused_while_the_disk_is_full(endpoint, backpressure):
    backpressure.set_store_backlogged(True)
    held = dict.fromkeys((Lane.GOSSIP, Lane.BULK, Lane.SYNC), True) | {Lane.DIRECT: False}
    assert [each.held for each in endpoint.links()] == [held] * 3
    backpressure.set_store_backlogged(False)
    assert [any(each.held.values()) for each in endpoint.links()] == [True, False, False]


@pytest.mark.parametrize(
    ("size", "now", "is_steady"), [(1_999, 1.5, True), (2_000, 1.5, False), (1_000, 2.5, False)]
)
def test_full_link_is_congested_at_once_only_under_steady_traffic(endpoint, size, now, is_steady):
    backpressure = Backpressure(endpoint, Counters())
    backpressure.on_bundle(Lane.GOSSIP, 1_000, 0.5)
    backpressure.on_bundle(Lane.GOSSIP, size, now)
    assert backpressure.on_full(endpoint.link(CHILD), Lane.GOSSIP, PARENT, now) == is_steady
    assert backpressure.is_writable(Lane.GOSSIP) == is_steady
    assert is_parent_paused(endpoint) != is_steady
    # A second link would make the congested ones the majority.
    assert not backpressure.on_full(endpoint.link(OTHER), Lane.GOSSIP, PARENT, now)


def test_traffic_that_has_just_waited_for_a_link_is_not_steady(endpoint):
    backpressure = Backpressure(endpoint, Counters())
    for now in (0.1, 1.9):
        backpressure.on_bundle(Lane.GOSSIP, 1_000, now)
        assert not backpressure.on_full(endpoint.link(CHILD), Lane.GOSSIP, None, now)
        backpressure.on_writable(CHILD, Lane.GOSSIP)
