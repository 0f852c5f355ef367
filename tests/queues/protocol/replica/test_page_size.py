"""How large the pages of a forwarded backlog grow."""

import pytest

from plumtree_quic.queues.protocol.replica.page_size import (
    MAX_PAGE_BYTES,
    MAX_TARGET_S,
    PAGE_BYTES,
    PageSize,
)


def send(pages, now, rtt_s, bytes_per_s):
    """Send one full page, and return its size and when it was acknowledged."""
    size = pages.limit(rtt_s, now)
    ended_at = now + rtt_s * (1 if size == PAGE_BYTES else 2) + size / bytes_per_s
    pages.on_sent(size, now, ended_at, is_taken=True)
    return size, ended_at


@pytest.mark.parametrize(
    ("rtt_s", "bytes_per_s", "expected"),
    [(0.001, 1e9, PAGE_BYTES), (0.1, 1e9, MAX_PAGE_BYTES), (0.1, 16_000, PAGE_BYTES)],
)
def test_pages_grow_only_on_a_long_and_fast_path(rtt_s, bytes_per_s, expected):
    pages = PageSize()
    now = 0.0
    for _ in range(6):
        size, now = send(pages, now, rtt_s, bytes_per_s)
    assert size == expected


@pytest.mark.parametrize("rtt_s", [0.01, 0.1, 0.3, 0.6])
@pytest.mark.parametrize("bytes_per_s", [1e5, 1e6, 1e8])
def test_large_page_stays_well_within_the_timeouts(rtt_s, bytes_per_s):
    pages = PageSize()
    now = 0.0
    for _ in range(10):
        _, ended_at = send(pages, now, rtt_s, bytes_per_s)
        assert ended_at - now < MAX_TARGET_S + rtt_s
        now = ended_at


def test_pages_stay_small_after_a_large_one_has_timed_out():
    pages = PageSize()
    pages.on_sent(MAX_PAGE_BYTES, 0.0, 5.0, is_taken=False)
    now = 5.0
    while now < 20.0:
        size, now = send(pages, now, 0.1, 1e9)
        assert size == PAGE_BYTES
    assert pages.limit(0.1, now) > PAGE_BYTES
