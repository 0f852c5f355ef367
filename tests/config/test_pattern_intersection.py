"""The intersection of patterns matches exactly the names that both sides match."""

import itertools
import random

import pytest

from plumtree_quic.config.pattern_intersection import intersect_patterns
from plumtree_quic.config.patterns import Topic, compile_patterns


def joined(parts, max_count, separator):
    counts = range(1, max_count + 1)
    return [separator.join(each) for n in counts for each in itertools.product(parts, repeat=n)]


@pytest.mark.parametrize(
    ("patterns", "names"),
    [
        (joined("ab*", 4, ""), ["", *joined("ab", 6, "")]),
        (joined(["a", "b", "*", "**"], 3, "."), joined("ab", 6, ".")),
        (joined(["a*", "*b", "", "**"], 3, "."), joined(["a", "ab", ""], 4, ".")),
    ],
    ids=["characters", "segments", "both"],
)
def test_intersection_is_exact(patterns, names):
    def matches(some):
        return set(filter(compile_patterns(some).find, names))

    rng = random.Random(1)
    for _ in range(80):
        first, second = rng.sample(patterns, 1), rng.sample(patterns, 2)
        assert matches(intersect_patterns(first, second)) == matches(first) & matches(second)


def test_literal_topic_has_no_wildcard():
    assert intersect_patterns([Topic("a.*")], ["*.b"]) == set()
    assert intersect_patterns([Topic("a.*")], ["a.**"]) == {"a.*"}
