"""The indexes of a policy: they change no result, and skip the rules that cannot matter."""

from plumtree_quic import NodeId, Policy
from plumtree_quic.security.policy_lint import _GrantIndex
from plumtree_quic.security.rules import Rule

ME = NodeId.parse("spiffe://test/node/s7")
PUBLISH = frozenset(["publish"])


def rules(kind, count):
    may = ["join", "publish"] if kind == "allow" else ["publish"]
    suffix = "**" if kind == "allow" else "secret"
    return "".join(
        f'[[{kind}]]\nidentities = ["/node/s{n}"]\nmay = {may}\ntopics = ["s{n}.{suffix}"]\n'
        for n in range(count)
    )


def record_calls(monkeypatch, owner, name):
    calls = []
    function = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *each: calls.append(each) or function(*each))
    return calls


def test_decision_looks_only_at_the_rules_for_its_identity(monkeypatch):
    policy = Policy.from_toml(rules("allow", 1_024) + rules("deny", 1_024), "policy.toml", ME)
    calls = record_calls(monkeypatch, Rule, "covers")
    assert policy.explain(ME, "publish", "s7.1") == (True, "allow[7]")
    assert policy.explain(ME, "publish", "s7.secret") == (False, "deny[7]")
    assert not policy.may_publish(ME, ["s8.1"])
    assert {rule for rule, *_ in calls} == {policy.allow[7], policy.deny[7]}
    assert policy.warnings == ()


def test_deny_rule_keeps_the_patterns_that_it_was_created_with():
    topics = ["secret"]
    deny = Rule(iter(["/node/s7"]), PUBLISH, topics)
    topics.clear()
    policy = Policy(allow=(Rule(("/**",), PUBLISH),), deny=(deny,))
    assert not policy.may_publish(ME, ["secret"])
    assert policy.may_publish(ME, ["news"])


def test_lint_compares_overlapping_rules_a_few_times_each(monkeypatch):
    calls = record_calls(monkeypatch, _GrantIndex, "_includes")
    allow = [
        Rule(("/node/*", f"/node/s{n}"), PUBLISH, ("a.*" if n < 100 else "a.**",))
        for n in range(200)
    ]
    assert len(Policy(allow=tuple(allow)).warnings) == 100
    assert len(calls) <= 5 * len(allow)
