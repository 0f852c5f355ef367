"""Storms: clusters of random size and settings, in which random things go wrong.

Everything follows from the seed. While the storm lasts, the journal checks the rules that hold at
any time. Then all is calm, and within a bound all living nodes must agree and have every message
(as in TigerBeetle's VOPR).
"""

import traceback
from collections.abc import Callable
from random import Random

import attrs

from plumtree_quic.config import PRESETS, PlumtreeConfig, SyncConfig
from plumtree_quic.config.sources import make_preset
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import Storm, draw_weather
from plumtree_quic.sim.fifo_check import HOLD_S, Readers
from plumtree_quic.sim.journal import Report, Violation

STORM_S = (5.0, 60.0)
# How long nodes have to agree after the storm. Each of them dials a dead member again within 80 s,
# and then compares tables and digests with it.
CALM_S = 180.0
# A limit, so that a seed takes seconds and not minutes.
DELIVERIES_MAX = 8_000
# The share of messages that are followed by a large one, and its size.
LARGE_SHARES = (0.0, 0.0, 0.02)
LARGE_BYTES = (33_000, 300_000)


@attrs.frozen
class Outcome:
    """The result of one seed. violation: the broken rule, or "" if every rule held."""

    seed: int
    options: str
    report: Report
    violation: str
    chaos: bool = False

    @property
    def replay(self) -> str:
        """The command that repeats this run."""
        chaos = "--chaos " if self.chaos else ""
        return f"python -m plumtree_quic.sim {chaos}--seed {self.seed}"


def broken_rule(run: Callable[[], None]) -> str:
    """Call `run`, and return the rule that was broken, or ""."""
    try:
        run()
    except Violation as error:
        return str(error)
    except Exception as error:
        # An exception would end a turn of a real driver.
        traceback.print_exc()
        return f"{type(error).__name__}: {error}"
    return ""


def weather_a_storm(seed: int) -> Outcome:
    """Run the storm of this seed."""
    rng = Random(f"storm {seed}")
    nodes = rng.choice((2, 3, 5, 8, 12, 20, 30))
    preset = rng.choice(PRESETS)
    config = make_preset(PlumtreeConfig, preset)
    # Caches keep everything, so that all losses can be repaired.
    config = attrs.evolve(
        config,
        message_cache_ttl=3_600.0,
        message_cache_max_size=1_000_000,
        max_eager_peers=rng.choice((config.max_eager_peers, 2, 4)),
        ihave_batch_size=rng.choice((1, config.ihave_batch_size, 64)),
        lane_window=rng.choice((139_264, config.lane_window)),
        sync=SyncConfig(sync_interval=5.0, max_batch_size=rng.choice((2, 100))),
    )
    weather, zones = draw_weather(rng), rng.choice((1, 1, 2, 3))
    if zones > 1:
        weather = attrs.evolve(weather, border_s=rng.choice((0.0, 0.05)))
    cluster = Cluster(
        config=config,
        weather=weather,
        seed=seed,
        zone_of=None if zones == 1 else lambda name: f"zone{int(name[1:]) % zones}",
    )
    seconds = rng.uniform(*STORM_S)
    rate = min(rng.choice((0.5, 5.0, 50.0)), DELIVERIES_MAX / (seconds * nodes))
    size = rng.choice((16, 1_000, 8_000))
    options = (
        f"{nodes} nodes in {zones} zones, {preset}, "
        f"max_eager_peers {config.max_eager_peers}, batches of "
        f"{config.ihave_batch_size}, window {config.lane_window}, {seconds:.0f} s, {rate:g}/s of "
        f"{size} bytes, {cluster.weather}"
    )
    violation = broken_rule(lambda: _run(cluster, rng, nodes, seconds, rate, size))
    return Outcome(seed, options, cluster.report(), violation)


def _run(cluster: Cluster, rng: Random, nodes: int, seconds: float, rate: float, size: int) -> None:
    readers = Readers(cluster)
    cluster.grow(nodes, seeds=min(3, nodes), gap_s=rng.choice((0.0, 0.01, 0.5)))
    cluster.run(rng.choice((0.0, 1.0, 10.0)))
    names = tuple(cluster.hosts)
    storm = Storm.draw(rng, names, seconds)
    cluster.unleash(storm)
    publishers = rng.sample(names, rng.randrange(1, len(names) + 1))
    # A generator of its own keeps the storms of older seeds as they were.
    large = Random(f"large messages {cluster.seed}")
    share = large.choice(LARGE_SHARES)
    end = cluster.time.now + seconds
    while cluster.time.now < end:
        cluster.run(rng.expovariate(rate))
        host = cluster.hosts.get(rng.choice(publishers))
        if host is not None and host.awake():
            host.publish(*[rng.randbytes(rng.randrange(size)) for _ in range(rng.choice((1, 3)))])
            if large.random() < share:
                host.publish_large(large.randbytes(large.randrange(*LARGE_BYTES)))
    cluster.calm()
    cluster.run(CALM_S, lambda: cluster.agreed() and cluster.settled(), look_s=1.0)
    if not cluster.agreed():
        views = {name: sorted(host.view()) for name, host in cluster.hosts.items()}
        raise Violation(f"no agreement {CALM_S:g} s after the storm: {views}")
    missing = cluster.journal.missing()
    if missing:
        life, bundle = missing[0]
        raise Violation(
            f"{len(missing)} deliveries are missing {CALM_S:g} s after the storm, the first "
            f"at {life.name}: {bundle.first}..{bundle.last} of epoch {bundle.epoch}"
        )
    # Readers give up missing messages within this time.
    cluster.run(2 * HOLD_S, lambda: not readers.held(), look_s=1.0)
    if readers.held():
        raise Violation(f"FIFO: {readers.held()} messages are held back though all is calm")
