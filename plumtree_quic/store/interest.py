"""What a reader needs from a store: its topics, and whether it keeps messages past retention."""

import json
from collections.abc import Iterable, Mapping
from functools import cached_property

import attrs

from plumtree_quic import wire
from plumtree_quic.config.patterns import PatternTree, Topic, compile_patterns
from plumtree_quic.errors import WireError
from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle

Readers = Mapping[str, tuple[int, Intervals]]
"""Each reader's start offset and acknowledged offsets."""


@attrs.frozen(slots=False, eq=False)
class Interest:
    """The topics of a reader.

    Attributes:
        patterns: the topics and patterns that it reads from other nodes.
        own_patterns: those that it reads from `local`, the node that it belongs to.
    """

    patterns: tuple[str, ...]
    own_patterns: tuple[str, ...] = ()
    local: MemberKey = attrs.field(default=MemberKey(b""))

    @cached_property
    def encoded(self) -> bytes:
        """The form in which it is stored. Unlike ``==`` on strings, it tells a `Topic` apart."""
        fields = [_tagged(self.patterns), _tagged(self.own_patterns), self.local.hex()]
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, data: bytes) -> "Interest":
        """Reverse `encoded`."""
        patterns, own_patterns, local = json.loads(data)
        return cls(_untagged(patterns), _untagged(own_patterns), MemberKey(bytes.fromhex(local)))

    @cached_property
    def _tree(self) -> PatternTree[bool]:
        return compile_patterns(self.patterns)

    @cached_property
    def _own_tree(self) -> PatternTree[bool]:
        return compile_patterns(self.own_patterns)

    def select(self, bundle: Bundle, offset: int, offsets: Intervals) -> Intervals:
        """Return those of `offsets` that are on these topics. The bundle begins at `offset`."""
        tree = self._own_tree if bundle.origin == self.local else self._tree
        wanted = {topic for topic in bundle.topics if tree.find(topic)}
        if not wanted:
            return Intervals()
        if wanted.issuperset(bundle.topics):
            return offsets
        try:
            topics = wire.topics_of(bundle)
        except WireError:
            return Intervals()  # no subscription gets the messages of a malformed bundle
        return Intervals.of(
            (each, each)
            for each, topic in enumerate(topics, offset)
            if topic in wanted and offsets.covers(each, each)
        )


def _tagged(patterns: Iterable[str]) -> list[tuple[bool, str]]:
    return [(isinstance(pattern, Topic), pattern) for pattern in patterns]


def _untagged(tagged: Iterable[tuple[bool, str]]) -> tuple[str, ...]:
    return tuple(Topic(text) if is_literal else text for is_literal, text in tagged)
