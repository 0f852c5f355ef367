"""Remembers which messages of a bundle the application has rejected, which can be all of them.

A signed bundle cannot be split. It is stored and relayed whole, because each node decides for
itself, and whatever decodes it on this node omits the rejected messages.

A store has no table for this, so each verdict is saved like the timestamps in
proto/broadcast/streams.py, as the floor of a dummy stream:

- Its origin is RESERVED_PREFIX plus a hash of the real stream.
- Its epoch is the bundle's first sequence number.
- Its floor has the positions of the rejected messages, from 1, and then the message count plus 2.
"""

import hashlib
from collections.abc import Sequence
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.store.contract import MessageStore, Recovered, StoredStream, StreamKey

# A member's key is a hash, so it does not begin with this.
RESERVED_PREFIX = b"rejected"
# A verdict outlives its bundle by at least this long, because a reader may still hold a page.
SWEEP_INTERVAL_S = 60.0

BundleKey = tuple[MemberKey, int, int]
"""A bundle's origin, epoch and first sequence number."""


@structs.define
class _Verdict:
    last: int
    is_unused: bool = False


@attrs.define(eq=False, repr=False)
class PartialBundles:
    """The bundles with rejected messages that are stored or still await delivery.

    Attributes:
        rejected: the sequence numbers of each one's rejected messages.
        next_sweep_at: when `sweep` is due.
    """

    _driver: DriverContext
    _store: MessageStore | None
    _persistence: Persistence
    rejected: dict[BundleKey, Intervals] = attrs.field(factory=dict)
    next_sweep_at: float = inf
    _verdicts: dict[BundleKey, _Verdict] = attrs.field(factory=dict)

    def add(self, bundle: Bundle, rejected: Sequence[Range], now: float) -> None:
        """Record a verdict. Call this before storing the bundle, which a crash may prevent."""
        key = (bundle.origin, bundle.epoch, bundle.first)
        self._remember(key, bundle.last, rejected, now)
        if self._store is not None:
            shift = bundle.first - 1
            floor = [(first - shift, last - shift) for first, last in rejected]
            self._store.set_floor(_dummy_stream(key), [*floor, (bundle.count + 2,) * 2])

    def _remember(self, key: BundleKey, last: int, rejected: Sequence[Range], now: float) -> None:
        self.rejected[key] = Intervals.of(rejected)
        self._verdicts[key] = _Verdict(last)
        self.next_sweep_at = min(self.next_sweep_at, now + SWEEP_INTERVAL_S)

    def on_delivered(self, bundle: Bundle) -> None:
        """Forget a verdict at once if nothing can decode the bundle again."""
        key = (bundle.origin, bundle.epoch, bundle.first)
        if self._store is None and not self._is_in_use(key):
            self._forget(key)

    def recover(self, recovered: Recovered, now: float) -> None:
        """Restore the verdicts, once the core has the streams of `without_verdicts`."""
        held = {each.key: Intervals.of(each.held) for each in recovered.streams if each.held}
        if (store := self._store) is not None:
            for key in store.kept.streams():
                held[key] = Intervals.of(
                    [*held.get(key, Intervals()).ranges(), *store.kept.seqs(key).ranges()]
                )
        streams = {_dummy_origin(stream): stream for stream in held}
        for saved in filter(_is_verdict, recovered.streams):
            origin, first = saved.key
            stream = streams.get(origin)
            if saved.floor and stream is not None and held[stream].covers(first, first):
                shift = first - 1
                *rejected, (end, _) = [(low + shift, high + shift) for low, high in saved.floor]
                self._remember((*stream, first), end - 2, rejected, now)
            elif self._store is not None:
                self._store.set_floor(saved.key, ())

    def sweep(self, now: float) -> None:
        """Forget the verdicts that were already unused at the previous sweep."""
        for key, verdict in list(self._verdicts.items()):
            if verdict.is_unused:
                self._forget(key)
            else:
                verdict.is_unused = not self._is_in_use(key)
        self.next_sweep_at = now + SWEEP_INTERVAL_S if self._verdicts else inf

    def _is_in_use(self, key: BundleKey) -> bool:
        seqs = (key[2], self._verdicts[key].last)
        if self._store is not None and self._store.kept.seqs(key[:2]).overlaps(*seqs):
            return True
        stream = self._driver.core.broadcasts.streams.by_key.get(key[:2])
        is_stored = stream is not None and stream.stored.overlaps(*seqs)
        return is_stored or self._persistence.is_pending(key[:2], seqs)

    def _forget(self, key: BundleKey) -> None:
        del self.rejected[key], self._verdicts[key]
        if self._store is not None:
            self._store.set_floor(_dummy_stream(key), ())


def without_verdicts(recovered: Recovered) -> Recovered:
    """Return a store's state without the dummy streams."""
    streams = tuple(each for each in recovered.streams if not _is_verdict(each))
    return attrs.evolve(recovered, streams=streams)


def _is_verdict(stream: StoredStream) -> bool:
    return stream.key[0].startswith(RESERVED_PREFIX) and not stream.seen


def _dummy_origin(stream: StreamKey) -> MemberKey:
    digest = hashlib.sha256(b"%b%d" % stream).digest()
    return MemberKey((RESERVED_PREFIX + digest)[:16])


def _dummy_stream(key: BundleKey) -> StreamKey:
    return _dummy_origin(key[:2]), key[2]
