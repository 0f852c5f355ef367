"""When unconfirmed `kept_by` calls degrade health, and how they are counted."""

import pytest

from plumtree_quic.observe.calls import OTHER
from plumtree_quic.observe.confirmations import MAX_GROUP_NAMES, ConfirmationMonitor


@pytest.fixture
def monitor():
    return ConfirmationMonitor()


def fail(monitor, started_at, group="g", reason="down"):
    monitor.begin(group, started_at).on_failed(reason, started_at + 1)


def problems(monitor, now):
    return [f"{each.label} {each.problem}" for each in monitor.issues(now)]


def test_calls_must_begin_30_s_apart(monitor):
    for started_at in range(30):
        fail(monitor, started_at)
    monitor.begin("g", 29).on_failed("down", 100)
    assert problems(monitor, 100) == []
    fail(monitor, 30, reason="full")
    assert problems(monitor, 100) == [
        "group 'g' had unconfirmed jobs, most recently 69 s ago: full"
    ]


def test_state_ends_five_minutes_after_the_last_call_and_returns_with_the_next(monitor):
    fail(monitor, 0)
    fail(monitor, 30)
    assert problems(monitor, 330)
    assert not problems(monitor, 331)
    fail(monitor, 3_600)
    assert problems(monitor, 3_601)


def test_confirmation_between_two_calls_counts_even_if_the_first_ends_later(monitor):
    first = monitor.begin("g", 0)
    monitor.begin("g", 4).on_confirmed(5)
    first.on_failed("down", 10)
    fail(monitor, 31)
    assert not problems(monitor, 32)
    fail(monitor, 61)
    assert problems(monitor, 62)


def test_late_confirmation_ends_the_state_but_is_counted_once(monitor):
    calls = [monitor.begin("g", started_at) for started_at in (0, 30)]
    for call in calls:
        call.on_unconfirmed("slow", call.overdue_at)
    assert problems(monitor, 40)
    calls[0].on_confirmed(45)
    calls[1].on_failed("slow", 50)
    (stats,) = monitor.stats(50)
    assert (stats.confirmed, stats.unconfirmed, stats.is_failing) == (0, 2, False)
    assert (stats.calls.latency.count, stats.calls.latency.total) == (2, 65)


def test_confirmation_for_another_group_hides_nothing(monitor):
    fail(monitor, 0)
    monitor.begin("other", 10).on_confirmed(11)
    fail(monitor, 30)
    assert problems(monitor, 31) == ["group 'g' had unconfirmed jobs, most recently 0 s ago: down"]


def test_number_of_names_is_bounded(monitor):
    for number in range(2 * MAX_GROUP_NAMES):
        fail(monitor, number, group=f"g{number}")
    *named, other = monitor.stats(200)
    assert len(named) == MAX_GROUP_NAMES
    assert (other.name, other.unconfirmed, other.is_failing) == (OTHER, MAX_GROUP_NAMES, True)
