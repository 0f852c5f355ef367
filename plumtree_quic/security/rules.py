"""Allow and deny rules of the authorization policy. policy.py describes the file format."""

from collections.abc import Iterable

import attrs

from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.ids import NodeId

ACTIONS = ("join", "relay", "publish")
"""The actions that the default policy allows every member."""
RPC_ACTIONS = ("call", "serve")
ALL_ACTIONS = (*ACTIONS, *RPC_ACTIONS)


def compile_patterns(patterns: Iterable[str], separator: str = ".") -> PatternTree[bool]:
    """Return a tree whose `find` result is truthy for strings that match any of `patterns`."""
    tree: PatternTree[bool] = PatternTree(separator)
    for pattern in patterns:
        tree.add(pattern, True)
    return tree


@attrs.frozen
class Rule:
    """An allow or deny rule.

    Attributes:
        may: The actions that the rule applies to.
        topics: Topic patterns for "publish". None matches all topics.
        ignores_case: Match case-insensitively. `identities` must then be lowercase.
        handlers: Handler patterns for "call" and "serve". None matches all handlers.
    """

    identities: tuple[str, ...]
    may: frozenset[str]
    topics: tuple[str, ...] | None = None
    ignores_case: bool = False
    handlers: tuple[str, ...] | None = attrs.field(default=None, kw_only=True)
    _trees: dict[str, PatternTree[bool]] = attrs.field(init=False, eq=False, repr=False)

    @_trees.default
    def _compile(self) -> dict[str, PatternTree[bool]]:
        trees = {"identities": compile_patterns(self.identities, "/")}
        if self.topics is not None:
            trees["publish"] = compile_patterns(self.topics)
        if self.handlers is not None:
            trees["call"] = trees["serve"] = compile_patterns(self.handlers)
        return trees

    def concerns(self, node_id: NodeId, action: str, topic: str | None) -> bool:
        """Whether the rule applies when `node_id` performs `action`.

        `topic` is the topic or handler name. If it is None, the rule's name patterns are ignored.
        """
        path = node_id.path.lower() if self.ignores_case else node_id.path
        if action not in self.may or not self._trees["identities"].find(path):
            return False
        name_patterns = self._trees.get(action)
        return topic is None or name_patterns is None or bool(name_patterns.find(topic))
