"""The journal of a simulation, which checks all rules while the cluster runs, and its report.

The journal only observes: no core ever sees what it holds. It raises `Violation` as soon as one of
these rules is broken:

- A node delivers each bundle at most once in one life.
- Nodes deliver and announce only bundles that their origin has broadcast.
- No node considers itself dead, and no node's incarnation falls.
- A node pushes or announces each delivered bundle on each link that was up, unless the peer has
  announced it, within `announced_within_s` (proto/broadcast/lazy_push.py).
- Tables stay within their limits.

At the end, `missing` tells which living nodes lack messages of living origins.
"""

import hashlib
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from struct import pack

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import (
    Bundle,
    Chunk,
    Digest,
    DigestRow,
    Gossip,
    IHave,
    Lane,
    Message,
    Repair,
)
from plumtree_quic.proto.effects import (
    CaughtUp,
    Deliver,
    Effect,
    FellBehind,
    LeftBehind,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
)
from plumtree_quic.sim.network import End

TOLD_SLACK_S = 0.001
UNHASHED_MAX = 10_000
_BUNDLES = (Gossip, Chunk, Repair)
_MEMBER_FACTS = (MemberJoined, MemberUpdated, MemberSuspected, MemberFailed, MemberLeft)


class Violation(AssertionError):
    """A rule was broken. The message says which one, where and when."""


@attrs.define(eq=False)
class Life:
    """One life of one node: the time from a start to the next one.

    linked_at: when its first link came up. The node must get everything published from then on.
    due: (when, bundle, links): by then the node must have pushed or announced it on these links.
    """

    name: str
    epoch: int
    alive: bool = True
    linked_at: float | None = None
    left: bool = False
    delivered: set[int] = attrs.field(factory=set)
    due: deque[tuple[float, int, tuple[End, ...]]] = attrs.field(factory=deque)
    incarnation: tuple[int, int] = (0, -1)


@attrs.define(eq=False)
class Story:
    """One bundle.

    at: when it was broadcast. copies: how many arrived anywhere. crossings: how many pushed copies
    crossed between zones. hop: the most links that a delivered copy crossed. latencies: of each
    delivery, in seconds.
    """

    bundle: Bundle
    life: Life
    at: float
    copies: int = 0
    crossings: int = 0
    hop: int = 0
    latencies: list[float] = attrs.field(factory=list)


@attrs.frozen
class Detection:
    """How many seconds after a crash the survivors noticed it. None: not all of them did."""

    name: str
    first_suspected_s: float | None
    suspected_s: float | None
    failed_s: float | None


@attrs.frozen
class Report:
    """The result of a run. Counts are of messages, times in virtual seconds.

    expected: how many deliveries there should be: each message of an origin that lives, at each
    node that lived and had a link when it was published. rmr_total: superfluous copies per delivery
    (Leitao et al., section 4.1). rmr: the same without the first bundle of each origin.
    hop_flooded, hop_last: the most links that a first bundle and a later one crossed.
    """

    nodes: int
    published: int
    expected: int
    delivered: int
    lost: int
    rmr_total: float
    rmr: float
    hop_flooded: int
    hop_last: int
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
        p50, p99, most = (f"{1000 * each:.1f}" for each in self.latency_s)
        found = [
            f"crash of {d.name}: suspected by all {_after(d.suspected_s)}, failed for all "
            f"{_after(d.failed_s)}"
            for d in self.detections
        ]
        return [
            f"{self.nodes} nodes, {self.published} messages, {self.virtual_s:.1f} s of virtual "
            f"time, {self.frames} frames",
            f"delivered {self.delivered} of {self.expected}, lost {self.lost}",
            f"RMR {self.rmr:.4f} after each origin's first bundle, {self.rmr_total:.4f} in all",
            f"last hop {self.hop_last}, of first bundles {self.hop_flooded}",
            f"latency p50 {p50} ms, p99 {p99} ms, max {most} ms",
            f"{self.grafts} grafts, {self.repairs} repairs, {self.prunes} prunes, "
            f"{self.strikes} strikes",
            *found,
            f"trace {self.trace}",
        ]


