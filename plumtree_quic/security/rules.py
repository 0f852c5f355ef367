"""Allow and deny rules of the authorization policy. policy.py describes the file format."""

from functools import lru_cache

import attrs

from plumtree_quic.config.patterns import PatternTree, compile_patterns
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
    _trees: dict[str, PatternTree[bool]] = attrs.field(init=False, eq=False, repr=False)

    @_trees.default
    def _compile(self) -> dict[str, PatternTree[bool]]:
        trees = {"identities": compile_patterns(self.identities, "/")}
        if self.topics is not None:
            trees["publish"] = trees["read"] = compile_patterns(self.topics)
        if self.handlers is not None:
            trees["call"] = trees["serve"] = compile_patterns(self.handlers)
        return trees

    def concerns(self, node_id: NodeId, action: str, topic: str | None) -> bool:
        """Whether the rule applies when `node_id` performs `action`.

        `topic` is the topic or handler name. If it is None, the rule's name patterns are ignored.
        """
        path = node_id.path.lower() if self.ignores_case else node_id.path
        return self.covers(action, topic) and bool(self._trees["identities"].find(path))

    def covers(self, action: str, topic: str | None) -> bool:
        """Like `concerns`, but for any identity."""
        name_patterns = self._trees.get(action)
        return action in self.may and (
            topic is None or name_patterns is None or bool(name_patterns.find(topic))
        )
