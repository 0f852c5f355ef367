"""Load balancing of requests across members."""

from collections import Counter
from itertools import groupby, product
from random import Random

import pytest

from plumtree_quic.rpc.load_balancer import (
    BURST_WINDOW_S,
    FAILURE_PENALTY_S,
    HALF_LIFE_S,
    MAX_BURST,
    QUICK_S,
    QUICK_TTL_S,
    STREAM_GAP_S,
    Balancer,
)

NEAR, FAR, OTHER = "near", "far", "other"
RTT_S = {NEAR: 0.001, FAR: 0.05, OTHER: 0.001}


def make_balancer():
    return Balancer(RTT_S.__getitem__, Random(1))


def chosen(balancer, members, now=0.0, times=300):
    return Counter(balancer.choose(members, "price", now).member for _ in range(times))


def complete(balancer, member, took_s, now, *, failed=False):
    load = balancer.load_of(member, "price")
    (load.record_failure if failed else load.record)(now - took_s, now)


def start_request(load, now):
    if not load.in_flight:
        load.waiting_since = now
    load.in_flight += 1
    load.handler.in_flight += 1


def start_requests(balancer, count, now, members=(NEAR, OTHER), spacing_s=0.0):
    """Start requests that never end, and return the members that got them."""
    loads = []
    for index in range(count):
        loads.append(balancer.choose(members, "price", now + index * spacing_s))
        start_request(loads[-1], now + index * spacing_s)
    return [load.member for load in loads]


def streaming_balancer(pending=3 * MAX_BURST):
    """Return a balancer with requests pending on a third member."""
    balancer = make_balancer()
    start_requests(balancer, pending, 1.0, [FAR])
    return balancer


def quick_balancer(pending=3 * MAX_BURST):
    balancer = streaming_balancer(pending)
    for member in (NEAR, OTHER):
        complete(balancer, member, QUICK_S / 2, 1.0)
    return balancer


def test_nearer_member_is_preferred():
    assert chosen(make_balancer(), [FAR, NEAR]) == {NEAR: 300}


def test_equal_members_share_the_requests():
    counts = chosen(make_balancer(), [NEAR, OTHER])
    assert min(counts.values()) > 100


def test_member_with_outstanding_requests_is_avoided():
    balancer = make_balancer()
    balancer.load_of(NEAR, "price").in_flight = 100
    assert chosen(balancer, [FAR, NEAR]) == {FAR: 300}


def test_burst_is_shared_with_a_member_that_has_not_replied_yet():
    balancer = make_balancer()
    complete(balancer, NEAR, 1.0, 1.0)
    assert Counter(start_requests(balancer, 10, 1.0)) == {NEAR: 5, OTHER: 5}


def test_burst_for_a_quick_handler_goes_to_one_member_at_a_time():
    members = start_requests(quick_balancer(), 2 * MAX_BURST, 1.0)
    assert [len(list(run)) for _, run in groupby(members)] == [MAX_BURST, MAX_BURST]


@pytest.mark.parametrize("latencies_s", [[2 * QUICK_S], [QUICK_S / 2, *[0.03] * 20]])
def test_burst_for_a_slow_handler_is_spread_evenly(latencies_s):
    balancer = streaming_balancer()
    for member, latency_s in product((NEAR, OTHER), latencies_s):
        complete(balancer, member, latency_s, 1.0)
    assert Counter(start_requests(balancer, 4, 1.0)) == {NEAR: 2, OTHER: 2}


@pytest.mark.parametrize(("pending", "size"), [(5, 1), (50, MAX_BURST)])
def test_reply_that_waited_behind_many_others_enables_bursts(pending, size):
    balancer = make_balancer()
    for member in (NEAR, OTHER):
        start_requests(balancer, pending, 1.0, [member])
        complete(balancer, member, 3 * QUICK_S, 1.0)
    members = start_requests(balancer, 2 * MAX_BURST, 1.0)
    assert len(list(next(groupby(members))[1])) == size


