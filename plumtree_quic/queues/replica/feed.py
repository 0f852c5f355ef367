"""A group's subscription, which passes on each message together with its signed bundle.

A late key holds back the group's other messages from the same bundle, and in a durable group, the
rest of that job store's backlog. A new replica waits for the key before it starts.
"""

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any

from plumtree_quic.api.message import Gap, Message
from plumtree_quic.api.subscribe import WhenFull
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.pubsub.chunks import DroppedMessage
from plumtree_quic.pubsub.fifo import (
    ExpectsEarlier,
    IsAwaited,
    MissingRange,
    PredatesNode,
    SeenThrough,
)
from plumtree_quic.pubsub.subscription import OrderedSubscription
from plumtree_quic.queues.protocol.replica.backlog import Parcel
from plumtree_quic.queues.protocol.replica.members import InTransit
from plumtree_quic.queues.replica.history import History
from plumtree_quic.store.contract import StoredBundle

MakeParcel = Callable[[Sequence[StoredBundle], Sequence[Message], float], Parcel | None]


class Feed(OrderedSubscription):
    """Passes parcels to `receive`, in order if `is_fifo`. Reading it yields only gaps.

    It is always an ordered subscription, because those learn the sequence numbers of all topics.
    `is_needed` tells whether the group could be missing a range of messages. If not, because other
    replicas forward them, the range is neither a gap nor late. `skip` and `received_through` are
    those of `Replica`, and `on_held` is its `reserve_keys`. `hold` returns whether it has taken a
    parcel of history, which could otherwise count as late. See held.py.

    Attributes:
        held_back: the parcels that wait for earlier ones.
    """

    _feeds_group = True

    def __init__(
        self,
        end: Callable[[object], None],
        topic: str | tuple[str, ...] | None,
        own: bool,
        buffer: int,
        *,
        gap_timeout_s: float,
        quiet_s: float,
        key_timeout_s: float,
        expects_earlier: ExpectsEarlier,
        predates_node: PredatesNode,
        when_full: WhenFull,
        buffer_bytes: int,
        history: History,
        make_parcel: MakeParcel,
        hold: Callable[[Parcel, float], bool],
        receive: Callable[[Parcel], None],
        skip: Callable[[Process, int, int, float], None],
        is_needed: Callable[[Process, int, int], bool],
        received_through: Callable[[Process, int], int],
        on_held: Callable[[Parcel, float, float], None],
        is_fifo: bool,
        is_owed_history: bool,
    ) -> None:
        super().__init__(
            end,
            topic,
            own,
            buffer,
            gap_timeout_s=gap_timeout_s,
            quiet_s=quiet_s,
            key_timeout_s=key_timeout_s,
            expects_earlier=expects_earlier,
            # A group with durable=True is also owed the jobs from before its first replica.
            predates_node=(lambda *_: False) if is_owed_history else predates_node,
            when_full=when_full,
            buffer_bytes=buffer_bytes,
        )
        self._history = history
        self._make_parcel = make_parcel
        self._hold = hold
        self._receive = receive
        self._on_skipped = skip
        self._is_needed = is_needed
        self._received_through = received_through
        self._on_held = on_held
        self._is_fifo = is_fifo
        # The chunks of incomplete messages, by stream and first sequence number.
        self._chunks: dict[tuple[Process, int], dict[int, StoredBundle]] = {}
        self.held_back: set[Parcel] = set()

    def in_transit(self) -> list[InTransit]:
        """Return the group's messages that are incomplete, held back or waiting for a key."""
        held = [
            InTransit(
                stream=each.stream,
                first=each.first,
                last=each.last,
                seqs=each.entries,
                is_declared=each.is_declared,
                parcel=each,
            )
            for each in self.held_back
        ]
        # If a key never arrives, its messages are counted as unreadable instead.
        for stream, seqs in self._deferred.items():
            held += [InTransit(stream, first, last, ()) for first, last in seqs.ranges()]
        for (stream, first), chunks in self._chunks.items():
            bundle = next(iter(chunks.values())).bundle
            if self.matches(bundle.topics[0]):
                large = InTransit(stream, *bundle.chunk_range, (first,), is_incomplete=True)
                held.append(large._replace(is_declared=self._history.is_declared(bundle)))
        return held

    def is_due(self, bundle: Bundle, awaited_topics: Iterable[str], *, is_retry: bool) -> bool:
        """History is skipped, so it needs no key."""
        awaited = () if self._history.covers(bundle) else awaited_topics
        return super().is_due(bundle, awaited, is_retry=is_retry)

    def release(self, is_wanted: Callable[[Parcel], bool]) -> None:
        """Pass on some held-back parcels now. The gap before them can still be filled."""
        wanted = filter(is_wanted, self.held_back)
        self.put_all(sorted(wanted, key=attrgetter("stream", "first")))

    def release_ready(
        self, seen_through: SeenThrough, is_awaited: IsAwaited, now: float, *, has_baseline: bool
    ) -> None:
        """Do not wait for the node to catch up on messages that the replica has already."""

        def known_through(origin: MemberKey, epoch: int, seq: int) -> int:
            received = self._received_through((origin, epoch), seq)
            return max(received, seen_through(origin, epoch, seq))

        super().release_ready(known_through, is_awaited, now, has_baseline=has_baseline)

    @staticmethod
    def _item_size(item: object) -> int:
        return item.size if isinstance(item, Parcel) else 0

    def on_chunk(self, stored: StoredBundle, now: float) -> None:
        """Keep the chunk until its message is complete."""
        super().on_chunk(stored, now)
        bundle = stored.bundle
        key = (bundle.origin, bundle.epoch), bundle.chunk_range[0]
        self._chunks.setdefault(key, {})[bundle.chunk_index] = stored

    def on_message_dropped(
        self, origin: NodeId, dropped: DroppedMessage[StoredBundle], now: float
    ) -> None:
        """Forget the chunks of a large message."""
        stream = (dropped.origin, dropped.epoch)
        self._chunks.pop((stream, dropped.first), None)
        if self._is_fifo:
            super().on_message_dropped(origin, dropped, now)

    def deliver(
        self,
        stored: StoredBundle,
        messages: Sequence[Message],
        now: float,
        last: int = 0,
        unreadable: Sequence[Range] = (),  # noqa: ARG002
    ) -> None:
        """Pass on a bundle, or a large message whose last sequence number is `last`."""
        bundle = stored.bundle
        chunks = self._chunks.pop(((bundle.origin, bundle.epoch), bundle.first), {}) if last else {}
        bundles = [chunks[index] for index in sorted(chunks)] or [stored]
        is_excluded = self.restriction is not None and self.restriction.excludes(stored)
        is_skipped = is_excluded or self._history.skip(bundle, stored.origin, now)
        parcel = None if is_skipped else self._make_parcel(bundles, messages, now)
        parcels: list[Any] = [] if parcel is None or self._hold(parcel, now) else [parcel]
        if self._is_fifo:
            late_count = self.late
            self.held_back.update(parcels)
            self._put_in_order(stored, last, parcels, now)
            if self.late > late_count:
                self.held_back.difference_update(parcels)
                stream = (bundle.origin, bundle.epoch)
                if not self._is_needed(stream, bundle.first, max(last, bundle.last)):
                    self._hold_back.late = late_count
                    self.put_all(parcels)
                else:
                    seqs = MissingRange(*stream, bundle.first, max(last, bundle.last))
                    self._on_missed(self, "order_late", seqs, self.late - late_count)
            elif parcel is not None and parcel in self.held_back:
                self._on_held(parcel, self._hold_back.first_seen_at(*parcel.stream), now)
        else:
            self.put_all(parcels)

    def _is_next(self, bundle: Bundle) -> bool:
        return not self._is_fifo or super()._is_next(bundle)

    def _skip(self, stream: Process, seqs: Range, now: float) -> None:
        self._on_skipped(stream, *seqs, now)
        if self._is_fifo:
            super()._skip(stream, seqs, now)

    def _enqueue(self, items: Iterable[Message | MissingRange]) -> None:
        super()._enqueue(
            item
            for item in items
            if not isinstance(item, MissingRange)
            or self._is_needed((item.origin, item.epoch), item.first, item.last)
        )

    def put_all(self, items: Sequence[Message | Gap | Parcel]) -> None:
        """Queue the gaps, and pass on the parcels."""
        for item in items:
            if isinstance(item, Parcel):
                self.held_back.discard(item)
                self._receive(item)
            else:
                super().put_all([item])
