"""Checks FIFO delivery in a simulation, with one ordered subscriber per process run.

Like the journal, the checker only observes. It enforces these invariants:

- A subscriber receives each origin's messages, and the gaps between them, in ascending order.
- Every delivered message is released to the subscriber, held back, or part of a reported gap.
"""

from functools import partial

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.node.pubsub.fifo import HoldBack, Hole
from plumtree_quic.proto.effects import Deliver
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.host import Host
from plumtree_quic.sim.journal import Life, Violation

HOLD_S = 60.0
"""How long to wait for a missing message. Longer than most generated partitions."""
QUIET_S = 0.5
ITEMS_MAX = 100_000
SETTLE_EVERY_S = 0.25

_Item = tuple[MemberKey, int, int]
"""(origin, epoch, sequence number)."""


@attrs.define(eq=False)
class _Reader:
    """One ordered subscriber. `positions` holds the last (epoch, seq) released for each origin."""

    back: HoldBack[_Item]
    delivered: int = 0
    handed: int = 0
    holes: list[Hole] = attrs.field(factory=list)
    at: dict[MemberKey, tuple[int, int]] = attrs.field(factory=dict)


class Readers:
    """Checks FIFO order on every node of a cluster. Create it before the first broadcast."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._readers: dict[Life, _Reader] = {}
        cluster.journal.also_delivered = self._on_delivered
        cluster.time.after(SETTLE_EVERY_S, self._settle)

    def _on_delivered(self, run: Life, effect: Deliver, now: float) -> None:
        subscriber = self._readers.get(run)
        if subscriber is None:
            queue: HoldBack[_Item] = HoldBack(hold_s=HOLD_S, quiet_s=QUIET_S, items_max=ITEMS_MAX)
            subscriber = self._readers[run] = _Reader(queue)
        bundle = effect.bundle
        key, epoch, first, last = bundle.origin, bundle.epoch, bundle.first, bundle.last
        items = [(key, epoch, seq) for seq in range(first, last + 1)]
        subscriber.delivered += len(items)
        late = subscriber.back.late
        ready = subscriber.back.put(key, epoch, first, last, items, now, bundle.previous)
        if subscriber.back.late > late:
            # It arrived after its gap was already reported.
            ready = []
        self._hand_over(run, subscriber, ready)

    def _settle(self) -> None:
        now = self._cluster.time.now
        for host in self._cluster.hosts.values():
            subscriber = self._readers.get(host.life)
            if subscriber is not None and subscriber.back.is_waiting and host.awake():
                self._settle_one(host, subscriber, now)
        self._cluster.time.after(SETTLE_EVERY_S, self._settle)

    def _settle_one(self, host: Host, subscriber: _Reader, now: float) -> None:
        broadcasts = host.core.broadcasts
        ready = subscriber.back.settle(
            broadcasts.streams.seen_through, partial(broadcasts.arrival.awaits, now=host.now()), now
        )
        self._hand_over(host.life, subscriber, ready)

    def _hand_over(self, run: Life, subscriber: _Reader, ready: list[_Item | Hole]) -> None:
        for item in ready:
            if isinstance(item, Hole):
                origin, epoch, first, last = item.origin, item.epoch, item.first, item.last
                subscriber.holes.append(item)
            else:
                (origin, epoch, first), last = item, item[2]
                subscriber.handed += 1
            if (epoch, first) <= subscriber.at.get(origin, (0, 0)):
                raise Violation(
                    f"FIFO: {run.name} received message {first} of epoch {epoch} after "
                    f"{subscriber.at[origin]} from the same origin"
                )
            subscriber.at[origin] = (epoch, last)
        queue = subscriber.back
        if subscriber.handed + queue.late + queue.held != subscriber.delivered:
            raise Violation(
                f"unaccounted messages: {run.name} delivered {subscriber.delivered}, but released "
                f"{subscriber.handed}, holds {queue.held} and dropped {queue.late} as late"
            )

    def held(self) -> int:
        """Return the number of messages held back at live nodes."""
        live = (
            subscriber for run, subscriber in self._readers.items() if run.alive and not run.left
        )
        return sum(subscriber.back.held for subscriber in live)

    def given(self, run: Life) -> tuple[int, tuple[Hole, ...]]:
        """Return the number of messages released during `run`, and the gaps reported."""
        subscriber = self._readers.get(run)
        return (subscriber.handed, tuple(subscriber.holes)) if subscriber is not None else (0, ())
