"""Clocks that disagree are found on both sides, and messages that were only late are no proof."""

from plumtree_quic.observe.clock_skew import REPORT_AFTER_S, SKEW_S_MAX, ClockSkewDetector


def test_a_member_whose_messages_come_from_the_future_is_ahead_for_a_minute():
    stamps = ClockSkewDetector(60.0)
    stamps.on_future_timestamp("b", 0.0)
    stamps.on_future_timestamp("c", 10.0)
    assert stamps.ahead(59.0) == ("b", "c")
    assert stamps.ahead(60.0) == ("c",)
    assert stamps.ahead(70.0) == ()


def test_a_member_whose_messages_are_all_late_by_the_same_time_is_behind():
    stamps = ClockSkewDetector(60.0)
    stamps.on_message("b", SKEW_S_MAX + 60.0, 0.0)
    assert stamps.behind(1.0) == (), "one may have been on its way for long"
    stamps.on_message("b", SKEW_S_MAX + 61.0, REPORT_AFTER_S)
    assert stamps.behind(6.0) == ("b",)
    assert stamps.behind(66.0) == ()


def test_what_is_fetched_after_a_restart_is_no_sign_of_a_wrong_clock():
    stamps = ClockSkewDetector(60.0)
    for at in range(30):
        stamps.on_message("b", 900.0 - 30.0 * at, float(at))
        stamps.on_message("c", 900.0 + at, float(at))
        assert stamps.behind(float(at)) == ()


def test_a_clock_that_was_set_is_doubted_until_a_message_agrees_with_it():
    stamps = ClockSkewDetector(60.0)
    assert stamps.unconfirmed_step_s(0.0) == 0.0
    stamps.on_clock_step(-90.0, 5.0)
    assert (stamps.unconfirmed_step_s(604.0), stamps.unconfirmed_step_s(605.0)) == (-90.0, 0.0)
    stamps.on_clock_step(90.0, 700.0)
    stamps.on_message("b", 90.1, 701.0)
    assert stamps.unconfirmed_step_s(702.0) == 90.0
    stamps.on_message("b", 0.1, 703.0)
    assert stamps.unconfirmed_step_s(704.0) == 0.0


def test_old_messages_between_new_ones_are_no_sign_of_a_wrong_clock():
    stamps = ClockSkewDetector(60.0)
    for at in range(30):
        stamps.on_message("b", 300.0, float(at))
        if at % 4 == 0:
            stamps.on_message("b", 0.1, float(at))
        assert stamps.behind(float(at)) == ()
