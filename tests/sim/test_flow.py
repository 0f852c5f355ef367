"""Flow control: accepted messages reach all live members, however slow a link or member is."""

from collections import Counter

import attrs
import pytest

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.auth.quota import LIMITS
from plumtree_quic.messages.broadcast import Behind, CoverageQuery
from plumtree_quic.messages.link import Lane
from plumtree_quic.proto.effects import CaughtUp, FellBehind, MemberLagging
from plumtree_quic.proto.flow.controller import QUERY_TIMEOUT_S
from plumtree_quic.proto.flow.receivers import MAX_LAG_FRACTION, MAX_SLOW_S
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS
from tests.rigs.load_generator import LoadGenerator

MAX_LAG_S = MAX_LAG_FRACTION * PlumtreeConfig.lan().message_cache_ttl
# Flow control counts bytes, but a simulation's cost grows with the number of messages.
LARGE = 4_096


def regions(size, bytes_per_s, seed=1):
    """Return two regions of `size` nodes. Links between them carry `bytes_per_s`."""
    conditions = attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.048, inter_zone_bandwidth=bytes_per_s)
    cluster = Cluster(
        conditions=conditions,
        seed=seed,
        zone_of=lambda name: "eu" if int(name[1:]) < size else "us",
    )
    return cluster, start_with_trees(cluster, 2 * size)


def start_with_trees(cluster, count):
    """Start nodes and let their broadcast trees form."""
    hosts = cluster.start_joined(count)
    for host in hosts:
        host.publish()
    cluster.run(3.0)
    return hosts


def publish(cluster, hosts, seconds, **options):
    """Publish from `hosts` for `seconds`, subject to backpressure."""
    until = cluster.time.now + seconds
    publishers = [LoadGenerator(host, until=until, **options) for host in hosts]
    cluster.run(seconds)
    return publishers


def lag_events(cluster, *kinds):
    """Return (node name, event name) for each lag event of these types."""
    return [
        (run.name, type(each).__name__)
        for run, each in cluster.journal.lag_events
        if isinstance(each, kinds)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(1, 1_024), (4, LARGE)])
