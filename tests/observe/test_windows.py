"""What a node remembers of the last minute, in virtual time."""

from plumtree_quic.observe.windows import STEPS, CounterWindow, Peak, RecentNodes


def test_what_grew_is_told_since_the_beginning_until_a_window_is_over():
    recent = CounterWindow(60.0, started_at=100.0)
    recent.sample({"errors": 2}, 110.0)
    assert recent.growth({"errors": 5}, 130.0) == ({"errors": 5}, 30.0)


def test_what_is_older_than_a_window_is_forgotten_a_twelfth_of_it_later_at_most():
    recent = CounterWindow(60.0, started_at=0.0)
    # Ten errors within the first second, and none after that; somebody looks every second.
    told = {}
    for second in range(1, 121):
        recent.sample({"errors": 10}, float(second))
        told[second] = recent.growth({"errors": 10}, float(second))[0]["errors"]
    assert {told[second] for second in range(1, 61)} == {10}
    assert {told[second] for second in range(61 + 60 // STEPS, 121)} == {0}


def test_what_goes_on_is_told_for_as_long_as_it_is_and_with_the_seconds_that_it_took():
    recent = CounterWindow(60.0, started_at=0.0)
    for second in range(1, 601):
        recent.sample({"sent": 3 * second}, float(second))
        grown, within_s = recent.growth({"sent": 3 * second}, float(second))
        assert grown["sent"] == 3 * within_s
        assert min(second, 60) <= within_s <= 60 + 60 / STEPS


def test_looking_often_keeps_no_more():
    recent = CounterWindow(60.0, started_at=0.0)
    for tenth in range(10_000):
        recent.sample({"sent": tenth}, tenth / 10)
    assert len(recent._samples) <= STEPS


def test_after_a_long_time_without_a_look_only_what_is_new_counts():
    recent = CounterWindow(60.0, started_at=0.0)
    recent.sample({"errors": 7}, 10.0)
    assert recent.growth({"errors": 8}, 10_000.0) == ({"errors": 1}, 9_990.0)


def test_a_counter_that_began_anew_has_not_grown():
    recent = CounterWindow(60.0, started_at=0.0)
    recent.sample({"errors": 7}, 10.0)
    assert recent.growth({"errors": 2}, 100.0)[0] == {"errors": 0}


def test_the_largest_value_is_that_of_the_window():
    peak = Peak(60.0)
    assert peak.largest(0.0) == 0.0
    peak.observe(2.0, 0.0)
    peak.observe(0.5, 10.0)
    peak.observe(1.0, 20.0)
    assert peak.largest(59.0) == 2.0
    assert peak.largest(60.0) == 1.0
    assert peak.largest(80.0) == 0.0


def test_of_many_values_few_are_kept():
    peak = Peak(60.0)
    for second in range(1_000):
        peak.observe(1.0, float(second))
    assert len(peak._values) == 1


def test_a_node_is_named_for_the_length_of_the_window_after_it_was_noted_last():
    noted = RecentNodes(60.0)
    noted.add("a", 0.0)
    noted.add("b", 10.0)
    noted.add("a", 30.0)
    assert noted.nodes(69.0) == ("b", "a")
    assert noted.nodes(70.0) == ("a",)
    assert noted.nodes(90.0) == ()
