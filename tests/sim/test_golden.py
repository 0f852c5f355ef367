"""Cluster traces must match golden.json. A different trace means that behavior has changed.

After an intended change, regenerate the file with `python -m tests.sim.test_golden` and give the
reason in the commit. The metrics next to each trace show what kind of change it was.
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


def summarize(report):
    return {
        "trace": report.trace,
        "frames": report.frames,
        "delivered": report.delivered,
        "lost": report.lost,
        "rmr": round(report.rmr_total, 6),
        "hops": report.max_hops,
        "grafts": report.grafts,
        "prunes": report.prunes,
    }


def small_mesh(preset):
    """A mesh forms and carries 40 messages from two origins; one node crashes and one leaves."""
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
    """40 nodes on rings with three origins; a fifth of the nodes crash at once."""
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
    """One of six nodes publishes faster than its links allow, so lanes fill and later drain."""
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


def storm(seed):
    outcome = run_randomized(seed)
    assert not outcome.violation, f"{outcome.violation}\n{outcome.replay}"
    return outcome.report


SCENARIOS = {
    "calm lan": lambda: small_mesh("lan"),
    "calm wan": lambda: small_mesh("wan"),
    "rings": rings,
    "slow links": slow_links,
    "storm 21": lambda: storm(21),
    "storm 22": lambda: storm(22),
}


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_trace_matches_the_golden_file(scenario):
    golden = json.loads(GOLDEN.read_text())
    assert set(golden) == set(SCENARIOS)
    assert summarize(SCENARIOS[scenario]()) == golden[scenario]


if __name__ == "__main__":
    summaries = {name: summarize(scenario()) for name, scenario in SCENARIOS.items()}
    GOLDEN.write_text(json.dumps(summaries, indent=1) + "\n")
