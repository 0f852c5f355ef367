"""Sliding windows over the last minute, with explicit timestamps."""

from plumtree_quic.observe.windows import STEPS_PER_WINDOW, CounterWindow, Peak, RecentNodes


def test_growth_is_measured_from_the_start_during_the_first_window():
    recent = CounterWindow(60.0, started_at=100.0)
    recent.sample({"errors": 2}, 110.0)
    assert recent.growth({"errors": 5}, 130.0) == ({"errors": 5}, 30.0)


def test_old_counts_expire_within_one_step_after_the_window():
    recent = CounterWindow(60.0, started_at=0.0)
    # Ten errors in the first second and none afterward, sampled every second.
    growths = {}
    for second in range(1, 121):
        recent.sample({"errors": 10}, float(second))
        growths[second] = recent.growth({"errors": 10}, float(second))[0]["errors"]
    assert {growths[second] for second in range(1, 61)} == {10}
    assert {growths[second] for second in range(61 + 60 // STEPS_PER_WINDOW, 121)} == {0}


def test_steady_growth_is_reported_with_its_duration():
    recent = CounterWindow(60.0, started_at=0.0)
    for second in range(1, 601):
        recent.sample({"sent": 3 * second}, float(second))
        grown, within_s = recent.growth({"sent": 3 * second}, float(second))
        assert grown["sent"] == 3 * within_s
        assert min(second, 60) <= within_s <= 60 + 60 / STEPS_PER_WINDOW


def test_frequent_sampling_keeps_a_bounded_number_of_samples():
    recent = CounterWindow(60.0, started_at=0.0)
    for tenth in range(10_000):
        recent.sample({"sent": tenth}, tenth / 10)
    assert len(recent._samples) <= STEPS_PER_WINDOW


def test_only_new_growth_counts_after_a_long_pause_in_sampling():
    recent = CounterWindow(60.0, started_at=0.0)
    recent.sample({"errors": 7}, 10.0)
    assert recent.growth({"errors": 8}, 10_000.0) == ({"errors": 1}, 9_990.0)


def test_reset_counter_reports_no_growth():
    recent = CounterWindow(60.0, started_at=0.0)
    recent.sample({"errors": 7}, 10.0)
    assert recent.growth({"errors": 2}, 100.0)[0] == {"errors": 0}


def test_peak_is_the_maximum_within_the_window():
    peak = Peak(60.0)
    assert peak.largest(0.0) == 0.0
    peak.observe(2.0, 0.0)
    peak.observe(0.5, 10.0)
    peak.observe(1.0, 20.0)
    assert peak.largest(59.0) == 2.0
    assert peak.largest(60.0) == 1.0
    assert peak.largest(80.0) == 0.0


def test_peak_keeps_only_values_that_can_become_the_maximum():
    peak = Peak(60.0)
    for second in range(1_000):
        peak.observe(1.0, float(second))
    assert len(peak._values) == 1


def test_node_stays_recent_for_one_window_after_it_was_last_added():
    recent_nodes = RecentNodes(60.0)
    recent_nodes.add("a", 0.0)
    recent_nodes.add("b", 10.0)
    recent_nodes.add("a", 30.0)
    assert recent_nodes.nodes(69.0) == ("b", "a")
    assert recent_nodes.nodes(70.0) == ("a",)
    assert recent_nodes.nodes(90.0) == ()


def test_recent_nodes_expire_even_if_nobody_reads_them():
    recent_nodes = RecentNodes(60.0)
    for second in range(1_000):
        recent_nodes.add(f"node{second}", second)
    assert len(recent_nodes._added_at) == 60
