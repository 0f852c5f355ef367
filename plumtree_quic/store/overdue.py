"""Keeps the messages that durable subscriptions have not acknowledged beyond a store's limits.

Bundles expire in arrival order, by age or for lack of space. An expired bundle is *overdue* if a
durable subscription has yet to acknowledge one of its messages on its own topics. An overdue bundle
keeps its offset, and only `read_from` still has to find it: the node is told that it was evicted,
and no longer offers it to peers. It stays until it is acknowledged, is MAX_OVERDUE_S old, or is the
oldest in a full budget. That budget is as large as the store's.

The bookmark, and a reader whose topics were never saved, only count what they lose.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Protocol, runtime_checkable

import attrs

from plumtree_quic import structs
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.store.contract import ACKED_RUNS_MAX, BOOKMARK_NAME, StreamKey
from plumtree_quic.store.interest import Interest, Readers
from plumtree_quic.store.names import split_key

MAX_OVERDUE_S = 14 * 86_400.0
# Other users' subscriptions cannot fill more of the budget, so they leave room for the owner's.
GUEST_SHARE = 0.5
# The memory that the indexes take for each overdue bundle, on top of its usual size.
INDEX_OVERHEAD_BYTES = 250

Needs = dict[str, Intervals]
"""The offsets in one bundle that each reader still needs, if it needs any."""


@structs.frozen
class Kept:
    """Describes a bundle that a store keeps although the node may have forgotten it."""

    stream: StreamKey
    seqs: Range
    key_id: bytes
    chain: tuple[bytes, ...]
    topic_key_ids: tuple[bytes, ...]

    @classmethod
    def of(cls, bundle: Bundle, chain: tuple[bytes, ...]) -> "Kept":
        """Describe a bundle whose signer has this certificate chain."""
        stream = (bundle.origin, bundle.epoch)
        return cls(stream, bundle.whole_range, bundle.key_id, chain, bundle.topic_key_ids)


@structs.frozen
class Forgotten:
    """A stream that the node has forgotten, and the messages that it had seen or skipped."""

    stream: StreamKey
    seen: tuple[Range, ...]


@structs.define
class _Stream:
    seqs: Intervals = attrs.field(factory=Intervals)
    # The first and last sequence numbers that use each topic key, and each certificate.
    topic_keys: dict[bytes, Range] = attrs.field(factory=dict)
    signers: dict[bytes, Range] = attrs.field(factory=dict)
    seen: Intervals | None = None  # once the node has forgotten the stream


@attrs.define(eq=False, repr=False)
class KeptIndex:
    """Tells the node which keys, certificates and verdicts the overdue bundles still need.

    It also lists the unacknowledged bundles of streams that the node has forgotten. Use it only on
    the event loop thread.

    Attributes:
        chains: the signers' certificate chains, by key ID.
    """

    chains: dict[bytes, tuple[bytes, ...]] = attrs.field(factory=dict)
    _streams: dict[StreamKey, _Stream] = attrs.field(factory=dict)

    def add(self, kept: Kept) -> None:
        """Add a bundle. Adding it again has no effect."""
        stream = self._streams.setdefault(kept.stream, _Stream())
        stream.seqs.add(*kept.seqs)
        for key_id in filter(None, kept.topic_key_ids):
            _widen(stream.topic_keys, key_id, kept.seqs)
        if kept.chain:
            _widen(stream.signers, kept.key_id, kept.seqs)
            self.chains[kept.key_id] = kept.chain

    def on_forgotten(self, forgotten: Forgotten) -> None:
        """Remember a stream's gaps, if it has bundles, so that FIFO order can report them."""
        if (stream := self._streams.get(forgotten.stream)) is not None:
            stream.seen = Intervals.of(forgotten.seen)

    def remove(self, key: StreamKey, seqs: Range) -> None:
        """Note that the store has deleted a bundle, which need not be in the index."""
        if (stream := self._streams.get(key)) is not None:
            stream.seqs.remove(*seqs)
            if not stream.seqs:
                del self._streams[key]

    def streams(self) -> Collection[StreamKey]:
        """Return the streams that have bundles."""
        return self._streams.keys()

    def seqs(self, key: StreamKey) -> Intervals:
        """Return a stream's sequence numbers. Do not modify them."""
        stream = self._streams.get(key)
        return Intervals() if stream is None else stream.seqs

    def deleted(self, key: StreamKey, first: int, last: int) -> list[Range]:
        """Return those of these expired messages that are not kept, unless they never arrived."""
        stream = self._streams.get(key, _Stream())
        spans = [(first, last)] if stream.seen is None else stream.seen.within(first, last)
        return [each for span in spans for each in stream.seqs.missing(*span)]

    def sweep(self) -> set[KeyRef]:
        """Drop the keys and chains that are no longer used, and return the remaining topic keys."""
        for stream in self._streams.values():
            for spans in (stream.topic_keys, stream.signers):
                for key_id in [each for each in spans if not stream.seqs.overlaps(*spans[each])]:
                    del spans[key_id]
        signers = {key_id for stream in self._streams.values() for key_id in stream.signers}
        for key_id in self.chains.keys() - signers:
            del self.chains[key_id]
        return {
            (origin, key_id)
            for (origin, _), stream in self._streams.items()
            for key_id in stream.topic_keys
        }


