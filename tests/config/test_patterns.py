"""Topic patterns, as used by policy files and subscriptions."""

import gc
import sys

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from plumtree_quic import Topic
from plumtree_quic.config.patterns import MAX_CACHED_MATCHES, PatternTree
from tests.rigs.marks import rest_slow


def lines_run(call):
    """Count the Python lines that `call` runs: a measure of cost that does not depend on load."""
    count = 0

    def trace(_frame, event, _arg):
        nonlocal count
        count += event == "line"
        return trace

    gc.collect()  # Otherwise a collection could run finalizers during the call.
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count


def matches(pattern, text):
    """Reference implementation of pattern matching: simple and slow."""

    def within(part, segment):
        if not part or not segment:
            return set(part) <= {"*"} and not segment
        if part[0] == "*":
            return within(part[1:], segment) or within(part, segment[1:])
        return part[0] == segment[0] and within(part[1:], segment[1:])

    def whole(parts, segments):
        if not parts or not segments:
            return not parts and not segments
        if parts[0] == "**":
            return any(whole(parts[1:], segments[at:]) for at in range(1, len(segments) + 1))
        return within(parts[0], segments[0]) and whole(parts[1:], segments[1:])

    return whole(pattern.split("."), text.split("."))


@pytest.mark.slow
@given(st.lists(st.text("ab*.", max_size=7), max_size=8), st.text("ab.*", max_size=7))
@example(["**.a.**"], "a.a.a")
@example(["*", "**"], "")
def test_tree_finds_exactly_the_matching_patterns(patterns, text):
    tree = PatternTree()
    for number, pattern in enumerate(patterns):
        tree.add(pattern, number)
        tree.add("**.b", number)
    expected = [
        n for n, each in enumerate(patterns) if matches(each, text) or matches("**.b", text)
    ]
    assert sorted(tree.find(text)) == expected


@given(st.lists(st.text("ab*.", max_size=5), unique=True, max_size=8), st.text("ab.", max_size=5))
def test_removed_pattern_is_not_found_and_frees_its_memory(patterns, text):
    tree = PatternTree()
    for pattern in patterns:
        tree.add(pattern, pattern)
    for pattern in patterns:
        assert (pattern in tree.find(text)) == matches(pattern, text)
        tree.remove(pattern, pattern)
        assert pattern not in tree.find(text)
    assert not tree._root.literal
    assert not tree._root.wildcard


def test_topic_matches_literally():
    tree = PatternTree()
    tree.add(Topic("a.*"), "literal")
    tree.add("a.*", "pattern")
    assert set(tree.find("a.*")) == {"literal", "pattern"}
    assert tree.find("a.b") == ("pattern",)


@pytest.mark.slow
@pytest.mark.parametrize(
    "pattern",
    rest_slow(
        ["client.{}.*", "client.{}", "*.{}", "**.{}", "client.{}.**", "t{:04}-*", "client.*-{:04}"]
    ),
)
def test_lookup_cost_is_the_same_for_10_and_10_000_patterns(pattern):
    steps = []
    for count in (10, 10_000):
        tree = PatternTree()
        for number in range(count):
            tree.add(pattern.format(number), number)
        steps.append(lines_run(lambda tree=tree: tree.find("client.7.new")))
    assert steps[0] == steps[1]


@pytest.mark.slow
@pytest.mark.parametrize("pattern", rest_slow(["t{}-*", "*-{}-*", "orders.{}.*", "**.*{}*x"]))
def test_cost_of_add_find_and_remove_is_at_most_linear(pattern):
    def work(count):
        tree = PatternTree()
        patterns = [pattern.format(number) for number in range(count)]
        for each in patterns:
            tree.add(each, each)
        for number in range(5):
            tree.find(f"orders.{number}")
        for each in patterns:
            tree.remove(each, each)

    assert lines_run(lambda: work(1_000)) <= 5 * lines_run(lambda: work(200))


def test_match_cache_is_bounded():
    tree = PatternTree()
    for number in range(3 * MAX_CACHED_MATCHES):
        tree.find(str(number))
    assert len(tree._cache) <= MAX_CACHED_MATCHES
