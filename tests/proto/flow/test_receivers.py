"""Whom a publisher waits for, and when it no longer does."""

from plumtree_quic.proto.flow.receivers import (
    JOIN_GRACE_S,
    PROBES_MIN,
    SLOW_S_MAX,
    LiveMember,
    Receivers,
)
from tests.rigs.broadcast import key, node


def begin(name):
    return key(name)[:8]


class Rig:
    def __init__(self, *names, zone=""):
        self.members = {name: LiveMember(key(name), node(name), 1, zone, False) for name in names}
        self.audience = Receivers(lambda: self.members.values(), 30.0)
        self.audience.required(0.0)

    def required(self, sent_at=100.0):
        names = {begin(name): name for name in self.members}
        return {names[each] for each in self.audience.required(sent_at)}


def names(nodes):
    return [each.name for each in nodes]


def test_a_publisher_waits_for_every_member_that_is_alive_and_not_accused():
    rig = Rig("a", "b", "c")
    assert rig.required() == {"a", "b", "c"}
    rig.members["b"] = LiveMember(key("b"), node("b"), 1, "", True)
    del rig.members["c"]
    assert rig.required() == {"a"}


def test_a_new_member_counts_for_messages_sent_after_it_has_joined():
    rig = Rig("a")
    rig.members["b"] = LiveMember(key("b"), node("b"), 1, "", False)
    rig.audience.on_record(key("b"), 1, 50.0, was_absent=True)
    assert rig.required(50.0 + JOIN_GRACE_S - 0.1) == {"a"}
    assert rig.required(50.0 + JOIN_GRACE_S) == {"a", "b"}


def test_a_member_that_has_started_again_is_new_and_one_with_a_new_address_is_not():
    rig = Rig("a", "b")
    for name in "ab":
        rig.audience.on_record(key(name), 1, 1.0, was_absent=True)
    rig.required()
    rig.audience.on_record(key("a"), 1, 50.0, was_absent=False)
    rig.audience.on_record(key("b"), 2, 50.0, was_absent=False)
    rig.members["b"] = LiveMember(key("b"), node("b"), 2, "", False)
    assert rig.required(49.0) == {"a"}


def test_members_are_left_behind_in_an_order_that_does_not_change_from_run_to_run():
    rig = Rig(*"abcdefgh")
    wanted = sorted(begin(each) for each in "abcdefgh")
    told = rig.audience.mark_lagging(reversed(wanted))
    assert [begin(each) for each in names(told)] == wanted


def test_a_member_left_behind_is_waited_for_again_once_it_keeps_up():
    rig = Rig("a", "b")
    assert names(rig.audience.mark_lagging([begin("a")])) == ["a"]
    assert rig.audience.mark_lagging([begin("a")]) == []
    assert rig.required() == {"b"}
    for found in ([begin("a")] * (PROBES_MIN - 1), [], [begin("a")] * (PROBES_MIN - 1)):
        for each in found or [begin("b")]:
            assert rig.audience.record_probe([each]) == []
    assert names(rig.audience.record_probe([begin("a")])) == ["a"]
    assert rig.required() == {"a", "b"}


def test_a_member_that_died_is_no_longer_behind():
    rig = Rig("a", "b")
    rig.audience.mark_lagging([begin("a")])
    assert names(rig.audience.lagging.values()) == ["a"]
    rig.audience.remove(key("a"))
    assert not rig.audience.lagging


def test_a_member_that_falls_behind_again_must_keep_up_for_longer():
    rig = Rig("a")
    looks = []
    for _ in range(3):
        rig.audience.mark_lagging([begin("a")])
        looks.append(1)
        while not rig.audience.record_probe([begin("a")]):
            looks[-1] += 1
    assert looks == [PROBES_MIN, 2 * PROBES_MIN, 4 * PROBES_MIN]


def test_within_a_zone_a_member_is_slow_that_needs_ten_times_as_long_as_half_of_it():
    rig = Rig("a", "b", "c", zone="eu")
    required = rig.audience.required(100.0)
    times = {begin("a"): 0.1, begin("b"): 0.1}
    assert rig.audience.outliers({**times, begin("c"): 0.9}, required) == set()
    assert rig.audience.outliers({**times, begin("c"): 1.1}, required) == {begin("c")}
    assert rig.audience.outliers(times, required) == {begin("c")}
    # Half of them are slow: that is what the zone takes.
    assert rig.audience.outliers({begin("a"): 0.1}, required) == set()


def test_without_named_zones_or_with_two_members_no_member_counts_as_slow():
    for rig in (Rig("a", "b", "c"), Rig("a", "b", zone="eu")):
        required = rig.audience.required(100.0)
        assert rig.audience.outliers({begin("a"): 0.01}, required) == set()


def test_a_member_is_too_slow_after_five_seconds_in_a_row():
    rig = Rig("a", "b", "c", zone="eu")
    slow = {begin("c")}
    note = rig.audience.record_outliers
    assert note(slow, 10.0, 10.0, others_are_quick=True) == set()
    assert note(set(), 11.0, 11.0, others_are_quick=True) == set()
    assert note(slow, 12.0, 12.0, others_are_quick=True) == set()
    # Too little was asked for to show that it is quick now.
    assert note(set(), 13.0, 13.0, others_are_quick=False) == set()
    assert (
        note(slow, 12.0 + SLOW_S_MAX - 0.1, 12.0 + SLOW_S_MAX - 0.1, others_are_quick=True) == set()
    )
    assert note(slow, 12.0 + SLOW_S_MAX, 12.0 + SLOW_S_MAX, others_are_quick=True) == slow
