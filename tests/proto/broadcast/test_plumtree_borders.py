"""Three zones in a full mesh, without sync: a failure right after a publish loses nothing."""

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.messages.broadcast import Gossip
from tests.rigs.broadcast import Net, core, key, node
from tests.rigs.marks import rest_slow

NEAR_S = 0.001
FAR_S = 0.03


class Regions(Net):
    """A network in which the first two letters of a name are its zone. Failed nodes are cut off."""

    def __init__(self, config, sizes, seed):
        super().__init__(config, seed=seed)
        self.failed = set()
        names = [f"{zone}{number}" for zone, size in sizes.items() for number in range(size)]
        for name in names:
            self.add(name)
            self.cores[name].set_overlay((), mesh=True, zone_members=sizes[name[:2]])
        for at, a in enumerate(names):
            for b in names[at + 1 :]:
                self.link(a, b, NEAR_S if a[:2] == b[:2] else FAR_S)

    def add(self, name):
        super().add(name)
        config = attrs.evolve(self.config, zone=name[:2])
        self.cores[name] = core(name, config=config, seed=self.rng.randrange(1 << 30))

    def link(self, a, b, latency_s=None):
        super().link(a, b, latency_s)
        self.cores[a].set_peer_zone(node(b), b[:2])
        self.cores[b].set_peer_zone(node(a), a[:2])

    def _send(self, name, peer, message):
        if name not in self.failed and peer not in self.failed:
            super()._send(name, peer, message)


def regions(preset, sizes, seed):
    """Return a network in which the trees of eu0 and us0 have formed."""
    config = getattr(PlumtreeConfig, preset)(sync=SyncConfig(enabled=False))
    net = Regions(config, sizes, seed)
    net.run(2.0)
    for _ in range(20):
        net.publish("eu0")
        net.publish("us0")
        net.run(0.1)
    net.run(5.0)
    return net


def lacking(net, published):
    return {
        name
        for name in net.cores
        if name not in net.failed
        and key(name) != published.origin
        and (published.origin, published.epoch, published.first) not in net.delivered[name]
    }


SIZES = [{"eu": 4, "us": 3, "ap": 3}, {"eu": 4, "us": 1, "ap": 3}, {"eu": 2, "us": 2, "ap": 2}]


@pytest.mark.parametrize("preset", ["lan", "wan"])
@pytest.mark.parametrize(
    "sizes", rest_slow(SIZES), ids=lambda sizes: "-".join(map(str, sizes.values()))
)
def test_zone_recovers_a_message_before_its_bridge_is_declared_dead(preset, sizes):
    for seed in range(3):
        net = regions(preset, sizes, seed)
        (bridge,) = [
            peer.name
            for peer in net.cores["eu0"].trees.eager_peers(key("eu0"))
            if "ap" in peer.name
        ]
        published = net.publish("eu0")
        net.run(FAR_S / 2)
        net.failed.add(bridge)
        assert lacking(net, published) >= {"ap0", "ap1", "ap2"}.intersection(net.cores) - {bridge}
        net.run(8 * net.config.graft_timeout)
        assert lacking(net, published) == set()


@pytest.mark.parametrize("preset", ["lan", "wan"])
@pytest.mark.parametrize(
    "sizes", rest_slow(SIZES), ids=lambda sizes: "-".join(map(str, sizes.values()))
)
def test_message_of_a_dead_publisher_spreads_beyond_its_zone(preset, sizes):
    for seed in range(3):
        net = regions(preset, sizes, seed)
        real_send = net._send

        def send(name, peer, message, real_send=real_send):
            if not (name == "eu0" and isinstance(message, Gossip) and peer[:2] != "eu"):
                real_send(name, peer, message)

        net._send = send
        published = net.publish("eu0")
        net.run(0.005)
        net.failed.add("eu0")
        assert {name[:2] for name in lacking(net, published)} == {"us", "ap"}
        net.run(8 * net.config.graft_timeout)
        assert lacking(net, published) == set()
