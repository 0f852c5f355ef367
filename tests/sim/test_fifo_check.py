"""Ordered subscribers receive messages in FIFO order despite packet loss and crashes."""

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.config import SyncConfig
from plumtree_quic.pubsub.fifo import HoldBackQueue
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import NetworkConditions
from plumtree_quic.sim.fifo_check import GAP_TIMEOUT_S, FifoChecker
from plumtree_quic.sim.journal import Violation

# Loses 20% of packets, and reorders frames across lanes and repairs.
LOSSY = NetworkConditions(
    latency_s=(0.01, 0.08), jitter_s=0.02, loss=0.2, duplicate=0.1, replay=0.05
)
CONFIG = PlumtreeConfig.lan(
    message_cache_ttl=3_600.0,
    message_cache_max_size=1_000_000,
    sync=SyncConfig(sync_interval=5.0),
)


def lossy_cluster(size, seed):
    cluster = Cluster(config=CONFIG, conditions=LOSSY, seed=seed)
    hosts = cluster.start_joined(size)
    return cluster, hosts, FifoChecker(cluster)


def publish(cluster, hosts, count=90):
    for number in range(count):
        hosts[number % len(hosts)].publish(bytes(200))
        cluster.run(0.05)


@pytest.mark.slow
@pytest.mark.threat("on-path")
@pytest.mark.parametrize("seed", range(2))
def test_each_origin_is_delivered_in_order_under_packet_loss(seed):
    """The network loses packets for a while. Every broadcast is still delivered once, in each
    publisher's order.
    """
    cluster, hosts, checker = lossy_cluster(8, seed)
    publish(cluster, hosts[:3])
    cluster.heal_network()
    cluster.run(30.0)
    assert cluster.all_delivered()
    for host in hosts:
        own = sum(host is hosts[number % 3] for number in range(90))
        assert checker.released(host.run) == (90 - own, ())
    assert checker.held_count() == 0


@pytest.mark.slow
def test_messages_of_a_restarted_origin_follow_its_previous_epoch():
    cluster, _, checker = lossy_cluster(6, 5)
    for _ in range(3):
        for _ in range(40):
            cluster.hosts["n000"].publish(bytes(200))
            cluster.run(0.05)
        cluster.crash("n000")
        cluster.run(1.0)
        cluster.restart("n000")
        cluster.run(10.0)
    cluster.heal_network()
    cluster.run(2 * GAP_TIMEOUT_S)
    assert checker.held_count() == 0
    for name, host in cluster.hosts.items():
        released, gaps = checker.released(host.run)
        lost = sum(gap.last - gap.first + 1 for gap in gaps)
        # Only messages in flight at a crash may be lost.
        assert name == "n000" or 110 <= released <= released + lost <= 120, (name, released, gaps)


def test_checker_detects_a_silently_dropped_message(monkeypatch):
    real_put = HoldBackQueue.put

    def lossy_put(self, origin, epoch, first, last, items, now, previous=None):
        some = items[:-1] if first == 7 else items
        return real_put(self, origin, epoch, first, last, some, now, previous)

    monkeypatch.setattr(HoldBackQueue, "put", lossy_put)
    cluster, hosts, _ = lossy_cluster(4, 0)
    with pytest.raises(Violation, match="unaccounted messages: "):
        publish(cluster, hosts[:1])
