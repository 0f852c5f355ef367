"""Clock skew is detected in both directions, and delayed messages are not mistaken for it."""

from plumtree_quic.observe.clock_skew import MAX_SKEW_S, REPORT_AFTER_S, ClockSkewDetector


def test_future_timestamps_mark_a_member_as_ahead_for_a_minute():
    detector = ClockSkewDetector(60.0)
    detector.on_future_timestamp("b", 0.0)
    detector.on_future_timestamp("c", 10.0)
    assert detector.ahead(59.0) == ("b", "c")
    assert detector.ahead(60.0) == ("c",)
    assert detector.ahead(70.0) == ()


def test_constant_delay_marks_a_member_as_behind():
    detector = ClockSkewDetector(60.0)
    detector.on_message("b", MAX_SKEW_S + 60.0, 0.0)
    assert detector.behind(1.0) == (), "a single message may just be delayed"
    detector.on_message("b", MAX_SKEW_S + 61.0, REPORT_AFTER_S)
    assert detector.behind(6.0) == ("b",)
    assert detector.behind(66.0) == ()


def test_catch_up_after_a_restart_is_not_clock_skew():
    detector = ClockSkewDetector(60.0)
    for at in range(30):
        detector.on_message("b", 900.0 - 30.0 * at, float(at))
        detector.on_message("c", 900.0 + at, float(at))
        assert detector.behind(float(at)) == ()


def test_clock_step_is_no_longer_reported_once_it_is_undone():
    detector = ClockSkewDetector(60.0)
    detector.on_clock_step(3_600.0, 5.0)
    detector.on_clock_step(-3_599.0, 20.0)
    assert detector.unconfirmed_step_s(21.0) == 0.0


def test_clock_step_is_unconfirmed_until_a_message_agrees():
    detector = ClockSkewDetector(60.0)
    assert detector.unconfirmed_step_s(0.0) == 0.0
    detector.on_clock_step(-90.0, 5.0)
    assert (detector.unconfirmed_step_s(604.0), detector.unconfirmed_step_s(605.0)) == (-90.0, 0.0)
    detector.on_clock_step(90.0, 700.0)
    detector.on_message("b", 90.1, 701.0)
    assert detector.unconfirmed_step_s(702.0) == 90.0
    detector.on_message("b", 0.1, 703.0)
    assert detector.unconfirmed_step_s(704.0) == 0.0


def test_old_messages_among_fresh_ones_are_not_clock_skew():
    detector = ClockSkewDetector(60.0)
    for at in range(30):
        detector.on_message("b", 300.0, float(at))
        if at % 4 == 0:
            detector.on_message("b", 0.1, float(at))
        assert detector.behind(float(at)) == ()
