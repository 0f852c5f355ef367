"""Three zones in a full mesh, without digests: one failure right after a message loses nothing."""

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig, SyncConfig
from plumtree_quic.messages import Gossip
from tests.rigs.broadcast import Net, core, key, node

NEAR_S = 0.001
FAR_S = 0.03


class Regions(Net):
    """Cores by name; the first two letters name the zone. Who has failed sends and gets nothing."""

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
    """With trees that have formed for eu0 and us0."""
    config = getattr(PlumtreeConfig, preset)(sync=SyncConfig(enabled=False))
    net = Regions(config, sizes, seed)
    net.run(2.0)
    for _ in range(20):
        net.publish("eu0")
        net.publish("us0")
        net.run(0.1)
    net.run(5.0)
    return net


def lacking(net, made):
    return {
        name
        for name in net.cores
        if name not in net.failed
        and key(name) != made.origin
        and (made.origin, made.epoch, made.first) not in net.delivered[name]
    }


SIZES = [{"eu": 4, "us": 3, "ap": 3}, {"eu": 4, "us": 1, "ap": 3}, {"eu": 2, "us": 2, "ap": 2}]


@pytest.mark.parametrize("preset", ["lan", "wan"])
@pytest.mark.parametrize("sizes", SIZES, ids=lambda sizes: "-".join(map(str, sizes.values())))
def test_a_zone_whose_bridge_dies_with_the_message_gets_it_before_the_death_is_noticed(
    preset, sizes
):
    for seed in range(3):
        net = regions(preset, sizes, seed)
        (bridge,) = [
            peer.name
            for peer in net.cores["eu0"].trees.eager_peers(key("eu0"))
            if "ap" in peer.name
        ]
        made = net.publish("eu0")
        net.run(FAR_S / 2)
        net.failed.add(bridge)
        assert lacking(net, made) >= {"ap0", "ap1", "ap2"}.intersection(net.cores) - {bridge}
        net.run(8 * net.config.graft_timeout)
        assert lacking(net, made) == set()


@pytest.mark.parametrize("preset", ["lan", "wan"])
@pytest.mark.parametrize("sizes", SIZES, ids=lambda sizes: "-".join(map(str, sizes.values())))
def test_messages_that_only_the_zone_of_a_dead_publisher_has_reach_the_other_zones(preset, sizes):
    for seed in range(3):
        net = regions(preset, sizes, seed)
        honest = net._send

        def send(name, peer, message, honest=honest):
            if not (name == "eu0" and isinstance(message, Gossip) and peer[:2] != "eu"):
                honest(name, peer, message)

        net._send = send
        made = net.publish("eu0")
        net.run(0.005)
        net.failed.add("eu0")
        assert {name[:2] for name in lacking(net, made)} == {"us", "ap"}
        net.run(8 * net.config.graft_timeout)
        assert lacking(net, made) == set()
