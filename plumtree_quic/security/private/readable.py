"""Finds the wildcard patterns under which a policy lets a node read no topic at all."""

from collections.abc import Iterable

from plumtree_quic.config.pattern_intersection import intersect_patterns, is_literal
from plumtree_quic.config.patterns import compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.rules import Rule

# A local client chooses its patterns, and an intersection grows exponentially with their wildcards.
MAX_INTERSECTED_ASTERISKS = 8


class ReadRules:
    """The topics that one version of a policy lets one node read."""

    def __init__(self, policy: Policy, node_id: NodeId) -> None:
        self._private = compile_patterns(policy.private_topics)
        self._allowed_patterns = _read_patterns(policy.allow, node_id)
        self._allowed = compile_patterns(self._allowed_patterns)
        self._denied = compile_patterns(_read_patterns(policy.deny, node_id))

    def allow_nothing_under(self, pattern: str) -> bool:
        """Whether `pattern` has a wildcard, and matches only topics that the node may not read."""
        if is_literal(pattern) or not self._private.covers(pattern):
            return False
        if not self._allowed.overlaps(pattern) or self._denied.covers(pattern):
            return True
        if not self._denied.overlaps(pattern) or pattern.count("*") > MAX_INTERSECTED_ASTERISKS:
            return False
        return all(map(self._denied.covers, intersect_patterns([pattern], self._allowed_patterns)))


def _read_patterns(rules: Iterable[Rule], node_id: NodeId) -> list[str]:
    return [
        pattern
        for rule in rules
        if rule.concerns(node_id, "read", None)
        for pattern in (("**",) if rule.topics is None else rule.topics)
    ]
