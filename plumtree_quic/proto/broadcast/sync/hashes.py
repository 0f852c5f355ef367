"""Bucketed hashes of the messages a node has seen, for cheap comparison with peers.

Streams fall into 256 buckets by the first byte of the origin's ID, so a busy origin changes only
one hash. Each hash is a keyed BLAKE2b over the bucket's sorted streams, because a sum or XOR of
per-stream hashes would let an attacker craft collisions.
"""

import hashlib
from collections.abc import Iterator, Mapping
from typing import Protocol, cast

from plumtree_quic import structs
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import BUCKETS, HASH_BYTES
from plumtree_quic.proto.broadcast.missing import StreamKey

# Domain separation only; this BLAKE2b key is not secret and must be the same on all nodes.
_HASH_KEY = b"plumtree-quic/1 stream rows"
# Hashes are cached for this many `oldest_ms` cutoffs (see `SeenHashes`), which can differ by peer.
MAX_CUTOFFS = 16
_EMPTY_BUCKET_HASH = hashlib.blake2b(digest_size=HASH_BYTES, key=_HASH_KEY).digest()


class _Origin(Protocol):
    @property
    def last_signed_ms(self) -> int: ...


class _Stream(Protocol):
    @property
    def seen(self) -> Intervals: ...

    @property
    def origin(self) -> _Origin: ...


@structs.define
class _Hashes:
    """Cached hashes for one cutoff: per bucket, and concatenated."""

    buckets: list[bytes | None]
    concatenated: bytes | None = None


class SeenHashes:
    """Lazily computed bucket hashes. Callers must report every change to the streams.

    Nodes expire origins at different times, so both ends of a link exclude origins whose newest
    message was signed before an agreed cutoff, `oldest_ms`. A cutoff of 0 excludes nothing.
    """

    def __init__(self, streams: Mapping[StreamKey, _Stream]) -> None:
        self._streams = streams
        self._buckets: list[dict[StreamKey, None]] = [{} for _ in range(BUCKETS)]
        self._dirty: set[int] = set()
        # Keyed by cutoff, in insertion order.
        self._hashes: dict[int, _Hashes] = {}

    def add_stream(self, key: StreamKey) -> None:
        """Add a stream to its bucket."""
        self._buckets[key[0][0]][key] = None

    def remove_stream(self, key: StreamKey) -> None:
        """Remove a stream from its bucket."""
        del self._buckets[key[0][0]][key]
        self.invalidate(key)

    def invalidate(self, key: StreamKey) -> None:
        """Invalidate a stream's bucket after its seen set has changed."""
        self._dirty.add(key[0][0])

    def encode(self, oldest_ms: int = 0) -> bytes:
        """Return the 256 hashes of 8 bytes each, concatenated."""
        if self._dirty:
            for cached in self._hashes.values():
                cached.concatenated = None
                for bucket in self._dirty:
                    cached.buckets[bucket] = None
            self._dirty.clear()
        hashes = self._hashes.get(oldest_ms)
        if hashes is None:
            if len(self._hashes) >= MAX_CUTOFFS:
                del self._hashes[next(iter(self._hashes))]
            hashes = self._hashes[oldest_ms] = _Hashes([None] * BUCKETS)
        if hashes.concatenated is None:
            for bucket, bucket_hash in enumerate(hashes.buckets):
                if bucket_hash is None:
                    hashes.buckets[bucket] = self._hash_bucket(bucket, oldest_ms)
            hashes.concatenated = b"".join(cast(list[bytes], hashes.buckets))
        return hashes.concatenated

    def _hash_bucket(self, bucket: int, oldest_ms: int) -> bytes:
        if not self._buckets[bucket]:
            return _EMPTY_BUCKET_HASH
        hasher = hashlib.blake2b(digest_size=HASH_BYTES, key=_HASH_KEY)
        for key in self.streams_in_bucket(bucket, None, oldest_ms):
            ranges = self._streams[key].seen.ranges()
            if ranges:
                numbers = (key[1], len(ranges), *(number for span in ranges for number in span))
                hasher.update(key[0])
                hasher.update(b"".join([number.to_bytes(8, "big") for number in numbers]))
        return hasher.digest()

    def differing_buckets(self, hashes: bytes, oldest_ms: int = 0) -> list[int]:
        """Return the buckets that differ from a peer's `hashes`."""
        ours = self.encode(oldest_ms)
        if ours == hashes:
            return []
        slices = (slice(start, start + HASH_BYTES) for start in range(0, len(ours), HASH_BYTES))
        return [bucket for bucket, part in enumerate(slices) if ours[part] != hashes[part]]

    def streams_in_bucket(
        self, bucket: int, after: StreamKey | None, oldest_ms: int = 0
    ) -> Iterator[StreamKey]:
        """Yield a bucket's streams in sorted order, resuming past the stream `after`."""
        for key in sorted(self._buckets[bucket]):
            is_next = after is None or key > after
            if is_next and self._streams[key].origin.last_signed_ms >= oldest_ms:
                yield key
