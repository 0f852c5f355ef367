"""One member's trouble does not slow a steady publisher, and the member gets every message."""

from collections import defaultdict

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.broadcast.sync.pull import MAX_PAUSE_S, PullPacer
from plumtree_quic.proto.flow.window import INITIAL_BYTES
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS
from tests.rigs.load_generator import LoadGenerator
from tests.rigs.marks import scaled, sweep

pytestmark = pytest.mark.slow

# 1 MB/s. Flow control counts bytes, but a simulation's cost grows with the number of messages.
RATE = 32
SIZE = 32_000
WARM_UP_S = 4.0


def start(seconds, count=4, rate=RATE, size=SIZE, **options):
    """Return a cluster, its nodes, and a steady publisher that continues for `seconds`."""
    cluster = Cluster(config=PlumtreeConfig(), seed=1, **options)
    hosts = cluster.start_converged(count)
    hosts[0].publish()
    cluster.run(3.0)
    until = cluster.time.now + WARM_UP_S + seconds
    publisher = LoadGenerator(hosts[0], rate=rate, size=size, until=until)
    cluster.run(WARM_UP_S)
    return cluster, hosts, publisher


def last_node_is_remote(name):
    return "remote" if name == "n003" else "local"


@pytest.mark.parametrize("fault", ["crash", "freeze", "partition", "block"])
def test_publisher_never_waits_during_an_outage_of_ten_seconds(fault):
    cluster, (*healthy, troubled), publisher = start(13.0)
    match fault:
        case "crash":
            cluster.crash(troubled.name)
        case "freeze":
            troubled.pause(10.0)
        case "partition":
            cluster.partition([troubled.name], [host.name for host in healthy])
            cluster.time.after(10.0, cluster.partition)
        case "block":
            for at in range(0, 10, 2):
                cluster.time.after(at, troubled.pause, 1.5)
    cluster.run(13.0)
    assert publisher.longest_wait_s == 0.0
    assert cluster.run(1.0, cluster.all_delivered)
    assert not cluster.journal.lag_events


def test_catch_up_does_not_pause_while_the_publisher_waits_for_it(monkeypatch):
    cluster, hosts, _ = start(2.0, rate=4 * RATE)
    pacer = hosts[-1].core.broadcasts.puller.pacer
    # Processing takes no virtual time, so pretend that each page calls for the longest pause.
    monkeypatch.setattr(PullPacer, "record_work", lambda *_: None)
    pacer.cost_s = MAX_PAUSE_S
    hosts[-1].pause(1.2)
    cluster.run(2.0)
    assert cluster.run(0.1, cluster.all_delivered)


@pytest.mark.parametrize("factor", sweep([2, 3, 4, 5], ci=[4]))
def test_member_whose_path_drops_below_the_traffic_slows_the_publisher(factor):
    cluster, _, publisher = start(45.0, zone_of=last_node_is_remote)
    # The member has three links, and can use them all.
    link_bytes_per_s = RATE * SIZE / factor / 3
    cluster.network.conditions = attrs.evolve(LAN_CONDITIONS, inter_zone_bandwidth=link_bytes_per_s)
    cluster.run(45.0)
    assert cluster.run(15.0, cluster.all_delivered)
    assert not cluster.journal.lag_events
    assert publisher.longest_wait_s > 0.0


def test_long_round_trip_does_not_collapse_the_window():
    conditions = attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.4)
    cluster, _, publisher = start(30.0, conditions=conditions, zone_of=last_node_is_remote)
    cluster.run(20.0)
    sent_before = publisher.sent
    cluster.run(10.0)
    lane_bytes_per_s = cluster.config.lane_window / 0.8
    assert (publisher.sent - sent_before) * SIZE / 10.0 > 0.8 * lane_bytes_per_s


def test_member_that_never_confirms_holds_a_bounded_amount_of_memory():
    cluster, hosts, publisher = start(38.0)
    cluster.network.stalled.add(hosts[-1].id)
    window = hosts[0].core.tracker.flow.window()
    for _ in range(38):
        cluster.run(1.0)
        assert window.unconfirmed_bytes < 4.5 * RATE * SIZE
        assert all(host.driver.drain.unsent_bytes() < INITIAL_BYTES for host in hosts)
    assert hosts[0].core.tracker.lagging_members() == [hosts[-1].id]
    assert publisher.last_wait_s == 0.0


@scaled("nodes", ci=22, soak=40)
def test_frozen_relay_delays_only_its_subtree_until_grafts_repair_it(nodes):
    cluster, hosts, publisher = start(2.0, count=nodes, rate=16)
    by_id = {host.id: host for host in hosts}

    def subtree(host):
        children = host.core.broadcasts.trees.eager_peers(hosts[0].core.key)
        return {host.name}.union(*(subtree(by_id[child]) for child in children))

    relay = max(hosts[1:], key=lambda host: len(subtree(host)))
    orphans = subtree(relay) - {relay.name}
    frozen_at = cluster.time.now
    delays = defaultdict(float)
    late_until = []

    def on_delivery(run, effect, _):
        delay_s = (hosts[0].wall_ms() - effect.bundle.signed_at) / 1000
        if delay_s > 0.05:
            delays[run.name] = max(delays[run.name], delay_s)
            late_until.append(cluster.time.now - frozen_at)

    cluster.journal.delivery_hook = on_delivery
    relay.pause(2.1)
    cluster.run(2.0)
    assert publisher.longest_wait_s == 0.0
    assert delays.keys() == orphans
    assert max(delays.values()) < 1.0
    assert max(late_until) < 1.0
    assert cluster.run(3.0, cluster.all_delivered)
