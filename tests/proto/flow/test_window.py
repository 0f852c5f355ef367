"""How much a publisher may have under way: what the slowest member takes in a second."""

from math import inf

import pytest

from plumtree_quic.proto.flow.window import (
    ENTRY_OVERHEAD_BYTES,
    INITIAL_BYTES,
    INITIAL_BYTES_MAX,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    WINDOW_S,
    SendWindow,
)

SIZE = 10_000 - ENTRY_OVERHEAD_BYTES


def fill(window, now, seq=1):
    """Send bundles of one message each until there is no room. Returns the next number."""
    while window.is_writable():
        window.on_sent(seq, seq, SIZE, now)
        seq += 1
    return seq


def carry(window, bytes_per_s, seconds):
    """A publisher that always has more to say, and members that take `bytes_per_s`, for a while."""
    now, seq = 0.0, 1
    while now < seconds:
        seq = fill(window, now, seq)
        run, asked_at = window.oldest(1 << 20), now
        now += (run.last - run.first + 1) * 10_000 / bytes_per_s
        window.confirm(run.last, asked_at, now)


def test_a_new_window_is_small_and_grows_only_by_what_members_confirm():
    window = SendWindow(30.0)
    fill(window, 0.0)
    assert INITIAL_BYTES <= window.unconfirmed < INITIAL_BYTES + 10_000
    assert window.limit == INITIAL_BYTES
    window.confirm(window.oldest(1 << 20).last, 0.0, 0.01)
    assert window.limit == 2 * INITIAL_BYTES


@pytest.mark.parametrize("bytes_per_s", [100_000, 1_000_000, 20_000_000])
def test_as_much_is_under_way_as_members_take_in_a_second(bytes_per_s):
    window = SendWindow(30.0)
    carry(window, bytes_per_s, 20.0)
    assert window.limit == pytest.approx(bytes_per_s * WINDOW_S, rel=0.3)


@pytest.mark.parametrize(
    ("round_trip_s", "limit"),
    [(0.0, INITIAL_BYTES), (0.2, INITIAL_BYTES), (0.02, 1_300_000), (0.001, INITIAL_BYTES_MAX)],
)
def test_a_publisher_starts_with_more_where_all_neighbours_are_near(round_trip_s, limit):
    window = SendWindow(30.0)
    window.start(round_trip_s)
    assert window.limit == limit


def test_members_are_asked_when_half_is_under_way_or_some_for_long():
    window = SendWindow(40.0)
    window.start(0.001)
    window.on_sent(1, 1, 100_000, 1.0)
    assert window.query_at() == inf
    window.on_sent(2, 2, 100_000, 2.0)
    assert window.query_at() == 11.0
    window.on_sent(3, 3, INITIAL_BYTES_MAX // 2, 3.0)
    assert window.query_at() == -inf


def test_a_window_that_was_never_full_does_not_shrink_because_members_were_asked_late():
    window = SendWindow(40.0)
    window.start(0.001)
    window.on_sent(1, 1, 200_000, 1.0)
    window.confirm(1, 11.0, 11.1)
    assert window.limit == INITIAL_BYTES_MAX
    window.on_sent(2, 2, 200_000, 12.0)
    window.confirm(2, 22.0, 23.5)
    assert window.limit < INITIAL_BYTES_MAX


def test_members_that_take_next_to_nothing_are_sent_one_full_bundle_at_a_time():
    window = SendWindow(30.0)
    carry(window, 1_000, 600.0)
    assert window.limit == WINDOW_BYTES_MIN


def test_a_path_that_becomes_slow_shrinks_the_window_within_seconds():
    window = SendWindow(30.0)
    carry(window, 20_000_000, 10.0)
    before = window.limit
    for _ in range(3):
        window.shrink()
    assert window.limit == before // 8
    for _ in range(20):
        window.shrink()
    assert window.limit == INITIAL_BYTES


def test_a_publisher_is_held_as_well_when_the_window_shrinks_below_what_is_under_way():
    window = SendWindow(30.0)
    window.start(0.001)
    window.on_sent(1, 1, INITIAL_BYTES_MAX // 3, 1.0)
    assert not window.was_full
    window.shrink()
    window.shrink()
    assert not window.is_writable()
    assert window.was_full


def test_publishers_share_the_caches():
    window = SendWindow(30.0)
    window.set_publisher_count(8)
    carry(window, 1e9, 1.0)
    assert window.limit == WINDOW_BYTES_MAX // 8


def test_little_traffic_causes_no_question():
    window = SendWindow(30.0)
    for second in range(1_000):
        window.on_sent(second + 1, second + 1, 1_000, float(second))
        assert window.query_at() == inf
    assert window.unconfirmed <= 32 * 1_250
    assert window.limit == INITIAL_BYTES


def test_a_question_leaves_out_what_another_lane_carries_between():
    window = SendWindow(30.0)
    window.on_sent(1, 2, SIZE, 1.0)
    window.on_sent(3, 9, SIZE, 2.0)
    # 10 to 50 are pieces of a large message.
    window.on_sent(51, 52, SIZE, 3.0)
    run = window.oldest(1 << 20)
    assert (run.first, run.last, run.sent_at) == (1, 9, 2.0)
    assert window.oldest(4).last == 2
    window.confirm(9, 3.0, 4.0)
    assert window.oldest(1).last == 52
