"""The message cache: its three limits, and lookup after any order of insertion and eviction."""

import tracemalloc

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic.intervals import BundleIndex
from plumtree_quic.proto.broadcast.cache import ENTRY_OVERHEAD_BYTES, Cache, CachedBundle
from plumtree_quic.wire import parse_bundle
from tests.rigs.broadcast import bundle


def held(first, at=0.0, count=1, payload=b"x"):
    built = bundle(first, count=count, payload=payload)
    return CachedBundle(built.raw, built.first, built.count, 1, at, None)


def test_bundle_is_found_by_any_of_its_sequence_numbers():
    cache, index = Cache(60, 100, 1), BundleIndex()
    cache.put(index, held(5, count=3))
    assert [index.find(n) is not None for n in (4, 5, 7, 8)] == [False, True, True, False]


def test_size_limit_counts_messages_and_evicts_the_oldest():
    cache, index = Cache(60, 10, 1.0), BundleIndex()
    for n in range(10):
        cache.put(index, held(1 + 2 * n, at=float(n * 5), count=2))
    assert cache.message_count == 10
    assert index.held.ranges() == [(11, 20)]


def test_recent_bundles_are_exempt_from_the_size_limit():
    cache, index = Cache(60, 4, 5.0), BundleIndex()
    for n in range(10):
        cache.put(index, held(n + 1, at=float(n) / 10))
    assert cache.message_count == 10
    cache.expire(5.5)
    # Bundles 1 to 6 arrived at 0.0 to 0.5 s and are now 5 s old or more.
    assert index.held.ranges() == [(7, 10)]


def test_byte_limit_applies_to_recent_bundles_too():
    one = len(held(1, payload=b"y" * 1000).raw) + ENTRY_OVERHEAD_BYTES
    cache, index = Cache(60, 1000, 100.0, max_bytes=5 * one), BundleIndex()
    for n in range(20):
        cache.put(index, held(n + 1, payload=b"y" * 1000))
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
                index, CachedBundle(parsed.raw, parsed.first, parsed.count, 1, float(n), None)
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
        cache.put(index, held(n, at=float(at)))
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
    for entry in (attrs.evolve(held(1), is_chunk=True), held(2)):
        cache.put(index, entry)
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
        40.0, max_bytes=2 * (len(held(1).raw) + ENTRY_OVERHEAD_BYTES)
    )
    cache.put(index, held(3, at=61.0))
    cache.put(index, held(4, at=61.0))
    assert index.held.ranges() == [(3, 4)]
