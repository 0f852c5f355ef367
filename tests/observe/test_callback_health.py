"""`CallbackMonitor`: callbacks that keep raising, block the loop or are stuck."""

import pytest

from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.observe.callback_health import (
    MIN_CONSECUTIVE_ERRORS,
    CallbackIssue,
    CallbackMonitor,
    describe_stuck_calls,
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


@pytest.mark.parametrize(("has_backlog", "limit_s"), [(True, 30.0), (False, 600.0)])
def test_long_call_is_stuck_sooner_if_there_is_a_backlog(has_backlog, limit_s):
    oldest = MessageId(NodeId("spiffe://shop/web"), 1, 7)
    calls = [(12.0, None), (10.0, oldest)]

    def describe(calls, age_s):
        return describe_stuck_calls(calls, 10.0 + age_s, has_backlog=has_backlog)

    assert describe(calls, limit_s - 1) == describe([], limit_s + 1) == ""
    assert f"on message {oldest}, after {limit_s + 1:.0f} s" in describe(calls, limit_s + 1)
    assert f"on message {oldest} (and 1 more)" in describe(calls, limit_s + 3)
    assert "stuck in on_gap" in describe(calls[:1], limit_s + 3)
