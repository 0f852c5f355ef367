"""`CallbackMonitor`: callbacks that keep raising, block the loop or are stuck."""

from plumtree_quic.observe.callback_health import (
    MIN_CONSECUTIVE_ERRORS,
    STUCK_S,
    CallbackIssue,
    CallbackMonitor,
)
from plumtree_quic.observe.windows import WINDOW_S


def test_repeated_errors_are_reported_until_a_success_or_idle_window():
    monitor = CallbackMonitor("f")
    for now in range(MIN_CONSECUTIVE_ERRORS - 1):
        monitor.record_error(KeyError("tea"), now)
    assert monitor.check(now) is None
    monitor.record_error(ValueError("tea"), now)
    assert monitor.check(now) == CallbackIssue("f", "ValueError")
    assert monitor.check(now + WINDOW_S + 1) is None
    monitor.record_success()
    assert monitor.check(now) is None


def test_longest_block_of_the_last_minute_is_reported():
    monitor = CallbackMonitor("f")
    monitor.record_blocked(2.0, 10.0)
    monitor.record_blocked(1.0, 20.0)
    assert monitor.check(30.0) == CallbackIssue("f", blocked_s=2.0)
    assert monitor.check(10.0 + WINDOW_S + 1) is None
    monitor.record_blocked(1.0, 100.0)
    assert monitor.check(100.0) == CallbackIssue("f", blocked_s=1.0)


def test_long_call_is_stuck_only_if_there_is_a_backlog():
    monitor = CallbackMonitor("f", started_at=10.0)
    late = 10.0 + STUCK_S + 1
    assert monitor.check(late) is None
    assert monitor.check(late - 2, has_backlog=True) is None
    assert monitor.check(late, has_backlog=True) == CallbackIssue("f", is_stuck=True)
    monitor.started_at = None
    assert monitor.check(late, has_backlog=True) is None
