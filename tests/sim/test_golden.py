"""Traces of whole clusters are those in golden.json: another trace means other behaviour.

After an intended change write them anew with `python -m tests.sim.test_golden`, and give the reason
in the commit. The figures beside each trace show what kind of change it was.
"""

import json
from pathlib import Path

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS
from plumtree_quic.sim.scenarios.randomized import run_randomized

GOLDEN = Path(__file__).with_name("golden.json")


def written(report):
    return {
        "trace": report.trace,
        "frames": report.frames,
        "delivered": report.delivered,
        "lost": report.lost,
        "rmr": round(report.rmr_total, 6),
        "hops": report.hop_last,
        "grafts": report.grafts,
        "prunes": report.prunes,
    }


def calm(preset):
    """A mesh that grows, then 40 messages of two origins, a crash and a farewell."""
    cluster = Cluster(config=getattr(PlumtreeConfig, preset)(), seed=11)
    hosts = cluster.start_joined(10)
    for number in range(40):
        hosts[number % 2].publish(bytes(50 + number))
        cluster.run(0.05)
    cluster.crash("n009")
    cluster.run(20.0)
    hosts[5].leave()
    cluster.run(5.0)
    hosts[0].publish(b"last")
    cluster.run(5.0)
    return cluster.report()


def rings():
    """40 nodes on rings, three origins, a fifth of them killed at once."""
    cluster = Cluster(seed=12)
    hosts = cluster.start_converged(40)
    for number in range(30):
        hosts[number % 3].publish(bytes(80))
        cluster.run(0.1)
    for number in range(32, 40):
        cluster.crash(f"n{number:03}")
    for number in range(30):
        hosts[number % 3].publish(bytes(80))
        cluster.run(0.5)
    cluster.run(20.0)
    return cluster.report()


def slow_links():
    """One of six nodes publishes more than its links carry: lanes fill, and drain in the end."""
    config = PlumtreeConfig.lan(lane_window=139_264)
    cluster = Cluster(
        config=config, conditions=attrs.evolve(LAN_CONDITIONS, bandwidth=200_000.0), seed=17
    )
    hosts = cluster.start_joined(6)
    for _ in range(150):
        hosts[0].publish(bytes(10_000))
        cluster.run(0.02)
    assert hosts[0].driver.counters.congested > 0
    assert cluster.run(120.0, cluster.all_delivered)
    assert all(host.driver.publisher.is_writable for host in hosts)
    return cluster.report()


STORIES = {
    "calm lan": lambda: calm("lan"),
    "calm wan": lambda: calm("wan"),
    "rings": rings,
    "slow links": slow_links,
    "storm 21": lambda: run_randomized(21).report,
    "storm 22": lambda: run_randomized(22).report,
}


@pytest.mark.parametrize("story", STORIES)
def test_the_trace_of_a_cluster_is_the_one_in_the_file(story):
    golden = json.loads(GOLDEN.read_text())
    assert set(golden) == set(STORIES)
    assert written(STORIES[story]()) == golden[story]


if __name__ == "__main__":
    made = {name: written(story()) for name, story in STORIES.items()}
    GOLDEN.write_text(json.dumps(made, indent=1) + "\n")
