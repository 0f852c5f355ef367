"""Reassembly of large messages from chunks: ordering, memory limits, conflicts and expiry."""

import random
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import wire
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.signed import chunk_span
from plumtree_quic.pubsub.chunks import (
    CHUNK_OVERHEAD_BYTES,
    MAX_TOMBSTONES,
    ChunkBuffer,
    DropReason,
)

A, B, C, D = (member_key(NodeId(f"spiffe://test/node/{name}")) for name in "abcd")
ONE, TWO = NodeId("spiffe://test/node/one"), NodeId("spiffe://test/node/two")
UNIT = 10_000


def split(count, total, *, first=1, origin=A, topic="t"):
    """Return the chunks of one message, whose payload is `payload(total)`."""
    whole = payload(total)
    made = []
    for index in range(count):
        start, end = chunk_span(index, count, total)
        made.append(
            wire.build_bundle(
                origin=origin,
                epoch=7,
                first=first + index,
                messages=[(topic, whole[start:end])],
                chunk=(index, count, total),
            )
        )
    return made


def payload(total):
    return random.Random(total).randbytes(total)


def small(seq, origin=A):
    return wire.build_bundle(origin=origin, epoch=7, first=seq, messages=[("t", b"small")])


def put_all(chunks, bundles, now=0.0, link=None):
    return [chunks.put(each, each, now, link) for each in bundles]


def reassembled(whole):
    return b"".join(wire.open_chunk(each) for each in whole.chunks)


def reasons(chunks):
    return [each.reason for each in chunks.pop_dropped()]


@pytest.fixture
def chunks():
    return ChunkBuffer(UNIT, timeout_s=10.0)


@pytest.mark.slow
@given(
    messages=st.lists(
        st.tuples(st.sampled_from((A, B, C)), st.integers(2, 9), st.integers(100, 2_000)),
        min_size=1,
        max_size=4,
    ),
    shuffle=st.randoms(use_true_random=False),
)
def test_chunks_in_any_order_yield_each_message_once(messages, shuffle):
    chunks = ChunkBuffer(1 << 20, timeout_s=10.0)
    at, bundles = {A: 1, B: 1, C: 1}, []
    for origin, count, total in messages:
        bundles += split(count, total, first=at[origin], origin=origin)
        at[origin] += count
    shuffle.shuffle(bundles)
    whole = [each for each in put_all(chunks, bundles) if each is not None]
    assert len(whole) == len(messages)
    assert (len(chunks), chunks.bytes) == (0, 0)
    for each in whole:
        first = each.chunks[0]
        assert (each.first, each.last) == first.chunk_range
        assert reassembled(each) == payload(first.chunk_bytes)
    assert not chunks.pop_dropped()


def test_completed_message_releases_all_its_memory(chunks):
    *others, last = split(5, 3_000)
    assert put_all(chunks, others, link=ONE) == [None] * 4
    assert len(chunks) == 1
    assert chunks.bytes == sum(len(each.raw) + CHUNK_OVERHEAD_BYTES for each in others)
    assert chunks.put(last, last, 0.0, TWO).last == 5
    assert (len(chunks), chunks.bytes) == (0, 0)
    assert not chunks._bytes_by_origin
    assert not chunks._bytes_by_link
    assert not chunks._by_stream
    assert chunks.counters.chunks_joined == 1


def test_duplicate_chunk_is_counted_once(chunks):
    bundles = split(3, 300)
    put_all(chunks, [bundles[0]] * 5)
    assert chunks.bytes == len(bundles[0].raw) + CHUNK_OVERHEAD_BYTES
    assert put_all(chunks, bundles[1:])[-1] is not None


def test_per_origin_limit_evicts_the_oldest_partial_message(chunks):
    for number in range(9):
        *others, _ = split(5, 6_000, first=1 + 5 * number)
        put_all(chunks, others)
        assert chunks.bytes <= 2 * UNIT
    dropped = chunks.pop_dropped()
    assert [each.first for each in dropped] == [1 + 5 * n for n in range(len(dropped))]
    assert {each.reason for each in dropped} == {DropReason.MEMORY}
    assert chunks.counters.chunks_dropped_memory == len(dropped) >= 6
    assert put_all(chunks, split(5, 6_000, first=41)[-1:])[0] is not None


