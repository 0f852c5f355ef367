"""Which private topics of a declaration none of its workers may read."""

import json

import pytest

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.job_stores import Declaration
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.private.unreadable import unreadable_topics

KEEPER = NodeId("spiffe://test/node/keeper")


def rule(kind, identity, *topics, action="read"):
    scope = f"topics = {json.dumps(topics)}" if topics else ""
    return f'[[{kind}]]\nidentities = ["{identity}"]\nmay = ["{action}"]\n{scope}\n'


def unreadable(rules, replicas="/node/billing", topics="pay.eu"):
    basics = "".join(rule("allow", "/node/*", action=each) for each in ("join", "publish"))
    policy = Policy.from_toml(f'private_topics = ["pay.**"]\n{basics}{rules}', "policy", KEEPER)
    declaration = Declaration("g", tuple(topics.split()), tuple(replicas.split()), ("/node/web",))
    return unreadable_topics(policy, declaration, KEEPER)


@pytest.mark.parametrize(
    ("replicas", "allowed", "denied", "may_read"),
    [
        ("/node/billing", "/node/billing", "", True),
        ("/node/billing", "/node/Billing", "", False),
        ("/node/billing", "/**", "", True),
        ("/node/a /node/billing", "/node/b*", "", True),
        ("/node/billing-*", "/node/billing-1", "", True),
        ("/node/billing-*", "/node/*-eu", "", True),
        ("/node/billing-*", "/node/mail-*", "", False),
        ("/ns/**", "/**/billing", "", True),
        ("/ns/*", "/ns/*/billing", "", False),
        ("/node/Billing", "/node/*", "/node/billing", False),
        ("/node/billing-*", "/node/*", "/node/billing-old", True),
        ("/node/billing-*", "/node/*", "/node/b*", False),
        ("/node/billing-*", "/node/*-eu", "/node/b*u", False),
        ("/ns/**", "/ns/**", "/ns/*", True),
        ("/ns/**", "/ns/**", "/ns/* /ns/*/**", False),
    ],
)
def test_one_identity_that_may_read_is_enough(replicas, allowed, denied, may_read):
    rules = rule("allow", allowed) + "".join(rule("deny", each) for each in denied.split())
    assert unreadable(rules, replicas) == ([] if may_read else ["pay.eu"])


def test_denied_certificate_is_no_reader():
    denied = '[deny_certificates]\nidentities = ["spiffe://test/node/billing"]\n'
    assert unreadable(rule("allow", "/node/*") + denied) == ["pay.eu"]
    assert unreadable(rule("allow", "/node/*") + denied, "/node/billing*") == []


KEEPER_READS = rule("allow", "/node/keeper")
READS_ALL = rule("allow", "/node/billing")
READS_EU = rule("allow", "/node/billing", "pay.eu")
ONLY_EU_IS_PUBLISHED = rule("deny", "/node/web", "pay.us", action="publish")


@pytest.mark.parametrize(
    ("topics", "rules", "expected"),
    [
        ("news", "", []),
        ("news pay.eu pay.us", "", ["pay.eu", "pay.us"]),
        ("pay.eu pay.us", READS_EU, ["pay.us"]),
        ("*.eu", KEEPER_READS, ["pay.eu"]),
        ("*.eu", KEEPER_READS + READS_EU, []),
        ("**", KEEPER_READS + READS_ALL, []),
        ("pay.*", "", ["pay.*"]),
        ("pay.*", KEEPER_READS + READS_EU, ["pay.*"]),
        ("pay.**", KEEPER_READS + rule("allow", "/node/billing", "pay.*"), ["pay.**"]),
        ("pay.**", KEEPER_READS + rule("allow", "/node/billing", "pay.*", "pay.*.**"), []),
        ("pay.*", KEEPER_READS + READS_ALL + rule("deny", "/node/b*", "*.us"), ["pay.us"]),
        # The workers may read every topic that can have jobs.
        ("pay.*", READS_EU, []),
        ("pay.*", READS_EU + rule("allow", "/node/keeper", "pay.us") + ONLY_EU_IS_PUBLISHED, []),
    ],
    ids=range(13),
)
def test_every_topic_that_can_have_jobs_needs_a_reader(topics, rules, expected):
    assert unreadable(rules, topics=topics) == expected


def test_deny_rules_for_different_workers_add_up():
    rules = (
        rule("allow", "/node/*") + rule("deny", "/node/a", "*.e*") + rule("deny", "/node/b", "*.*u")
    )
    assert unreadable(rules, "/node/a /node/b", "pay.*") == ["pay.e*u"]
