"""Which members a publisher waits for, and when it stops waiting."""

import pytest

from plumtree_quic.proto.flow.receivers import (
    JOIN_GRACE_S,
    MAX_SLOW_S,
    MIN_PROBES,
    LiveMember,
    Receivers,
)
from tests.rigs.broadcast import key, node


def prefix(name):
    return key(name)[:8]


class Rig:
    def __init__(self, *names, zone=""):
        self.members = {name: LiveMember(key(name), node(name), 1, zone, False) for name in names}
        self.receivers = Receivers(lambda: self.members.values(), 30.0)
        self.receivers.refresh_required(0.0)

    def required(self, sent_at=100.0):
        names = {prefix(name): name for name in self.members}
        return {names[each] for each in self.receivers.refresh_required(sent_at)}


def names(nodes):
    return [each.name for each in nodes]


def test_publisher_waits_for_all_live_unsuspected_members():
    rig = Rig("a", "b", "c")
    assert rig.required() == {"a", "b", "c"}
    rig.members["b"] = LiveMember(key("b"), node("b"), 1, "", True)
    del rig.members["c"]
    assert rig.required() == {"a"}


def test_new_member_is_required_only_after_the_join_grace_period():
    rig = Rig("a")
    rig.members["b"] = LiveMember(key("b"), node("b"), 1, "", False)
    rig.receivers.on_member_update(key("b"), 1, 50.0, was_absent=True)
    assert rig.required(50.0 + JOIN_GRACE_S - 0.1) == {"a"}
    assert rig.required(50.0 + JOIN_GRACE_S) == {"a", "b"}


def test_restart_counts_as_a_join_but_an_address_change_does_not():
    rig = Rig("a", "b")
    for name in "ab":
        rig.receivers.on_member_update(key(name), 1, 1.0, was_absent=True)
    rig.required()
    rig.receivers.on_member_update(key("a"), 1, 50.0, was_absent=False)
    rig.receivers.on_member_update(key("b"), 2, 50.0, was_absent=False)
    rig.members["b"] = LiveMember(key("b"), node("b"), 2, "", False)
    assert rig.required(49.0) == {"a"}


def test_lagging_members_are_reported_in_a_deterministic_order():
    rig = Rig(*"abcdefgh")
    expected = sorted(prefix(each) for each in "abcdefgh")
    lagging_ids = rig.receivers.mark_lagging(reversed(expected))
    assert [prefix(each) for each in names(lagging_ids)] == expected


def test_lagging_member_is_required_again_once_it_keeps_up():
    rig = Rig("a", "b")
    assert names(rig.receivers.mark_lagging([prefix("a")])) == ["a"]
    assert rig.receivers.mark_lagging([prefix("a")]) == []
    assert rig.required() == {"b"}
    for found in ([prefix("a")] * (MIN_PROBES - 1), [], [prefix("a")] * (MIN_PROBES - 1)):
        for each in found or [prefix("b")]:
            assert rig.receivers.record_probe([each]) == []
    assert names(rig.receivers.record_probe([prefix("a")])) == ["a"]
    assert rig.required() == {"a", "b"}


def test_removed_member_is_no_longer_lagging():
    rig = Rig("a", "b")
    rig.receivers.mark_lagging([prefix("a")])
    assert names(rig.receivers.lagging.values()) == ["a"]
    rig.receivers.remove(key("a"))
    assert not rig.receivers.lagging


@pytest.mark.threat("member")
def test_repeated_lag_doubles_the_probes_needed_to_recover():
    """A member repeatedly falls behind. Each time, it must keep up for twice as long before
    publishers wait for it again.
    """
    rig = Rig("a")
    probes = []
    for _ in range(3):
        rig.receivers.mark_lagging([prefix("a")])
        probes.append(1)
        while not rig.receivers.record_probe([prefix("a")]):
            probes[-1] += 1
    assert probes == [MIN_PROBES, 2 * MIN_PROBES, 4 * MIN_PROBES]


def test_member_ten_times_slower_than_its_zone_median_is_an_outlier():
    rig = Rig("a", "b", "c", zone="eu")
    required = rig.receivers.refresh_required(100.0)
    times = {prefix("a"): 0.1, prefix("b"): 0.1}
    assert rig.receivers.find_outliers({**times, prefix("c"): 0.9}, required) == set()
    assert rig.receivers.find_outliers({**times, prefix("c"): 1.1}, required) == {prefix("c")}
    assert rig.receivers.find_outliers(times, required) == {prefix("c")}
    # If half of the zone is slow, that is the zone's normal speed.
    assert rig.receivers.find_outliers({prefix("a"): 0.1}, required) == set()


def test_no_outliers_without_zones_or_with_only_two_members():
    for rig in (Rig("a", "b", "c"), Rig("a", "b", zone="eu")):
        required = rig.receivers.refresh_required(100.0)
        assert rig.receivers.find_outliers({prefix("a"): 0.01}, required) == set()


def test_outlier_is_reported_after_five_consecutive_seconds():
    rig = Rig("a", "b", "c", zone="eu")
    slow = {prefix("c")}
    record = rig.receivers.record_outliers
    assert record(slow, 10.0, 10.0, reset_others=True) == set()
    assert record(set(), 11.0, 11.0, reset_others=True) == set()
    assert record(slow, 12.0, 12.0, reset_others=True) == set()
    # The query was too small to show that the member has recovered.
    assert record(set(), 13.0, 13.0, reset_others=False) == set()
    assert (
        record(slow, 12.0 + MAX_SLOW_S - 0.1, 12.0 + MAX_SLOW_S - 0.1, reset_others=True) == set()
    )
    assert record(slow, 12.0 + MAX_SLOW_S, 12.0 + MAX_SLOW_S, reset_others=True) == slow


def keepers(*names):
    rig = Rig("reader")
    for name in names:
        rig.members[name] = LiveMember(key(name), node(name), 1, "", False, is_keeper=True)
    rig.required()
    return rig


def miss(rig, *names):
    """Finish a query that all other members have confirmed. Return who must be left behind."""
    missing = set(map(prefix, names))
    found = rig.receivers.record_keepers(set(map(prefix, rig.members)) - missing, missing)
    return {name for name in rig.members if prefix(name) in found}


def test_keeper_is_left_behind_after_two_consecutive_misses():
    rig = keepers("k#1", "k#2", "k#3")
    assert miss(rig, "k#3") == miss(rig) == miss(rig, "k#3", "reader") == set()
    assert miss(rig, "k#3", "reader") == {"k#3"}
    rig.receivers.mark_lagging([prefix("k#3")])
    assert miss(rig, "k#3") == set()


@pytest.mark.parametrize(
    ("members", "missing"),
    [
        (["k#1"], ["k#1"]),
        (["k#1", "k#2"], ["k#1"]),
        (["k#1", "k#2", "k#3"], ["k#1", "k#2"]),
        (["k#1", "other#1", "other#2"], ["k#1"]),
    ],
)
def test_keeper_is_awaited_unless_most_of_its_identity_confirm(members, missing):
    rig = keepers(*members)
    assert [miss(rig, *missing) for _ in range(5)] == [set()] * 5
