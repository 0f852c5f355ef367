"""The journal: an observer that checks invariants during a simulation and reports the results.

No node can see the journal's state. It numbers the bundles in broadcast order; a `since` argument
is the index of the first bundle to include. A "run" is one lifetime of a node's process.
`Violation` is raised as soon as one of these invariants is broken:

- A node delivers each bundle at most once per process run.
- Nodes deliver and announce only bundles that their origin has broadcast.
- No node considers itself dead, and no node's incarnation decreases.
- Within the announcement deadline (proto/broadcast/lazy_push.py), a node pushes or announces each
  delivered bundle on every open link, unless the peer has announced it first.
- Tables stay within their size limits.

At the end, `Journal.missing` lists the bundles from live origins that live nodes never received.
"""

import hashlib
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from struct import pack

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Frame
from plumtree_quic.messages.broadcast import Chunk, Digest, Gossip, IHave, Repair
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.proto.effects import (
    CaughtUp,
    Deliver,
    Effect,
    FellBehind,
    MemberFailed,
    MemberJoined,
    MemberLagging,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
)
from plumtree_quic.sim.network import LinkEnd

DEADLINE_SLACK_S = 0.001
MAX_UNHASHED_ITEMS = 10_000
_BUNDLE_FRAMES = (Gossip, Chunk, Repair)
_MEMBER_EVENTS = (MemberJoined, MemberUpdated, MemberSuspected, MemberFailed, MemberLeft)


class Violation(AssertionError):
    """An invariant was violated."""


@structs.define(eq=False)
class ProcessRun:
    """One run of a node's process, from start to exit.

    Attributes:
        linked_at: when its first link came up. The node must receive all later broadcasts.
        delivered: the indexes of the bundles that the node has delivered.
        pending_forwards: (deadline, bundle index, links) for each bundle to push or announce.
    """

    name: str
    epoch: int
    alive: bool = True
    linked_at: float | None = None
    left: bool = False
    delivered: set[int] = attrs.field(factory=set)
    pending_forwards: deque[tuple[float, int, tuple[LinkEnd, ...]]] = attrs.field(factory=deque)
    incarnation: tuple[int, int] = (0, -1)  # (epoch, incarnation) at the last check


@structs.define(eq=False)
class BundleStats:
    """How one bundle spread through the cluster.

    Attributes:
        copies: the copies received across all nodes, including duplicates.
        cross_zone_copies: the pushed copies that crossed a zone boundary.
        max_hops: the highest hop count of a delivered copy.
        latencies: the latency of each delivery, in seconds.
    """

    bundle: Bundle
    run: ProcessRun
    published_at: float
    copies: int = 0
    cross_zone_copies: int = 0
    max_hops: int = 0
    latencies: list[float] = attrs.field(factory=list)


@structs.frozen
class Detection:
    """Seconds from a crash until the survivors detected it, or None if they did not."""

    name: str
    suspected_s: float | None  # until every survivor suspected the node
    failed_s: float | None  # until every survivor declared it dead


@structs.frozen
class Report:
    """The results of a simulation. Deliveries are counted in messages, and time is virtual.

    Attributes:
        expected: the required deliveries: each message from a live origin, at each live node that
            had joined when the message was published.
        rmr_total: relative message redundancy (redundant copies per delivery; Leitao et al., 4.1).
        rmr: the same, excluding each origin's first bundle, which is flooded.
        max_hops_flooded: the highest hop count of any origin's first bundle.
        max_hops: the highest hop count of any later bundle (Leitao's "last delivery hop").
        latency_s: the p50, p99 and maximum delivery latency.
        strikes: the number of protocol violations that nodes detected.
        trace: a hash of all events, for checking that a simulation is deterministic.
    """

    nodes: int
    published: int
    expected: int
    delivered: int
    lost: int
    rmr_total: float
    rmr: float
    max_hops_flooded: int
    max_hops: int
    latency_s: tuple[float, float, float]
    grafts: int
    prunes: int
    repairs: int
    strikes: int
    frames: int
    virtual_s: float
    detections: tuple[Detection, ...]
    trace: str

    def lines(self) -> list[str]:
        """Return the report as text."""
        p50, p99, p100 = (f"{1000 * seconds:.1f}" for seconds in self.latency_s)
        crashes = [
            f"crash of {d.name}: suspected by all {_format_delay(d.suspected_s)}, declared dead by "
            f"all {_format_delay(d.failed_s)}"
            for d in self.detections
        ]
        return [
            f"{self.nodes} nodes, {self.published} messages, {self.virtual_s:.1f} s of virtual "
            f"time, {self.frames} frames",
            f"delivered {self.delivered} of {self.expected}, lost {self.lost}",
            f"RMR {self.rmr:.4f} without each origin's first bundle, {self.rmr_total:.4f} overall",
            f"max hops {self.max_hops} ({self.max_hops_flooded} for each origin's first bundle)",
            f"latency p50 {p50} ms, p99 {p99} ms, max {p100} ms",
            f"{self.grafts} grafts, {self.repairs} repairs, {self.prunes} prunes, "
            f"{self.strikes} protocol violations",
            *crashes,
            f"trace {self.trace}",
        ]


