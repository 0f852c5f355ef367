"""Token buckets allow a burst and then a steady rate. Throttles limit events per interval."""

import pytest

from plumtree_quic.rates import MAX_SHARES, SharedRate, Throttle, TokenBucket, poll_interval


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


@pytest.mark.parametrize(
    ("limit", "allowed"),
    [(1, [0, 10, 20]), (2, [0, 4, 10, 14, 20]), (3, [0, 4, 9, 10, 14, 19, 20])],
)
def test_throttle_allows_its_limit_in_any_interval(limit, allowed):
    throttle = Throttle(10.0, limit)
    assert [now for now in (0, 4, 9, 10, 13, 14, 19, 20) if throttle.allow(now)] == allowed


def test_throttle_counts_and_resets_each_key_separately():
    throttle = Throttle(10.0)
    assert [throttle.allow(0.0, key) for key in "abab"] == [True, True, False, False]
    throttle.reset("a")
    assert [throttle.allow(1.0, key) for key in "aba"] == [True, False, False]


@pytest.mark.parametrize(("waited_s", "interval_s"), [(0, 0.05), (0.4, 0.05), (2, 0.2), (1e6, 0.5)])
def test_polling_slows_down_in_proportion_to_the_wait(waited_s, interval_s):
    assert poll_interval(0.05, waited_s) == interval_s


def send_when_ready(rates, seconds):
    """Let each of `rates` send as often as it may, up to 10 kHz. Return how often each did."""
    counts = [0] * len(rates)
    for tick in range(seconds * 10_000):
        now = tick / 10_000
        for index, rate in enumerate(rates):
            if rate.ready_at <= now:
                counts[index] += 1
                rate.record_own(now)
                for other in set(rates) - {rate}:
                    other.record(index, now)
    return counts


@pytest.mark.parametrize("count", [1, 5, MAX_SHARES])
def test_shared_rate_is_split_equally(count):
    counts = send_when_ready([SharedRate(200, 64) for _ in range(count)], 2)
    assert sum(counts) == pytest.approx(64 + 2 * 200, rel=0.1)
    assert max(counts) - min(counts) <= 2


def test_any_number_of_other_senders_delays_an_event_by_a_limited_time():
    rate = SharedRate(100, 10)
    for sender in range(10_000):
        rate.record(sender, 0.0)
    for _ in range(100):
        rate.record_own(0.0)
    assert rate.ready_at == pytest.approx(2 * MAX_SHARES / 100)
    # Its debt is limited too.
    rate.record_own(1.0)
    assert rate.ready_at < 1.0
