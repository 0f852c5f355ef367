"""The message cache: its limits, fair eviction, and lookup after any order of changes."""

import tracemalloc
from collections import Counter, defaultdict
from math import inf
from random import Random

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.intervals import BundleIndex
from plumtree_quic.proto.broadcast.cache import (
    ENTRY_OVERHEAD_BYTES,
    INDEX_OVERHEAD_BYTES,
    Cache,
    CachedBundle,
)
from plumtree_quic.wire import parse_bundle
from tests.rigs.broadcast import bundle

QUIET = b"quiet"
BUSY = b"busy"


def held(index, first, at=0.0, count=1, payload=b"x"):
    built = bundle(first, count=count, payload=payload)
    return CachedBundle(index, built.raw, built.first, built.count, 1, at, None)


def test_bundle_is_found_by_any_of_its_sequence_numbers():
    cache, index = Cache(60, 100, 1), BundleIndex()
    cache.put(BUSY, held(index, 5, count=3))
    assert [index.find(n) is not None for n in (4, 5, 7, 8)] == [False, True, True, False]


def test_size_limit_counts_messages_and_evicts_the_oldest():
    cache, index = Cache(60, 10, 1.0), BundleIndex()
    for n in range(10):
        cache.put(BUSY, held(index, 1 + 2 * n, at=float(n * 5), count=2))
    assert cache.message_count == 10
    assert index.held.ranges() == [(11, 20)]


def test_recent_bundles_are_exempt_from_the_size_limit():
    cache, index = Cache(60, 4, 5.0), BundleIndex()
    for n in range(10):
        cache.put(BUSY, held(index, n + 1, at=float(n) / 10))
    assert cache.message_count == 10
    cache.expire(5.5)
    # Bundles 1 to 6 arrived at 0.0 to 0.5 s and are now 5 s old or more.
    assert index.held.ranges() == [(7, 10)]


def test_byte_limit_applies_to_recent_bundles_too():
    one = len(bundle(1, payload=b"y" * 1000).raw) + ENTRY_OVERHEAD_BYTES
    cache, index = Cache(60, 1000, 100.0, max_bytes=5 * one), BundleIndex()
    for n in range(20):
        cache.put(BUSY, held(index, n + 1, payload=b"y" * 1000))
    assert cache.size_bytes <= 5 * one
    assert len(cache) == 5


def test_accounted_bytes_cover_actual_memory_use():
    cache, index = Cache(60, 1000, 1), BundleIndex()
    built = [bundle(n + 1, payload=bytes(1024)).raw for n in range(1000)]
    tracemalloc.start()
    try:
        for n, raw in enumerate(built):
            parsed = parse_bundle(bytes(bytearray(raw)))
            cache.put(
                BUSY, CachedBundle(index, parsed.raw, parsed.first, parsed.count, 1, float(n), None)
            )
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.8 * cache.size_bytes < allocated < cache.size_bytes


@pytest.mark.slow
@given(st.permutations(list(range(1, 30))), st.integers(0, 29))
def test_index_holds_exactly_the_bundles_not_yet_evicted(order, evictions):
    cache, index = Cache(1000, 10_000, 1), BundleIndex()
    for at, n in enumerate(order):
        cache.put(BUSY, held(index, n, at=float(at)))
    cache = _expire(cache, evictions)
    left = set(order[evictions:])
    assert {n for n in range(0, 31) if index.find(n)} == left
    assert [e.first for e in index.between(5, 20)] == sorted(left & set(range(5, 21)))
    assert {n for a, b in index.held.ranges() for n in range(a, b + 1)} == left


def _expire(cache, evictions):
    cache.expire(1000.0 + evictions - 1)
    return cache


def cache_with_requested_chunk(requested_at, **limits):
    """Return a cache with a chunk and a small message, both from time 0 and both requested."""
    cache, index = Cache(60, 100, 1.0, max_hold_s=300.0, **limits), BundleIndex()
    for entry in (attrs.evolve(held(index, 1), is_chunk=True), held(index, 2)):
        cache.put(BUSY, entry)
        cache.on_requested(entry, requested_at)
    cache.expire(60.0)
    return cache, index


