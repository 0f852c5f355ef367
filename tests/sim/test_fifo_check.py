"""Ordered readers get messages in order while packets get lost and nodes crash."""

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.config import SyncConfig
from plumtree_quic.node.pubsub.fifo import HoldBackQueue
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import NetworkConditions
from plumtree_quic.sim.fifo_check import HOLD_S, FifoChecker
from plumtree_quic.sim.journal import Violation

# Reordering between lanes and repairs, and a fifth of all packets lost.
ROUGH = NetworkConditions(
    latency_s=(0.01, 0.08), jitter_s=0.02, loss=0.2, duplicate=0.1, replay=0.05
)
CONFIG = PlumtreeConfig.lan(
    message_cache_ttl=3_600.0,
    message_cache_max_size=1_000_000,
    sync=SyncConfig(sync_interval=5.0),
)


def rough(size, seed):
    cluster = Cluster(config=CONFIG, conditions=ROUGH, seed=seed)
    hosts = cluster.start_joined(size)
    return cluster, hosts, FifoChecker(cluster)


def publish(cluster, hosts, count=300):
    for number in range(count):
        hosts[number % len(hosts)].publish(bytes(200))
        cluster.run(0.05)


@pytest.mark.parametrize("seed", range(3))
def test_fifo_each_origin_in_order_at_every_node_while_packets_are_lost(seed):
    cluster, hosts, readers = rough(8, seed)
    publish(cluster, hosts[:3])
    cluster.heal_network()
    cluster.run(30.0)
    assert cluster.all_delivered()
    for host in hosts:
        own = sum(host is hosts[number % 3] for number in range(300))
        assert readers.released(host.run) == (300 - own, ())
    assert readers.held() == 0


def test_fifo_a_restarted_origins_messages_follow_those_of_its_former_life():
    cluster, _, readers = rough(6, 5)
    for _ in range(3):
        for _ in range(40):
            cluster.hosts["n000"].publish(bytes(200))
            cluster.run(0.05)
        cluster.crash("n000")
        cluster.run(1.0)
        cluster.restart("n000")
        cluster.run(10.0)
    cluster.heal_network()
    cluster.run(2 * HOLD_S)
    assert readers.held() == 0
    for name, host in cluster.hosts.items():
        handed, holes = readers.released(host.run)
        lost = sum(hole.last - hole.first + 1 for hole in holes)
        # What the crashes took with them, no more.
        assert name == "n000" or 110 <= handed <= handed + lost <= 120, (name, handed, holes)


def test_told_a_reader_that_loses_one_without_a_word_is_found(monkeypatch):
    honest = HoldBackQueue.put

    def forgetful(self, origin, epoch, first, last, items, now, previous=None):
        some = items[:-1] if first == 7 else items
        return honest(self, origin, epoch, first, last, some, now, previous)

    monkeypatch.setattr(HoldBackQueue, "put", forgetful)
    cluster, hosts, _ = rough(4, 0)
    with pytest.raises(Violation, match="told: of "):
        publish(cluster, hosts[:1])