class Journal:
    """Observes one simulation of a cluster."""

    def __init__(self, announce_timeout_s: float) -> None:
        self._announce_timeout_s = announce_timeout_s + DEADLINE_SLACK_S
        self._published: list[BundleStats] = []
        # Maps a stream (origin, epoch) and a bundle's first sequence number to the bundle's index.
        self._bundle_indexes: dict[tuple[MemberKey, int], dict[int, int]] = {}
        self._hash = hashlib.blake2b(digest_size=16)
        # Event data waiting to be added to the trace hash. Hashing in batches is faster.
        self._unhashed: list[bytes] = []
        self.frames = 0
        self.event_counts: Counter[str] = Counter()
        self.member_events: list[tuple[float, ProcessRun, Effect]] = []
        # Flow-control events about lagging members, each with the process that reported it.
        self.lag_events: list[tuple[ProcessRun, MemberLagging | CaughtUp | FellBehind]] = []
        self.runs: list[ProcessRun] = []
        self.crashes: list[tuple[float, ProcessRun]] = []
        # Deliberately malicious nodes, which are exempt from the invariants.
        self.malicious: set[NodeId] = set()
        self.delivery_hook: Callable[[ProcessRun, Deliver, float], None] | None = None
        # Called with a line of text for each broadcast, delivery and event.
        self.log: Callable[[str], None] | None = None

    # --- network traffic --------------------------------------------------------------------------

    def on_frame(
        self, now: float, source: LinkEnd, target: LinkEnd, lane: Lane | None, body: bytes
    ) -> None:
        """Add an arriving frame or datagram to the trace hash."""
        self.frames += 1
        header = pack("!dbI", now, -1 if lane is None else lane, len(body))
        unhashed = self._unhashed
        unhashed += (header, source.trace_id, target.trace_id, body)
        if len(unhashed) > MAX_UNHASHED_ITEMS:
            self._flush_hash()

    def on_received(self, end: LinkEnd, message: Frame) -> None:
        """Record a frame that a node received."""
        if isinstance(message, _BUNDLE_FRAMES):
            stats = self._find_bundle(message.bundle, "arrives")
            stats.copies += 1
            zones = end.network.zones
            if isinstance(message, Gossip | Chunk) and zones[end.peer] != zones[end.owner.id]:
                stats.cross_zone_copies += 1
        elif isinstance(message, Digest):
            end.journal_state.digests.append(message)
        self.on_exchanged(end, message)

    def on_exchanged(self, end: LinkEnd, message: Frame) -> None:
        """Set a bit in the link's bitmask for each bundle that this frame pushes or announces."""
        if isinstance(message, IHave):
            for entry in message.announcements:
                index_by_seq = self._bundle_indexes.get((entry.origin, entry.epoch))
                if index_by_seq is None or entry.first not in index_by_seq:
                    raise Violation(
                        f"{end.owner.id.name} or {end.peer.name} announces {entry}, "
                        "which was never broadcast"
                    )
                if entry.first == entry.last:
                    end.journal_state.exchanged_bundles |= 1 << index_by_seq[entry.first]
                    continue
                for seq in range(entry.first, entry.last + 1):
                    index = index_by_seq.get(seq)
                    if index is not None:
                        end.journal_state.exchanged_bundles |= 1 << index
        elif isinstance(message, _BUNDLE_FRAMES):
            bundle = message.bundle
            index = self._bundle_indexes[bundle.origin, bundle.epoch][bundle.first]
            end.journal_state.exchanged_bundles |= 1 << index

    # --- node events ------------------------------------------------------------------------------

    def on_published(
        self, run: ProcessRun, bundle: Bundle, links: tuple[LinkEnd, ...], now: float
    ) -> None:
        """Record that an origin broadcast a bundle."""
        index = len(self._published)
        self._published.append(BundleStats(bundle, run, now))
        self._bundle_indexes.setdefault((bundle.origin, bundle.epoch), {})[bundle.first] = index
        run.pending_forwards.append((now + self._announce_timeout_s, index, links))
        if self.log is not None:
            self.log(f"{now:.6f} {run.name} broadcasts {_format_bundle(self._published[index])}")

    def on_delivered(
        self, run: ProcessRun, effect: Deliver, links: tuple[LinkEnd, ...], now: float
    ) -> None:
        """Record and check a delivery to a node's application."""
        stats = self._find_bundle(effect.bundle, "is delivered")
        index = self._bundle_indexes[stats.bundle.origin, stats.bundle.epoch][stats.bundle.first]
        if index in run.delivered:
            raise Violation(
                f"{run.name} delivered {_format_bundle(stats)} a second time at {now:.6f}"
            )
        if stats.run is run:
            raise Violation(f"{run.name} delivered its own {_format_bundle(stats)}")
        run.delivered.add(index)
        if not effect.history:
            run.pending_forwards.append((now + self._announce_timeout_s, index, links))
        stats.max_hops = max(stats.max_hops, effect.hop)
        stats.latencies.append(now - stats.published_at)
        if self.delivery_hook is not None:
            self.delivery_hook(run, effect, now)
        self._unhashed.append(pack("!dIB", now, index, effect.hop))
        if self.log is not None:
            self.log(
                f"{now:.6f} {run.name} received {_format_bundle(stats)} from {effect.peer.name}, "
                f"hop {effect.hop}, after {1e3 * (now - stats.published_at):.3f} ms"
            )

    def on_event(self, run: ProcessRun, effect: Effect, now: float) -> None:
        """Record an event that a node's protocol core reported."""
        self.event_counts[type(effect).__name__] += 1
        if self.log is not None:
            self.log(f"{now:.6f} {run.name} {format_event(effect)}")
        if isinstance(effect, MemberLagging | CaughtUp | FellBehind):
            self.lag_events.append((run, effect))
        if isinstance(effect, _MEMBER_EVENTS):
            self.member_events.append((now, run, effect))
            self._unhashed.append(f"{now:.9f} {run.name} {effect!r}".encode())

    def check_forwarded(self, run: ProcessRun, now: float) -> None:
        """Check that the node has pushed or announced every bundle whose deadline has passed."""
        while run.pending_forwards and run.pending_forwards[0][0] <= now:
            _, index, links = run.pending_forwards.popleft()
            for end in links:
                if (
                    not end.up
                    or end.journal_state.exchanged_bundles >> index & 1
                    or end.link.broken
                ):
                    continue
                if end.peer in self.malicious or end.owner.id in self.malicious:
                    continue
                stats = self._published[index]
                if not _is_in_digests(end.journal_state.digests, stats.bundle):
                    raise Violation(
                        f"{run.name} has {_format_bundle(stats)} but neither pushed nor announced "
                        f"it to {end.peer.name}, which never announced it either (at {now:.6f})"
                    )

    def check_incarnation(self, run: ProcessRun, epoch: int, incarnation: int) -> None:
        """Check that a node's incarnation never decreases within an epoch."""
        if epoch == run.incarnation[0] and incarnation < run.incarnation[1]:
            raise Violation(f"the incarnation of {run.name} fell to {incarnation}")
        run.incarnation = epoch, incarnation

    def _find_bundle(self, bundle: Bundle, action: str) -> BundleStats:
        index = self._bundle_indexes.get((bundle.origin, bundle.epoch), {}).get(bundle.first)
        if index is None or self._published[index].bundle.raw != bundle.raw:
            raise Violation(f"{bundle} {action} but was never broadcast")
        return self._published[index]

    # --- results ----------------------------------------------------------------------------------

    def published_count(self) -> int:
        """Return the number of bundles broadcast so far, for use as a later `since` argument."""
        return len(self._published)

    def stats_of(self, bundle: Bundle) -> BundleStats:
        """Return the statistics of `bundle` so far."""
        return self._find_bundle(bundle, "is looked up")

    def latencies(self, since: int = 0) -> list[float]:
        """Return the latency of each delivery of the bundles from index `since` on."""
        return [latency for stats in self._published[since:] for latency in stats.latencies]

    def last_latencies(self, since: int = 0) -> list[float]:
        """Return the latency of the last delivery of each bundle from index `since` on."""
        return [max(stats.latencies, default=math.inf) for stats in self._published[since:]]

    def cross_zone_copies(self, since: int = 0) -> list[int]:
        """Return the number of cross-zone copies of each bundle from index `since` on."""
        return [stats.cross_zone_copies for stats in self._published[since:]]

    def missing(self, since: int = 0) -> list[tuple[ProcessRun, Bundle]]:
        """Return the missing deliveries of the bundles from index `since` on."""
        return [
            (run, stats.bundle)
            for run in self.runs
            if run.alive and not run.left
            for index, stats in self._expected_bundles(run, since)
            if index not in run.delivered
        ]

    def _expected_bundles(self, run: ProcessRun, since: int) -> Iterable[tuple[int, BundleStats]]:
        if run.linked_at is None:
            return
        for index in range(since, len(self._published)):
            stats = self._published[index]
            if stats.run.alive and stats.run is not run and stats.published_at >= run.linked_at:
                yield index, stats

    def report(
        self, node_stats: Sequence[dict[str, int]], strikes: int, virtual_s: float, since: int = 0
    ) -> Report:
        """Summarize the bundles from index `since` on. Other counts cover the whole simulation.

        `node_stats` holds the broadcast counters of each live node.
        """
        live = [run for run in self.runs if run.alive and not run.left]
        expected = sum(
            stats.bundle.count for run in live for _, stats in self._expected_bundles(run, since)
        )
        lost = sum(bundle.count for _, bundle in self.missing(since))
        bundles = self._published[since:]
        first_bundles = [stats for stats in bundles if stats.bundle.first == 1]
        later_bundles = [stats for stats in bundles if stats.bundle.first > 1]
        latencies = self.latencies(since)
        return Report(
            nodes=len(live),
            published=sum(stats.bundle.count for stats in bundles),
            expected=expected,
            delivered=expected - lost,
            lost=lost,
            rmr_total=_rmr(bundles),
            rmr=_rmr(later_bundles),
            max_hops_flooded=max((stats.max_hops for stats in first_bundles), default=0),
            max_hops=max((stats.max_hops for stats in later_bundles), default=0),
            latency_s=(quantile(latencies, 0.5), quantile(latencies, 0.99), quantile(latencies, 1)),
            grafts=sum(counters["grafts_sent"] for counters in node_stats),
            prunes=sum(counters["prunes_sent"] for counters in node_stats),
            repairs=sum(counters["repairs_sent"] for counters in node_stats),
            strikes=strikes,
            frames=self.frames,
            virtual_s=virtual_s,
            detections=tuple(self._detection(at, run) for at, run in self.crashes),
            trace=self.trace_hash(),
        )

    def _flush_hash(self) -> None:
        self._hash.update(b"".join(self._unhashed))
        self._unhashed.clear()

    def trace_hash(self) -> str:
        """Return a hash of everything that happened, in order. Equal seeds give equal hashes."""
        self._flush_hash()
        return self._hash.hexdigest()

    def _detection(self, crashed_at: float, crashed: ProcessRun) -> Detection:
        survivors = [
            run
            for run in self.runs
            if run.alive and run.linked_at is not None and run.linked_at < crashed_at
        ]
        suspected = self._detection_delays(MemberSuspected, crashed.name, crashed_at)
        failed = self._detection_delays(MemberFailed, crashed.name, crashed_at)
        return Detection(
            crashed.name,
            _slowest_delay(suspected, survivors),
            _slowest_delay(failed, survivors),
        )

    def _detection_delays(
        self, kind: type[MemberSuspected | MemberFailed], name: str, crashed_at: float
    ) -> dict[int, float]:
        """Map `id(run)` to the delay from the crash to that run's first `kind` event on `name`."""
        delays: dict[int, float] = {}
        for now, run, effect in self.member_events:
            if now >= crashed_at and isinstance(effect, kind) and effect.node_id.name == name:
                delays.setdefault(id(run), now - crashed_at)
        return delays