def test_old_quick_reply_does_not_enable_bursts():
    balancer, now = quick_balancer(), 2.0 + QUICK_TTL_S
    for member in (NEAR, OTHER):
        complete(balancer, member, 2 * QUICK_S, now)
    assert len(set(start_requests(balancer, MAX_BURST, now))) > 1


@pytest.mark.parametrize(("pending", "now"), [(0, 1.0), (3 * MAX_BURST, 1.0 + 2 * STREAM_GAP_S)])
def test_no_burst_without_a_stream_of_overlapping_requests(pending, now):
    members = start_requests(quick_balancer(pending), MAX_BURST, now)
    assert max(len(list(run)) for _, run in groupby(members)) <= 2


def test_noise_in_small_latencies_does_not_concentrate_requests():
    balancer = Balancer(lambda _: 0.000_1, Random(1))
    complete(balancer, NEAR, 0.000_2, 1.0)
    complete(balancer, OTHER, 0.002, 1.0)
    assert Counter(start_requests(balancer, 8, 1.0))[OTHER] >= 3


@pytest.mark.parametrize(("pending", "size"), [(1, 1), (3, 3), (6, 5), (13, MAX_BURST)])
def test_burst_size_depends_on_the_pending_requests(pending, size):
    members = start_requests(quick_balancer(pending), 2 * MAX_BURST, 1.0)
    assert len(list(next(groupby(members))[1])) == size


@pytest.mark.parametrize(("latencies_s", "size"), [([5 * QUICK_S], MAX_BURST), ([0.5], 1), ([], 1)])
def test_quick_reply_enables_bursts_to_other_members_that_keep_up(latencies_s, size):
    balancer = streaming_balancer()
    complete(balancer, NEAR, QUICK_S / 2, 1.0)
    for latency_s in latencies_s:
        complete(balancer, OTHER, latency_s, 1.0)
    start_requests(balancer, 1, 1.0, [OTHER])
    # Outside a burst, the next request goes to NEAR, which is faster and idle.
    members = [OTHER, *start_requests(balancer, MAX_BURST, 1.0)]
    assert len(list(next(groupby(members))[1])) == size


def test_spaced_or_sequential_requests_are_not_a_burst():
    members = start_requests(quick_balancer(), 4, 1.0, spacing_s=2 * BURST_WINDOW_S)
    assert Counter(members) == {NEAR: 2, OTHER: 2}
    balancer = quick_balancer()
    first = balancer.choose([NEAR, OTHER], "price", 1.0)
    first.record(1.0 - 5 * QUICK_S, 1.0)
    assert balancer.choose([NEAR, OTHER], "price", 1.0) is not first


def test_burst_stays_within_the_allowed_members_and_the_handler():
    balancer = quick_balancer()
    start_requests(balancer, 1, 1.0, [NEAR])
    assert start_requests(balancer, 1, 1.0, [OTHER]) == [OTHER]
    assert balancer.choose([OTHER], "stock", 1.0).handler.name == "stock"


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


def test_change_in_latency_does_not_excuse_a_failing_member():
    balancer = quick_balancer(0)
    complete(balancer, NEAR, 0.001, 2.0, failed=True)
    complete(balancer, OTHER, 0.1, 3.0)
    assert chosen(balancer, [NEAR, OTHER], 3.0) == {OTHER: 300}


def test_removed_member_loses_its_history():
    balancer = make_balancer()
    load = balancer.load_of(NEAR, "price")
    balancer.remove(NEAR)
    load.record_failure(0.0, 1.0)
    assert chosen(balancer, [FAR, NEAR], 1.0) == {NEAR: 300}


def test_handler_statistics_go_with_the_last_member():
    balancer = make_balancer()
    balancer.load_of(NEAR, "price")
    balancer.remove(NEAR)
    assert not balancer._handlers
