"""Clocks that disagree are found on both sides, and messages that were only late are no proof."""

from plumtree_quic.observe.clock_skew import OFF_S, OLD_FOR_S, Timestamps


def test_a_member_whose_messages_come_from_the_future_is_ahead_for_a_minute():
    stamps = Timestamps(60.0)
    stamps.refuse("b", 0.0)
    stamps.refuse("c", 10.0)
    assert stamps.ahead(59.0) == ("b", "c")
    assert stamps.ahead(60.0) == ("c",)
    assert stamps.ahead(70.0) == ()


def test_a_member_whose_messages_are_all_late_by_the_same_time_is_behind():
    stamps = Timestamps(60.0)
    stamps.arrive("b", OFF_S + 60.0, 0.0)
    assert stamps.behind(1.0) == (), "one may have been on its way for long"
    stamps.arrive("b", OFF_S + 61.0, OLD_FOR_S)
    assert stamps.behind(6.0) == ("b",)
    assert stamps.behind(66.0) == ()


def test_what_is_fetched_after_a_restart_is_no_sign_of_a_wrong_clock():
    stamps = Timestamps(60.0)
    for at in range(30):
        stamps.arrive("b", 900.0 - 30.0 * at, float(at))
        stamps.arrive("c", 900.0 + at, float(at))
        assert stamps.behind(float(at)) == ()


def test_a_clock_that_was_set_is_doubted_until_a_message_agrees_with_it():
    stamps = Timestamps(60.0)
    assert stamps.jumped_s(0.0) == 0.0
    stamps.jump(-90.0, 5.0)
    assert (stamps.jumped_s(604.0), stamps.jumped_s(605.0)) == (-90.0, 0.0)
    stamps.jump(90.0, 700.0)
    stamps.arrive("b", 90.1, 701.0)
    assert stamps.jumped_s(702.0) == 90.0
    stamps.arrive("b", 0.1, 703.0)
    assert stamps.jumped_s(704.0) == 0.0


def test_old_messages_between_new_ones_are_no_sign_of_a_wrong_clock():
    stamps = Timestamps(60.0)
    for at in range(30):
        stamps.arrive("b", 300.0, float(at))
        if at % 4 == 0:
            stamps.arrive("b", 0.1, float(at))
        assert stamps.behind(float(at)) == ()
