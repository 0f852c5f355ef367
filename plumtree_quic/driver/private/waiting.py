"""Holds received bundles (batches of messages) until their keys arrive."""

from collections.abc import Iterable
from itertools import takewhile
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.proto.effects import Deliver
from plumtree_quic.security.fair_map import FairMap

MAX_WAITING_BYTES = 64 << 20
ENTRY_OVERHEAD_BYTES = 1_024


@attrs.define(eq=False)
class WaitingBundle:
    """A bundle that lacks the keys in `missing`, and waits for them until `deadline`."""

    delivery: Deliver
    origin: NodeId
    missing: set[KeyRef]
    deadline: float


class WaitingBundles:
    """The waiting bundles. Each method returns those that have stopped waiting, oldest first."""

    def __init__(self) -> None:
        self._bundles: FairMap[WaitingBundle, WaitingBundle] = FairMap(MAX_WAITING_BYTES)
        self._by_key: dict[KeyRef, dict[WaitingBundle, None]] = {}

    def __len__(self) -> int:
        return len(self._bundles)

    @property
    def deadline(self) -> float:
        """When `expire` must next be called."""
        return next((waiting.deadline for waiting in self._bundles.values()), inf)

    def add(self, waiting: WaitingBundle) -> list[WaitingBundle]:
        """Add a bundle, whose deadline must be the latest. This may evict others."""
        for ref in waiting.missing:
            self._by_key.setdefault(ref, {})[waiting] = None
        size = len(waiting.delivery.bundle.raw) + ENTRY_OVERHEAD_BYTES * len(waiting.missing)
        return self._unindex(self._bundles.add(waiting, waiting, waiting.origin.identity, size))

    def resolve(self, ref: KeyRef) -> list[WaitingBundle]:
        """Stop waiting for a key, because it has arrived or was refused."""
        affected = self._by_key.pop(ref, {})
        for waiting in affected:
            waiting.missing.remove(ref)
        return [self._bundles.pop(waiting) for waiting in affected if not waiting.missing]

    def expire(self, now: float) -> list[WaitingBundle]:
        """Remove the bundles whose deadline has passed."""
        expired = list(takewhile(lambda each: each.deadline <= now, self._bundles.values()))
        return self._unindex(map(self._bundles.pop, expired))

    def _unindex(self, bundles: Iterable[WaitingBundle]) -> list[WaitingBundle]:
        removed = list(bundles)
        for waiting in removed:
            for ref in waiting.missing:
                del self._by_key[ref][waiting]
                if not self._by_key[ref]:
                    del self._by_key[ref]
        return removed
