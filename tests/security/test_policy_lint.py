"""Misleading policy rules cause a warning, and following its advice removes it."""

import itertools
import json
import re

import attrs
import pytest

from plumtree_quic import NodeId
from plumtree_quic.cli.main import run
from plumtree_quic.security import policy as policy_module
from plumtree_quic.security.policy import Policy, Rule
from plumtree_quic.security.policy_file import MAX_RULES, parse_policy
from plumtree_quic.security.policy_lint import _GrantIndex
from tests.rigs.nodes import node
from tests.rigs.pages import ROOT
from tests.rigs.site import Site
from tests.rigs.waiting import until

WEB = NodeId.parse("spiffe://test/node/web")
LISTS = {"publish": "topics", "read": "topics", "call": "handlers", "serve": "handlers"}


def rule(may, kind="allow", identities=("/node/web",), **lists):
    fields = {"identities": identities, "may": may.split(), **lists}
    return f"[[{kind}]]\n" + "".join(f"{key} = {json.dumps(fields[key])}\n" for key in fields)


BASE = 'private_topics = ["**"]\nprivate_handlers = ["**"]\n' + rule("join", identities=["/node/*"])
MIXED = rule("publish call", "deny", topics=["stats.*"])


def load(text):
    return Policy(**parse_policy(text, "policy.toml", None))


@pytest.mark.parametrize(("limited", "other"), list(itertools.permutations(LISTS, 2)))
def test_deny_rule_warns_exactly_if_it_applies_to_unlisted_names(limited, other):
    text = BASE + rule(f"{limited} {other}", "deny", **{LISTS[limited]: ["stats.*"]})
    policy = load(text)
    verdict = policy.explain(WEB, other, "vault.unseal")
    assert len(policy.warnings) == verdict[1].startswith("deny") == (LISTS[limited] != LISTS[other])
    for warning in policy.warnings:
        assert f"'{other}' for all {LISTS[other]}" in warning
        explicit = load(text + re.search(r"write (.*) if you mean", warning)[1])
        assert explicit.warnings == ()
        assert {explicit.explain(WEB, other, name) for name in ("", "vault.unseal")} == {verdict}
        assert load(f'{text}{LISTS[other]} = ["stats.*"]').warnings == ()


MISLEADING = {
    "denies 'join' regardless of its handlers": (
        rule("join call", "deny", handlers=["a"]),
        rule("join", "deny") + rule("call", "deny", handlers=["a"]),
    ),
    "allow[2] does not restrict 'publish'": (
        rule("relay publish", identities=["/node/*"]) + rule("publish", topics=["a"]),
        rule("relay", identities=["/node/*"]) + rule("publish", topics=["a"]),
    ),
    "narrow allow[2]": (
        rule("call", handlers=["a.b*"]) + rule("call", handlers=["a.**"]),
        rule("call", handlers=["a.b*"]) + rule("call", handlers=["a.c"]),
    ),
}


@pytest.mark.parametrize("expected", MISLEADING)
def test_misleading_rule_warns_until_it_is_corrected(expected):
    mistake, correction = MISLEADING[expected]
    (warning,) = load(BASE + mistake).warnings
    assert expected in warning
    assert load(BASE + correction).warnings == ()


CLEAR = {
    "no lists": rule("join relay publish read call serve"),
    "all topics": rule("publish call", topics=["**"]),
    "member": rule("join relay publish", topics=["a"]),
    "duplicate": rule("read", topics=["a"]) * 2,
    "adds an action": rule("publish") + rule("publish read", topics=["a"]),
    "adds identities": rule("read") + rule("read", identities=["/node/*"], topics=["a"]),
    "adds topics": rule("read", "allow", ["/**"], topics=["a.*"]) + rule("read", topics=["a.**"]),
    "exception": rule("publish") + rule("publish", "deny", topics=["a"]),
}


@pytest.mark.parametrize("name", CLEAR)
def test_rule_that_says_what_it_means_does_not_warn(name):
    assert load(BASE + CLEAR[name]).warnings == ()


def test_unrelated_rules_are_not_compared(monkeypatch):
    monkeypatch.setattr(_GrantIndex, "_includes", lambda *_: pytest.fail("compared two rules"))
    load(BASE + "".join(rule("read", topics=[f"t{n}.*"]) for n in range(MAX_RULES - 1)))


@pytest.mark.parametrize(
    ("may", "topics", "expected"),
    [
        ("publish", ("stats.>",), "another system's wildcard"),
        ("write", None, "'write' is ignored"),
    ],
)
def test_policy_built_in_code_warns(may, topics, expected):
    policy = Policy(allow=(Rule(("/node/*",), frozenset([may]), topics),), private_handlers=("**",))
    (warning,) = policy.warnings
    assert expected in warning
    assert attrs.evolve(policy).warnings == (warning,)
    assert attrs.evolve(policy, allow=()).warnings == ()


def test_node_logs_the_warnings_of_a_policy_object(pki, caplog):
    node(pki, policy=load(BASE + MIXED))
    assert caplog.text.count("for all handlers") == 1


@pytest.mark.slow
async def test_node_warns_at_startup_and_when_the_file_changes(tmp_path, caplog):
    site = Site(tmp_path, "a")
    site.policy.write_text(BASE + MIXED)
    async with site.node("a"):
        site.policy.write_text(BASE + rule("read serve", "deny", handlers=["stats.*"]))
        await until(lambda: site.watches["a"].of("policy.changed"))
    assert caplog.text.count("for all handlers") == caplog.text.count("for all topics") == 1


def test_commands_warn_and_succeed(tmp_path, monkeypatch, capsys):
    Site(tmp_path, "a").policy.write_text(BASE + MIXED)
    monkeypatch.chdir(tmp_path)
    files = "--cert a.crt --key a.key --ca ca.crt --policy policy.toml"
    for command in (
        "policy explain policy.toml /node/web join",
        f"config check {files} --listen 127.0.0.1:0",
    ):
        assert run(command.split()) == 0
        assert "'call' for all handlers" in " ".join("".join(capsys.readouterr()).split())


def test_example_policies_do_not_warn():
    lines = policy_module.__doc__.splitlines()
    examples = ["\n".join(each for each in lines if each.startswith(" ") and "..." not in each)]
    for folder in ("docs", "examples", "deploy", "scripts", "benchmarks", "plumtree_quic/cli"):
        for path in (ROOT / folder).rglob("*.*"):
            if path.suffix in (".md", ".py", ".toml"):
                blocks = re.split(r'```\w*|"""\\?', path.read_text())
                outputs = (re.sub(r"(?m)^\$ .*", "", each) for each in blocks)
                examples += (each for each in outputs if re.search(r"(?m)^\[\[allow]]", each))
    complete = [text for text in examples if '"join"' in text and "{" not in text]
    assert len(complete) >= 6
    assert {text: load(text).warnings for text in complete if load(text).warnings} == {}