def _slowest_delay(delays: dict[int, float], survivors: list[ProcessRun]) -> float | None:
    if any(id(run) not in delays for run in survivors):
        return None
    return max((delays[id(run)] for run in survivors), default=None)


def _rmr(bundles: Sequence[BundleStats]) -> float:
    deliveries = sum(len(stats.latencies) * stats.bundle.count for stats in bundles)
    copies = sum(stats.copies * stats.bundle.count for stats in bundles)
    return copies / deliveries - 1 if deliveries else 0.0


def quantile(values: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank quantile of `values`, or 0 if there are none."""
    ordered = sorted(values) or [0.0]
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]


def _is_in_digests(digests: Iterable[Digest], bundle: Bundle) -> bool:
    return any(
        (entry.origin, entry.epoch) == (bundle.origin, bundle.epoch)
        and any(first <= bundle.first and bundle.last <= last for first, last in entry.held)
        for digest in digests
        for entry in digest.entries
    )


def format_event(effect: Effect) -> str:
    """Return an event's type and the name of the node that it concerns."""
    subject = getattr(effect, "record", effect)
    node_id = getattr(subject, "node_id", None) or getattr(effect, "peer", None)
    return type(effect).__name__ + (f" {node_id.name}" if isinstance(node_id, NodeId) else "")


def _format_bundle(stats: BundleStats) -> str:
    bundle = stats.bundle
    return f"{stats.run.name}/{bundle.epoch}/{bundle.first}..{bundle.last}"


def _format_delay(seconds: float | None) -> str:
    return "(did not happen)" if seconds is None else f"after {seconds:.2f} s"