def _widen(spans: dict[bytes, Range], key_id: bytes, seqs: Range) -> None:
    first, last = spans.get(key_id, seqs)
    spans[key_id] = (min(first, seqs[0]), max(last, seqs[1]))


@runtime_checkable
class OverdueStore(Protocol):
    """What a `MessageStore` also needs to keep unacknowledged messages beyond its limits.

    Attributes:
        kept: an index of the overdue bundles.
        expired_below: every bundle below this offset is overdue or deleted.
        interests: the topics of the readers, if they were saved.
        last_lost: for each of those readers, the last offset that it needed but lost, if any.
    """

    kept: KeptIndex
    expired_below: int
    interests: Mapping[str, Interest]
    last_lost: Mapping[str, int]

    def set_interest(self, name: str, interest: Interest) -> None:
        """Save the topics of an existing reader."""


def with_overdue(store: object) -> OverdueStore | None:
    """Return a store if it keeps overdue bundles, or None."""
    return store if isinstance(store, OverdueStore) else None


@attrs.define(eq=False, repr=False)
class Overdue:
    """Decides which bundles are overdue, and accounts for them. The store holds the bundles.

    Attributes:
        end: the offset that follows the last bundle that became overdue.
        interests, last_lost: see `OverdueStore`.
    """

    _max_messages: float
    _max_bytes: int
    interests: dict[str, Interest] = attrs.field(factory=dict)
    last_lost: dict[str, int] = attrs.field(factory=dict)
    end: int = 1
    bundles: int = 0
    messages: int = 0
    bytes: int = 0

    def needs(
        self, readers: Readers, first: int, last: int, load: Callable[[], Bundle | None]
    ) -> Needs:
        """Return who needs the bundle at these offsets. `load` returns None if it is corrupt."""
        needs: Needs = {}
        bundle = None
        for name, (start, acked) in readers.items():
            if last < start or acked.covers(max(first, start), last):
                continue
            offsets = Intervals.of(acked.missing(max(first, start), last))
            interest = self.interests.get(name)
            if interest is not None and (bundle := bundle or load()) is not None:
                offsets = interest.select(bundle, first, offsets)
            if offsets:
                needs[name] = offsets
        return needs

    def keeping_readers(self, names: Iterable[str]) -> list[str]:
        """Return those of these readers for which bundles become overdue."""
        return [name for name in names if name in self.interests and name != BOOKMARK_NAME]

    def is_unacknowledged(self, readers: Readers, first: int, last: int) -> bool:
        """Whether a reader that keeps bundles has yet to acknowledge any of these offsets."""
        positions = (readers[name] for name in self.keeping_readers(readers))
        return any(
            last >= start and not acked.covers(max(first, start), last)
            for start, acked in positions
        )

    def expire(self, needs: Needs, readers: Readers, offsets: Range, size: int) -> tuple[bool, int]:
        """Return whether an expired bundle is now overdue, and how many messages are lost."""
        is_overdue = self._admit(needs, readers, offsets, size)
        if is_overdue:
            # Only durable subscriptions read overdue bundles.
            needs = {name: needs[name] for name in needs if name == BOOKMARK_NAME}
        return is_overdue, self._count_lost(needs)

    def delete(self, needs: Needs, count: int, size: int) -> int:
        """Account for the deletion of an overdue bundle. Return how many messages are lost."""
        self.bundles -= 1
        self.messages -= count
        self.bytes -= size + INDEX_OVERHEAD_BYTES
        return self._count_lost({name: needs[name] for name in needs if name != BOOKMARK_NAME})

    def _admit(self, needs: Needs, readers: Readers, offsets: Range, size: int) -> bool:
        names = self.keeping_readers(needs)
        first, last = offsets
        count = last - first + 1
        size += INDEX_OVERHEAD_BYTES
        fits_guests = self._fits(self.messages + count, self.bytes + size, GUEST_SHARE)
        if not any(fits_guests or split_key(name)[0] is None for name in names):
            return False
        for name in names:
            # Deleted offsets need no acknowledgment. Otherwise, there would be one range, which a
            # store may rewrite at each commit, between any two overdue bundles.
            if len(acked := readers[name][1]) > ACKED_RUNS_MAX and self.end < first:
                acked.remove(self.end, first - 1)
        self.end = last + 1
        self.bundles += 1
        self.messages += count
        self.bytes += size
        return True

    def must_evict(self, oldest_signed_at: int, now_ms: int) -> bool:
        """Whether the oldest overdue bundle has to go."""
        is_too_old = oldest_signed_at < now_ms - 1000 * MAX_OVERDUE_S
        return is_too_old or not self._fits(self.messages, self.bytes, 1.0)

    def _fits(self, messages: int, size: int, share: float) -> bool:
        return messages <= share * self._max_messages and size <= share * self._max_bytes

    def _count_lost(self, needs: Needs) -> int:
        """Record that readers have lost these messages, and return their total."""
        for name in needs.keys() & self.interests.keys():
            self.last_lost[name] = max(self.last_lost.get(name, 0), needs[name].highest)
        return sum(offsets.size for offsets in needs.values())

    def forget_reader(self, name: str) -> None:
        """Delete a reader's topics."""
        self.interests.pop(name, None)
        self.last_lost.pop(name, None)