def test_chunk_is_held_over_until_late_requests_stop():
    cache, index = cache_with_requested_chunk(40.0)
    assert index.held.ranges() == [(1, 1)]
    assert cache.oldest_expires_at() == 100.0
    cache.expire(100.0)
    assert len(cache) == cache.size_bytes == 0


def test_prompt_request_does_not_hold_a_chunk_over():
    cache, _ = cache_with_requested_chunk(5.0)
    assert len(cache) == 0


def test_requests_cannot_hold_a_chunk_forever():
    cache, index = cache_with_requested_chunk(40.0)
    cache.on_requested(index.find(1), 299.0)
    cache.expire(300.0)
    assert len(cache) == 0


def test_held_over_chunk_is_evicted_before_newer_messages():
    cache, index = cache_with_requested_chunk(
        40.0, max_bytes=2 * (len(bundle(1).raw) + ENTRY_OVERHEAD_BYTES) + INDEX_OVERHEAD_BYTES
    )
    cache.put(BUSY, held(index, 3, at=61.0))
    cache.put(BUSY, held(index, 4, at=61.0))
    assert index.held.ranges() == [(3, 4)]


def cache_with_owed(counts):
    """Return a cache with room for 30 bundles, and the index of what each sponsor has added."""
    size = len(bundle(1).raw) + ENTRY_OVERHEAD_BYTES
    cache = Cache(60, inf, 1.0, max_bytes=30 * size + 3 * INDEX_OVERHEAD_BYTES, max_owed_s=300.0)
    indexes = {sponsor: BundleIndex() for sponsor in counts}
    for sponsor, count in counts.items():
        for seq in range(1, count + 1):
            cache.put_owed(sponsor, held(indexes[sponsor], seq), 0.0)
    return cache, indexes


def test_sponsor_can_neither_fill_the_cache_nor_displace_a_smaller_one():
    _, indexes = cache_with_owed({BUSY: 100})
    assert 15 < indexes[BUSY].held.size <= 22
    _, indexes = cache_with_owed({QUIET: 14, BUSY: 100})
    assert indexes[QUIET].held.ranges() == [(1, 14)]


def test_owed_bundles_are_evicted_before_any_unexpired_one():
    cache, indexes = cache_with_owed({QUIET: 10})
    index = BundleIndex()
    for seq in range(1, 33):
        cache.put(BUSY, held(index, seq))
    assert (index.held.size, indexes[QUIET].held.size) == (32, 0)


def test_bundle_stays_while_any_sponsor_is_owed_it():
    cache, _ = cache_with_owed({QUIET: 3})
    cache.expire(100.0, lambda entry: BUSY if entry.first > 1 else None)
    assert len(cache) == 2
    cache.expire(300.0, lambda _: BUSY)
    assert len(cache) == cache.size_bytes == 0


class Publishers:
    """A cache with one stream for each identity."""

    def __init__(self, max_messages=10**6, **limits):
        self.cache = Cache(60, max_messages, 15, **limits)
        self.indexes = defaultdict(BundleIndex)
        self.sent = Counter()

    def put(self, identity, at, *, count=1, size=1_000, is_chunk=False):
        """Add a bundle for which the cache charges `size` bytes."""
        index_bytes = 0 if self.indexes[identity].held else INDEX_OVERHEAD_BYTES
        raw = bytes(size - ENTRY_OVERHEAD_BYTES - index_bytes)
        first = self.sent[identity] + 1
        entry = CachedBundle(self.indexes[identity], raw, first, count, 1, at, None, is_chunk)
        self.sent[identity] += count
        self.cache.put(identity, entry)
        return entry

    def counts(self):
        return {key: index.held.size for key, index in self.indexes.items() if index.held}


