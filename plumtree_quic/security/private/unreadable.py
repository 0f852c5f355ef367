"""Finds the private topics of a declared group that none of its workers may read.

Topics and identities are both patterns, so the rules are tested on typical names. In a typical
name, each wildcard is replaced with text that only another wildcard matches.
"""

import itertools
from collections.abc import Collection, Iterator

from plumtree_quic.config.pattern_intersection import intersect_patterns, is_literal
from plumtree_quic.config.patterns import compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.job_stores import Declaration
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.rules import TOPIC_ACTIONS

_ANY_TEXT = "\0"  # no name contains it


def unreadable_topics(policy: Policy, declaration: Declaration, own: NodeId) -> list[str]:
    """Return the topics and patterns on which the jobs that `own` keeps would find no worker.

    A pattern of which the workers may read a part is reported only for the other parts that can
    have jobs: those that a publisher may publish to, and that have some other reader.
    """
    rules = [each for each in (*policy.allow, *policy.deny) if each.may & {*TOPIC_ACTIONS}]
    ruled = {topic for rule in rules for topic in rule.topics or ()}
    max_depth = max((each.count(".") + 1 for each in ruled), default=1)
    publishers = declaration.publishers or (own.path,)

    def may(identities: Collection[str], action: str, topic: str) -> bool:
        return _anyone_may(policy, identities, action, topic, own.trust_domain)

    found = []
    for private in sorted(intersect_patterns(declaration.topics, policy.private_topics)):
        parts = {private} | intersect_patterns([private], ruled)
        parts |= intersect_patterns(parts, ruled)  # two rules can overlap
        names = [(part, name) for part in sorted(parts) for name in _typical(part, max_depth)]
        unread = [each for each in names if not may(declaration.replicas, "read", each[1])]
        if len(unread) == len(names):
            found.append(private)
            continue
        for part, name in unread:
            if policy.audience(name).allow and may(publishers, "publish", name):
                found.append(part)
                break
    return list(dict.fromkeys(found))


def _typical(pattern: str, max_depth: int) -> Iterator[str]:
    """Yield a typical topic for each length that rules of `max_depth` segments can tell apart."""
    if is_literal(pattern):
        yield pattern
        return
    tails = [".".join("*" * depth) for depth in range(1, max_depth + 2)]
    choices = (tails if segment == "**" else [segment] for segment in pattern.split("."))
    for segments in itertools.product(*choices):
        yield ".".join(segments).replace("*", _ANY_TEXT)


def _anyone_may(
    policy: Policy, identities: Collection[str], action: str, topic: str, trust_domain: str
) -> bool:
    """Whether some identity that matches one of these patterns may read or publish to a topic."""
    allow, deny = (
        {pattern for rule in rules if rule.covers(action, topic) for pattern in rule.identities}
        for rules in (policy.allow, policy.deny)
    )
    denied = compile_patterns(map(str.lower, deny), "/")
    return any(
        not denied.covers(path.lower())
        and not policy.denies((), NodeId(f"spiffe://{trust_domain}{path}"))
        for path in intersect_patterns(identities, allow, "/")
    )
