"""Allow and deny rules of the authorization policy. policy.py describes the file format."""

from collections.abc import Iterable
from functools import cached_property, lru_cache

import attrs

from plumtree_quic.config.patterns import MAX_CACHED_MATCHES, PatternTree, compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import Audience

ACTIONS = ("join", "relay", "publish")
"""The actions that the default policy allows every member."""
RPC_ACTIONS = ("call", "serve")
TOPIC_ACTIONS = ("publish", "read")
ALL_ACTIONS = (*ACTIONS, "read", *RPC_ACTIONS)


def is_in_audience(node_id: NodeId, audience: Audience) -> bool:
    """Whether `audience` includes this node's identity."""
    allow, deny = _compile_audience(audience)
    return bool(allow.find(node_id.path)) and not deny.find(node_id.path.lower())


@lru_cache(maxsize=16)  # small, because other members choose the audiences
def _compile_audience(audience: Audience) -> tuple[PatternTree[bool], PatternTree[bool]]:
    return compile_patterns(audience.allow, "/"), compile_patterns(audience.deny, "/")


@attrs.frozen
class Rule:
    """An allow or deny rule.

    Attributes:
        may: The actions that the rule applies to.
        topics: Topic patterns for "publish" and "read". None matches all topics.
        ignores_case: Match case-insensitively. `identities` must then be lowercase.
        handlers: Handler patterns for "call" and "serve". None matches all handlers.
    """

    identities: tuple[str, ...]
    may: frozenset[str]
    topics: tuple[str, ...] | None = None
    ignores_case: bool = False
    handlers: tuple[str, ...] | None = attrs.field(default=None, kw_only=True)
    # Compiled on first use, because most rules of a large policy never concern a given node.
    _trees: dict[str, PatternTree[bool]] = attrs.field(
        factory=dict, init=False, eq=False, repr=False
    )

    def __attrs_post_init__(self) -> None:
        _ = self._patterns  # before the caller can change a list, or exhaust an iterator

    @cached_property
    def _patterns(self) -> dict[str, tuple[str, ...]]:
        """The patterns for "identities", and for each action that is limited to some names."""
        patterns = {"identities": tuple(self.identities)}
        if self.topics is not None:
            patterns |= dict.fromkeys(TOPIC_ACTIONS, tuple(self.topics))
        if self.handlers is not None:
            patterns |= dict.fromkeys(RPC_ACTIONS, tuple(self.handlers))
        return patterns

    def _matches(self, key: str, text: str, separator: str) -> bool:
        if key not in self._trees:
            self._trees[key] = compile_patterns(self._patterns[key], separator)
        return bool(self._trees[key].find(text))

    def concerns(self, node_id: NodeId, action: str, topic: str | None) -> bool:
        """Whether the rule applies when `node_id` performs `action`.

        `topic` is the topic or handler name. If it is None, the rule's name patterns are ignored.
        """
        path = node_id.path.lower() if self.ignores_case else node_id.path
        return self.covers(action, topic) and self._matches("identities", path, "/")

    def covers(self, action: str, topic: str | None) -> bool:
        """Like `concerns`, but for any identity."""
        return action in self.may and (
            topic is None or action not in self._patterns or self._matches(action, topic, ".")
        )


class RuleIndex:
    """Finds rules without looking at those for other identities or, for readers, other topics."""

    def __init__(self, rules: Iterable[Rule]) -> None:
        self.rules = tuple(rules)
        self._by_path: PatternTree[int] = PatternTree("/")
        self._by_lowercase_path: PatternTree[int] = PatternTree("/")
        self._by_read_topic: PatternTree[int] = PatternTree()
        self._by_node: dict[NodeId, list[int]] = {}
        for number, rule in enumerate(self.rules):
            paths = self._by_lowercase_path if rule.ignores_case else self._by_path
            for pattern in rule._patterns["identities"]:
                paths.add(pattern, number)
            if "read" in rule.may:
                for pattern in rule._patterns.get("read", ("**",)):
                    self._by_read_topic.add(pattern, number)

    def first_match(self, node_id: NodeId, action: str, topic: str | None) -> int | None:
        """Return the number of the first rule that applies. See `Rule.concerns`."""
        for number in self._numbers_for(node_id):
            if self.rules[number].covers(action, topic):
                return number
        return None

    def _numbers_for(self, node_id: NodeId) -> list[int]:
        """Return the numbers of the rules that name this node, in order."""
        numbers = self._by_node.get(node_id)
        if numbers is None:
            path = node_id.path
            numbers = sorted(self._by_path.find(path) + self._by_lowercase_path.find(path.lower()))
            if len(self._by_node) >= MAX_CACHED_MATCHES:
                self._by_node.clear()
            self._by_node[node_id] = numbers
        return numbers

    def readers(self, topic: str | None) -> set[str]:
        """Return the identity patterns of the rules about reading `topic`, or any topic."""
        if topic is None:
            rules = [rule for rule in self.rules if "read" in rule.may]
        else:
            rules = [self.rules[number] for number in self._by_read_topic.find(topic)]
        return {pattern for rule in rules for pattern in rule.identities}
