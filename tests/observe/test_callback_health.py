"""`CallbackMonitor`: callbacks that keep raising, block the loop or are stuck."""

import pytest

from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.observe.callback_health import (
    MIN_CONSECUTIVE_ERRORS,
    CallbackMonitor,
    HealthIssue,
    describe_stuck_calls,
)
from plumtree_quic.observe.windows import WINDOW_S


def test_repeated_errors_are_reported_until_a_success_or_idle_window():
    monitor = CallbackMonitor("f")
    for now in range(MIN_CONSECUTIVE_ERRORS - 1):
        monitor.record_error(KeyError("tea"), now)
    assert monitor.check(now) is None
    monitor.record_error(ValueError("tea"), now)
    assert monitor.check(now) == HealthIssue("f", "ValueError")
    assert monitor.check(now + WINDOW_S + 1) is None
    monitor.record_success()
    assert monitor.check(now) is None


def test_longest_block_of_the_last_minute_is_reported():
    monitor = CallbackMonitor("f")
    monitor.record_blocked(2.0, 10.0)
    monitor.record_blocked(1.0, 20.0)
    assert monitor.check(30.0) == HealthIssue("f", blocked_s=2.0)
    assert monitor.check(10.0 + WINDOW_S + 1) is None
    monitor.record_blocked(1.0, 100.0)
    assert monitor.check(100.0) == HealthIssue("f", blocked_s=1.0)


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


@pytest.mark.parametrize(
    ("timeout_s", "limit_s"), [(5.0, 30.0), (120.0, 120.0), (float("inf"), 30.0)]
)
def test_call_with_a_timeout_is_stuck_only_after_it(timeout_s, limit_s):
    job = MessageId(NodeId("spiffe://shop/web"), 1, 7)

    def describe(message_id, age_s):
        calls = [(0.0, message_id)]
        return describe_stuck_calls(calls, age_s, has_backlog=True, timeout_s=timeout_s)

    assert describe(job, limit_s) == ""
    assert "is stuck" in describe(job, limit_s + 1)
    assert ("add a timeout" in describe(job, limit_s + 1)) == (timeout_s == float("inf"))
    assert "add a timeout" in describe(None, 31.0), "on_gap has none"
