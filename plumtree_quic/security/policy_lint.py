"""Finds valid policy rules that do not mean what they appear to mean."""

import functools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from plumtree_quic.config.pattern_lint import lint_policy_pattern
from plumtree_quic.config.patterns import PatternTree, compile_patterns
from plumtree_quic.errors import Diagnostic, quote
from plumtree_quic.security.rules import ALL_ACTIONS, RPC_ACTIONS, TOPIC_ACTIONS, Rule

# The actions that each list of a rule limits.
_LIMITED_ACTIONS = {"topics": TOPIC_ACTIONS, "handlers": RPC_ACTIONS}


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
            warnings = [*_mistyped_values(rule, label), *_unlimited_actions(rule, label, kind)]
            if "read" in rule.may:
                warnings += _public_topics(rule, label, private_topics)
            if kind == "allow":
                warnings += _public_handlers(rule, label, private_handlers)
                warnings += _ineffective_limits(rule, number, label, grants)
            else:
                warnings += _partial_globstars(rule, label)
            yield from map(MisleadingRule, warnings)


def _mistyped_values(rule: Rule, label: str) -> Iterator[str]:
    for key in ("identities", "may", *_LIMITED_ACTIONS):
        values = getattr(rule, key)
        if isinstance(values, str):
            yield f"{label}.{key} is a string instead of a list; write [{values!r}]"
        elif key == "may" and (unknown := set(values).difference(ALL_ACTIONS)):
            yield f"{label}.may: {_join(unknown)} is ignored; choose from {', '.join(ALL_ACTIONS)}"
        elif key in _LIMITED_ACTIONS:
            for pattern in values or ():
                if problem := lint_policy_pattern(pattern, key.removesuffix("s")):
                    yield f"{label}.{key}: {quote(pattern)} {problem}"


def _unlimited_actions(rule: Rule, label: str, kind: str) -> Iterator[str]:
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


def _partial_globstars(rule: Rule, label: str) -> Iterator[str]:
    for pattern in rule.identities:
        if any("**" in segment and segment != "**" for segment in pattern.split("/")):
            yield (
                f"{label}.identities: {quote(pattern)} does not match longer paths, because ** "
                "spans segments only if it stands alone; write * within a segment, and add a "
                "pattern with /** for longer paths"
            )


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
