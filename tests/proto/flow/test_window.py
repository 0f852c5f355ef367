"""The send window: about one second of the slowest member's throughput."""

from math import inf

import pytest

from plumtree_quic.proto.flow.message_limit import INITIAL_LOAD, MAX_LOAD
from plumtree_quic.proto.flow.window import (
    ENTRY_OVERHEAD_BYTES,
    INITIAL_BYTES,
    MAX_INITIAL_BYTES,
    MAX_WINDOW_BYTES,
    MIN_WINDOW_BYTES,
    WINDOW_S,
    SendWindow,
)

SIZE = 10_000 - ENTRY_OVERHEAD_BYTES


def fill(window, now, seq=1):
    """Send single-message bundles until the window is full. Returns the next sequence number."""
    while window.is_writable():
        window.on_sent(seq, seq, SIZE, now)
        seq += 1
    return seq


def saturate(window, bytes_per_s, seconds):
    """Simulate a saturated publisher whose members confirm `bytes_per_s`."""
    now, seq = 0.0, 1
    while now < seconds:
        seq = fill(window, now, seq)
        run, queried_at = window.oldest_range(1 << 20), now
        now += (run.last - run.first + 1) * 10_000 / bytes_per_s
        window.confirm(run.last, queried_at, now)


@pytest.mark.parametrize(("count", "body_bytes"), [(1_024, 0), (1, 1_023 << 10)])
@pytest.mark.parametrize(
    ("share", "limit"), [(1, MAX_LOAD), (0.5, MAX_LOAD / 2), (0, INITIAL_LOAD)]
)
def test_small_or_compressed_messages_in_flight_fit_in_a_buffer(count, body_bytes, share, limit):
    window = SendWindow(30.0, 1.0)
    window.messages.set_share(share)
    seq = 1
    loads = []
    for step in range(20):
        while window.is_writable():
            window.on_sent(seq, seq + count - 1, 100, step / 20, body_bytes)
            seq += count
        loads.append(window.messages.in_flight)
        window.confirm(window.oldest_range(1 << 20).last, step / 20, (step + 1) / 20)
    assert (loads[0], max(loads)) == (INITIAL_LOAD, limit)


def test_window_starts_small_and_grows_only_with_confirmations():
    window = SendWindow(30.0, 1.0)
    fill(window, 0.0)
    assert INITIAL_BYTES <= window.unconfirmed_bytes < INITIAL_BYTES + 10_000
    assert window.limit == INITIAL_BYTES
    window.confirm(window.oldest_range(1 << 20).last, 0.0, 0.01)
    assert window.limit == 2 * INITIAL_BYTES


@pytest.mark.parametrize("bytes_per_s", [100_000, 1_000_000, 20_000_000])
def test_window_converges_to_one_second_of_throughput(bytes_per_s):
    window = SendWindow(30.0, 1.0)
    saturate(window, bytes_per_s, 20.0)
    assert window.limit == pytest.approx(bytes_per_s * WINDOW_S, rel=0.3)


@pytest.mark.parametrize(
    ("round_trip_s", "limit"),
    [(0.0, INITIAL_BYTES), (0.2, INITIAL_BYTES), (0.02, 1_300_000), (0.001, MAX_INITIAL_BYTES)],
)
def test_initial_window_is_larger_with_a_short_rtt(round_trip_s, limit):
    window = SendWindow(30.0, 1.0)
    window.start(round_trip_s)
    assert window.limit == limit


