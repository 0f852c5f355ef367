"""Accepted messages reach all living members, however slow a border or a member is."""

from collections import Counter

import attrs
import pytest

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.auth.quota import LIMITS
from plumtree_quic.messages import Behind, CoverageQuery, Lane
from plumtree_quic.proto.effects import CaughtUp, FellBehind, MemberLagging
from plumtree_quic.proto.flow.controller import QUERY_TIMEOUT_S
from plumtree_quic.proto.flow.receivers import MAX_LAG_FRACTION, SLOW_S_MAX
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS
from plumtree_quic.sim.publisher import LoadGenerator

PATIENCE_S = MAX_LAG_FRACTION * PlumtreeConfig.lan().message_cache_ttl


def regions(size, bytes_per_s, seed=1):
    """Return two regions of `size` nodes. Links between them carry `bytes_per_s`."""
    weather = attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.048, inter_zone_bandwidth=bytes_per_s)
    cluster = Cluster(
        conditions=weather, seed=seed, zone_of=lambda name: "eu" if int(name[1:]) < size else "us"
    )
    return cluster, started(cluster, 2 * size)


def started(cluster, count):
    """Return nodes whose trees have formed."""
    hosts = cluster.start_joined(count)
    for host in hosts:
        host.publish()
    cluster.run(3.0)
    return hosts


def publish(cluster, hosts, seconds, **options):
    """Let these nodes publish for so long, as fast as `broadcast()` lets them."""
    until = cluster.time.now + seconds
    publishers = [LoadGenerator(host, until=until, **options) for host in hosts]
    cluster.run(seconds)
    return publishers


def lags(cluster, *kinds):
    """Return (node, kind of fact) for each fact of these kinds."""
    return [
        (life.name, type(each).__name__)
        for life, each in cluster.journal.lag_events
        if isinstance(each, kinds)
    ]


@pytest.mark.parametrize("count", [1, 4])
def test_nothing_is_lost_on_a_border_that_carries_less_than_is_published(count):
    cluster, hosts = regions(2, 100_000)
    publishers = publish(cluster, hosts[:: 4 // count], 10.0, rate=800)
    assert cluster.run(5.0, cluster.all_delivered)
    accepted = sum(each.sent for each in publishers)
    # All that the border carried, and no more than it carries in a few seconds beyond.
    assert 60_000 < accepted * 1_024 / count / 10.0 < 130_000
    assert not any(host.core.tracker.flow.lagging_total for host in hosts)


def test_a_border_that_becomes_slow_under_load_loses_nothing():
    cluster, hosts = regions(2, None)
    slow = attrs.evolve(cluster.conditions, border_bandwidth=100_000)
    cluster.time.after(4.0, setattr, cluster.network, "weather", slow)
    (publisher,) = publish(cluster, hosts[:1], 12.0, rate=600)
    assert cluster.run(30.0, cluster.all_delivered)
    assert publisher.sent > 2_400


def test_joiners_leavers_and_restarts_hold_nobody_up_and_lose_nothing():
    cluster, hosts = regions(3, 100_000)
    time = cluster.time
    time.after(3.0, cluster.start, "n006", "n004")
    time.after(6.0, hosts[2].leave)
    time.after(9.0, cluster.crash, "n005")
    time.after(11.0, cluster.start, "n005", "n001")
    (publisher,) = publish(cluster, hosts[:1], 20.0, rate=300)
    assert cluster.run(10.0, cluster.all_delivered)
    assert publisher.longest_wait_s < 5.0


def test_questions_stay_below_what_a_peer_may_ask_on_a_border_that_carries_nearly_nothing():
    cluster, hosts = regions(3, 5_000)
    asked = Counter()
    on_frame = cluster.network.on_frame

    def count(now, source, target, lane, body):
        if lane is Lane.GRAFT and isinstance(wire.decode(lane, body), CoverageQuery):
            asked[source.owner.id, target.owner.id, int(now)] += 1
        on_frame(now, source, target, lane, body)

    cluster.network.on_frame = count
    publish(cluster, hosts, 20.0, rate=17)
    assert max(asked.values()) <= LIMITS[CoverageQuery][0]


def test_a_quick_cluster_is_hardly_asked_and_never_held_up():
    cluster = Cluster(seed=2)
    hosts = started(cluster, 5)
    (publisher,) = publish(cluster, hosts[:1], 8.0, rate=250)
    assert publisher.longest_wait_s == 0.0
    # Two frames for each member and question, beside four copies of each of 2,000 messages.
    assert 1 <= hosts[0].core.tracker.flow.queries_sent < 10


def test_little_traffic_asks_no_questions():
    cluster = Cluster(seed=2)
    hosts = started(cluster, 4)
    publish(cluster, hosts, 60.0, rate=2)
    assert [host.core.tracker.flow.queries_sent for host in hosts] == [0] * 4


@pytest.mark.parametrize(
    ("zone", "longest_s"),
    [("", PATIENCE_S + 2 * QUERY_TIMEOUT_S), ("eu", SLOW_S_MAX + 2 * QUERY_TIMEOUT_S)],
)
def test_a_member_that_takes_nothing_holds_the_others_up_for_the_stated_time(zone, longest_s):
    cluster = Cluster(seed=2, zone_of=lambda _name: zone)
    hosts = started(cluster, 5)
    last = hosts[-1]
    cluster.time.after(2.0, cluster.network.stalled.add, last.id)
    (publisher,) = publish(cluster, hosts[:1], 23.0, rate=50)
    assert SLOW_S_MAX < publisher.longest_wait_s < longest_s
    assert hosts[0].core.tracker.lagging_members() == [last.id]
    # The others go on at full speed, and both sides know it.
    assert publisher.last_wait_s == 0.0
    assert publisher.sent > 50 * (21.0 - longest_s)
    assert lags(cluster, MemberLagging, FellBehind) == [
        (hosts[0].name, "LeftBehind"),
        (last.name, "FellBehind"),
    ]


def test_a_false_notice_does_not_worry_a_member_that_lacks_nothing():
    cluster = Cluster(seed=2)
    origin, member, liar = started(cluster, 3)

    def told(seq):
        notice = Behind(origin.core.key, origin.epoch, seq, seq, member.core.key[:8])
        return member.core.receive(liar.id, notice, member.now())

    assert told(1) == []
    # What is yet to be published may be on its way: the member cannot know.
    assert told(2) == [FellBehind(origin.id)]


def test_a_member_that_keeps_up_again_is_waited_for_again():
    cluster = Cluster(seed=2, zone_of=lambda _name: "eu")
    hosts = started(cluster, 5)
    last = hosts[-1]
    cluster.network.stalled.add(last.id)
    publish(cluster, hosts[:1], 26.0, rate=50)
    assert hosts[0].core.tracker.lagging_members() == [last.id]
    cluster.network.stalled.clear()
    publish(cluster, hosts[:1], 30.0, rate=50)
    assert hosts[0].core.tracker.lagging_members() == []
    assert (hosts[0].name, "CaughtUp") in lags(cluster, CaughtUp)


def test_one_slow_machine_of_many_in_a_zone_does_not_slow_the_others():
    cluster = Cluster(seed=2, zone_of=lambda _name: "eu")
    hosts = started(cluster, 5)
    cluster.time.after(1.0, hosts[-1].slow_down, 0.1, 1_000.0)
    (publisher,) = publish(cluster, hosts[:1], 20.0, rate=250)
    assert publisher.longest_wait_s < SLOW_S_MAX + 3 * QUERY_TIMEOUT_S
    assert publisher.last_wait_s == 0.0
    assert publisher.sent > 2_000
