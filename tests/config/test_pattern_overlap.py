"""Overlap and containment of patterns, against matching every short topic."""

import functools
import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from plumtree_quic import Topic
from plumtree_quic.config.patterns import compile_patterns


def sequences(items, longest, separator):
    lengths = range(1, longest + 1)
    return [separator.join(each) for n in lengths for each in itertools.product(items, repeat=n)]


# Each universe has a character that no pattern names, and topics long enough to be a witness.
UNIVERSES = {
    "characters": (
        [each for each in ["", *sequences("ab*", 4, "")] if "**" not in each],
        ["", *sequences("abx", 6, "")],
    ),
    "segments": (sequences(["a", "b", "*", "**"], 3, "."), sequences("abx", 6, ".")),
    "both": (
        sequences(["", "a", "ab", "a*", "*b", "*", "**"], 2, "."),
        sequences(["", "a", "ab", "ax", "xb", "axb", "x"], 3, "."),
    ),
}


@functools.cache
def matches(universe, pattern):
    return frozenset(filter(compile_patterns([pattern]).find, UNIVERSES[universe][1]))


@pytest.mark.slow
@pytest.mark.parametrize("universe", UNIVERSES)
@settings(max_examples=300, deadline=None, derandomize=True)
@given(data=st.data())
def test_overlap_and_containment_agree_with_matching(universe, data):
    patterns = st.sampled_from(UNIVERSES[universe][0])
    stored = data.draw(st.lists(patterns, max_size=4))
    tree = compile_patterns(stored)
    union = frozenset().union(*(matches(universe, each) for each in stored))
    for pattern in data.draw(st.lists(patterns, min_size=5, max_size=5)):
        assert tree.overlaps(pattern) == bool(matches(universe, pattern) & union)
        assert tree.covers(pattern) == (matches(universe, pattern) <= union)


def test_several_patterns_can_cover_one_together():
    assert compile_patterns(["a.*", "a.*.**"]).covers("a.**")
    assert not compile_patterns(["a.*", "a.*.*", "a.*.*.*.**"]).covers("a.**")


def test_literal_asterisk_does_not_cover_a_wildcard():
    assert not compile_patterns([Topic("a.*")]).covers("a.*")
