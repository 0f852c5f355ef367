"""Checks FIFO delivery in a simulation, using one ordered subscriber per process (`ProcessRun`).

The checker only observes, and never affects the nodes. It enforces these invariants:

- A subscriber receives each origin's messages, and the gaps between them, in ascending order.
- Every delivered message is released to the subscriber, held back, or part of a reported gap.
"""

from functools import partial

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey
from plumtree_quic.proto.effects import Deliver
from plumtree_quic.pubsub.fifo import HoldBackQueue, MissingRange
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.host import Host
from plumtree_quic.sim.journal import ProcessRun, Violation

GAP_TIMEOUT_S = 60.0
"""How long to wait for a missing message. Longer than most generated partitions."""
QUIET_S = 0.5  # the `quiet_s` of `HoldBackQueue`
MAX_HELD_MESSAGES = 100_000
FLUSH_INTERVAL_S = 0.25

_MessageId = tuple[MemberKey, int, int]
"""(origin, epoch, sequence number)."""


@structs.define(eq=False)
class _OrderedSubscriber:
    """One ordered subscriber. `positions` holds the last (epoch, seq) released for each origin."""

    queue: HoldBackQueue[_MessageId]
    delivered: int = 0
    released: int = 0
    gaps: list[MissingRange] = attrs.field(factory=list)
    positions: dict[MemberKey, tuple[int, int]] = attrs.field(factory=dict)


class FifoChecker:
    """Checks FIFO order on every node of a cluster. Create it before the first broadcast."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._subscribers: dict[ProcessRun, _OrderedSubscriber] = {}
        cluster.journal.delivery_hook = self._on_delivered
        cluster.time.after(FLUSH_INTERVAL_S, self._flush)

    def _on_delivered(self, run: ProcessRun, effect: Deliver, now: float) -> None:
        subscriber = self._subscribers.get(run)
        if subscriber is None:
            queue: HoldBackQueue[_MessageId] = HoldBackQueue(
                gap_timeout_s=GAP_TIMEOUT_S, quiet_s=QUIET_S, max_items=MAX_HELD_MESSAGES
            )
            subscriber = self._subscribers[run] = _OrderedSubscriber(queue)
        bundle = effect.bundle
        origin = bundle.origin
        epoch = bundle.epoch
        first = bundle.first
        last = bundle.last
        items = [(origin, epoch, seq) for seq in range(first, last + 1)]
        subscriber.delivered += len(items)
        late_before = subscriber.queue.late
        ready = subscriber.queue.put(origin, epoch, first, last, items, now, bundle.previous)
        if subscriber.queue.late > late_before:
            # The bundle arrived after its messages had been reported as a gap.
            ready = []
        self._release(run, subscriber, ready)

    def _flush(self) -> None:
        now = self._cluster.time.now
        for host in self._cluster.hosts.values():
            subscriber = self._subscribers.get(host.run)
            if subscriber is not None and subscriber.queue.is_waiting and host.is_running():
                self._flush_one(host, subscriber, now)
        self._cluster.time.after(FLUSH_INTERVAL_S, self._flush)

    def _flush_one(self, host: Host, subscriber: _OrderedSubscriber, now: float) -> None:
        broadcasts = host.core.broadcasts
        ready = subscriber.queue.release_ready(
            broadcasts.streams.seen_through,
            partial(broadcasts.baseline.expects_more, now=host.now()),
            now,
        )
        self._release(host.run, subscriber, ready)

    def _release(
        self,
        run: ProcessRun,
        subscriber: _OrderedSubscriber,
        ready: list[_MessageId | MissingRange],
    ) -> None:
        for item in ready:
            if isinstance(item, MissingRange):
                origin = item.origin
                epoch = item.epoch
                first = item.first
                last = item.last
                subscriber.gaps.append(item)
            else:
                origin, epoch, first = item
                last = item[2]
                subscriber.released += 1
            if (epoch, first) <= subscriber.positions.get(origin, (0, 0)):
                raise Violation(
                    f"FIFO: {run.name} received message {first} of epoch {epoch} after "
                    f"{subscriber.positions[origin]} from the same origin"
                )
            subscriber.positions[origin] = (epoch, last)
        queue = subscriber.queue
        if subscriber.released + queue.late + queue.held != subscriber.delivered:
            raise Violation(
                f"unaccounted messages: {run.name} delivered {subscriber.delivered}, but released "
                f"{subscriber.released}, holds {queue.held} and dropped {queue.late} as late"
            )

    def held_count(self) -> int:
        """Return the number of messages held back at live nodes."""
        return sum(
            subscriber.queue.held
            for run, subscriber in self._subscribers.items()
            if run.alive and not run.left
        )

    def released(self, run: ProcessRun) -> tuple[int, tuple[MissingRange, ...]]:
        """Return how many messages were released to this process's subscriber, and its gaps."""
        subscriber = self._subscribers.get(run)
        return (subscriber.released, tuple(subscriber.gaps)) if subscriber is not None else (0, ())
