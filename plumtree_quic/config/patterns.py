"""Patterns of topics and identities, as policy files and subscriptions use them.

A pattern is compared segment by segment. ``*`` stands for any characters within a segment, also
none, and ``**`` for one segment or more.
"""

from collections.abc import Hashable, Iterable, Iterator
from typing import Generic, TypeVar

import attrs

SUBSCRIPTION_PATTERNS_MAX = 65_536
"""The most topics and patterns of one subscription."""
NODE_SEGMENTS_MAX = 524_288
"""The most segments in the patterns of all subscriptions of a node. Each takes about 400 bytes."""
GUEST_SEGMENTS_MAX = 65_536
"""The same for each other local user, whose subscriptions do not count toward the node's."""
# A tree remembers the results for this many texts, so that a topic in use costs one lookup.
FOUND_MAX = 1_024

_T = TypeVar("_T", bound=Hashable)


class Topic(str):
    """A topic that is taken literally: ``Topic("a.*")`` is the topic "a.*", and no pattern.

    Example::

        async with other.subscribe(Topic("prices.*")) as prices:  # not "prices.coffee"
            await node.broadcast(b"4.20", Topic("prices.*"))
            print((await anext(prices)).topic)
    """

    __slots__ = ()


@attrs.frozen(cache_hash=True)
class _Shape:
    """What wildcard segments share if they differ only in the text at their ends, such as ``eu-*``
    and ``us-*``. One dictionary lookup tests all segments of a shape.

    head, tail: the number of characters before the first ``*`` and after the last.
    middle: the texts between the wildcards.
    """

    head: int
    middle: tuple[str, ...]
    tail: int

    def ends_of(self, segment: str) -> str | None:
        """Return the head and tail of `segment`, joined; None if it does not have this shape."""
        at, end = self.head, len(segment) - self.tail
        # The first match of each part is enough, so no topic can cause backtracking.
        for part in self.middle:
            at = segment.find(part, at)
            if at < 0:
                return None
            at += len(part)
        return segment[: self.head] + segment[end:] if at <= end else None


@attrs.define(eq=False)
class _Branch(Generic[_T]):
    """All patterns that begin with the same segments.

    items: what is stored under the pattern that ends here. literal, wild: the branches for the next
    segment, by its text, or by its shape and ends. is_deep: whether this segment is ``**``.
    """

    is_deep: bool = False
    items: dict[_T, None] = attrs.field(factory=dict)
    literal: dict[str, "_Branch[_T]"] = attrs.field(factory=dict)
    wild: dict[_Shape, dict[str, "_Branch[_T]"]] = attrs.field(factory=dict)


# The shape of ``**``, and of no other segment.
_DEEP = _Shape(0, ("",), 0)


def count_segments(patterns: Iterable[str]) -> int:
    """Return the number of segments in these topic patterns."""
    return sum(pattern.count(".") + 1 for pattern in patterns)


class PatternTree(Generic[_T]):
    """Finds the items whose patterns match a text.

    The time depends on how many patterns match the text's first segments, and on how many shapes
    their wildcards have. It is at most the number of segments in all patterns times that in the
    text.

    Args:
        separator: stands between two segments.
    """

    def __init__(self, separator: str = ".") -> None:
        self._separator = separator
        self._root: _Branch[_T] = _Branch()
        self._found: dict[str, tuple[_T, ...]] = {}

    def add(self, pattern: str, item: _T) -> None:
        """Store an item under a pattern, or under a literal `Topic`."""
        self._found.clear()
        branch = self._root
        for shape, key in self._segments(pattern):
            branches = branch.literal if shape is None else branch.wild.setdefault(shape, {})
            if key not in branches:
                branches[key] = _Branch(shape == _DEEP)
            branch = branches[key]
        branch.items[item] = None

    def remove(self, pattern: str, item: _T) -> None:
        """Remove an item that `add` has stored under this pattern."""
        self._found.clear()
        branch, path = self._root, []
        for shape, key in self._segments(pattern):
            branches = branch.literal if shape is None else branch.wild[shape]
            path.append((branch, shape, branches, key))
            branch = branches[key]
        branch.items.pop(item, None)
        for parent, shape, branches, key in reversed(path):
            last = branches[key]
            if last.items or last.literal or last.wild:
                break
            del branches[key]
            if shape is not None and not branches:
                del parent.wild[shape]

    def find(self, text: str) -> tuple[_T, ...]:
        """Return the items with a pattern that matches `text`, each once."""
        found = self._found.get(text)
        if found is None:
            if len(self._found) >= FOUND_MAX:
                self._found.clear()
            found = self._found[text] = tuple(self._search(text))
        return found

    def _segments(self, pattern: str) -> Iterator[tuple[_Shape | None, str]]:
        """Yield the shape and the ends of each segment; for a literal one, None and its text."""
        for segment in pattern.split(self._separator):
            if "*" not in segment or isinstance(pattern, Topic):
                yield None, segment
            else:
                head, *middle, tail = segment.split("*")
                yield _Shape(len(head), tuple(middle), len(tail)), head + tail

    def _search(self, text: str) -> Iterable[_T]:
        # All branches that match the segments so far, each once, however many ways lead to it.
        reached: dict[_Branch[_T], None] = {self._root: None}
        for segment in text.split(self._separator):
            before, reached = reached, {}
            for branch in before:
                if branch.is_deep:
                    reached[branch] = None
                if (literal := branch.literal.get(segment)) is not None:
                    reached[literal] = None
                for shape, branches in branch.wild.items():
                    ends = shape.ends_of(segment)
                    if ends is not None and ends in branches:
                        reached[branches[ends]] = None
        return dict.fromkeys(item for branch in reached for item in branch.items)
