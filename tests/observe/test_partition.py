"""When failed members are half of the cluster, and when they are not any more."""

import datetime

from plumtree_quic.ids import NodeId
from plumtree_quic.observe.partition import FAILURE_WINDOW_S, LOST_TTL_S, PartitionDetector

NOON = datetime.datetime(2026, 3, 1, 12, tzinfo=datetime.UTC)
MINUTE = 60.0


class Cluster:
    """`size` members, as the first of them sees them."""

    def __init__(self, size):
        self.alive, self.lost, self.left = size, PartitionDetector(), set()

    def fail(self, *names, now=0.0):
        for name in names:
            self.alive -= 1
            self.lost.on_failed(NodeId(name), self.alive, now)

    def come_back(self, *names):
        for name in names:
            self.alive += 1
            self.lost.on_alive(NodeId(name))

    def at(self, now):
        self.lost.prune(self.left.__contains__, now)
        lost = self.lost.current(self.alive, now)
        return None if lost is None else (lost.members, lost.known)


def test_two_of_four_members_that_fail_together_are_lost():
    cluster = Cluster(4)
    cluster.fail("c", now=0.0)
    assert cluster.at(1.0) is None
    cluster.fail("d", now=20.0)
    assert cluster.at(20.0) == (("c", "d"), 4)


def test_fewer_than_half_are_no_alarm():
    """One of three, two of five: the others go on as a majority."""
    for size, failed in ((3, "c"), (5, "de")):
        cluster = Cluster(size)
        cluster.fail(*failed)
        assert cluster.at(1.0) is None


def test_of_a_pair_one_is_half():
    cluster = Cluster(2)
    cluster.fail("b")
    assert cluster.at(1.0) == (("b",), 2)


def test_a_node_alone_has_lost_nobody():
    assert Cluster(1).at(1.0) is None


def test_members_that_fail_later_are_lost_as_well():
    """The smaller side of a split loses the other side's members one after another."""
    cluster = Cluster(6)
    cluster.fail("c", "d", "e", now=0.0)
    cluster.fail("f", now=3 * MINUTE)
    assert cluster.at(3 * MINUTE) == (("c", "d", "e", "f"), 6)


def test_a_roll_by_kill_in_which_each_member_returns_loses_nobody():
    cluster = Cluster(4)
    for round_, name in enumerate("bcd" * 3):
        cluster.fail(name, now=20.0 * round_)
        assert cluster.at(20.0 * round_) is None
        cluster.come_back(name)


def test_members_that_fail_minutes_apart_do_not_count_together():
    """So a cluster may shrink by `kill -9`, or have its members replaced by others."""
    cluster = Cluster(4)
    cluster.fail("c", now=0.0)
    cluster.fail("d", now=FAILURE_WINDOW_S)
    assert cluster.at(FAILURE_WINDOW_S) is None


def test_members_are_lost_until_all_have_returned():
    cluster = Cluster(4)
    cluster.fail("c", "d")
    cluster.come_back("c")
    assert cluster.at(5 * MINUTE) == (("d",), 4)
    cluster.come_back("d")
    assert cluster.at(5 * MINUTE) is None


def test_a_member_that_left_unseen_is_not_lost():
    """It said goodbye on its side of the split, and this side hears of it when both are one."""
    cluster = Cluster(4)
    cluster.fail("c", "d")
    cluster.come_back("c")
    cluster.left.add("d")
    assert cluster.at(MINUTE) is None


def test_after_half_an_hour_the_cluster_has_that_size():
    cluster = Cluster(4)
    cluster.fail("c", "d", now=0.0)
    assert cluster.at(LOST_TTL_S - 1.0) is not None
    assert cluster.at(LOST_TTL_S) is None


def news(cluster, now):
    """The event of the line that is logged at `now`."""
    cluster.at(now)
    lost = cluster.lost.current(cluster.alive, now)
    told = cluster.lost.transition(lost, NOON + datetime.timedelta(seconds=now))
    return told and told[0]


def test_the_begin_and_the_end_are_told_once():
    cluster = Cluster(4)
    assert news(cluster, 0.0) is None
    cluster.fail("c", "d")
    assert [news(cluster, now) for now in (1.0, 2.0)] == ["members.lost", None]
    cluster.come_back("c", "d")
    assert [news(cluster, now) for now in (3.0, 4.0)] == ["members.returned", None]
    cluster.fail("c", "d", now=5.0)
    assert [news(cluster, now) for now in (5.0, 5.0 + LOST_TTL_S)] == [
        "members.lost",
        "members.forgotten",
    ]


def test_the_sentence_says_who_and_since_when_and_does_not_change_while_time_goes_by():
    cluster = Cluster(20)
    cluster.fail(*"abcdefghij", now=90.0)
    said = {
        cluster.lost.current(10, now).describe(NOON + datetime.timedelta(seconds=now))
        for now in (100.0, 500.0)
    }
    assert said == {
        "this node has lost 10 of 20 members since 2026-03-01 12:01 UTC (a, b, c, d, e and 5 more)"
    }
