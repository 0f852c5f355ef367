"""Scenarios of failure detection: which nodes are suspected or declared failed, and how soon.

Each scenario starts with nodes that know each other. The same seed gives the same result.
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

STALL_S_MAX = 5.0
"""An unwell node stands still for up to so long, again and again."""
STALL_GAP_S_MAX = 20.0
"""Between two stalls it runs for up to so long. So it stands still for a fifth of the time."""
BAD_PATHS = ("silent", "deaf", "cut", "flapping", "lossy")
"""Faults of the paths between one node and some others. Nothing passes from it (silent), to it
(deaf) or in either direction (cut), or nothing for every other second (flapping) or at three of ten
moments (lossy)."""
UNREACHED = 3
"""How many others have a bad path to the one node."""
FLAP_S = 1.0
LOSSY_SHARE = 0.3
# Shorter than any wait for an answer, so that repeated packets may pass.
LOSSY_S = 0.02
# The longest time until all nodes know of a crash, and how long nodes have to recover from it.
KNOWN_S_MAX = 120.0
SETTLE_S = 5.0


@attrs.frozen
class Verdicts:
    """The result of a run in which nobody crashed.

    Attributes:
        failed_healthy, failed_unwell: how often a node declared such a member failed.
        suspected_healthy, suspected_unwell: how often a node was told of such a suspicion.
        accusations, probes_failed, pings, refutations: counters of all nodes together.
        stretch_max: the most by which a node's local health stretched its waits.
    """

    failed_healthy: int
    failed_unwell: int
    suspected_healthy: int
    suspected_unwell: int
    accusations: int
    probes_failed: int
    pings: int
    refutations: int
    stretch_max: int


@attrs.frozen
class CrashTimes:
    """How long it took until nodes knew of each crash, in seconds.

    Attributes:
        suspected_s: until the first survivor was told of a suspicion.
        known_to_all_s: until the last survivor had declared the dead node failed.
        known_to_healthy_s: the same, without survivors that stand still now and then.
        failed_healthy: how often a living node that never stands still was declared failed.
    """

    suspected_s: tuple[float, ...]
    known_to_all_s: tuple[float, ...]
    known_to_healthy_s: tuple[float, ...]
    failed_healthy: int


def stalls(
    seed: int,
    *,
    nodes: int = 100,
    unwell: int = 4,
    seconds: float = 3600.0,
    gap_s_max: float = STALL_GAP_S_MAX,
    config: PlumtreeConfig | None = None,
) -> Verdicts:
    """Let some nodes stand still at random."""
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.converged(nodes)
    ill = _fall_ill(cluster, hosts, unwell, gap_s_max, Random(f"{seed} stalls"))
    return _watch(cluster, ill, seconds)


def losses(
    seed: int,
    *,
    nodes: int = 50,
    seconds: float = 1800.0,
    config: PlumtreeConfig | None = None,
) -> Verdicts:
    """Lose a fifth of all packets."""
    cluster = Cluster(seed=seed, config=config)
    cluster.converged(nodes)
    cluster.network.weather = attrs.evolve(cluster.weather, loss=0.2)
    return _watch(cluster, {}, seconds)


def bad_paths(
    seed: int,
    kind: str,
    *,
    nodes: int = 5,
    seconds: float = 40.0,
    config: PlumtreeConfig | None = None,
) -> Verdicts:
    """Break the paths between one node, which counts as unwell, and some others.

    The remaining nodes hear it all the time. kind: one of BAD_PATHS.
    """
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.converged(nodes)
    rng = Random(f"{seed} paths")
    one, others = hosts[0].name, [host.name for host in hosts[1 : 1 + UNREACHED]]
    away, back = [(one, other) for other in others], [(other, one) for other in others]
    ways = {"silent": away, "deaf": back}.get(kind, away + back)
    step_s = {"flapping": FLAP_S, "lossy": LOSSY_S}.get(kind, seconds)
    ends_at = cluster.time.now + seconds

    def shut(closed: bool) -> None:
        over = cluster.time.now >= ends_at
        for way in ways:
            if not over and (rng.random() < LOSSY_SHARE if kind == "lossy" else closed):
                cluster.cut(*way)
            else:
                cluster.mend(*way)
        if not over:
            cluster.time.after(step_s, shut, not closed)

    shut(True)
    return _watch(cluster, [member_key(hosts[0].id)], seconds + SETTLE_S)


def crashes(
    seed: int,
    *,
    nodes: int = 100,
    unwell: int = 4,
    count: int = 100,
    config: PlumtreeConfig | None = None,
) -> CrashTimes:
    """Kill healthy nodes one after the other. Each starts again when all others know of it."""
    rng = Random(f"{seed} crashes")
    cluster = Cluster(seed=seed, config=config)
    hosts = cluster.converged(nodes)
    ill = _fall_ill(cluster, hosts, unwell, STALL_GAP_S_MAX, Random(f"{seed} stalls"))
    healthy = [host.name for host in hosts if member_key(host.id) not in ill]
    suspected: list[float] = []
    known_to_all: list[float] = []
    known_to_healthy: list[float] = []
    failed_healthy = 0
    for _ in range(count):
        # A random moment between the probes.
        cluster.run(SETTLE_S + rng.uniform(0.0, 5.0))
        name = rng.choice(healthy)
        dead = member_key(cluster.hosts[name].id)
        since = len(cluster.journal.facts)
        crashed_at = cluster.time.now
        cluster.crash(name)
        survivors = {id(host.life): member_key(host.id) for host in cluster.hosts.values()}
        if not cluster.run(KNOWN_S_MAX, _is_known(cluster, dead, since, nodes - 1), look_s=0.5):
            raise Violation(f"the crash of {name} is not known to all after {KNOWN_S_MAX:g} s")
        first = math.inf
        times: dict[MemberKey, float] = {}
        for at, life, fact in cluster.journal.facts[since:]:
            if _is_of(fact, MemberSuspected, dead):
                first = min(first, at - crashed_at)
            elif _is_of(fact, MemberFailed, dead):
                times[survivors[id(life)]] = at - crashed_at
            elif isinstance(fact, MemberFailed):
                failed_healthy += member_key(fact.node_id) not in ill
        suspected.append(first)
        known_to_all.append(max(times.values()))
        known_to_healthy.append(max(at for key, at in times.items() if key not in ill))
        cluster.start(name, *[each for each in healthy if each != name][:3])
        cluster.run(60.0, cluster.agreed, look_s=0.5)
    return CrashTimes(
        tuple(suspected), tuple(known_to_all), tuple(known_to_healthy), failed_healthy
    )


def _is_known(cluster: Cluster, dead: MemberKey, since: int, count: int) -> Callable[[], bool]:
    """Return a function that tells whether `count` nodes have declared a member failed."""
    facts = cluster.journal.facts
    return lambda: sum(_is_of(fact, MemberFailed, dead) for _, _, fact in facts[since:]) >= count


def _is_of(fact: Effect, kind: type[MemberFailed | MemberSuspected], key: MemberKey) -> bool:
    return isinstance(fact, kind) and member_key(fact.node_id) == key


def _fall_ill(
    cluster: Cluster, hosts: Sequence[Host], count: int, gap_s_max: float, rng: Random
) -> dict[MemberKey, None]:
    """Let `count` of the nodes stand still at random, and return their keys."""

    def stall(host: Host) -> None:
        if not host.alive:
            return
        seconds = rng.uniform(0.0, STALL_S_MAX)
        host.pause(seconds)
        cluster.time.after(seconds + rng.uniform(0.0, gap_s_max), stall, host)

    ill = rng.sample(list(hosts), count)
    for host in ill:
        cluster.time.after(rng.uniform(0.0, gap_s_max), stall, host)
    return {member_key(host.id): None for host in ill}


def _watch(cluster: Cluster, ill: Iterable[MemberKey], seconds: float) -> Verdicts:
    """Run for `seconds`, and count suspicions and failures."""
    unwell = dict.fromkeys(ill)
    stretch_max = 1

    def look() -> None:
        nonlocal stretch_max
        worst = max(host.core.swim.health.score for host in cluster.hosts.values())
        stretch_max = max(stretch_max, 1 + worst)
        cluster.time.after(1.0, look)

    look()
    before = _count(cluster)
    began = len(cluster.journal.facts)
    cluster.run(seconds)
    counted = _count(cluster)
    counted.subtract(before)
    told = {(kind, is_ill): 0 for kind in (MemberFailed, MemberSuspected) for is_ill in (0, 1)}
    for _, _, fact in cluster.journal.facts[began:]:
        if isinstance(fact, MemberFailed | MemberSuspected):
            told[type(fact), int(member_key(fact.node_id) in unwell)] += 1
    return Verdicts(
        failed_healthy=told[MemberFailed, 0],
        failed_unwell=told[MemberFailed, 1],
        suspected_healthy=told[MemberSuspected, 0],
        suspected_unwell=told[MemberSuspected, 1],
        accusations=counted["accusations_made"],
        probes_failed=counted["probes_failed"],
        pings=counted["pings_sent"],
        refutations=counted["refutations"],
        stretch_max=stretch_max,
    )


def _count(cluster: Cluster) -> Counter[str]:
    """Add up what all nodes have counted of their members."""
    total: Counter[str] = Counter()
    for host in cluster.hosts.values():
        total.update(attrs.asdict(host.core.swim.counters))
    return total