def test_saturated_inter_region_link_loses_nothing(count, size):
    cluster, hosts = regions(2, 100_000)
    publishers = publish(cluster, hosts[:: 4 // count], 10.0, rate=819_200 / size, size=size)
    assert cluster.run(5.0, cluster.all_delivered)
    accepted = sum(each.sent for each in publishers)
    # Publishers fill the link, and get at most a few seconds ahead of it.
    assert 60_000 < accepted * size / count / 10.0 < 130_000
    assert not any(host.core.tracker.flow.lagging_total for host in hosts)


@pytest.mark.slow
def test_inter_region_link_that_slows_under_load_loses_nothing():
    cluster, hosts = regions(2, None)
    slow = attrs.evolve(cluster.conditions, inter_zone_bandwidth=100_000)
    cluster.time.after(4.0, setattr, cluster.network, "conditions", slow)
    (publisher,) = publish(cluster, hosts[:1], 12.0, rate=150, size=LARGE)
    assert cluster.run(30.0, cluster.all_delivered)
    assert publisher.sent > 600
    assert max(publisher.longest_wait_s, publisher.last_wait_s) > 0.0


@pytest.mark.slow
def test_churn_neither_blocks_the_publisher_nor_loses_messages():
    cluster, hosts = regions(3, 100_000)
    time = cluster.time
    time.after(3.0, cluster.start, "n006", "n004")
    time.after(6.0, hosts[2].leave)
    time.after(9.0, cluster.crash, "n005")
    time.after(11.0, cluster.start, "n005", "n001")
    (publisher,) = publish(cluster, hosts[:1], 16.0, rate=75, size=LARGE)
    assert cluster.run(10.0, cluster.all_delivered)
    assert 0.0 < publisher.longest_wait_s < 5.0


@pytest.mark.slow
def test_coverage_queries_stay_within_quota_on_a_very_slow_link():
    cluster, hosts = regions(3, 5_000)
    queries = Counter()
    on_frame = cluster.network.on_frame

    def count(now, source, target, lane, body):
        if lane is Lane.GRAFT and isinstance(wire.decode(lane, body), CoverageQuery):
            queries[source.owner.id, target.owner.id, int(now)] += 1
        on_frame(now, source, target, lane, body)

    cluster.network.on_frame = count
    publish(cluster, hosts, 6.0, rate=17)
    assert max(queries.values()) <= LIMITS[CoverageQuery][0]


@pytest.mark.slow
def test_fast_cluster_needs_few_queries_and_no_backpressure():
    cluster = Cluster(seed=2)
    hosts = start_with_trees(cluster, 5)
    (publisher,) = publish(cluster, hosts[:1], 8.0, rate=250)
    assert publisher.longest_wait_s == 0.0
    # Each query costs two frames per member, against four copies of each of 2,000 messages.
    assert 1 <= hosts[0].core.tracker.flow.queries_sent < 10


@pytest.mark.slow
def test_light_traffic_sends_no_coverage_queries():
    cluster = Cluster(seed=2)
    hosts = start_with_trees(cluster, 4)
    publish(cluster, hosts, 60.0, rate=2)
    assert [host.core.tracker.flow.queries_sent for host in hosts] == [0] * 4


@pytest.mark.slow
@pytest.mark.threat("member")
@pytest.mark.parametrize(
    ("zone", "longest_s"),
    [("eu", MAX_SLOW_S + 2 * QUERY_TIMEOUT_S), ("", MAX_LAG_S + 2 * QUERY_TIMEOUT_S)],
)
def test_stalled_member_blocks_publishers_for_a_bounded_time(zone, longest_s):
    """A member stops confirming messages. Publishers wait for a bounded time, about half of
    `message_cache_ttl` at most, and then continue without it.
    """
    cluster = Cluster(seed=2, zone_of=lambda _name: zone)
    hosts = start_with_trees(cluster, 5)
    last = hosts[-1]
    cluster.time.after(2.0, cluster.network.stalled.add, last.id)
    (publisher,) = publish(cluster, hosts[:1], 23.0, rate=12.5, size=LARGE)
    assert MAX_SLOW_S < publisher.longest_wait_s < longest_s
    assert hosts[0].core.tracker.lagging_members() == [last.id]
    # The other members continue at full speed, and both sides report the lag.
    assert publisher.last_wait_s == 0.0
    assert publisher.sent > 12.5 * (21.0 - longest_s)
    assert lag_events(cluster, MemberLagging, FellBehind) == [
        (hosts[0].name, "MemberLagging"),
        (last.name, "FellBehind"),
    ]


@pytest.mark.threat("member")
def test_false_lag_notice_is_ignored_by_an_up_to_date_member():
    """A member falsely tells another that a publisher continued without it. A notice about a
    message that was received is ignored; one about an unseen message causes a false warning.
    """
    cluster = Cluster(seed=2)
    origin, member, attacker = start_with_trees(cluster, 3)

    def receive_notice(seq):
        notice = Behind(origin.core.key, origin.epoch, seq, seq, member.core.key[:8])
        return member.core.receive(attacker.id, notice, member.now())

    assert receive_notice(1) == []
    # The member cannot tell an unpublished message from one that is in flight.
    assert receive_notice(2) == [FellBehind(origin.id)]


@pytest.mark.slow
def test_recovered_member_is_included_in_flow_control_again():
    cluster = Cluster(seed=2, zone_of=lambda _name: "eu")
    hosts = start_with_trees(cluster, 5)
    last = hosts[-1]
    cluster.network.stalled.add(last.id)
    publish(cluster, hosts[:1], 16.0, rate=12.5, size=LARGE)
    assert hosts[0].core.tracker.lagging_members() == [last.id]
    cluster.network.stalled.clear()
    publish(cluster, hosts[:1], 30.0, rate=12.5, size=LARGE)
    assert hosts[0].core.tracker.lagging_members() == []
    assert (hosts[0].name, "CaughtUp") in lag_events(cluster, CaughtUp)


@pytest.mark.slow
def test_one_slow_node_in_a_zone_does_not_slow_the_others():
    cluster = Cluster(seed=2, zone_of=lambda _name: "eu")
    hosts = start_with_trees(cluster, 5)
    cluster.time.after(1.0, hosts[-1].slow_down, 0.1, 1_000.0)
    (publisher,) = publish(cluster, hosts[:1], 20.0, rate=250)
    assert publisher.longest_wait_s < MAX_SLOW_S + 3 * QUERY_TIMEOUT_S
    assert publisher.last_wait_s == 0.0
    assert publisher.sent > 2_000
