"""Counts messages that passed while this node was away and that no peer offers any more.

A node that was cut off for longer than its peers keep messages sees that some are missing as soon
as later ones come. An application that asks for no order would not notice. This module fetches
nothing and closes no hole: a message that comes after all is delivered.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Protocol

import attrs

from plumtree_quic.intervals import Intervals
from plumtree_quic.proto.broadcast.missing import StreamKey


class _Stream(Protocol):
    @property
    def seen(self) -> Intervals: ...

    @property
    def past(self) -> Intervals: ...


@attrs.define(eq=False)
class Holes:
    """Looks at all streams every `after_s` while messages come, and once after that.

    after_s: a hole counts if it is there for so long. look_at: when to look next, or inf. joins:
    messages that are missing at the first look are older than this node, or its peers missed them.
    """

    after_s: float
    look_at: float = inf
    joins: bool = True
    _joined_at: float = inf
    # Of streams with holes: the highest number at the last look, and how many were counted.
    _known: dict[StreamKey, tuple[int, int]] = attrs.field(factory=dict)
    _growing: set[StreamKey] = attrs.field(factory=set)

    def note_joined(self, now: float) -> None:
        """The node knows what is older than itself."""
        self._joined_at = now

    def wake(self, now: float) -> None:
        """The node has joined, or a message came `after_s` ago."""
        if self.look_at == inf:
            # If the first one came long after the join, earlier ones were missed, and are not old.
            self.joins = self.joins and now - self._joined_at < 2 * self.after_s
            self.look_at = now + self.after_s

    def note_piece(self, key: StreamKey) -> None:
        """A piece of a large message came. Its origin numbers all pieces before it sends them."""
        self._growing.add(key)

    def look(
        self, streams: Mapping[StreamKey, _Stream], awaited: Callable[[StreamKey], bool], now: float
    ) -> int:
        """Returns how many messages were missed. awaited: whether more of a stream may come."""
        known: dict[StreamKey, tuple[int, int]] = {}
        growing, self._growing = self._growing, set()
        missed, is_settled = 0, True
        for key, stream in streams.items():
            if not stream.seen.gaps:
                continue
            highest, counted = self._known.get(key, (0, 0))
            if self.joins:
                counted = _count(stream, stream.seen.highest)
            elif key in growing or awaited(key):
                is_settled = False
            else:
                holes = _count(stream, highest)
                missed += max(0, holes - counted)
                counted = holes
            is_settled = is_settled and highest == stream.seen.highest
            known[key] = (stream.seen.highest, counted)
        self._known, self.joins = known, False
        self.look_at = inf if is_settled else now + self.after_s
        return missed


def _count(stream: _Stream, highest: int) -> int:
    """How many messages up to `highest` are missing that are not older than this node."""
    return sum(
        last - first + 1 - sum(b - a + 1 for a, b in stream.past.within(first, last))
        for first, last in stream.seen.missing(1, highest)
    )
