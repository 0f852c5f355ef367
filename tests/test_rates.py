"""Token buckets: an initial burst, then a steady rate."""

import pytest

from plumtree_quic.rates import TokenBucket


def taken(take, count):
    """Return how many of `count` attempts succeed."""
    return sum(take() for _ in range(count))


def test_bucket_starts_full():
    bucket = TokenBucket(20.0, 100.0)
    assert taken(lambda: bucket.take(5.0), 1_000) == 100


@pytest.mark.parametrize(
    ("wait_s", "more"), [(0.0, 0), (0.04, 0), (0.06, 1), (1.01, 20), (999, 100)]
)
def test_bucket_refills_at_its_rate_up_to_its_burst(wait_s, more):
    bucket = TokenBucket(20.0, 100.0)
    taken(lambda: bucket.take(0.0), 1_000)
    assert taken(lambda: bucket.take(wait_s), 1_000) == more


def test_failed_attempts_do_not_delay_the_next_token():
    bucket = TokenBucket(20.0, 1.0)
    assert bucket.take(0.0)
    # After 900 attempts in 45 ms, the next token still arrives at 50 ms.
    assert not any(bucket.take(number * 0.00005) for number in range(900))
    assert bucket.take(0.0501)


def test_time_going_backward_adds_no_tokens():
    bucket = TokenBucket(20.0, 1.0)
    assert bucket.take(10.0)
    assert not bucket.take(5.0)
    assert not bucket.take(10.0)