class Journal:
    """Observes one run of a cluster."""

    def __init__(self, announced_within_s: float) -> None:
        self._interval_s = announced_within_s + TOLD_SLACK_S
        self._published: list[Story] = []
        self._streams: dict[tuple[MemberKey, int], dict[int, int]] = {}
        self._hash = hashlib.blake2b(digest_size=16)
        # The part of the trace that is not hashed yet. Many small pieces would take longer.
        self._unhashed: list[bytes] = []
        self.frames = 0
        self.counts: Counter[str] = Counter()
        self.facts: list[tuple[float, Life, Effect]] = []
        # Members that publishers left behind or wait for again, as nodes learnt it.
        self.lags: list[tuple[Life, LeftBehind | CaughtUp | FellBehind]] = []
        self.lives: list[Life] = []
        self.crashes: list[tuple[float, Life]] = []
        # Nodes that lie on purpose. What they say or leave out breaks no rule.
        self.liars: set[NodeId] = set()
        # Ordered readers, which are called with each delivery.
        self.also_delivered: Callable[[Life, Deliver, float], None] | None = None
        # Called with a line of text for each broadcast, delivery and event.
        self.tell: Callable[[str], None] | None = None

    # --- what the network carries ---------------------------------------------------------------

    def on_frame(
        self, now: float, source: End, target: End, lane: Lane | None, body: bytes
    ) -> None:
        """A frame or a datagram arrives."""
        self.frames += 1
        head = pack("!dbI", now, -1 if lane is None else lane, len(body))
        unhashed = self._unhashed
        unhashed += (head, source.mark, target.mark, body)
        if len(unhashed) > UNHASHED_MAX:
            self._hash_all()

    def on_received(self, end: End, message: Message) -> None:
        """A node receives a message on a link."""
        if isinstance(message, IHave):
            self.on_told(end, message)
            return
        if isinstance(message, _BUNDLES):
            item = self._find(message.bundle, "arrives")
            item.copies += 1
            zones = end.network.zones
            if isinstance(message, Gossip | Chunk) and zones[end.peer] != zones[end.owner.id]:
                item.crossings += 1
        elif isinstance(message, Digest):
            end.notes.digests.append(message)
        self.on_told(end, message)

    def on_told(self, end: End, message: Message) -> None:
        """A node has sent or received a message on a link."""
        if isinstance(message, IHave):
            for entry in message.announcements:
                stream = self._streams.get((entry.origin, entry.epoch))
                if stream is None or entry.first not in stream:
                    raise Violation(
                        f"{end.owner.id.name} or {end.peer.name} announces {entry}, "
                        "which was never broadcast"
                    )
                if entry.first == entry.last:
                    end.notes.told |= 1 << stream[entry.first]
                    continue
                for seq in range(entry.first, entry.last + 1):
                    index = stream.get(seq)
                    if index is not None:
                        end.notes.told |= 1 << index
        elif isinstance(message, _BUNDLES):
            bundle = message.bundle
            end.notes.told |= 1 << self._streams[bundle.origin, bundle.epoch][bundle.first]

    # --- what nodes do --------------------------------------------------------------------------

    def on_published(self, life: Life, bundle: Bundle, links: tuple[End, ...], now: float) -> None:
        """An origin broadcasts a bundle."""
        index = len(self._published)
        self._published.append(Story(bundle, life, now))
        self._streams.setdefault((bundle.origin, bundle.epoch), {})[bundle.first] = index
        life.due.append((now + self._interval_s, index, links))
        if self.tell is not None:
            self.tell(f"{now:.6f} {life.name} broadcasts {_show(self._published[index])}")

    def on_delivered(self, life: Life, effect: Deliver, links: tuple[End, ...], now: float) -> None:
        """A node delivers a bundle to its application."""
        item = self._find(effect.bundle, "is delivered")
        index = self._streams[item.bundle.origin, item.bundle.epoch][item.bundle.first]
        if index in life.delivered:
            raise Violation(f"{life.name} delivers {_show(item)} twice, now at {now:.6f}")
        if item.life is life:
            raise Violation(f"{life.name} delivers its own {_show(item)}")
        life.delivered.add(index)
        if not effect.history:
            life.due.append((now + self._interval_s, index, links))
        item.hop = max(item.hop, effect.hop)
        item.latencies.append(now - item.at)
        if self.also_delivered is not None:
            self.also_delivered(life, effect, now)
        self._unhashed.append(pack("!dIB", now, index, effect.hop))
        if self.tell is not None:
            self.tell(
                f"{now:.6f} {life.name} has {_show(item)} by {effect.peer.name}, "
                f"hop {effect.hop}, after {1e3 * (now - item.at):.3f} ms"
            )

    def on_fact(self, life: Life, effect: Effect, now: float) -> None:
        """A core reports a fact."""
        self.counts[type(effect).__name__] += 1
        if self.tell is not None:
            self.tell(f"{now:.6f} {life.name} {describe(effect)}")
        if isinstance(effect, LeftBehind | CaughtUp | FellBehind):
            self.lags.append((life, effect))
        if isinstance(effect, _MEMBER_FACTS):
            self.facts.append((now, life, effect))
            self._unhashed.append(f"{now:.9f} {life.name} {effect!r}".encode())

    def check_told(self, life: Life, now: float) -> None:
        """Check that the node has pushed or announced what it delivered an interval ago."""
        while life.due and life.due[0][0] <= now:
            _, index, links = life.due.popleft()
            for end in links:
                if not end.up or end.notes.told >> index & 1 or end.link.broken:
                    continue
                if end.peer in self.liars or end.owner.id in self.liars:
                    continue
                item = self._published[index]
                if not _covered(end.notes.digests, item.bundle):
                    raise Violation(
                        f"{life.name} has {_show(item)} and neither pushed nor announced it to "
                        f"{end.peer.name}, which never announced it either; now at {now:.6f}"
                    )

    def check_incarnation(self, life: Life, epoch: int, incarnation: int) -> None:
        """Check that the incarnation of a node only grows within an epoch."""
        if epoch == life.incarnation[0] and incarnation < life.incarnation[1]:
            raise Violation(f"the incarnation of {life.name} fell to {incarnation}")
        life.incarnation = epoch, incarnation

    def _find(self, bundle: Bundle, what: str) -> Story:
        index = self._streams.get((bundle.origin, bundle.epoch), {}).get(bundle.first)
        if index is None or self._published[index].bundle.raw != bundle.raw:
            raise Violation(f"{bundle} {what} and was never broadcast")
        return self._published[index]

    # --- at the end -----------------------------------------------------------------------------

    def published(self) -> int:
        """Return how many bundles were broadcast so far, for `report` of the next phase."""
        return len(self._published)

    def story_of(self, bundle: Bundle) -> Story:
        """Return the story of `bundle` so far."""
        return self._find(bundle, "is asked for")

    def latencies(self, since: int = 0) -> list[float]:
        """Return the latency of each delivery, of the bundles from number `since` on."""
        return [each for item in self._published[since:] for each in item.latencies]

    def crossings(self, since: int = 0) -> list[int]:
        """Return the crossings of each bundle from number `since` on."""
        return [item.crossings for item in self._published[since:]]

    def missing(self, since: int = 0) -> list[tuple[Life, Bundle]]:
        """Return the deliveries that are missing, of the bundles from number `since` on."""
        return [
            (life, item.bundle)
            for life in self.lives
            if life.alive and not life.left
            for index, item in self._due(life, since)
            if index not in life.delivered
        ]

    def _due(self, life: Life, since: int) -> Iterable[tuple[int, Story]]:
        if life.linked_at is None:
            return
        for index in range(since, len(self._published)):
            item = self._published[index]
            if item.life.alive and item.life is not life and item.at >= life.linked_at:
                yield index, item

    def report(
        self, stats: Sequence[dict[str, int]], strikes: int, virtual_s: float, since: int = 0
    ) -> Report:
        """Sum up the bundles from number `since` on; other counts are of the whole run.

        stats: the counters of each living node's broadcast half.
        """
        living = [life for life in self.lives if life.alive and not life.left]
        expected = sum(item.bundle.count for life in living for _, item in self._due(life, since))
        lost = sum(bundle.count for _, bundle in self.missing(since))
        everything = self._published[since:]
        first = [item for item in everything if item.bundle.first == 1]
        later = [item for item in everything if item.bundle.first > 1]
        latencies = self.latencies(since)
        return Report(
            nodes=len(living),
            published=sum(item.bundle.count for item in everything),
            expected=expected,
            delivered=expected - lost,
            lost=lost,
            rmr_total=_rmr(everything),
            rmr=_rmr(later),
            hop_flooded=max((item.hop for item in first), default=0),
            hop_last=max((item.hop for item in later), default=0),
            latency_s=(
                quantile(latencies, 0.5),
                quantile(latencies, 0.99),
                max(latencies, default=0.0),
            ),
            grafts=sum(each["grafts_sent"] for each in stats),
            prunes=sum(each["prunes_sent"] for each in stats),
            repairs=sum(each["repairs_sent"] for each in stats),
            strikes=strikes,
            frames=self.frames,
            virtual_s=virtual_s,
            detections=tuple(self._detection(at, life) for at, life in self.crashes),
            trace=self.trace(),
        )

    def _hash_all(self) -> None:
        self._hash.update(b"".join(self._unhashed))
        self._unhashed.clear()

    def trace(self) -> str:
        """A hash over everything that happened, in order: equal seeds give equal ones."""
        self._hash_all()
        return self._hash.hexdigest()

    def _detection(self, at: float, crashed: Life) -> Detection:
        witnesses = [life for life in self.lives if life.alive and life.linked_at is not None]
        witnesses = [life for life in witnesses if (life.linked_at or 0.0) < at]
        suspected = self._learnt(MemberSuspected, crashed.name, at)
        failed = self._learnt(MemberFailed, crashed.name, at)
        return Detection(
            crashed.name,
            min(suspected.values(), default=None),
            _last(suspected, witnesses),
            _last(failed, witnesses),
        )

    def _learnt(
        self, kind: type[MemberSuspected | MemberFailed], name: str, since: float
    ) -> dict[int, float]:
        """Per life: how long after `since` it was first told so of `name`."""
        found: dict[int, float] = {}
        for now, life, effect in self.facts:
            if now >= since and isinstance(effect, kind) and effect.node_id.name == name:
                found.setdefault(id(life), now - since)
        return found