def test_larger_capacity_allows_several_partial_messages_per_origin():
    chunks = ChunkBuffer(UNIT, timeout_s=10.0, min_capacity_bytes=40 * UNIT)
    made = [split(5, 6_000, first=1 + 5 * number) for number in range(10)]
    for *others, _ in made:
        put_all(chunks, others)
    assert all(chunks.put(last, last, 0.0) for *_, last in made)
    for number in range(20):
        put_all(chunks, split(5, 6_000, first=101 + 5 * number)[:-1])
    assert 9 * UNIT < chunks.bytes <= 10 * UNIT


@pytest.mark.threat("member")
def test_one_origin_cannot_evict_messages_of_another(chunks):
    """A member starts many large messages and finishes none. It cannot evict another publisher's
    partial message.
    """
    *mine, my_last = split(5, 6_000, origin=B)
    put_all(chunks, mine, link=ONE)
    for number in range(9):
        put_all(chunks, split(5, 6_000, first=1 + 5 * number)[:-1], link=TWO)
    assert chunks.put(my_last, my_last, 0.0, ONE) is not None


def test_per_link_limit_applies_across_origins(chunks):
    # In total, these are below the node's limit but above the limit for one link.
    made = [split(9, 9_000, origin=origin)[:4] for origin in (A, B, C, D)]
    size = sum(len(each.raw) + CHUNK_OVERHEAD_BYTES for each in made[0])
    assert 3 * UNIT < 5 * size < 4 * UNIT
    other_link = split(9, 9_000, first=100, origin=A)[:4]
    put_all(chunks, other_link, link=TWO)
    for bundles in made:
        put_all(chunks, bundles, link=ONE)
    assert not reasons(chunks)
    put_all(chunks, split(9, 9_000, first=100, origin=B)[:4], link=ONE)
    assert chunks._bytes_by_link[ONE] <= 3 * UNIT
    # The oldest message from that link is evicted. The other link is unaffected.
    (dropped,) = chunks.pop_dropped()
    assert (dropped.origin, dropped.first, dropped.reason) == (A, 1, DropReason.MEMORY)
    assert chunks._bytes_by_link[TWO] == size


def test_node_limit_evicts_from_the_origin_that_holds_the_most(chunks):
    put_all(chunks, split(5, 9_000, origin=A)[:4])
    put_all(chunks, split(5, 8_000, first=10, origin=A)[:4])
    put_all(chunks, split(5, 9_000, origin=B)[:4])
    put_all(chunks, split(5, 9_000, origin=C)[:4])
    assert not reasons(chunks)
    put_all(chunks, split(5, 9_000, origin=D)[:4])
    (dropped,) = chunks.pop_dropped()
    assert (dropped.origin, dropped.first) == (A, 1)


def test_total_memory_stays_bounded_with_many_origins(chunks):
    rng = random.Random(3)
    for number in range(200):
        origin = bytes([rng.randrange(40)]) * 16
        put_all(chunks, split(3, 9_000, first=1 + 3 * number, origin=origin)[:2])
        assert chunks.bytes <= 4 * UNIT
        assert len(chunks) <= 4 * UNIT // 6_000
    assert set(reasons(chunks)) == {DropReason.MEMORY}


def test_late_chunks_do_not_reopen_a_dropped_message(chunks):
    for number in range(4):
        put_all(chunks, split(5, 9_000, first=1 + 5 * number)[:-1])
    assert chunks.pop_dropped()[0].first == 1
    before = chunks.bytes
    assert put_all(chunks, split(5, 9_000)) == [None] * 5
    assert chunks.bytes == before


def test_tombstones_are_bounded():
    chunks = ChunkBuffer(0, timeout_s=10.0)
    for number in range(MAX_TOMBSTONES + 50):
        put_all(chunks, split(2, 4, first=1 + 2 * number)[:1])
    assert len(chunks._tombstones) == MAX_TOMBSTONES
    assert (len(chunks), chunks.bytes) == (0, 0)


