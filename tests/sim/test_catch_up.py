"""A node that was away for less than message_cache_ttl catches up before the messages expire."""

import attrs
import pytest

from plumtree_quic import PlumtreeConfig, StorageConfig
from plumtree_quic.driver.auth import quota
from plumtree_quic.proto.broadcast.sync import pull
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import NetworkConditions
from tests.rigs.marks import matrix

pytestmark = pytest.mark.slow

LAN = PlumtreeConfig.lan()
WAN = PlumtreeConfig.wan(compression=LAN.compression)
LARGE_CLUSTER = PlumtreeConfig.large_cluster(compression=LAN.compression)
PRESETS = {"lan": LAN, "default": PlumtreeConfig(), "wan": WAN, "large_cluster": LARGE_CLUSTER}


class Outage:
    """A cluster whose last node is away for `seconds`, starting now."""

    def __init__(self, config, kind, seconds, *, nodes=3, latency_s=0.001, seed=1):
        conditions = NetworkConditions(latency_s=(latency_s, latency_s))
        disks = config.storage.enabled
        cluster = self.cluster = Cluster(
            config=config, conditions=conditions, seed=seed, disks=disks
        )
        start = cluster.start_joined if disks else cluster.start_converged
        *self.peers, absent = start(nodes)
        self.name = absent.name
        for peer in self.peers:
            peer.publish()
        cluster.run(2.0)
        self.ends_at = cluster.time.now + seconds
        if kind == "pause":
            absent.pause(seconds)
        elif kind == "partition":
            cluster.partition([self.name], [peer.name for peer in self.peers])
            cluster.time.after(seconds, cluster.partition)
        else:
            cluster.crash(self.name)
            cluster.time.after(seconds, cluster.restart, self.name)

    @property
    def broadcasts(self):
        return self.cluster.hosts[self.name].core.broadcasts

    def publish(self, count, size, *, seconds=1.0, publishers=1, batch=1):
        for number in range(count):
            self.peers[number % publishers].publish(*[bytes(size)] * batch)
            self.cluster.run(seconds / count)

    def end(self, bandwidth=None):
        self.cluster.run(self.ends_at - self.cluster.time.now - 0.001)
        network = self.cluster.network
        network.conditions = attrs.evolve(network.conditions, bandwidth=bandwidth)
        self.cluster.run(0.002)

    def is_caught_up(self):
        streams = [peer.core.broadcasts.streams.local for peer in self.peers]
        return all(
            self.broadcasts.streams.has_range(*stream.key, 2, stream.seen.highest)
            for stream in streams
            if stream.seen.highest > 1
        )

    def catches_up_within(self, seconds):
        return self.cluster.run(seconds, self.is_caught_up)


def set_page_cost(monkeypatch, cost_s):
    """Work takes no virtual time, so the pacer would never pause."""
    record_work = pull.PullPacer.record_work
    monkeypatch.setattr(
        pull.PullPacer,
        "record_work",
        lambda pacer, _: record_work(pacer, cost_s * pacer.received_pages),
    )


@matrix(
    preset=PRESETS,
    kind=["pause", "partition", "restart"],
    ci=[("lan", "pause"), ("default", "partition"), ("wan", "restart"), ("large_cluster", "pause")],
)
def test_pauses_end_in_time(monkeypatch, preset, kind):
    set_page_cost(monkeypatch, 0.01)
    config = PRESETS[preset]
    outage = Outage(config, kind, config.message_cache_ttl - 8.0)
    outage.publish(500, 6_000)
    outage.end()
    assert outage.catches_up_within(7.0)


def test_pauses_remain_while_there_is_time(monkeypatch):
    set_page_cost(monkeypatch, 0.004)
    outage = Outage(WAN, "restart", 5.0)
    outage.publish(400, 8_000)
    outage.end()
    assert not outage.catches_up_within(5.0)
    assert outage.catches_up_within(10.0)


@pytest.mark.parametrize("seconds", [8.0, 14.5, 20.0, 25.0])
def test_paused_node_resumes_without_waiting_for_an_idle_timeout(seconds):
    outage = Outage(LAN, "pause", seconds)
    outage.publish(int(seconds), 100, seconds=seconds - 0.5)
    outage.end()
    assert outage.catches_up_within(2.0)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("preset", PRESETS)
