"""Load balancing of requests across members."""

from collections import Counter
from random import Random

from plumtree_quic.node.rpc.load_balancer import FAILURE_PENALTY_S, HALF_LIFE_S, Balancer

NEAR, FAR, OTHER = "near", "far", "other"
RTT_S = {NEAR: 0.001, FAR: 0.05, OTHER: 0.001}


def make_balancer():
    return Balancer(RTT_S.__getitem__, Random(1))


def chosen(balancer, members, now=0.0, times=300):
    return Counter(balancer.choose_member(members, "price", now) for _ in range(times))


def complete(balancer, member, took_s, now, *, failed=False):
    balancer.on_request_start(member, "price")
    balancer.on_request_end(member, "price", took_s, now, failed=failed)


def test_nearer_member_is_preferred():
    assert chosen(make_balancer(), [FAR, NEAR]) == {NEAR: 300}


def test_equal_members_share_the_requests():
    counts = chosen(make_balancer(), [NEAR, OTHER])
    assert min(counts.values()) > 100


def test_member_with_outstanding_requests_is_avoided():
    balancer = make_balancer()
    for _ in range(100):
        balancer.on_request_start(NEAR, "price")
    assert chosen(balancer, [FAR, NEAR]) == {FAR: 300}


def test_burst_is_shared_with_a_member_that_has_not_replied_yet():
    balancer, asked = make_balancer(), Counter()
    complete(balancer, NEAR, 1.0, 1.0)
    for _ in range(10):
        member = balancer.choose_member([NEAR, OTHER], "price", 1.0)
        balancer.on_request_start(member, "price")
        asked[member] += 1
    assert asked == {NEAR: 5, OTHER: 5}


def test_slow_member_is_retried_after_a_while():
    balancer = make_balancer()
    complete(balancer, NEAR, 0.5, 1.0)
    assert chosen(balancer, [FAR, NEAR], 1.0) == {FAR: 300}
    assert chosen(balancer, [FAR, NEAR], 1.0 + 5 * HALF_LIFE_S) == {NEAR: 300}


def test_failing_quickly_does_not_attract_requests():
    balancer = make_balancer()
    complete(balancer, NEAR, 0.001, 1.0, failed=True)
    complete(balancer, FAR, FAILURE_PENALTY_S / 2, 1.0)
    assert chosen(balancer, [FAR, NEAR], 1.0) == {FAR: 300}


def test_removed_member_loses_its_history():
    balancer = make_balancer()
    balancer.on_request_start(NEAR, "price")
    balancer.remove(NEAR)
    balancer.on_request_end(NEAR, "price", 1.0, 1.0, failed=False)
    assert chosen(balancer, [FAR, NEAR], 1.0) == {NEAR: 300}
