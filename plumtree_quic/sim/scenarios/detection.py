"""Failure detection scenarios: false positives and detection latency.

Each scenario starts from a converged cluster and is deterministic for a given seed. A degraded node
is alive, but stalls or has bad network paths.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from random import Random

import attrs

from plumtree_quic import structs
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.proto.effects import Effect, MemberFailed, MemberSuspected
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.host import Host
from plumtree_quic.sim.journal import Violation

MAX_STALL_S = 5.0
"""The longest stall of a degraded node. Such a node stalls repeatedly."""
MAX_STALL_GAP_S = 20.0
"""The longest interval between stalls. On average, a degraded node stalls 20% of the time."""
BAD_PATHS = ("silent", "deaf", "cut", "flapping", "lossy")
"""The kinds of fault on the paths between one node and some of its peers.

"silent" drops its outbound packets, "deaf" its inbound packets, and "cut" both. "flapping" drops
both during every other second, and "lossy" drops each direction 30% of the time.
"""
BAD_PATH_PEERS = 3
"""The number of peers affected by a bad path."""
FLAP_INTERVAL_S = 1.0
LOSSY_FRACTION = 0.3
# How often a lossy path switches at random between dropping and passing packets. This is shorter
# than any timeout, so that retransmissions can get through.
LOSSY_INTERVAL_S = 0.02
# The deadline for all nodes to detect a crash.
DETECTION_TIMEOUT_S = 120.0
# How long the cluster is given to recover after a fault.
SETTLE_S = 5.0


@structs.frozen
class DetectionStats:
    """The result of a simulation in which no node crashed.

    Attributes:
        failed_healthy, failed_degraded: MemberFailed events, by the condition of the member.
        suspected_healthy, suspected_degraded: The same for MemberSuspected events.
        suspicions, probes_failed, pings, refutations: Counters, summed over all nodes.
        max_health_multiplier: The highest Lifeguard local health multiplier on any node.
    """

    failed_healthy: int
    failed_degraded: int
    suspected_healthy: int
    suspected_degraded: int
    suspicions: int
    probes_failed: int
    pings: int
    refutations: int
    max_health_multiplier: int


@structs.frozen
class CrashTimes:
    """The detection latency of each crash, in seconds since the crash.

    Attributes:
        suspected_s: When the first survivor suspected the crashed node.
        known_to_all_s: When the last survivor declared it failed.
        known_to_healthy_s: When the last healthy survivor declared it failed.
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
    max_gap_s: float = MAX_STALL_GAP_S,
    config: PlumtreeConfig | None = None,
) -> DetectionStats:
    """Stall some nodes at random."""
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.start_converged(nodes)
    degraded_keys = _degrade_nodes(cluster, hosts, degraded, max_gap_s, Random(f"{seed} stalls"))
    return _observe(cluster, degraded_keys, seconds)