def _last(learnt: dict[int, float], witnesses: list[Life]) -> float | None:
    if any(id(life) not in learnt for life in witnesses):
        return None
    return max((learnt[id(life)] for life in witnesses), default=None)


def _rmr(items: Sequence[Story]) -> float:
    needed = sum(len(item.latencies) * item.bundle.count for item in items)
    copies = sum(item.copies * item.bundle.count for item in items)
    return copies / needed - 1 if needed else 0.0


def quantile(values: Sequence[float], share: float) -> float:
    """Return the smallest value that at least this share of `values` does not exceed."""
    ordered = sorted(values) or [0.0]
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]


def _covered(digests: Iterable[Digest], bundle: Bundle) -> bool:
    rows: Iterable[DigestRow] = (row for digest in digests for row in digest.rows)
    return any(
        row.origin == bundle.origin
        and row.epoch == bundle.epoch
        and any(first <= bundle.first and bundle.last <= last for first, last in row.held)
        for row in rows
    )


def describe(effect: Effect) -> str:
    """A fact in a few words: its kind, and whom it is about."""
    about = getattr(effect, "record", effect)
    who = getattr(about, "node_id", None) or getattr(effect, "peer", None)
    return type(effect).__name__ + (f" {who.name}" if isinstance(who, NodeId) else "")


def _show(item: Story) -> str:
    bundle = item.bundle
    return f"{item.life.name}/{bundle.epoch}/{bundle.first}..{bundle.last}"


def _after(seconds: float | None) -> str:
    return "not before the end" if seconds is None else f"after {seconds:.2f} s"
