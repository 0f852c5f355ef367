"""Finds policy rules that do not mean what they appear to mean.

policy_errors.py rejects those that leave a guard open. The others cause a warning.
"""

import functools
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from plumtree_quic.config.pattern_lint import lint_policy_pattern
from plumtree_quic.config.patterns import PatternTree, Topic, compile_patterns
from plumtree_quic.errors import ConfigError, Diagnostic, quote
from plumtree_quic.ids import NodeId
from plumtree_quic.security.rules import ALL_ACTIONS, RPC_ACTIONS, TOPIC_ACTIONS, Rule

# The actions that each list of a rule limits.
_LIMITED_ACTIONS = {"topics": TOPIC_ACTIONS, "handlers": RPC_ACTIONS}
# Obviously valid patterns skip the slower checks.
_PLAIN_IDENTITY = re.compile(r"(/([\w*-]|(?<=\w)\.(?=\w)){1,63})+", re.ASCII)


class UnmatchablePattern(Diagnostic):
    """Says that an identity pattern can never match."""


class MisleadingRule(Diagnostic):
    """A warning that follows from the rules themselves, whether or not they came from a file."""


def lint_rules(
    name: str,
    *,
    allow: Sequence[Rule],
    deny: Sequence[Rule],
    private_topics: PatternTree[bool],
    private_handlers: PatternTree[bool],
) -> Iterator[MisleadingRule]:
    """Yield the warnings for the policy called `name`."""
    grants = _GrantIndex(allow)
    for kind, rules in (("allow", allow), ("deny", deny)):
        for number, rule in enumerate(rules):
            label = f"{name}: {kind}[{number}]"
            if kind == "allow":
                warnings = [
                    *unknown_actions(rule, label),
                    *mistyped_names(rule, label, "topics"),
                    *mistyped_names(rule, label, "handlers"),
                ]
            else:
                warnings = list(unlimited_actions(rule, label, kind))
            if "read" in rule.may:
                warnings += _public_topics(rule, label, private_topics)
            if kind == "allow":
                warnings += _public_handlers(rule, label, private_handlers)
                warnings += _ineffective_limits(rule, number, label, grants)
            yield from map(MisleadingRule, warnings)


def lint_identity(pattern: str) -> str:
    """Return "problem; suggestion" if an identity pattern looks like a mistake, or ""."""
    if _PLAIN_IDENTITY.fullmatch(pattern):
        return ""
    if not pattern.startswith("/"):
        path = "/" + pattern.removeprefix("spiffe://").partition("/")[2]
        example = path if pattern.startswith("spiffe://") else "/node/*"
        return f"is not a path; start it with '/', as in {example!r}"
    if reason := _unmatchable_reason(pattern):
        return UnmatchablePattern(f"can match no identity: {reason}")
    if re.search(r"[-_]\.\*", pattern):  # probably meant as a regular expression
        return f"treats the dot literally; write {pattern.replace('.*', '*')!r}"
    return ""


def _unmatchable_reason(pattern: str) -> str:
    """Return why no identity can match this pattern, or "" if one can."""
    if "#" in pattern:
        return "patterns cannot name an instance; use deny_certificates.identities"
    for segment in pattern[1:].split("/"):
        try:
            NodeId.parse(f"spiffe://domain/{segment.replace('*', 'x')}")
        except ConfigError:
            if not segment:
                return "it has an extra slash"
            if re.search(r"[,;\s]", segment):
                return "quote each pattern separately"
            return (
                f"{segment!r} has characters other than letters, digits, '.', '_' and '-'; the "
                "wildcards are * and **"
            )
        if segment.startswith(".*"):
            return f"* needs no dot to match any text; write {pattern.replace('.*', '*')!r}"
    return ""


def unknown_actions(rule: Rule, label: str) -> Iterator[str]:
    """Report the entries of `may` that are not actions."""
    if unknown := set(rule.may).difference(ALL_ACTIONS):
        yield f"{label}.may: {_join(unknown)} is ignored; choose from {', '.join(ALL_ACTIONS)}"


def mistyped_names(rule: Rule, label: str, key: str) -> Iterator[str]:
    """Report the suspicious patterns in "topics" or "handlers". A literal `Topic` is exempt."""
    for pattern in getattr(rule, key) or ():
        if isinstance(pattern, Topic):
            continue
        if problem := lint_policy_pattern(pattern, key.removesuffix("s")):
            yield f"{label}.{key}: {quote(pattern)} {problem}"


def unlimited_actions(rule: Rule, label: str, kind: str) -> Iterator[str]:
    """Report the actions that a rule's `topics` or `handlers` appear to limit, but do not."""
    limits = _limits(rule)
    if not limits:
        return
    verb = "allows" if kind == "allow" else "denies"
    for key, limited in _LIMITED_ACTIONS.items():
        actions = [action for action in limited if action in rule.may]
        if actions and getattr(rule, key) is None:
            yield (
                f"{label} {verb} {_join(actions)} for all {key}, because it lists only {limits}; "
                f'list its {key} too, or write {key} = ["**"] if you mean all of them'
            )
    actions = [action for action in ("join", "relay") if action in rule.may]
    # Admitting a member and listing its topics in the same rule is idiomatic.
    if actions and not (kind == "allow" and "join" in actions):
        yield (
            f"{label} {verb} {_join(actions)} regardless of its {limits}; move {_join(actions)} "
            "to a separate rule"
        )


