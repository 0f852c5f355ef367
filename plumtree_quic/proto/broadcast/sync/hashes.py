"""Hashes over the messages that a node has seen, for quick comparisons with its peers.

Streams fall into 256 buckets by the first byte of their origin's key, and each bucket has a hash.
So a busy origin makes one bucket differ, and two idle nodes that have seen the same agree. A hash
is keyed BLAKE2b over sorted rows, because a sum or an XOR could be steered.
"""

import hashlib
from collections.abc import Iterator, Mapping
from typing import Protocol, cast

import attrs

from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import BUCKETS, HASH_BYTES
from plumtree_quic.proto.broadcast.missing import StreamKey

# All nodes must hash alike; the key only keeps these hashes apart from all others.
_HASH_KEY = b"plumtree-quic/1 stream rows"
# Hashes for so many different `oldest_ms` are kept: nodes may keep messages for different times.
AGES_MAX = 16
_EMPTY = hashlib.blake2b(digest_size=HASH_BYTES, key=_HASH_KEY).digest()


class _Origin(Protocol):
    @property
    def signed_ms(self) -> int: ...


class _Stream(Protocol):
    @property
    def seen(self) -> Intervals: ...

    @property
    def origin(self) -> _Origin: ...


@attrs.define
class _Hashes:
    """The hashes for one `oldest_ms`: one for each bucket, and all of them joined."""

    buckets: list[bytes | None]
    joined: bytes | None = None


class SeenHashes:
    """The hashes of one node. streams: all streams; `open`, `close` and `touch` tell of changes.

    Two nodes may forget gone origins at different times. So they leave out the origins whose newest
    message was signed before `oldest_ms`, a time on which both agree; 0 leaves out none.
    """

    def __init__(self, streams: Mapping[StreamKey, _Stream]) -> None:
        self._streams = streams
        self._buckets: list[dict[StreamKey, None]] = [{} for _ in range(BUCKETS)]
        self._touched: set[int] = set()
        # By oldest_ms, the newest last.
        self._hashes: dict[int, _Hashes] = {}

    def open(self, key: StreamKey) -> None:
        """There is a stream with this key now."""
        self._buckets[key[0][0]][key] = None

    def close(self, key: StreamKey) -> None:
        """The stream is closed."""
        del self._buckets[key[0][0]][key]
        self.touch(key)

    def touch(self, key: StreamKey) -> None:
        """Other messages of this stream are seen than before."""
        self._touched.add(key[0][0])

    def all(self, oldest_ms: int = 0) -> bytes:
        """The 256 hashes, of 8 bytes each."""
        if self._touched:
            for each in self._hashes.values():
                each.joined = None
                for bucket in self._touched:
                    each.buckets[bucket] = None
            self._touched.clear()
        hashes = self._hashes.get(oldest_ms)
        if hashes is None:
            if len(self._hashes) >= AGES_MAX:
                del self._hashes[next(iter(self._hashes))]
            hashes = self._hashes[oldest_ms] = _Hashes([None] * BUCKETS)
        if hashes.joined is None:
            for bucket, known in enumerate(hashes.buckets):
                if known is None:
                    hashes.buckets[bucket] = self._hash_of(bucket, oldest_ms)
            hashes.joined = b"".join(cast(list[bytes], hashes.buckets))
        return hashes.joined

    def _hash_of(self, bucket: int, oldest_ms: int) -> bytes:
        if not self._buckets[bucket]:
            return _EMPTY
        digest = hashlib.blake2b(digest_size=HASH_BYTES, key=_HASH_KEY)
        for key in self.streams_of(bucket, None, oldest_ms):
            runs = self._streams[key].seen.ranges()
            if runs:
                numbers = (key[1], len(runs), *(number for run in runs for number in run))
                digest.update(key[0])
                digest.update(b"".join([number.to_bytes(8, "big") for number in numbers]))
        return digest.digest()

    def differing(self, hashes: bytes, oldest_ms: int = 0) -> list[int]:
        """The buckets whose hashes differ from those of a peer."""
        own = self.all(oldest_ms)
        if own == hashes:
            return []
        return [
            bucket
            for bucket in range(BUCKETS)
            if own[bucket * HASH_BYTES : (bucket + 1) * HASH_BYTES]
            != hashes[bucket * HASH_BYTES : (bucket + 1) * HASH_BYTES]
        ]

    def streams_of(
        self, bucket: int, after: StreamKey | None, oldest_ms: int = 0
    ) -> Iterator[StreamKey]:
        """The streams of a bucket in the order of their keys, those up to `after` left out."""
        for key in sorted(self._buckets[bucket]):
            is_next = after is None or key > after
            if is_next and self._streams[key].origin.signed_ms >= oldest_ms:
                yield key