def test_partition_that_ends_within_the_ttl_heals_in_time(preset, seed):
    config = PRESETS[preset]
    outage = Outage(config, "partition", 0.85 * config.message_cache_ttl, nodes=2, seed=seed)
    outage.publish(5, 100)
    outage.end()
    assert outage.catches_up_within(0.15 * config.message_cache_ttl)


@pytest.mark.parametrize("batch", [1, 40])
def test_long_round_trips_do_not_limit_the_rate_to_two_pages(batch):
    outage = Outage(WAN, "restart", 110.0, latency_s=0.1)
    outage.publish(500 // batch, 10_000 // batch, batch=batch)
    outage.publish(100, 30_000 // batch, batch=batch)
    outage.end()
    assert outage.catches_up_within(13.0)
    assert outage.broadcasts.counters.tree_repairs_late <= 5


def test_oldest_messages_of_all_publishers_are_fetched_first():
    outage = Outage(LAN, "partition", 24.0, nodes=4)
    outage.publish(150, 30_000, seconds=23.0, publishers=3)
    # Only one peer is left to ask, so the links cannot divide the publishers among them.
    for peer in outage.peers[1:]:
        outage.cluster.crash(peer.name)
    outage.end(bandwidth=300_000.0)
    assert outage.catches_up_within(20.0)


@pytest.mark.parametrize("preset", ["lan", "default", "wan"])
def test_large_messages_are_fetched_without_backing_off(preset):
    outage = Outage(attrs.evolve(PRESETS[preset], max_message_size=4 << 20), "pause", 8.0)
    for _ in range(4):
        outage.peers[0].publish_large(bytes(4_000_000))
        outage.cluster.run(1.9)
    outage.end()
    assert outage.catches_up_within(4.0)
    assert outage.broadcasts.counters.grafts_failed == 0


@pytest.mark.parametrize("seed", range(3))
def test_slow_link_carries_few_duplicates(seed):
    """A bundle takes longer than graft_timeout to arrive."""
    outage = Outage(LAN, "restart", 3.0, nodes=2, seed=seed)
    outage.publish(30, 10_000, batch=6)
    outage.end(bandwidth=100_000.0)
    assert outage.catches_up_within(27.0)
    assert outage.broadcasts.counters.tree_repairs_late <= 8


def test_catch_up_shares_a_slow_link_with_new_messages():
    outage = Outage(LAN, "pause", 8.0)
    outage.publish(400, 10_000, seconds=7.0)
    outage.end(bandwidth=600_000.0)
    outage.publish(200, 10_000, seconds=10.0)
    assert outage.catches_up_within(1.0)
    assert outage.broadcasts.counters.tree_repairs_late <= 40


def test_catch_up_stays_within_the_signature_quota_of_the_peer(monkeypatch):
    for module, name in ((quota, "OWN_BUNDLES_PER_S"), (pull, "BUNDLES_PER_S")):
        monkeypatch.setattr(module, name, tuple(each / 20 for each in getattr(module, name)))
    outage = Outage(LAN, "restart", 6.0, nodes=2)
    outage.publish(1_500, 1_000, seconds=5.0)
    outage.end()
    assert outage.catches_up_within(20.0)
    counters = outage.cluster.hosts[outage.name].driver.counters
    assert (counters.frames_throttled, counters.lanes_paused) == (0, 0)


@pytest.mark.parametrize(("retention", "is_urgent"), [(300.0, False), (76.0, True)])
def test_stored_messages_are_paced_by_the_retention(monkeypatch, retention, is_urgent):
    set_page_cost(monkeypatch, 0.004)
    config = attrs.evolve(LAN, storage=StorageConfig(enabled=True, retention=retention))
    outage = Outage(config, "restart", 74.0)
    outage.publish(400, 8_000)
    outage.end()
    assert outage.catches_up_within(2.0) == is_urgent
    assert outage.catches_up_within(5.0)


def test_slow_peers_are_not_asked_to_confirm_what_is_still_queued_for_them():
    cluster = Cluster(seed=1)
    hosts = cluster.start_converged(5)
    for host in hosts:
        host.publish()
    cluster.run(2.0)
    for host in hosts:
        host.slow_down(0.012, 8.0)
    for number in range(240):
        hosts[number % 3].publish(bytes(500))
        cluster.run(1 / 80)
    assert cluster.run(30.0, cluster.all_delivered)
    assert sum(host.core.broadcasts.counters.tree_repairs_late for host in hosts) < 30