@pytest.mark.parametrize(
    "conflicting",
    [
        split(4, 3_000)[1],
        split(3, 2_999)[1],
        split(3, 3_000, topic="u")[1],
        split(3, 3_000, first=2)[1],
        split(9, 3_000, first=3)[8],
    ],
    ids=["count", "bytes", "topic", "overlap", "overlap at the end"],
)
def test_conflicting_chunks_drop_the_message(chunks, conflicting):
    honest = split(3, 3_000)
    put_all(chunks, honest[:1])
    assert chunks.put(conflicting, conflicting, 0.0) is None
    (dropped,) = chunks.pop_dropped()
    assert (dropped.first, dropped.last, dropped.reason) == (1, 3, DropReason.CONFLICT)
    assert dropped.chunks == (honest[0],)
    assert put_all(chunks, honest[1:]) == [None, None]
    assert (len(chunks), chunks.bytes) == (0, 0)
    assert chunks.counters.chunks_dropped_lie == 1


def test_small_message_inside_a_chunk_range_is_a_conflict(chunks):
    put_all(chunks, split(3, 3_000, first=5)[:1])
    for seq in (4, 8):
        chunks.check_overlap(small(seq))
    chunks.check_overlap(small(6, origin=B))
    assert not chunks.pop_dropped()
    chunks.check_overlap(small(6))
    assert reasons(chunks) == [DropReason.CONFLICT]


def test_stalled_partial_message_expires(chunks):
    bundles = split(3, 3_000)
    chunks.put(bundles[0], bundles[0], 0.0)
    chunks.expire(9.0)
    chunks.put(bundles[1], bundles[1], 9.0)
    chunks.expire(18.9)
    assert not chunks.pop_dropped()
    chunks.expire(19.0)
    assert reasons(chunks) == [DropReason.TIMEOUT]
    assert chunks.bytes == 0


@pytest.mark.parametrize("link", [None, ONE])
def test_stalled_messages_of_live_origins_are_evicted_before_one_that_is_arriving(link):
    chunks = ChunkBuffer(10 * UNIT, timeout_s=10.0)
    # It is both the oldest and the largest message.
    arriving = split(10, 10 * UNIT)
    put_all(chunks, arriving[:1], link=link)
    for number in range(5 if link else 7):
        origin = member_key(NodeId(f"spiffe://test/node/stalled-{number}"))
        put_all(chunks, split(10, 10 * UNIT, origin=origin)[:5], link=link)
    chunks.expire(100.0, may_complete=lambda *_: True)
    assert not chunks.pop_dropped()
    assert put_all(chunks, arriving[1:], now=100.0, link=link)[-1] is not None
    assert set(reasons(chunks)) == {DropReason.MEMORY}


def test_partial_message_with_unavailable_chunks_is_dropped(chunks):
    put_all(chunks, split(3, 3_000, first=5)[1:])
    chunks.drop_unavailable(lambda origin, epoch, seq: 6)
    assert not chunks.pop_dropped()
    chunks.drop_unavailable(lambda origin, epoch, seq: 7)
    assert reasons(chunks) == [DropReason.UNAVAILABLE]


def test_buffer_reports_the_ranges_of_partial_messages(chunks):
    put_all(chunks, split(3, 3_000, first=5)[:2])
    assert chunks.has_incomplete(A, 7)
    assert not chunks.has_incomplete(A, 8)
    assert not chunks.has_incomplete(B, 7)
    # Seen through 6, but complete only through 4.
    assert chunks.end_before_incomplete(A, 7, 1, 6) == 4
    assert chunks.end_before_incomplete(A, 7, 5, 6) == 4
    assert chunks.end_before_incomplete(A, 7, 6, 6) == 5
    assert chunks.end_before_incomplete(A, 7, 1, 3) == 3
    assert chunks.end_before_incomplete(A, 7, 8, 9) == 9
    assert chunks.end_before_incomplete(B, 7, 1, 6) == 6
    assert [chunks.start_seq(A, 7, seq) for seq in (1, 5, 6, 7, 8, 9)] == [1, 5, 5, 5, 5, 9]
    assert [each.first for each in chunks.all_chunks()] == [5, 6]


def test_chunk_spans_are_contiguous_and_non_empty():
    for total in range(1, 60):
        for count in range(1, 30):
            spans = [chunk_span(index, count, total) for index in range(count)]
            if None in spans:
                assert spans == [None] * count
                continue
            assert spans[0][0] == 0
            assert spans[-1][1] == total
            assert all(start < end for start, end in spans)
            assert all(a[1] == b[0] for a, b in pairwise(spans))
