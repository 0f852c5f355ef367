"""Randomized simulations: clusters of random size and configuration under random faults.

A simulation is determined by its seed. While faults are injected, the simulator's journal (event
log) checks the safety invariants. The faults then stop, and all live nodes must converge and
receive every message within a deadline (as in TigerBeetle's simulator, the VOPR).
"""

import traceback
from collections.abc import Callable
from random import Random

import attrs

from plumtree_quic import structs
from plumtree_quic.config import PRESETS, PlumtreeConfig, SyncConfig
from plumtree_quic.config.sources import make_preset
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import FaultSchedule, random_conditions
from plumtree_quic.sim.fifo_check import GAP_TIMEOUT_S, FifoChecker
from plumtree_quic.sim.journal import Report, Violation

FAULT_PHASE_S = (5.0, 60.0)
# The time allowed for convergence after the faults stop. Within 80 s, each node redials a member
# that it had declared dead, and exchanges member tables and message digests with it.
RECOVERY_S = 180.0
# A cap on messages times nodes, so that a simulation takes seconds rather than minutes.
MAX_DELIVERIES = 8_000
# Each simulation picks one of these as the probability that a large message follows a publish.
LARGE_FRACTIONS = (0.0, 0.0, 0.02)
LARGE_BYTES = (33_000, 300_000)  # the size range of a large message


@structs.frozen
class RunResult:
    """The result of one simulation.

    `options` describes its parameters. `violation` describes the violated invariant, if any.
    """

    seed: int
    options: str
    report: Report
    violation: str
    chaos: bool = False

    @property
    def replay(self) -> str:
        """The command that reproduces this simulation."""
        chaos = "--chaos " if self.chaos else ""
        return f"python -m plumtree_quic.sim {chaos}--seed {self.seed}"


def catch_violation(simulate: Callable[[], None]) -> str:
    """Call `simulate` and return a description of any invariant violation, or ""."""
    try:
        simulate()
    except Violation as error:
        return str(error)
    except Exception as error:
        # A real node would survive this exception, but lose the rest of that event loop iteration.
        traceback.print_exc()
        return f"{type(error).__name__}: {error}"
    return ""


def run_randomized(seed: int) -> RunResult:
    """Run the randomized simulation for this seed."""
    rng = Random(f"storm {seed}")
    nodes = rng.choice((2, 3, 5, 8, 12, 20, 30))
    preset = rng.choice(PRESETS)
    config = make_preset(PlumtreeConfig, preset)
    # Caches retain everything, so that every loss can be repaired.
    config = attrs.evolve(
        config,
        message_cache_ttl=3_600.0,
        message_cache_max_size=1_000_000,
        max_eager_peers=rng.choice((config.max_eager_peers, 2, 4)),
        ihave_batch_size=rng.choice((1, config.ihave_batch_size, 64)),
        lane_window=rng.choice((139_264, config.lane_window)),
        sync=SyncConfig(sync_interval=5.0, max_batch_size=rng.choice((2, 100))),
    )
    conditions = random_conditions(rng)
    zones = rng.choice((1, 1, 2, 3))
    if zones > 1:
        conditions = attrs.evolve(conditions, inter_zone_s=rng.choice((0.0, 0.05)))
    cluster = Cluster(
        config=config,
        conditions=conditions,
        seed=seed,
        zone_of=None if zones == 1 else lambda name: f"zone{int(name[1:]) % zones}",
    )
    seconds = rng.uniform(*FAULT_PHASE_S)
    rate = min(rng.choice((0.5, 5.0, 50.0)), MAX_DELIVERIES / (seconds * nodes))
    size = rng.choice((16, 1_000, 8_000))  # the upper bound on a payload, in bytes
    description = (
        f"{nodes} nodes in {zones} zones, {preset}, "
        f"max_eager_peers {config.max_eager_peers}, ihave_batch_size "
        f"{config.ihave_batch_size}, lane_window {config.lane_window}, {seconds:.0f} s, "
        f"{rate:g}/s of {size} bytes, {cluster.conditions}"
    )
    violation = catch_violation(lambda: _simulate(cluster, rng, nodes, seconds, rate, size))
    return RunResult(seed, description, cluster.report(), violation)


def _simulate(
    cluster: Cluster, rng: Random, nodes: int, seconds: float, rate: float, size: int
) -> None:
    fifo_checker = FifoChecker(cluster)
    cluster.start_many(nodes, seeds=min(3, nodes), interval_s=rng.choice((0.0, 0.01, 0.5)))
    cluster.run(rng.choice((0.0, 1.0, 10.0)))
    names = tuple(cluster.hosts)
    schedule = FaultSchedule.generate(rng, names, seconds)
    cluster.inject(schedule)
    publishers = rng.sample(names, rng.randrange(1, len(names) + 1))
    # A separate generator, so that large messages do not alter the other random choices of a seed.
    large_rng = Random(f"large messages {cluster.seed}")
    large_fraction = large_rng.choice(LARGE_FRACTIONS)
    end = cluster.time.now + seconds
    while cluster.time.now < end:
        cluster.run(rng.expovariate(rate))
        host = cluster.hosts.get(rng.choice(publishers))
        if host is not None and host.is_running():
            host.publish(*[rng.randbytes(rng.randrange(size)) for _ in range(rng.choice((1, 3)))])
            if large_rng.random() < large_fraction:
                host.publish_large(large_rng.randbytes(large_rng.randrange(*LARGE_BYTES)))
    cluster.heal_network()
    cluster.run(RECOVERY_S, lambda: cluster.views_agree() and cluster.all_delivered(), poll_s=1.0)
    if not cluster.views_agree():
        views = {name: sorted(host.alive_names()) for name, host in cluster.hosts.items()}
        raise Violation(f"not converged {RECOVERY_S:g} s after the faults ended: {views}")
    missing = cluster.journal.missing()
    if missing:
        process, bundle = missing[0]
        raise Violation(
            f"{len(missing)} deliveries are missing {RECOVERY_S:g} s after the faults, the first "
            f"at {process.name}: {bundle.first}..{bundle.last} of epoch {bundle.epoch}"
        )
    # Within this time, FIFO subscriptions skip missing messages and release the ones behind them.
    cluster.run(2 * GAP_TIMEOUT_S, lambda: not fifo_checker.held_count(), poll_s=1.0)
    if fifo_checker.held_count():
        raise Violation(
            f"FIFO: {fifo_checker.held_count()} messages are still held back after recovery"
        )