def losses(
    seed: int, *, nodes: int = 50, seconds: float = 1800.0, config: PlumtreeConfig | None = None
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

    The other nodes can reach the degraded node throughout. `kind` is one of BAD_PATHS.
    """
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.start_converged(nodes)
    rng = Random(f"{seed} paths")
    target = hosts[0].name
    others = [host.name for host in hosts[1 : 1 + BAD_PATH_PEERS]]
    outbound = [(target, other) for other in others]
    inbound = [(other, target) for other in others]
    directions = {"silent": outbound, "deaf": inbound}.get(kind, outbound + inbound)
    step_s = {"flapping": FLAP_INTERVAL_S, "lossy": LOSSY_INTERVAL_S}.get(kind, seconds)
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
    """Crash healthy nodes one at a time. Each restarts once all survivors declare it failed."""
    rng = Random(f"{seed} crashes")
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.start_converged(nodes)
    stalling = _degrade_nodes(cluster, hosts, degraded, MAX_STALL_GAP_S, Random(f"{seed} stalls"))
    healthy = [host.name for host in hosts if member_key(host.id) not in stalling]
    suspected_s: list[float] = []
    known_to_all: list[float] = []
    known_to_healthy: list[float] = []
    failed_healthy = 0
    for _ in range(count):
        # Crash at a random point in the probe cycle.
        cluster.run(SETTLE_S + rng.uniform(0.0, 5.0))
        name = rng.choice(healthy)
        crashed_key = member_key(cluster.hosts[name].id)
        first_event = len(cluster.journal.member_events)
        crashed_at = cluster.time.now
        cluster.crash(name)
        key_by_process = {id(host.run): member_key(host.id) for host in cluster.hosts.values()}
        is_detected = partial(_is_detected, cluster, crashed_key, first_event, nodes - 1)
        if not cluster.run(DETECTION_TIMEOUT_S, is_detected, poll_s=0.5):
            timeout = f"{DETECTION_TIMEOUT_S:g} s"
            raise Violation(f"not all nodes detected the crash of {name} in {timeout}")
        first_suspicion_s = math.inf
        delays: dict[MemberKey, float] = {}
        for time, process, event in cluster.journal.member_events[first_event:]:
            if _is_event_about(event, MemberSuspected, crashed_key):
                first_suspicion_s = min(first_suspicion_s, time - crashed_at)
            elif _is_event_about(event, MemberFailed, crashed_key):
                delays[key_by_process[id(process)]] = time - crashed_at
            elif isinstance(event, MemberFailed):
                failed_healthy += member_key(event.node_id) not in stalling
        suspected_s.append(first_suspicion_s)
        known_to_all.append(max(delays.values()))
        known_to_healthy.append(max(time for key, time in delays.items() if key not in stalling))
        cluster.start(name, *[other for other in healthy if other != name][:3])
        cluster.run(60.0, cluster.views_agree, poll_s=0.5)
    return CrashTimes(
        tuple(suspected_s), tuple(known_to_all), tuple(known_to_healthy), failed_healthy
    )


def _is_detected(cluster: Cluster, key: MemberKey, first_event: int, observers: int) -> bool:
    """Whether at least `observers` nodes have declared the member failed."""
    events = cluster.journal.member_events[first_event:]
    return sum(_is_event_about(event, MemberFailed, key) for _, _, event in events) >= observers


def _is_event_about(
    event: Effect, kind: type[MemberFailed | MemberSuspected], key: MemberKey
) -> bool:
    return isinstance(event, kind) and member_key(event.node_id) == key


def _degrade_nodes(
    cluster: Cluster, hosts: Sequence[Host], count: int, max_gap_s: float, rng: Random
) -> dict[MemberKey, None]:
    """Make `count` of the nodes stall at random, and return their member keys."""

    def stall(host: Host) -> None:
        if not host.alive:
            return
        seconds = rng.uniform(0.0, MAX_STALL_S)
        host.pause(seconds)
        cluster.time.after(seconds + rng.uniform(0.0, max_gap_s), stall, host)

    degraded = rng.sample(list(hosts), count)
    for host in degraded:
        cluster.time.after(rng.uniform(0.0, max_gap_s), stall, host)
    return {member_key(host.id): None for host in degraded}


def _observe(
    cluster: Cluster, degraded_keys: Iterable[MemberKey], seconds: float
) -> DetectionStats:
    """Run for `seconds` and count suspicions and failures."""
    degraded = dict.fromkeys(degraded_keys)
    max_multiplier = 1

    def sample() -> None:
        nonlocal max_multiplier
        worst_score = max(host.core.swim.health.score for host in cluster.hosts.values())
        max_multiplier = max(max_multiplier, 1 + worst_score)
        cluster.time.after(1.0, sample)

    sample()
    initial_counts = _sum_counters(cluster)
    first_event = len(cluster.journal.member_events)
    cluster.run(seconds)
    counts = _sum_counters(cluster)
    counts.subtract(initial_counts)
    about_healthy: Counter[type] = Counter()
    about_degraded: Counter[type] = Counter()
    for _, _, event in cluster.journal.member_events[first_event:]:
        if isinstance(event, MemberFailed | MemberSuspected):
            tally = about_degraded if member_key(event.node_id) in degraded else about_healthy
            tally[type(event)] += 1
    return DetectionStats(
        failed_healthy=about_healthy[MemberFailed],
        failed_degraded=about_degraded[MemberFailed],
        suspected_healthy=about_healthy[MemberSuspected],
        suspected_degraded=about_degraded[MemberSuspected],
        suspicions=counts["accusations_made"],
        probes_failed=counts["probes_failed"],
        pings=counts["pings_sent"],
        refutations=counts["refutations"],
        max_health_multiplier=max_multiplier,
    )


def _sum_counters(cluster: Cluster) -> Counter[str]:
    total: Counter[str] = Counter()
    for host in cluster.hosts.values():
        total.update(attrs.asdict(host.core.swim.counters))
    return total
