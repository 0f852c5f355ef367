"""Partition detection: reporting when half of the cluster has failed, and when it recovers."""

import datetime

from plumtree_quic.ids import NodeId
from plumtree_quic.observe.partition import FAILURE_WINDOW_S, LOST_TTL_S, PartitionDetector

NOON = datetime.datetime(2026, 3, 1, 12, tzinfo=datetime.UTC)
MINUTE = 60.0


class Cluster:
    """A cluster of `size` members, as seen by the first."""

    def __init__(self, size):
        self.alive, self.lost, self.left = size, PartitionDetector(), set()

    def fail(self, *names, now=0.0):
        for name in names:
            self.alive -= 1
            self.lost.on_failed(NodeId(name), self.alive, now)

    def rejoin(self, *names):
        for name in names:
            self.alive += 1
            self.lost.on_alive(NodeId(name))

    def at(self, now):
        self.lost.prune(self.left.__contains__, now)
        lost = self.lost.current(self.alive, now)
        return None if lost is None else (lost.members, lost.total_members)


def test_two_of_four_members_that_fail_together_are_lost():
    cluster = Cluster(4)
    cluster.fail("c", now=0.0)
    assert cluster.at(1.0) is None
    cluster.fail("d", now=20.0)
    assert cluster.at(20.0) == (("c", "d"), 4)


def test_minority_failure_is_not_reported():
    """With one of three or two of five failed, the rest are still a majority."""
    for size, failed in ((3, "c"), (5, "de")):
        cluster = Cluster(size)
        cluster.fail(*failed)
        assert cluster.at(1.0) is None


def test_one_failure_in_a_cluster_of_two_is_reported():
    cluster = Cluster(2)
    cluster.fail("b")
    assert cluster.at(1.0) == (("b",), 2)


def test_lone_node_has_lost_no_members():
    assert Cluster(1).at(1.0) is None


def test_members_that_fail_later_are_lost_as_well():
    """The smaller side of a partition loses the other side's members one by one."""
    cluster = Cluster(6)
    cluster.fail("c", "d", "e", now=0.0)
    cluster.fail("f", now=3 * MINUTE)
    assert cluster.at(3 * MINUTE) == (("c", "d", "e", "f"), 6)


def test_rolling_kill_and_restart_is_not_reported():
    cluster = Cluster(4)
    for round_, name in enumerate("bcd" * 3):
        cluster.fail(name, now=20.0 * round_)
        assert cluster.at(20.0 * round_) is None
        cluster.rejoin(name)


def test_members_that_fail_minutes_apart_do_not_count_together():
    """This lets a cluster shrink through `kill -9`, or replace its members."""
    cluster = Cluster(4)
    cluster.fail("c", now=0.0)
    cluster.fail("d", now=FAILURE_WINDOW_S)
    assert cluster.at(FAILURE_WINDOW_S) is None


def test_members_are_lost_until_all_have_returned():
    cluster = Cluster(4)
    cluster.fail("c", "d")
    cluster.rejoin("c")
    assert cluster.at(5 * MINUTE) == (("d",), 4)
    cluster.rejoin("d")
    assert cluster.at(5 * MINUTE) is None


def test_member_that_left_during_the_partition_is_not_lost():
    """It left on the other side, and this side learns that when the partition heals."""
    cluster = Cluster(4)
    cluster.fail("c", "d")
    cluster.rejoin("c")
    cluster.left.add("d")
    assert cluster.at(MINUTE) is None


def test_lost_members_are_forgotten_after_half_an_hour():
    cluster = Cluster(4)
    cluster.fail("c", "d", now=0.0)
    assert cluster.at(LOST_TTL_S - 1.0) is not None
    assert cluster.at(LOST_TTL_S) is None


def logged_event(cluster, now):
    """Return the name of the event that is logged at `now`, if any."""
    cluster.at(now)
    lost = cluster.lost.current(cluster.alive, now)
    transition = cluster.lost.poll_transition(lost, NOON + datetime.timedelta(seconds=now))
    return transition and transition[0]


def test_start_and_end_are_each_logged_once():
    cluster = Cluster(4)
    assert logged_event(cluster, 0.0) is None
    cluster.fail("c", "d")
    assert [logged_event(cluster, now) for now in (1.0, 2.0)] == ["members.lost", None]
    cluster.rejoin("c", "d")
    assert [logged_event(cluster, now) for now in (3.0, 4.0)] == ["members.returned", None]
    cluster.fail("c", "d", now=5.0)
    assert [logged_event(cluster, now) for now in (5.0, 5.0 + LOST_TTL_S)] == [
        "members.lost",
        "members.forgotten",
    ]


def test_description_names_the_members_and_is_stable_over_time():
    cluster = Cluster(20)
    cluster.fail(*"abcdefghij", now=90.0)
    descriptions = {
        cluster.lost.current(10, now).describe(NOON + datetime.timedelta(seconds=now))
        for now in (100.0, 500.0)
    }
    assert descriptions == {
        "this node has lost 10 of 20 members since 2026-03-01 12:01 UTC (a, b, c, d, e and 5 more)"
    }