def _public_topics(rule: Rule, label: str, private: PatternTree[bool]) -> Iterator[str]:
    for pattern in _partly_public(rule.topics, private):
        yield (
            f"{label}.topics: {pattern!r} is not fully covered by private_topics, so every member "
            "can read the uncovered topics; add the pattern to private_topics"
        )


def _public_handlers(rule: Rule, label: str, private: PatternTree[bool]) -> Iterator[str]:
    for pattern in _partly_public(rule.handlers, private):
        yield (
            f"{label}.handlers: {pattern!r} is not fully covered by private_handlers, so every "
            "member may call and serve the uncovered names; add the pattern to private_handlers"
        )


def _partly_public(patterns: Iterable[str] | None, private: PatternTree[bool]) -> list[str]:
    return [each for each in patterns or () if each.strip("*") and not private.covers(each)]


def _ineffective_limits(
    rule: Rule, number: int, label: str, grants: "_GrantIndex"
) -> Iterator[str]:
    """Report a rule that looks like a restriction, although wider rules grant all that it lists."""
    limits = _limits(rule)
    if not limits:
        return
    actions = _named_actions(rule)
    wider = [grants.find_wider(number, action) for action in actions]
    if wider and None not in wider:
        others = " and ".join(f"allow[{each}]" for each in dict.fromkeys(wider))
        yield (
            f"{label} does not restrict {_join(actions)} to its identities and {limits}, because "
            f"allow rules add up and more is granted by {others}; narrow {others}, or remove the "
            "redundant grant"
        )


class _GrantIndex:
    """Indexes allow rules by pattern. Comparing every pair would stall the loop during a reload."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        self._rules = tuple(rules)
        self._compile = functools.cache(compile_patterns)
        self._find = functools.cache(_find_covering)
        self.find_wider = functools.cache(self._find_wider)
        self._by_identity: PatternTree[int] = PatternTree("/")
        self._by_name: defaultdict[str, PatternTree[int]] = defaultdict(PatternTree)  # by action
        for number, rule in enumerate(self._rules):
            for pattern in rule.identities:
                self._by_identity.add(pattern, number)
            for action in _named_actions(rule):
                for pattern in _names(rule, action):
                    self._by_name[action].add(pattern, number)

    def _find_wider(self, number: int, action: str) -> int | None:
        """Return the first rule that grants `action` wherever this one does, and beyond."""
        rule = self._rules[number]
        if not _names(rule, action):
            return None
        for candidate in self._candidates(rule.identities, _names(rule, action), action):
            if candidate == number:
                continue
            other = self._rules[candidate]
            if not self._includes(other, rule, action):
                continue
            if not self._includes(rule, other, action):
                return candidate
            if candidate < number:
                return self.find_wider(candidate, action)  # equivalent rules have the same answer
        return None

    def _candidates(
        self, identities: Iterable[str], names: Iterable[str], action: str
    ) -> list[int]:
        """Return the rules that may include the one with these patterns, which is among them."""
        matches = chain(
            (self._find(self._by_name[action], each, ".") for each in names),
            (self._find(self._by_identity, each, "/") for each in identities),
        )
        candidates = next(matches)
        while len(candidates) > 1 and (match := next(matches, None)) is not None:
            candidates &= match
        return sorted(candidates)

    def _includes(self, outer: Rule, inner: Rule, action: str) -> bool:
        """Whether `outer` lists every identity and name that `inner` does. Both have `action`."""
        if not self._covers(tuple(outer.identities), inner.identities, "/"):
            return False
        return self._covers(_names(outer, action), _names(inner, action), ".")

    def _covers(self, outer: tuple[str, ...], inner: Iterable[str], separator: str) -> bool:
        return all(each in outer or self._compile(outer, separator).covers(each) for each in inner)


def _find_covering(tree: PatternTree[int], pattern: str, separator: str) -> frozenset[int]:
    """Return the rules that may cover `pattern`, judging by two of the strings that it matches."""
    segments = (f"*{separator}*" if each == "**" else each for each in pattern.split(separator))
    return frozenset(tree.find(pattern)).intersection(tree.find(separator.join(segments)))


def _names(rule: Rule, action: str) -> tuple[str, ...]:
    """Return the topic or handler patterns that apply to `action`."""
    patterns = rule.handlers if action in RPC_ACTIONS else rule.topics
    return ("**",) if patterns is None else tuple(patterns)


def _named_actions(rule: Rule) -> list[str]:
    """Return the rule's actions that apply to a topic or handler."""
    return [action for action in (*TOPIC_ACTIONS, *RPC_ACTIONS) if action in rule.may]


def _limits(rule: Rule) -> str:
    """Name the lists that make `rule` look narrow, or return "" if it has none."""
    lists = {"topics": rule.topics, "handlers": rule.handlers}
    return " and ".join(key for key, each in lists.items() if each is not None and "**" not in each)


def _join(actions: Iterable[str]) -> str:
    return " and ".join(sorted(map(repr, actions)))
