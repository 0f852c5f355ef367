"""`ReadRules` finds exactly the patterns under which a node may read nothing."""

import itertools
import random

from plumtree_quic import NodeId, Policy
from plumtree_quic.config.patterns import Topic, compile_patterns
from plumtree_quic.security.private.readable import ReadRules
from plumtree_quic.security.rules import Rule

NODE = NodeId("spiffe://test/node/a")
READ = frozenset({"read"})


def names(segments, lengths):
    return [".".join(each) for n in lengths for each in itertools.product(segments, repeat=n)]


def rule(*topics, identity="/node/a"):
    return Rule((identity,), READ, topics or None)


def test_verdict_agrees_with_trying_every_topic():
    rng = random.Random(7)
    patterns = names(["a", "b", "*", "**"], (1, 2))
    topics = names("abc", (1, 2, 3, 4))
    verdicts = set()
    for _ in range(40):
        allow = [rule(rng.choice(patterns), identity=f"/node/{name}") for name in "aab"]
        deny = [rule(rng.choice(patterns), identity=f"/node/{name}") for name in "ab"]
        policy = Policy(allow=tuple(allow), deny=tuple(deny), private_topics=("**",))
        rules = ReadRules(policy, NODE)
        readable = [topic for topic in topics if policy.may_read(NODE, topic)]
        for pattern in patterns:
            expected = "*" in pattern and not any(map(compile_patterns([pattern]).find, readable))
            assert rules.allow_nothing_under(pattern) == expected, (pattern, allow, deny)
            verdicts.add(expected)
    assert verdicts == {True, False}


def test_public_topics_are_readable():
    rules = ReadRules(Policy(private_topics=("pay.*",)), NODE)
    assert rules.allow_nothing_under("pay.e*")
    assert not any(map(rules.allow_nothing_under, ["pay.**", "*.eu", "**", Topic("pay.*")]))


def test_rule_without_topics_covers_all():
    assert not ReadRules(Policy((rule(),), private_topics=("**",)), NODE).allow_nothing_under("*")
    denying = Policy((rule(),), (rule(),), private_topics=("**",))
    assert ReadRules(denying, NODE).allow_nothing_under("*")


def test_pattern_with_many_wildcards_is_not_intersected(monkeypatch):
    monkeypatch.delattr("plumtree_quic.security.private.readable.intersect_patterns")
    policy = Policy((rule("**.a.**.b.**"),), (rule("c.**"),), private_topics=("**",))
    assert not ReadRules(policy, NODE).allow_nothing_under(".".join(["**"] * 80))
