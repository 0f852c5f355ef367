"""Redundancy with eight publishers, with and without pauses.

`python -m tests.sim.test_redundancy` prints the figures.

The nodes share two cores, and all publish at full speed for 3 s. Unlike other simulations, this one
charges CPU time for every copy received. Each publisher's first message is not counted.

Some redundancy is inherent under load. A node cannot tell a paused or congested parent from a
failed one, so it grafts another peer, and both push until one is pruned. A node's own pause is
different: it restarts its graft timers, so that it reads its queued packets first.
"""

from collections.abc import Sequence
from random import Random
from statistics import median

import pytest

from plumtree_quic.messages.broadcast import Announcement, IHave
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.host import Host
from tests.rigs.load_generator import LoadGenerator
from tests.rigs.marks import sweep

pytestmark = pytest.mark.slow

NODES = 8
FULL_BUNDLE_BYTES = 60_000
# The CPU time that a real node needs to receive a full bundle, from `plumtree-quic cluster`.
FULL_BUNDLE_S = 0.00175
PAUSES = ("none", "together", "independent")
PAUSE_S = (0.05, 0.5)
BETWEEN_PAUSES_S = (0.0, 2.0)
# How long before its queued packets a resuming node runs its timers.
TIMER_LEAD_S = 1e-6


def charge_for_bundles(host: Host, full_bundle_s: float) -> None:
    """Keep `host` busy for each copy that it receives, so that duplicates add to the load."""

    def charge(bundle: Bundle) -> None:
        busy_s = full_bundle_s * len(bundle.raw) / FULL_BUNDLE_BYTES
        host.pause(host.pause_remaining_s() + busy_s)

    host.driver.admission.on_bundle_copy = charge


def stop_process(host: Host, seconds: float) -> None:
    """Pause `host`, and resume it in the worst order, like an idle process after SIGSTOP.

    The signal interrupts `epoll_wait`, so asyncio runs overdue timers before it reads any packet.
    """
    host.pause(seconds)
    host.world.time.after(seconds - TIMER_LEAD_S, host.turn)


def pause_repeatedly(cluster: Cluster, hosts: Sequence[Host], rng: Random) -> None:
    """Pause `hosts` together at random times."""

    def pause() -> None:
        pause_s = rng.uniform(*PAUSE_S)
        for host in hosts:
            stop_process(host, pause_s)
        cluster.time.after(pause_s + rng.uniform(*BETWEEN_PAUSES_S), pause)

    cluster.time.after(rng.uniform(*BETWEEN_PAUSES_S), pause)


def measure_redundancy(
    seed: int,
    pauses: str = "none",
    *,
    cores: int = 2,
    rate: float | None = None,
    size: int = FULL_BUNDLE_BYTES,
    seconds: float = 3.0,
) -> float:
    """Publish from every node, and return the RMR without each publisher's first message.

    The nodes share `cores`. Without a `rate`, each publishes as fast as backpressure allows.
    """
    full_bundle_s = FULL_BUNDLE_S * NODES / cores
    rate = rate or 1 / full_bundle_s
    cluster = Cluster(seed=seed)
    hosts = cluster.start_converged(NODES)
    groups = {"none": [], "together": [hosts], "independent": [[host] for host in hosts]}
    for index, group in enumerate(groups[pauses]):
        pause_repeatedly(cluster, group, Random(f"{seed} pauses {index}"))
    for host in hosts:
        charge_for_bundles(host, full_bundle_s)
        host.publish()
        LoadGenerator(host, rate=rate, until=cluster.time.now + seconds, size=size)
    cluster.run(seconds)
    assert cluster.run(30.0, cluster.all_delivered)
    # The last duplicates are still in flight.
    cluster.run(1.0)
    return cluster.report().rmr


def test_redundancy_is_low_with_paced_publishers_that_pause():
    assert measure_redundancy(1, "independent", rate=500 / NODES, size=1_024, seconds=2.0) <= 0.05


def test_redundancy_is_low_at_full_speed_with_a_core_per_node():
    assert measure_redundancy(1, cores=NODES, seconds=0.5) <= 0.05


@pytest.mark.parametrize(
    ("pauses", "seconds"),
    sweep(
        [("none", 1.0), ("independent", 1.0), *((each, 3.0) for each in PAUSES)],
        ci=[("none", 1.0), ("independent", 1.0), ("together", 3.0)],
    ),
)
def test_redundancy_is_bounded_at_full_speed_on_two_cores(pauses, seconds):
    # The worst of 20 seeds reaches 0.11. Flooding would reach 6.
    assert measure_redundancy(1, pauses, seconds=seconds) <= 0.12


def test_node_does_not_graft_a_bundle_that_arrived_during_its_own_pause():
    cluster = Cluster(seed=1)
    origin, member, announcer = cluster.start_converged(3)
    origin.publish()
    cluster.run(1.0)
    assert member.core.broadcasts.trees.parent(origin.core.key) == origin.id

    # An IHAVE overtakes the push, and the member is paused before the push arrives.
    bundle = origin.publish()
    announcement = Announcement(bundle.origin, bundle.epoch, bundle.first, bundle.last, hop=2)
    link = member.links[announcer.id]
    link.owner.on_frame(link, IHave((announcement,)))
    member.turn()
    assert member.core.broadcasts.missing_range_count() == 1
    stop_process(member, 0.5)
    cluster.run(2.0)
    assert cluster.all_delivered()
    assert cluster.report().grafts == 0


if __name__ == "__main__":
    for pauses in PAUSES:
        results = [measure_redundancy(seed, pauses) for seed in range(1, 21)]
        print(f"{pauses}: median {median(results):.3f}, max {max(results):.3f}")
