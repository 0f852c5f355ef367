"""When a function of the application is in trouble."""

from plumtree_quic.observe.callback_health import (
    CONSECUTIVE_ERRORS_MIN,
    STUCK_S,
    CallbackIssue,
    CallbackMonitor,
)
from plumtree_quic.observe.windows import WINDOW_S


def test_a_function_that_raises_each_time_is_in_trouble_until_it_works_or_rests():
    work = CallbackMonitor("f")
    for now in range(CONSECUTIVE_ERRORS_MIN - 1):
        work.record_error(KeyError("tea"), now)
    assert work.check(now) is None
    work.record_error(ValueError("tea"), now)
    assert work.check(now) == CallbackIssue("f", "ValueError")
    assert work.check(now + WINDOW_S + 1) is None
    work.record_success()
    assert work.check(now) is None


def test_the_longest_block_of_the_last_minute_counts():
    work = CallbackMonitor("f")
    work.record_blocked(2.0, 10.0)
    work.record_blocked(1.0, 20.0)
    assert work.check(30.0) == CallbackIssue("f", blocked_s=2.0)
    assert work.check(10.0 + WINDOW_S + 1) is None
    work.record_blocked(1.0, 100.0)
    assert work.check(100.0) == CallbackIssue("f", blocked_s=1.0)


def test_long_work_is_no_trouble_while_nothing_else_waits():
    work = CallbackMonitor("f", started_at=10.0)
    late = 10.0 + STUCK_S + 1
    assert work.check(late) is None
    assert work.check(late - 2, has_backlog=True) is None
    assert work.check(late, has_backlog=True) == CallbackIssue("f", is_stuck=True)
    work.started_at = None
    assert work.check(late, has_backlog=True) is None