def test_burst_evicts_nothing_within_the_repair_window_and_then_only_itself():
    publishers = Publishers(10)
    publishers.put(QUIET, 0, count=4, size=100_000)
    for _ in range(20):
        publishers.put(BUSY, 20)
    assert publishers.counts() == {QUIET: 4, BUSY: 20}
    publishers.cache.expire(59)
    assert publishers.counts() == {QUIET: 4, BUSY: 6}
    publishers.cache.expire(60)
    assert publishers.counts() == {BUSY: 6}


def test_byte_limit_evicts_from_the_identity_with_the_most_bytes():
    publishers = Publishers(max_bytes=10_000)
    publishers.put(QUIET, 0, count=500, size=4_000)
    for _ in range(20):
        publishers.put(BUSY, 20)
    assert publishers.counts() == {QUIET: 500, BUSY: 6}


def test_capacity_is_what_an_identity_keeps_of_a_burst():
    publishers = Publishers(300, max_bytes=100_000)
    for identity in [QUIET] * 10 + [BUSY] * 80:
        publishers.put(identity, 0)
    assert publishers.cache.capacity(b"new") == (210, 45_000)
    for _ in range(200):
        publishers.put(b"new", 1)
    assert publishers.counts() == {QUIET: 10, BUSY: 45, b"new": 45}
    assert publishers.cache.capacity(b"new") == (245, 45_000)


def test_held_over_chunks_of_all_identities_expire_in_order():
    publishers = Publishers(max_hold_s=100)
    publishers.put(BUSY, 0)
    publishers.put(QUIET, 1, is_chunk=True)
    publishers.cache.on_requested(publishers.put(BUSY, 2, is_chunk=True), 59)
    publishers.cache.expire(101)
    assert publishers.counts() == {BUSY: 1}


@pytest.mark.parametrize("seed", range(3))
def test_eviction_matches_a_linear_search(seed):
    rng = Random(seed)
    publishers = Publishers(max_bytes=20_000)
    expected = []
    for now in range(500):
        publishers.cache.expire(now)
        expected = [(key, entry) for key, entry in expected if entry.received_at > now - 60]
        identity = b"%d" % rng.expovariate(0.4)
        expected.append((identity, publishers.put(identity, now, size=rng.choice((900, 4_000)))))
        while True:
            sizes = Counter()
            for key, entry in expected:
                sizes[key] += len(entry.raw) + entry.overhead_bytes
            if sizes.total() <= 20_000:
                break
            largest = max(sorted(sizes), key=sizes.get)
            expected.remove(next(each for each in expected if each[0] == largest))
        assert publishers.cache.size_bytes == sizes.total()
        assert all(entry.index.find(entry.first) for _, entry in expected)


def test_many_identities_need_no_scan_per_bundle_and_are_forgotten():
    publishers = Publishers(max_bytes=2_000_000)
    cache = publishers.cache
    lookups = Counter()

    def usage(share):
        lookups[share.identity] += 1
        return share.size_bytes

    cache._by_size._usage = usage
    for number in range(7_000):
        publishers.put(b"%d" % (number % 1_000), 0)
    assert 5_000 < lookups.total() < 50_000
    cache.expire(60)
    assert not cache._shares
    assert len(cache._by_size.heap) < 100


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["one stream", "many streams", "gaps", "an epoch each"])
@pytest.mark.parametrize("count", [1, 300])
def test_flood_of_empty_messages_stays_within_the_byte_limit(pattern, count):
    limit = 1 << 20
    identities = [b"%d" % number for number in range(20 if pattern == "many streams" else 1)]
    indexes = defaultdict(BundleIndex)
    step = count + (pattern == "gaps")
    tracemalloc.start()
    try:
        cache = Cache(60, inf, 15, limit)
        for number in range(7_000):
            turn, position = divmod(number, len(identities))
            identity = identities[position]
            index = BundleIndex() if pattern == "an epoch each" else indexes[identity]
            raw = bytes(150 + 3 * count)
            entry = CachedBundle(index, raw, 1_000 + turn * step, count, 1, number / 1e3, None)
            cache.put(identity, entry)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # Each publisher also has a queue, which is not charged.
    assert 0.8 * limit < peak <= limit + 2_000 * len(identities)
