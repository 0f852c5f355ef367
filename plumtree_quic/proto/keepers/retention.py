"""Tells how close a retained message is to eviction. Older messages are evicted first."""

from bisect import bisect_right
from collections.abc import Callable
from math import inf
from operator import itemgetter
from typing import NamedTuple

import attrs

from plumtree_quic.messages.groups import Process
from plumtree_quic.proto.groups.forwarder import MAX_BACKLOG_AGE_S

# Each stream has a checkpoint for every such share of the limits.
RESOLUTION = 0.01
_SEQ = itemgetter(0)


class Stamp(NamedTuple):
    """A point in a node's history: the time, and how much the node had received by then."""

    seconds: float
    messages: float
    bytes: float


@attrs.define(eq=False, repr=False)
class Retention:
    """Remembers when messages arrived. `limits` says how much may follow before they are gone."""

    limits: Stamp
    _checkpoints: dict[Process, list[tuple[int, Stamp]]] = attrs.field(factory=dict)

    def _share(self, since: Stamp, now: Stamp) -> float:
        amounts = zip(since, now, self.limits, strict=True)
        return max((end - start) / max(limit, 1e-9) for start, end, limit in amounts)

    def note(self, stream: Process, seq: int, stamp: Stamp) -> None:
        """Note when a message arrived."""
        checkpoints = self._checkpoints.setdefault(stream, [])
        index = bisect_right(checkpoints, seq, key=_SEQ)
        if not index or self._share(checkpoints[index - 1][1], stamp) >= RESOLUTION:
            checkpoints.insert(index, (seq, stamp))

    def used(self, stream: Process, seq: int, now: Stamp) -> float:
        """Return the share of its time or space that a message has used, from 0 to 1."""
        checkpoints = self._checkpoints.get(stream, [])
        index = bisect_right(checkpoints, seq, key=_SEQ)
        return min(1.0, self._share(checkpoints[index - 1][1], now)) if index else 1.0

    def arrived_at(self, stream: Process, seq: int) -> float | None:
        """Return the approximate Unix time at which a message arrived, if it is known."""
        checkpoints = self._checkpoints.get(stream, [])
        index = bisect_right(checkpoints, seq, key=_SEQ)
        return checkpoints[index - 1][1].seconds if index else None

    def first_acceptable(self, stream: Process, now: Stamp) -> float:
        """Return the first message that replicas would not reject for its age."""
        cutoff = now.seconds - MAX_BACKLOG_AGE_S * (1 + RESOLUTION)
        checkpoints = self._checkpoints.get(stream, [])
        if not checkpoints or checkpoints[0][1].seconds > cutoff:
            return 1
        return next((seq for seq, stamp in checkpoints if stamp.seconds > cutoff), inf)

    def trim(self, oldest_of: Callable[[Process], int]) -> None:
        """Forget what precedes each stream's oldest retained message, which is 0 if it has none."""
        for stream, checkpoints in list(self._checkpoints.items()):
            if oldest := oldest_of(stream):
                del checkpoints[: max(0, bisect_right(checkpoints, oldest, key=_SEQ) - 1)]
            else:
                del self._checkpoints[stream]
