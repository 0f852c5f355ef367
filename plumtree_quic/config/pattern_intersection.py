"""Computes the patterns for the names that match two others. patterns.py defines the syntax."""

import itertools
from collections.abc import Callable, Collection, Iterable, Sequence

from plumtree_quic.config.patterns import Topic, compile_patterns

# Matches zero or more tokens: characters within a segment, or segments within a name.
_ANY = None
_Tokens = tuple[str | None, ...]


def is_literal(pattern: str) -> bool:
    """Whether a pattern matches only its own text."""
    return "*" not in pattern or isinstance(pattern, Topic)


def intersect_patterns(
    first: Collection[str], second: Collection[str], separator: str = "."
) -> set[str]:
    """Return patterns that match exactly the names that match a pattern of each collection.

    The result grows exponentially with the wildcards in a pattern, so do not pass those of a peer.
    """
    common = set()
    for patterns, others in ((first, second), (second, first)):
        tree = compile_patterns(others, separator)
        common |= {each for each in patterns if is_literal(each) and tree.find(each)}
    wildcards = (itertools.filterfalse(is_literal, each) for each in (first, second))
    for pair in itertools.product(*wildcards):
        prefixes = [each.partition("*")[0] for each in pair]
        if max(prefixes).startswith(min(prefixes)):  # a shortcut for most pairs
            left, right = (_split(each, separator) for each in pair)
            common |= {_join(each, separator) for each in _merge(left, right, _common_segments)}
    return common


def _split(pattern: str, separator: str) -> _Tokens:
    """Return a pattern's segments, with ``**`` as one segment followed by any number."""
    parts = (("*", _ANY) if each == "**" else (each,) for each in pattern.split(separator))
    return tuple(itertools.chain.from_iterable(parts))


def _join(tokens: _Tokens, separator: str) -> str:
    # `_merge` emits _ANY only where both patterns have one, and so right after the segment "*".
    segments: list[str] = []
    for token in tokens:
        if token is _ANY:
            segments[-1] = "**"
        else:
            segments.append(token)
    return separator.join(segments)


def _common_segments(first: str, second: str) -> Iterable[str]:
    left, right = ([_ANY if char == "*" else char for char in each] for each in (first, second))
    merged = _merge(left, right, lambda ours, theirs: {ours} & {theirs})
    return {"".join(token or "*" for token in tokens) for tokens in merged}


def _merge(
    left: Sequence[str | None],
    right: Sequence[str | None],
    common: Callable[[str, str], Iterable[str]],
) -> set[_Tokens]:
    """Return the sequences that match what both do. `common` does the same for two tokens."""
    # The results for each pair of suffixes, by their offsets.
    tails: dict[tuple[int, int], set[_Tokens]] = {(len(left), len(right)): {()}}
    for i, j in itertools.product(range(len(left), -1, -1), range(len(right), -1, -1)):
        found = tails.setdefault((i, j), set())
        is_left_any = i < len(left) and left[i] is _ANY
        is_right_any = j < len(right) and right[j] is _ANY
        after_left = tails.get((i + 1, j), set())
        after_right = tails.get((i, j + 1), set())
        if is_left_any and is_right_any:
            for tail in after_left | after_right:
                found.add(tail if tail[:1] == (_ANY,) else (_ANY, *tail))
        elif is_left_any:  # it either ends here, or also matches the other's token
            found.update(after_left, ((right[j], *tail) for tail in after_right))
        elif is_right_any:
            found.update(after_right, ((left[i], *tail) for tail in after_left))
        elif after_both := tails.get((i + 1, j + 1)):
            for token in common(str(left[i]), str(right[j])):
                found.update((token, *tail) for tail in after_both)
    return tails[0, 0]
