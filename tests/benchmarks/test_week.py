"""A node outlives thousands of short-lived senders; `benchmarks/week.py` does that for a week."""

from benchmarks.week import live


def test_a_node_forgets_short_lived_instances_and_delivers_none_of_their_messages_twice():
    short, long = live(0.05, 700), live(0.15, 2_100)
    assert short.twice == long.twice == 0
    assert long.delivered > 0.9 * 3 * 2_100
    # Of the last hour it knows the dead members, and of the last minutes all senders.
    assert long.members_most < 1_000
    assert long.held_mb < 1.5 * short.held_mb
