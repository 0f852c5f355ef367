"""`Intervals`, checked against a set of integers."""

import random
import sys
from itertools import pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import intervals
from plumtree_quic.intervals import BundleIndex, Intervals

RANGES = st.tuples(st.integers(1, 60), st.integers(0, 12)).map(lambda p: (p[0], p[0] + p[1]))
STEPS = st.lists(st.tuples(st.booleans(), RANGES), max_size=40)


def build(steps):
    runs, model = Intervals(), set()
    for add, (first, last) in steps:
        numbers = set(range(first, last + 1))
        if add:
            runs.add(first, last)
            model |= numbers
        else:
            runs.remove(first, last)
            model -= numbers
    return runs, model


@pytest.mark.slow
@given(STEPS)
def test_intervals_match_a_set(steps):
    runs, model = build(steps)
    assert {n for first, last in runs.ranges() for n in range(first, last + 1)} == model
    assert runs.highest == max(model, default=0)
    assert runs.size == len(model)


@given(STEPS)
def test_encoding_round_trips(steps):
    runs, model = build(steps)
    decoded = Intervals.from_bytes(runs.to_bytes())
    assert decoded.ranges() == runs.ranges()
    assert decoded.size == len(model)


@pytest.mark.parametrize(
    "numbers", [[1], [0, 3], [5, 4], [1, 3, 3, 5], [1, 3, 4, 5], [7, 8, 1, 2], [1, 2, 9]]
)
def test_decoding_rejects_invalid_ranges(numbers):
    with pytest.raises(ValueError, match="range"):
        Intervals.from_bytes(b"".join(each.to_bytes(8, "little") for each in numbers))


@given(STEPS)
def test_runs_are_sorted_disjoint_and_never_adjacent(steps):
    ranges = build(steps)[0].ranges()
    assert all(first <= last for first, last in ranges)
    assert all(a[1] + 1 < b[0] for a, b in pairwise(ranges))


@given(STEPS, RANGES)
def test_range_queries_match_a_set(steps, query):
    runs, model = build(steps)
    first, last = query
    numbers = set(range(first, last + 1))
    assert runs.covers(first, last) == (numbers <= model)
    assert runs.overlaps(first, last) == bool(numbers & model)
    missing = runs.missing(first, last)
    assert {n for a, b in missing for n in range(a, b + 1)} == numbers - model
    assert missing == sorted(missing)
    within = runs.within(first, last)
    assert {n for a, b in within for n in range(a, b + 1)} == numbers & model
    assert within == sorted(within)


@pytest.mark.slow
@given(st.lists(RANGES))
def test_of_includes_every_range(ranges):
    runs = Intervals.of(ranges)
    numbers = {n for first, last in ranges for n in range(first, last + 1)}
    assert {n for first, last in runs.ranges() for n in range(first, last + 1)} == numbers
    assert Intervals.of(runs.ranges()).ranges() == runs.ranges()


@pytest.mark.slow
@given(STEPS, RANGES)
def test_gaps_are_counted_below_the_highest_number(steps, new):
    runs, model = build(steps)
    absent = [n for n in range(1, runs.highest + 1) if n not in model]
    starts = [n for n in absent if n - 1 not in absent]
    assert runs.gaps == len(starts)
    lowest = runs.lowest_gap()
    assert (lowest[0] if lowest else None) == (starts[0] if starts else None)
    if not runs.overlaps(*new):
        before = runs.gaps
        opens = runs.opens_gap(*new)
        runs.add(*new)
        assert opens == (runs.gaps > before)


def test_consecutive_numbers_stay_one_run():
    runs = Intervals()
    for n in range(1, 1000):
        runs.add(n, n)
    assert runs.ranges() == [(1, 999)]
    assert len(runs) == 1


def describe(runs, first, last):
    return (
        (runs.ranges(), len(runs), runs.size, runs.lowest, runs.highest, runs.to_bytes()),
        (runs.gaps, runs.lowest_gap(), runs.start_of(first), runs.end_of(first)),
        (runs.covers(first, last), runs.overlaps(first, last) or runs.opens_gap(first, last)),
        (runs.within(first, last), runs.missing(first, last), runs.cutoff(first, last - first)),
    )


@pytest.mark.parametrize("seed", range(5))
def test_set_in_blocks_behaves_like_a_small_one(seed, monkeypatch):
    rng, small, large, classes = random.Random(seed), Intervals(), Intervals(), []
    for _ in range(1_500):
        first, query = rng.randint(1, 200), rng.randint(1, 210)
        last = first + rng.choice([0] * 60 + [1, 2, 5, 30, 200])
        name = rng.choice(["add"] * 30 + ["remove"] * 20 + ["pop_lowest"])
        arguments = (first % 9,) if name == "pop_lowest" else (first, last)
        span = (query, query + rng.choice([0, 1, 3, 40]))
        results = []
        for runs, block_ranges in ((small, sys.maxsize), (large, 2)):
            monkeypatch.setattr(intervals, "BLOCK_RANGES", block_ranges)
            results.append((getattr(runs, name)(*arguments), describe(runs, *span)))
        assert results[0] == results[1]
        classes.append(type(large))
    assert sum(a is not b for a, b in pairwise(classes)) >= 2


def test_edit_of_a_large_set_moves_only_one_block():
    runs = Intervals.of((n, n) for n in range(1, 100_000, 2))
    for n in range(50_000, 52_000, 2):
        runs.add(n, n)
    assert (len(runs), runs.size) == (49_000, 51_000)
    assert max(map(len, runs._blocks)) <= 2 * intervals.BLOCK_RANGES


def test_bundles_can_be_dropped_in_any_order(monkeypatch):
    monkeypatch.setattr(intervals, "BLOCK_RANGES", 2)
    rng, index = random.Random(1), BundleIndex()
    bundles = [SimpleNamespace(first=n, last=n + 1) for n in range(1, 1_000, 2)]
    for each in bundles:
        index.put(each)
    while bundles:
        dropped = bundles.pop(rng.randrange(min(len(bundles), rng.choice([5, 500]))))
        index.drop(dropped)
        assert index.find(dropped.first) is None
        assert list(index.between(1, 1_000)) == bundles
