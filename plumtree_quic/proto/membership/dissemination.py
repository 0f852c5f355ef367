"""Passes facts on: once to every link that has not brought them, and a few times on probes.

The control lanes carry every fact. Facts that also ride on probes get round a lane that is slow;
SWIM, section 4.1, lets each ride a bounded number of times, the least-sent first.

A fact travels ahead of the record that it belongs to. A node that has fetched a changed record
therefore offers it to its neighbors, in a Records frame that has only the fact.
"""

import math
from collections.abc import Callable, Iterable

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import Fact, Facts, MemberState, Records
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.membership.context import Shared

# Facts leave at most this often, many in one frame. The first after a pause leaves at once, and so
# do facts that contradict others. If half of a thousand members die, each of the others passes on
# two thousand accusations within a second or two. The pause is short beside any suspicion, even
# over all hops. A guess.
NEWS_EVERY_S = 0.05
# Facts in one frame: the control lane takes no larger ones.
FACTS_BYTES_MAX = 30_000

# A probe has at most 1,100 bytes. Type, nonce and list header leave this much for facts.
RIDING_BYTES_MAX = 1_080
FACTS_PER_PROBE_MAX = 32
# What a byte string of this size costs in a list beside its bytes.
ITEM_BYTES = 3
# Lambda of SWIM's lambda * log(n) rule; memberlist's RetransmitMult is 4, three papers use 3.
RIDES_FACTOR = 3
WAITING_MAX = 256

_FactId = tuple[MemberKey, int, int, MemberState, MemberKey]


class News:
    """Facts on their way to the neighbours of this node."""

    def __init__(self, shared: Shared) -> None:
        self._table = shared.table
        self._counters = shared.counters
        self._timer = shared.timer
        # Facts that have not left yet, and the links that brought them.
        self._waiting: dict[_FactId, tuple[Fact, dict[NodeId, None]]] = {}
        self._offers: dict[MemberKey, Fact] = {}
        self._is_urgent = False
        self._next_at = float("-inf")
        self._riding = Piggyback()

    def is_waiting(self, fact: Fact, peer: NodeId) -> bool:
        """Whether `fact` has not left yet. Then `peer`, which brought it, needs no copy."""
        waiting = self._waiting.get(_fact_id(fact))
        if waiting is None:
            return False
        waiting[1][peer] = None
        return True

    def add(self, fact: Fact, bringer: NodeId | None, now: float, *, urgent: bool = False) -> None:
        """Pass `fact` on to every link but that of its `bringer`, and on probes.

        urgent: it contradicts what others believe, so it leaves at the end of this turn, and all
        that waits leaves with it.
        """
        self._is_urgent = self._is_urgent or urgent
        _, bringers = self._waiting.setdefault(_fact_id(fact), (fact, {}))
        if bringer is not None:
            bringers[bringer] = None
        self._riding.add(fact)
        self._timer.set(now if urgent else max(now, self._next_at))

    def offer(self, fact: Fact, now: float) -> None:
        """Tell the neighbors that this node has a changed record of the subject of `fact`."""
        self._offers[fact.subject] = fact
        self._timer.set(max(now, self._next_at))

    def send(self, peers: Callable[[], Iterable[NodeId]], now: float) -> list[Effect]:
        """Send the facts that are due to these peers, in as few frames as they fit."""
        if not (self._waiting or self._offers) or not (self._is_urgent or self._next_at <= now):
            return []
        self._is_urgent = False
        self._next_at = now + NEWS_EVERY_S
        news = list(self._waiting.values())
        self._waiting.clear()
        offers = _pages(self._offers.values())
        self._offers.clear()
        effects: list[Effect] = []
        for peer in peers():
            facts = [fact for fact, bringers in news if peer not in bringers]
            self._counters.facts_relayed += len(facts)
            effects += fact_frames(peer, facts)
            effects += [Send(peer, Records((), page)) for page in offers]
        return effects

    def ride(self, receiver: MemberKey) -> tuple[Fact, ...]:
        """The facts for one probe to `receiver`."""
        return self._riding.take(self._table.alive_count(), receiver)

    def deadlines(self) -> list[float]:
        """When `send` has something to do."""
        return [self._next_at] if self._waiting or self._offers else []


def _fact_id(fact: Fact) -> _FactId:
    return (fact.subject, fact.epoch, fact.incarnation, fact.state, fact.signer)


def fact_frames(peer: NodeId, facts: Iterable[Fact]) -> list[Effect]:
    """Send these facts to `peer`, in as few frames as they fit."""
    return [Send(peer, Facts(page)) for page in _pages(facts)]


def _pages(facts: Iterable[Fact]) -> list[tuple[Fact, ...]]:
    pages: list[list[Fact]] = []
    room = 0
    for fact in facts:
        size = len(fact.raw) + ITEM_BYTES
        if not pages or size > room:
            pages.append([])
            room = FACTS_BYTES_MAX
        pages[-1].append(fact)
        room -= size
    return [tuple(page) for page in pages]


# --- on probes ------------------------------------------------------------------------------------


def rides_max(members: int) -> int:
    """How often one fact rides in a cluster of `members`: 3 * log2(n + 1), rounded up."""
    return RIDES_FACTOR * math.ceil(math.log2(members + 1))


@attrs.define
class _Rider:
    fact: Fact
    rides: int = 0


class Piggyback:
    """Facts that ride on probes, one for each subject and signer: the newest."""

    def __init__(self) -> None:
        self._riders: dict[tuple[MemberKey, MemberKey], _Rider] = {}
        # The signers of a subject's facts. Without it, `add` would look through all riders, and
        # when many nodes join, facts come by the thousand.
        self._signers: dict[MemberKey, dict[MemberKey, None]] = {}

    def __len__(self) -> int:
        return len(self._riders)

    def add(self, fact: Fact) -> None:
        """Let `fact` ride from now on; beyond 256 facts the oldest gives up its place."""
        subject, signer = fact.subject, fact.signer
        if signer == subject:
            # The subject spoke: what others said about it before is refuted or pointless.
            for other in self._signers.pop(subject, ()):
                del self._riders[subject, other]
        else:
            self._riders.pop((subject, signer), None)
        self._riders[subject, signer] = _Rider(fact)
        self._signers.setdefault(subject, {})[signer] = None
        while len(self._riders) > WAITING_MAX:
            self._drop(*next(iter(self._riders)))

    def _drop(self, subject: MemberKey, signer: MemberKey) -> None:
        del self._riders[subject, signer]
        signers = self._signers[subject]
        del signers[signer]
        if not signers:
            del self._signers[subject]

    def take(self, members: int, receiver: MemberKey) -> tuple[Fact, ...]:
        """The facts for one probe to `receiver` in a cluster of `members`.

        Facts about the receiver come first, for it alone can refute them; then the least-sent
        facts, the newest of them first.
        """
        if not self._riders:
            return ()
        limit = rides_max(members)
        order = sorted(
            enumerate(self._riders.values()),
            key=lambda each: (each[1].fact.subject != receiver, each[1].rides, -each[0]),
        )
        facts: list[Fact] = []
        room = RIDING_BYTES_MAX
        for _, rider in order:
            size = len(rider.fact.raw) + ITEM_BYTES
            if size > room:
                continue
            room -= size
            rider.rides += 1
            facts.append(rider.fact)
            if rider.rides >= limit:
                self._drop(rider.fact.subject, rider.fact.signer)
            if len(facts) >= FACTS_PER_PROBE_MAX:
                break
        return tuple(facts)
