"""Tracks the received bundles that have messages waiting for a key."""

from collections.abc import Iterable
from itertools import takewhile
from math import inf

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.security.private.fair_map import FairMap
from plumtree_quic.store.contract import StoredBundle

MAX_WAITING_BYTES = 64 << 20
ENTRY_OVERHEAD_BYTES = 1_024

_BundleId = tuple[MemberKey, int, int]


def _id_of(bundle: Bundle) -> _BundleId:
    return bundle.origin, bundle.epoch, bundle.first


@structs.define(eq=False)
class WaitingBundle:
    """A bundle that lacks the keys in `missing`, and waits for them until `deadline`.

    `stored` is set if the bundle must be passed to the application again when the wait changes.
    """

    bundle: Bundle
    origin: NodeId
    missing: set[KeyRef]
    deadline: float
    stored: StoredBundle | None = None


class WaitingBundles:
    """The waiting bundles. Each method returns those whose wait has changed, oldest first."""

    def __init__(self) -> None:
        self._bundles: FairMap[_BundleId, WaitingBundle] = FairMap(MAX_WAITING_BYTES)
        self._by_key: dict[KeyRef, dict[WaitingBundle, None]] = {}

    def __len__(self) -> int:
        return len(self._bundles)

    @property
    def deadline(self) -> float:
        """When `expire` must next be called."""
        return next((waiting.deadline for waiting in self._bundles.values()), inf)

    def bundles(self) -> list[Bundle]:
        """Return the bundles."""
        return [waiting.bundle for waiting in self._bundles.values()]

    def origins(self) -> dict[NodeId, float]:
        """Return the origins of the waiting bundles, each with its earliest deadline."""
        deadlines: dict[NodeId, float] = {}
        for waiting in self._bundles.values():
            deadlines.setdefault(waiting.origin, waiting.deadline)
        return deadlines

    def get(self, bundle: Bundle) -> WaitingBundle | None:
        """Return a bundle's entry, or None if it is not waiting."""
        return self._bundles.get(_id_of(bundle))

    def add(self, waiting: WaitingBundle) -> list[WaitingBundle]:
        """Add a bundle, whose deadline must be the latest. This may evict others."""
        for ref in waiting.missing:
            self._by_key.setdefault(ref, {})[waiting] = None
        size = len(waiting.bundle.raw) + ENTRY_OVERHEAD_BYTES * len(waiting.missing)
        evicted = self._bundles.add(_id_of(waiting.bundle), waiting, waiting.origin.identity, size)
        return self._unindex(evicted)

    def resolve(self, ref: KeyRef) -> list[WaitingBundle]:
        """Stop waiting for a key, because it has arrived or was refused."""
        affected = self._by_key.pop(ref, {})
        for waiting in affected:
            waiting.missing.remove(ref)
            if not waiting.missing:
                self._bundles.pop(_id_of(waiting.bundle))
        return list(affected)

    def expire(self, now: float) -> list[WaitingBundle]:
        """Remove the bundles whose deadline has passed."""
        expired = list(takewhile(lambda each: each.deadline <= now, self._bundles.values()))
        return self._unindex(self._bundles.pop(_id_of(each.bundle)) for each in expired)

    def _unindex(self, bundles: Iterable[WaitingBundle]) -> list[WaitingBundle]:
        removed = list(bundles)
        for waiting in removed:
            for ref in waiting.missing:
                del self._by_key[ref][waiting]
                if not self._by_key[ref]:
                    del self._by_key[ref]
        return removed
