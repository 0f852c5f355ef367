"""Which of several members a request goes to."""

from collections import Counter
from random import Random

from plumtree_quic.node.rpc.load_balancer import FAILURE_PENALTY_S, HALF_LIFE_S, Balancer

NEAR, FAR, OTHER = "near", "far", "other"
RTT_S = {NEAR: 0.001, FAR: 0.05, OTHER: 0.001}


def make_balance():
    return Balancer(RTT_S.__getitem__, Random(1))


def chosen(balance, members, now=0.0, times=300):
    return Counter(balance.choose(members, "price", now) for _ in range(times))


def answer(balance, member, took_s, now, *, failed=False):
    balance.on_request_start(member, "price")
    balance.on_request_end(member, "price", took_s, now, failed=failed)


def test_the_nearer_member_is_asked():
    assert chosen(make_balance(), [FAR, NEAR]) == {NEAR: 300}


def test_members_that_are_equal_share_the_requests():
    counts = chosen(make_balance(), [NEAR, OTHER])
    assert min(counts.values()) > 100


def test_a_member_that_has_not_answered_yet_gets_fewer_requests():
    balance = make_balance()
    for _ in range(100):
        balance.on_request_start(NEAR, "price")
    assert chosen(balance, [FAR, NEAR]) == {FAR: 300}


def test_a_burst_is_shared_with_a_member_that_has_not_replied_yet():
    balance, asked = make_balance(), Counter()
    answer(balance, NEAR, 1.0, 1.0)
    for _ in range(10):
        member = balance.choose([NEAR, OTHER], "price", 1.0)
        balance.on_request_start(member, "price")
        asked[member] += 1
    assert asked == {NEAR: 5, OTHER: 5}


def test_a_slow_member_is_tried_again_after_a_while():
    balance = make_balance()
    answer(balance, NEAR, 0.5, 1.0)
    assert chosen(balance, [FAR, NEAR], 1.0) == {FAR: 300}
    assert chosen(balance, [FAR, NEAR], 1.0 + 5 * HALF_LIFE_S) == {NEAR: 300}


def test_a_member_that_fails_quickly_gets_no_more_requests_for_it():
    balance = make_balance()
    answer(balance, NEAR, 0.001, 1.0, failed=True)
    answer(balance, FAR, FAILURE_PENALTY_S / 2, 1.0)
    assert chosen(balance, [FAR, NEAR], 1.0) == {FAR: 300}


def test_a_member_that_is_gone_is_forgotten():
    balance = make_balance()
    balance.on_request_start(NEAR, "price")
    balance.remove(NEAR)
    balance.on_request_end(NEAR, "price", 1.0, 1.0, failed=False)
    assert chosen(balance, [FAR, NEAR], 1.0) == {NEAR: 300}