def test_query_is_due_when_the_window_is_half_full_or_data_is_old():
    window = SendWindow(40.0, 1.0)
    window.start(0.001)
    window.on_sent(1, 1, 100_000, 1.0)
    assert window.next_query_at() == inf
    window.on_sent(2, 2, 100_000, 2.0)
    assert window.next_query_at() == 1.0 + WINDOW_S
    window.on_sent(3, 3, MAX_INITIAL_BYTES // 2, 3.0)
    assert window.next_query_at() == -inf


def test_late_query_does_not_shrink_a_window_that_was_never_full():
    window = SendWindow(40.0, 1.0)
    window.start(0.001)
    window.on_sent(1, 1, 200_000, 1.0)
    window.confirm(1, 11.0, 11.1)
    assert window.limit == MAX_INITIAL_BYTES
    window.on_sent(2, 2, 200_000, 12.0)
    window.confirm(2, 22.0, 23.5)
    assert window.limit < MAX_INITIAL_BYTES


def test_very_slow_members_get_the_minimum_window():
    window = SendWindow(30.0, 1.0)
    saturate(window, 1_000, 600.0)
    assert window.limit == MIN_WINDOW_BYTES


def test_shrink_halves_the_window_down_to_its_initial_size():
    window = SendWindow(30.0, 1.0)
    saturate(window, 20_000_000, 10.0)
    before = window.limit
    for _ in range(3):
        window.shrink()
    assert window.limit == before // 8
    for _ in range(20):
        window.shrink()
    assert window.limit == INITIAL_BYTES


def test_shrinking_below_the_bytes_in_flight_blocks_the_publisher():
    window = SendWindow(30.0, 1.0)
    window.start(0.001)
    window.on_sent(1, 1, MAX_INITIAL_BYTES // 3, 1.0)
    assert not window.was_full
    window.shrink()
    window.shrink()
    assert not window.is_writable()
    assert window.was_full


def test_maximum_window_is_divided_among_publishers():
    window = SendWindow(30.0, 1.0)
    window.set_cache_shares(8)
    saturate(window, 1e9, 1.0)
    assert window.limit == MAX_WINDOW_BYTES // 8


def test_light_traffic_causes_no_query():
    window = SendWindow(30.0, 1.0)
    for second in range(1_000):
        window.on_sent(second + 1, second + 1, 1_000, float(second))
        assert window.next_query_at() == inf
    assert window.unconfirmed_bytes <= 32 * 1_350
    assert window.limit == INITIAL_BYTES


def test_query_range_excludes_chunks_on_the_bulk_lane():
    window = SendWindow(30.0, 1.0)
    window.on_sent(1, 2, SIZE, 1.0)
    window.on_sent(3, 9, SIZE, 2.0)
    # Sequence numbers 10 to 50 are chunks of a large message.
    window.on_sent(51, 52, SIZE, 3.0)
    run = window.oldest_range(1 << 20)
    assert (run.first, run.last, run.sent_at) == (1, 9, 2.0)
    assert window.oldest_range(4).last == 2
    window.confirm(9, 3.0, 4.0)
    assert window.oldest_range(1).last == 52


def sustain(window, bytes_per_s, seconds=10):
    """Send ten bundles a second, and confirm them promptly. Return the next sequence number."""
    for seq in range(1, 10 * seconds + 1):
        window.on_sent(seq, seq, bytes_per_s // 10 - ENTRY_OVERHEAD_BYTES, seq / 10)
        if window.next_query_at() <= seq / 10:
            window.confirm(seq, seq / 10, seq / 10 + 0.01)
    return seq + 1


@pytest.mark.parametrize(("ttl_s", "overdraft_s"), [(60.0, 3.0), (24.0, 2.0)])
def test_sustained_traffic_earns_an_overdraft(ttl_s, overdraft_s):
    window = SendWindow(ttl_s, 1.0)
    fill(window, 10.1, sustain(window, 1_000_000))
    assert window.unconfirmed_bytes - window.limit == pytest.approx(overdraft_s * 1e6, rel=0.1)


def test_overdraft_expires_without_confirmations():
    window = SendWindow(60.0, 1.0)
    fill(window, 20.0, sustain(window, 1_000_000))
    assert window.unconfirmed_bytes < window.limit + 10_000


def test_saturated_publisher_earns_no_overdraft():
    window = SendWindow(60.0, 1.0)
    saturate(window, 1_000_000, 20.0)
    assert window.overdraft == 0


def test_overdraft_stays_within_the_share_of_the_caches():
    window = SendWindow(60.0, 1.0)
    sustain(window, 20_000_000)
    assert window.limit + window.overdraft == MAX_WINDOW_BYTES
    window.set_cache_shares(2)
    assert window.limit + window.overdraft == MAX_WINDOW_BYTES // 2
