"""The messages that a subscription with the default order holds back; see reordering.py."""

from collections.abc import Callable, Iterator, Sequence
from heapq import heappop, heappush, merge
from math import inf
from operator import attrgetter
from typing import NamedTuple

import attrs

from plumtree_quic.api.message import Message
from plumtree_quic.ids import MemberKey
from plumtree_quic.store.contract import StoredBundle

Position = tuple[float, float]
"""A message's place in its publisher's order: (epoch, sequence number)."""

START: Position = (0, 0)
END: Position = (inf, inf)


class _Entry(NamedTuple):
    """The messages of one bundle. `shift` turns their sequence numbers into store offsets."""

    position: Position
    arrival: int
    size: int
    shift: int
    messages: Sequence[Message]


@attrs.define(eq=False, repr=False)
class ReorderBuffer:
    """Sorts each origin's messages. Those of different origins keep their order of arrival.

    Attributes:
        count: the number of held messages.
        origins: a heap of entries for each origin that has any.
    """

    _max_messages: int
    _max_bytes: int
    count: int = 0
    origins: dict[MemberKey, list[_Entry]] = attrs.field(factory=dict)
    _bytes: int = 0
    _arrivals: int = 0

    def add(self, stored: StoredBundle, messages: Sequence[Message]) -> list[Message]:
        """Hold some of a bundle's messages. Return those that must leave early to make room."""
        bundle = stored.bundle
        self._arrivals += 1
        entry = _Entry(
            position=(bundle.epoch, messages[0].seq),
            arrival=self._arrivals,
            size=sum([len(message.payload) for message in messages]),
            shift=stored.at - bundle.first,
            messages=messages,
        )
        heappush(self.origins.setdefault(bundle.origin, []), entry)
        self.count += len(messages)
        self._bytes += entry.size
        excess: list[Message] = []
        while self.count > self._max_messages or self._bytes > self._max_bytes:
            oldest = min(self.origins, key=lambda origin: self.origins[origin][0].arrival)
            excess += self._pop(oldest).messages
        return excess

    def release(self, limit_of: Callable[[MemberKey], Position] = lambda _: END) -> list[Message]:
        """Remove and return the messages that precede their origin's limit."""
        runs = [self._pop_before(origin, limit_of(origin)) for origin in list(self.origins)]
        entries = merge(*runs, key=attrgetter("arrival"))
        return [message for entry in entries for message in entry.messages]

    def messages(self) -> list[Message]:
        """Return the held messages, in no particular order, without removing them."""
        entries = (entry for heap in self.origins.values() for entry in heap)
        return [message for entry in entries for message in entry.messages]

    def offsets(self) -> set[int]:
        """Return the store offsets of the held messages."""
        entries = (entry for heap in self.origins.values() for entry in heap)
        return {message.seq + entry.shift for entry in entries for message in entry.messages}

    def _pop_before(self, origin: MemberKey, limit: Position) -> Iterator[_Entry]:
        heap = self.origins[origin]
        while heap and heap[0].position < limit:
            yield self._pop(origin)

    def _pop(self, origin: MemberKey) -> _Entry:
        heap = self.origins[origin]
        entry = heappop(heap)
        if not heap:
            del self.origins[origin]
        self.count -= len(entry.messages)
        self._bytes -= entry.size
        return entry
