"""Failure detection scenarios: false positives and detection latency.

Each scenario starts from a converged cluster and is deterministic for a given seed.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.proto.effects import Effect, MemberFailed, MemberSuspected
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.host import Host
from plumtree_quic.sim.journal import Violation

MAX_STALL_S = 5.0
"""The longest stall of a degraded node. Such a node stalls repeatedly."""
MAX_STALL_GAP_S = 20.0
"""The longest interval between stalls. A degraded node is stalled a fifth of the time."""
BAD_PATHS = ("silent", "deaf", "cut", "flapping", "lossy")
"""Faults on the paths between one node and some of the others.

Packets are dropped outbound (silent), inbound (deaf), in both directions (cut), every other second
(flapping) or 30% of the time (lossy).
"""
BAD_PATH_PEERS = 3
"""The number of peers affected by a bad path."""
FLAP_S = 1.0
LOSSY_FRACTION = 0.3
# Shorter than any timeout, so that retransmissions can get through.
LOSSY_S = 0.02
# The deadline for all nodes to detect a crash, and the recovery time afterward.
DETECTION_TIMEOUT_S = 120.0
SETTLE_S = 5.0


@attrs.frozen
class DetectionStats:
    """The result of a run in which no node crashed.

    Attributes:
        failed_healthy, failed_degraded: MemberFailed events about healthy and degraded members.
        suspected_healthy, suspected_degraded: The same for MemberSuspected events.
        suspicions, probes_failed, pings, refutations: Counters, summed over all nodes.
        health_multiplier_max: The highest Lifeguard local health multiplier on any node.
    """

    failed_healthy: int
    failed_degraded: int
    suspected_healthy: int
    suspected_degraded: int
    suspicions: int
    probes_failed: int
    pings: int
    refutations: int
    health_multiplier_max: int


@attrs.frozen
class CrashTimes:
    """The detection latency of each crash, in seconds.

    Attributes:
        suspected_s: Until the first survivor suspected the crashed node.
        known_to_all_s: Until the last survivor declared it failed.
        known_to_healthy_s: The same, ignoring degraded survivors.
        failed_healthy: The number of times a healthy, live node was declared failed.
    """

    suspected_s: tuple[float, ...]
    known_to_all_s: tuple[float, ...]
    known_to_healthy_s: tuple[float, ...]
    failed_healthy: int


def stalls(
    seed: int,
    *,
    nodes: int = 100,
    degraded: int = 4,
    seconds: float = 3600.0,
    gap_s_max: float = MAX_STALL_GAP_S,
    config: PlumtreeConfig | None = None,
) -> DetectionStats:
    """Stall some nodes at random."""
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.start_converged(nodes)
    degraded_keys = _degrade_nodes(cluster, hosts, degraded, gap_s_max, Random(f"{seed} stalls"))
    return _observe(cluster, degraded_keys, seconds)


def losses(
    seed: int,
    *,
    nodes: int = 50,
    seconds: float = 1800.0,
    config: PlumtreeConfig | None = None,
) -> DetectionStats:
    """Drop 20% of all packets."""
    cluster = Cluster(seed=seed, config=config)
    cluster.start_converged(nodes)
    cluster.network.conditions = attrs.evolve(cluster.conditions, loss=0.2)
    return _observe(cluster, {}, seconds)


def bad_paths(
    seed: int,
    kind: str,
    *,
    nodes: int = 5,
    seconds: float = 40.0,
    config: PlumtreeConfig | None = None,
) -> DetectionStats:
    """Break the paths between one node, which counts as degraded, and some of the others.

    The remaining nodes can reach it throughout. `kind` is one of BAD_PATHS.
    """
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.start_converged(nodes)
    rng = Random(f"{seed} paths")
    target, others = hosts[0].name, [host.name for host in hosts[1 : 1 + BAD_PATH_PEERS]]
    outbound, inbound = [(target, other) for other in others], [(other, target) for other in others]
    directions = {"silent": outbound, "deaf": inbound}.get(kind, outbound + inbound)
    step_s = {"flapping": FLAP_S, "lossy": LOSSY_S}.get(kind, seconds)
    ends_at = cluster.time.now + seconds

    def toggle(blocked: bool) -> None:
        finished = cluster.time.now >= ends_at
        for direction in directions:
            if not finished and (rng.random() < LOSSY_FRACTION if kind == "lossy" else blocked):
                cluster.cut(*direction)
            else:
                cluster.heal_cut(*direction)
        if not finished:
            cluster.time.after(step_s, toggle, not blocked)

    toggle(True)
    return _observe(cluster, [member_key(hosts[0].id)], seconds + SETTLE_S)


def crashes(
    seed: int,
    *,
    nodes: int = 100,
    degraded: int = 4,
    count: int = 100,
    config: PlumtreeConfig | None = None,
) -> CrashTimes:
    """Crash healthy nodes one at a time, restarting each once all others have detected it."""
    rng = Random(f"{seed} crashes")
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.start_converged(nodes)
    stalling = _degrade_nodes(cluster, hosts, degraded, MAX_STALL_GAP_S, Random(f"{seed} stalls"))
    healthy = [host.name for host in hosts if member_key(host.id) not in stalling]
    suspected: list[float] = []
    known_to_all: list[float] = []
    known_to_healthy: list[float] = []
    failed_healthy = 0
    for _ in range(count):
        # Crash at a random point in the probe cycle.
        cluster.run(SETTLE_S + rng.uniform(0.0, 5.0))
        name = rng.choice(healthy)
        dead = member_key(cluster.hosts[name].id)
        since = len(cluster.journal.member_events)
        crashed_at = cluster.time.now
        cluster.crash(name)
        survivors = {id(host.run): member_key(host.id) for host in cluster.hosts.values()}
        if not cluster.run(
            DETECTION_TIMEOUT_S, _is_detected(cluster, dead, since, nodes - 1), poll_s=0.5
        ):
            raise Violation(
                f"not all nodes detected the crash of {name} in {DETECTION_TIMEOUT_S:g} s"
            )
        first = math.inf
        times: dict[MemberKey, float] = {}
        for time, process, event in cluster.journal.member_events[since:]:
            if _is_event_about(event, MemberSuspected, dead):
                first = min(first, time - crashed_at)
            elif _is_event_about(event, MemberFailed, dead):
                times[survivors[id(process)]] = time - crashed_at
            elif isinstance(event, MemberFailed):
                failed_healthy += member_key(event.node_id) not in stalling
        suspected.append(first)
        known_to_all.append(max(times.values()))
        known_to_healthy.append(max(time for key, time in times.items() if key not in stalling))
        cluster.start(name, *[other for other in healthy if other != name][:3])
        cluster.run(60.0, cluster.views_agree, poll_s=0.5)
    return CrashTimes(
        tuple(suspected), tuple(known_to_all), tuple(known_to_healthy), failed_healthy
    )


def _is_detected(cluster: Cluster, dead: MemberKey, since: int, count: int) -> Callable[[], bool]:
    """Return a predicate: have `count` nodes declared the member failed?"""
    events = cluster.journal.member_events
    return lambda: (
        sum(_is_event_about(event, MemberFailed, dead) for _, _, event in events[since:]) >= count
    )


def _is_event_about(
    event: Effect, kind: type[MemberFailed | MemberSuspected], key: MemberKey
) -> bool:
    return isinstance(event, kind) and member_key(event.node_id) == key


def _degrade_nodes(
    cluster: Cluster, hosts: Sequence[Host], count: int, gap_s_max: float, rng: Random
) -> dict[MemberKey, None]:
    """Make `count` of the nodes stall at random, and return their keys."""

    def stall(host: Host) -> None:
        if not host.alive:
            return
        seconds = rng.uniform(0.0, MAX_STALL_S)
        host.pause(seconds)
        cluster.time.after(seconds + rng.uniform(0.0, gap_s_max), stall, host)

    degraded = rng.sample(list(hosts), count)
    for host in degraded:
        cluster.time.after(rng.uniform(0.0, gap_s_max), stall, host)
    return {member_key(host.id): None for host in degraded}


def _observe(
    cluster: Cluster, degraded_keys: Iterable[MemberKey], seconds: float
) -> DetectionStats:
    """Run for `seconds` and count suspicions and failures."""
    degraded = dict.fromkeys(degraded_keys)
    multiplier_max = 1

    def sample() -> None:
        nonlocal multiplier_max
        worst = max(host.core.swim.health.score for host in cluster.hosts.values())
        multiplier_max = max(multiplier_max, 1 + worst)
        cluster.time.after(1.0, sample)

    sample()
    before = _sum_counters(cluster)
    start = len(cluster.journal.member_events)
    cluster.run(seconds)
    counts = _sum_counters(cluster)
    counts.subtract(before)
    events = {(kind, flag): 0 for kind in (MemberFailed, MemberSuspected) for flag in (0, 1)}
    for _, _, event in cluster.journal.member_events[start:]:
        if isinstance(event, MemberFailed | MemberSuspected):
            events[type(event), int(member_key(event.node_id) in degraded)] += 1
    return DetectionStats(
        failed_healthy=events[MemberFailed, 0],
        failed_degraded=events[MemberFailed, 1],
        suspected_healthy=events[MemberSuspected, 0],
        suspected_degraded=events[MemberSuspected, 1],
        suspicions=counts["accusations_made"],
        probes_failed=counts["probes_failed"],
        pings=counts["pings_sent"],
        refutations=counts["refutations"],
        health_multiplier_max=multiplier_max,
    )


def _sum_counters(cluster: Cluster) -> Counter[str]:
    """Sum the SWIM counters of all nodes."""
    total: Counter[str] = Counter()
    for host in cluster.hosts.values():
        total.update(attrs.asdict(host.core.swim.counters))
    return total
