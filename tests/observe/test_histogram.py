"""Histograms and graft latency."""

import bisect

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.messages.broadcast import Graft, GraftEntry
from plumtree_quic.observe.histogram import Histogram, quantile_bound
from plumtree_quic.observe.measures import MAX_PENDING_GRAFTS, GraftTimes


def test_bucket_bounds_are_inclusive_as_in_prometheus():
    histogram = Histogram((1.0, 5.0))
    for value in (0.0, 1.0, 1.1, 5.0, 6.0):
        histogram.observe(value)
    assert histogram.cumulative() == [(1.0, 2), (5.0, 4), (float("inf"), 5)]
    assert (histogram.count, histogram.total) == (5, 13.1)


@given(st.lists(st.tuples(st.integers(0, 100), st.integers(0, 9))))
def test_observing_with_a_count_equals_repeated_observations(values):
    at_once, singly = Histogram((10, 20, 50)), Histogram((10, 20, 50))
    for value, times in values:
        at_once.observe(value, times)
        for _ in range(times):
            singly.observe(value)
    assert at_once.counts == singly.counts
    assert at_once.total == singly.total
    ordered = sorted(value for value, times in values for _ in range(times))
    assert [count for _, count in at_once.cumulative()][:3] == [
        bisect.bisect_right(ordered, bound) for bound in (10, 20, 50)
    ]


def graft(*firsts):
    return Graft((GraftEntry(b"o" * 16, 7, tuple((first, first) for first in firsts), False),))


def test_graft_latency_is_measured_from_the_first_request():
    times = GraftTimes(Histogram((1.0, 5.0)))
    times.on_graft(graft(1, 9), 10.0)
    times.on_graft(graft(9), 12.0)
    times.on_repair(b"o" * 16, 7, 9, 13.0)
    times.on_repair(b"o" * 16, 7, 9, 99.0)
    assert times.retries == 1
    assert times.latency.counts == [0, 1, 0]
    assert times.latency.total == 3.0


def test_unrequested_repair_is_not_measured():
    times = GraftTimes(Histogram((1.0,)))
    times.on_repair(b"o" * 16, 7, 1, 1.0)
    assert times.latency.count == 0


def test_unanswered_grafts_are_bounded():
    times = GraftTimes(Histogram((1.0,)))
    for first in range(1, MAX_PENDING_GRAFTS + 11):
        times.on_graft(graft(first), 0.0)
    assert len(times._sent_at) == MAX_PENDING_GRAFTS
    times.on_repair(b"o" * 16, 7, 10, 1.0)
    assert times.latency.count == 0
    times.on_repair(b"o" * 16, 7, 11, 1.0)
    assert times.latency.count == 1


@pytest.mark.parametrize(
    ("values", "share", "bound"),
    [
        ([], 0.5, None),
        ([1, 1, 5], 0.5, 1),
        ([1, 1, 5], 0.99, 10),
        ([1, 99], 0.5, 1),
        ([99], 0.5, None),
    ],
)
def test_quantile_bound_is_the_first_bucket_that_covers_the_share(values, share, bound):
    histogram = Histogram((1, 10))
    for value in values:
        histogram.observe(value)
    assert quantile_bound(share, histogram.cumulative()) == bound
