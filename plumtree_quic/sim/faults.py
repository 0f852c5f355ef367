"""Network conditions and fault schedules for the simulator. `Cluster.inject` applies them."""

from random import Random
from typing import Literal, get_args

import attrs

from plumtree_quic import structs


@structs.frozen(kw_only=True)
class NetworkConditions:
    """The latency, loss and bandwidth of the simulated network.

    Attributes:
        latency_s: the range from which each pair of nodes draws its one-way latency.
        inter_zone_s: the additional latency between zones.
        jitter_s: the maximum random delay added to a packet.
        loss: the fraction of packets lost. Frames are retransmitted, but datagrams are not.
        duplicate: the fraction of datagrams that arrive twice.
        replay: the fraction of datagrams and pushed broadcasts that arrive again up to 5 s later.
        bandwidth: bytes per second in each direction of a link, or None for no limit.
        inter_zone_bandwidth: overrides `bandwidth` for links between zones.
    """

    latency_s: tuple[float, float] = (0.001, 0.003)
    inter_zone_s: float = 0.0
    jitter_s: float = 0.0005
    loss: float = 0.0
    duplicate: float = 0.0
    replay: float = 0.0
    bandwidth: float | None = None
    inter_zone_bandwidth: float | None = None


LAN_CONDITIONS = NetworkConditions()
"""A healthy data center network."""
WAN_CONDITIONS = NetworkConditions(latency_s=(0.01, 0.12), jitter_s=0.005)
"""Nodes on several continents."""


NodeFaultKind = Literal[
    "break", "silent_break", "crash", "pause", "suspend", "slow", "clock", "cut"
]
"""Faults that affect one or two nodes."""
NetworkFaultKind = Literal["partition", "conditions"]
"""Faults that affect the whole network."""
ChaosFaultKind = Literal["full_disk", "busy_disk", "flood", "debt"]
"""Faults that only the chaos scenario injects. Its nodes have simulated disks."""
FaultKind = NodeFaultKind | NetworkFaultKind | ChaosFaultKind


@attrs.frozen
class Fault:
    """One fault to inject.

    The less obvious kinds:
        suspend: the machine sleeps, and its monotonic clock stops.
        cut: all packets from the first node to the second are dropped.
        silent_break: a link breaks, and its ends find out only through their idle timeouts.
        busy_disk: the disk is full, with a write backlog large enough to trigger backpressure.
        flood: the first node sends the second more frames than its quota allows.
        debt: the first node treats the second as having exhausted its signature verification quota.
            It drops its signed frames, and then pauses its bundles.
        conditions: the network changes to the fault's `conditions`.

    Attributes:
        at: seconds from the start of the schedule.
        names: the affected nodes. For a partition, the nodes on one side of it.
        seconds: the duration. For a crash, the time until the restart, or 0 for no restart.
        amount_s: the processing time per frame for "slow", or the clock offset for "clock".
    """

    at: float
    kind: FaultKind
    names: tuple[str, ...] = ()
    seconds: float = 0.0
    amount_s: float = 0.0
    conditions: NetworkConditions | None = None


@structs.frozen
class FaultSchedule:
    """The faults of one simulation, in chronological order. `seconds` is the schedule's length."""

    seconds: float
    faults: tuple[Fault, ...]

    @classmethod
    def generate(cls, rng: Random, names: tuple[str, ...], seconds: float) -> "FaultSchedule":
        """Generate faults at a random rate per kind. At most a third of the nodes crash."""
        rates: dict[FaultKind, float] = {
            kind: rng.choice((0.0, 0.01, 0.05, 0.2)) * len(names) / 10
            for kind in get_args(NodeFaultKind)
        }
        rates |= {kind: rng.choice((0.0, 0.02, 0.1)) for kind in get_args(NetworkFaultKind)}
        faults: list[Fault] = []
        for kind, rate in rates.items():
            at = 0.0
            while rate and (at := at + rng.expovariate(rate)) < seconds:
                faults.append(_random_fault(rng, at, kind, names))
        crashes = [fault for fault in faults if fault.kind == "crash"]
        excess_crashes = crashes[len(names) // 3 :]
        faults = [fault for fault in faults if fault not in excess_crashes]
        return cls(seconds, tuple(sorted(faults, key=lambda fault: fault.at)))


def _random_fault(rng: Random, at: float, kind: FaultKind, names: tuple[str, ...]) -> Fault:
    match kind:
        case "break" | "silent_break":
            return Fault(at, kind, tuple(rng.sample(names, 2)))
        case "cut":
            return Fault(at, kind, tuple(rng.sample(names, 2)), _random_duration(rng))
        case "crash":
            restart_s = rng.choice((0.0, rng.uniform(0.1, 5.0), rng.uniform(5.0, 40.0)))
            return Fault(at, kind, (rng.choice(names),), restart_s)
        case "pause":
            return Fault(at, kind, (rng.choice(names),), rng.choice((0.2, 1.0, 3.0, 20.0)))
        case "suspend":
            return Fault(at, kind, (rng.choice(names),), rng.choice((0.6, 3.0, 10.0, 40.0)))
        case "slow":
            frame_s = rng.choice((0.001, 0.01, 0.05))
            return Fault(at, kind, (rng.choice(names),), rng.uniform(1.0, 20.0), amount_s=frame_s)
        case "clock":
            # Signatures tolerate up to a minute of skew between any two clocks.
            offsets_s = (-29, -5, -2, 0, 2, 29)
            return Fault(at, kind, (rng.choice(names),), amount_s=rng.choice(offsets_s))
        case "partition":
            side = tuple(rng.sample(names, rng.randrange(1, len(names))))
            return Fault(at, kind, side, _random_duration(rng))
    assert kind == "conditions", kind
    return Fault(at, kind, conditions=random_conditions(rng))


def _random_duration(rng: Random) -> float:
    """Pick a duration: too short for probes to notice, enough for a suspicion, or far longer."""
    return rng.choice((rng.uniform(0.05, 0.5), rng.uniform(0.5, 5.0), rng.uniform(5.0, 60.0)))


def random_conditions(rng: Random) -> NetworkConditions:
    """Generate random network conditions, with up to 20% packet loss."""
    return NetworkConditions(
        latency_s=rng.choice((LAN_CONDITIONS, WAN_CONDITIONS)).latency_s,
        jitter_s=rng.choice((0.0, 0.0005, 0.02)),
        loss=rng.choice((0.0, 0.01, 0.05, 0.2)),
        duplicate=rng.choice((0.0, 0.1)),
        replay=rng.choice((0.0, 0.05)),
        bandwidth=rng.choice((None, None, 1e6)),
    )
