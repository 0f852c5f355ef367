"""An index of the bundles that a store keeps beyond its limits, as overdue.py describes."""

from collections.abc import Collection

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Bundle, Range

StreamKey = tuple[MemberKey, int]  # as in contract.py, which depends on this module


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
