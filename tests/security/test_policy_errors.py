"""A policy whose mistake would leave a guard open is refused, with the correction."""

import json
import re

import pytest

from plumtree_quic import ConfigError, NodeId, NotAllowed, Topic
from plumtree_quic.cli.main import run
from plumtree_quic.security.policy import Policy, Rule
from plumtree_quic.testing import cluster
from tests.rigs.site import Site
from tests.rigs.waiting import until

WEB = NodeId.parse("spiffe://test/node/web")
BASE = """private_handlers = ["**"]
[[allow]]
identities = ["/**"]
may = ["join", "relay", "publish"]
"""


def rule(kind, may, identities=("/node/*",), **lists):
    fields = {"identities": identities, "may": may.split(), **lists}
    return f"[[{kind}]]\n" + "".join(f"{key} = {json.dumps(fields[key])}\n" for key in fields)


def denied(*identities):
    return f"[deny_certificates]\nidentities = {json.dumps(identities)}\n"


def load(text):
    return Policy.from_toml(BASE + text, "policy.toml", NodeId.parse("spiffe://test/own"))


# The advice in the error, and the mistake.
MISTAKES = {
    "write 'audit.**'": rule("deny", "publish", topics=["audit.>"]),
    "write 'audit*', and also 'audit*.**'": rule("deny", "publish", topics=["audit**"]),
    "write 'vault.**'": rule("deny", "call", handlers=["vault.#"]),
    "matches no handler": rule("deny", "serve", handlers=["vault/unseal"]),
    "write '/node/old-*'": rule("deny", "join", ["/node/old-.*"]),
    "write '/ns/test*', and also '/ns/test*/**'": rule("deny", "join", ["/ns/test**"]),
    "write '/*-ci', and also '/**/*-ci'": rule("deny", "join", ["/**-ci"]),
    "write 'spiffe://test/node/web'": denied("spiffe://tset/node/web"),
    'write handlers = ["**"]': rule("allow", "publish call", topics=["a"]),
    "'serve' for all handlers": rule("allow", "join publish serve", topics=["a"]),
    'write topics = ["**"]': rule("allow", "publish call", handlers=["a"]),
    "move 'relay' to a separate rule": rule("allow", "relay publish", topics=["a"]),
}


@pytest.mark.parametrize("advice", MISTAKES)
async def test_nodes_and_test_clusters_do_not_start(advice, tmp_path):
    site = Site(tmp_path, "a")
    site.policy.write_text(BASE + MISTAKES[advice])
    with pytest.raises(ConfigError, match=re.escape(advice)):
        site.node("a")
    with pytest.raises(ConfigError, match=re.escape(advice)):
        async with cluster(1, policy=site.policy):
            pass


@pytest.mark.parametrize("advice", MISTAKES)
def test_commands_fail(advice, tmp_path, monkeypatch, capsys):
    Site(tmp_path, "a").policy.write_text(BASE + MISTAKES[advice])
    monkeypatch.chdir(tmp_path)
    files = "--cert a.crt --key a.key --ca ca.crt --policy policy.toml"
    files += " --listen 127.0.0.1:0"
    for command in (f"policy explain policy.toml {WEB}", f"config check {files}"):
        assert run(command.split()) != 0
        assert advice in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.slow
async def test_running_node_keeps_its_policy_and_says_so(tmp_path, caplog):
    site = Site(tmp_path, "a")
    site.rule(rule("deny", "publish", topics=["audit.**"]))
    async with site.node("a") as node:
        site.rule(rule("deny", "publish", topics=["audit.>"]))
        await until(lambda: site.watches["a"].of("policy.refused"))
        (reason,) = node.health().reasons
        assert "write 'audit.**'" in reason
        assert "keeping the previous" in reason
        assert "write 'audit.**'" in caplog.text
        with pytest.raises(NotAllowed):
            await node.broadcast(b"", "audit.logins")
        site.rule("")
        await until(lambda: not node.health().reasons)


def deny(identities=("/node/*",), may=("publish",), topics=None, **options):
    return {"deny": (Rule(identities, frozenset(may), topics, **options),)}


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (deny(topics=("audit.>",)), "write 'audit.**'"),
        (deny(topics="audit.**"), "write ['audit.**']"),
        (deny(may=("write",)), "choose from"),
        (deny("/node/web"), "write ['/node/web']"),
        (deny((WEB,)), "as in '/node/web'"),
        (deny(("/node/web/",)), "extra slash"),
        (deny(("/node/Web",), ignores_case=True), "write '/node/web'"),
        ({"allow": (Rule(("/**",), frozenset(["publish"]), "stats*"),)}, "write ['stats*']"),
        ({"allow": (Rule(("/**",), frozenset(["call"]), ("stats",)),)}, "for all handlers"),
        ({"denied_identities": ["/node/web"]}, "is not an identity"),
        ({"denied_identities": ["spiffe://test/node/*"]}, "use a deny rule"),
        ({"denied_identities": [WEB, "spiffe://tset/node/a"]}, "domains test and tset"),
    ],
)
def test_mistake_in_code_is_an_error(arguments, advice):
    with pytest.raises(ConfigError, match=re.escape(advice)):
        Policy(private_handlers=("**",), **arguments)


@pytest.mark.parametrize(
    "arguments",
    [deny(("**",)), deny(("**/web",)), deny(("/node/web.*",)), deny(topics=(Topic("a**>"),))],
)
def test_unusual_rule_in_code_is_accepted(arguments):
    assert Policy(**arguments).warnings == ()


@pytest.mark.parametrize("name", ["sensors[0]", "audit.>", "c#", "$HOME", "a, b", "etc.", "why?"])
def test_topic_that_only_looks_mistyped_can_be_denied_exactly(name):
    with pytest.raises(ConfigError, match="literal_topics"):
        load(rule("deny", "publish", topics=[name]))
    for lists in ({}, {"topics": ["hr.*"]}):
        policy = load(rule("deny", "publish", literal_topics=[name], **lists))
        assert policy.warnings == ()
        assert not policy.may_publish(WEB, [name])
        assert policy.may_publish(WEB, [f"{name}x", "news"])
        assert policy.may_publish(WEB, ["hr.pay"]) == (not lists)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (rule("deny", "publish", literal_topics=["audit.*"]), "move it to topics"),
        (rule("deny", "join", literal_topics=["a"]), "applies only to 'publish' and 'read'"),
        (rule("allow", "publish", literal_topics=["a"]), "did you mean topics"),
    ],
)
def test_misused_literal_topics_are_an_error(text, error):
    with pytest.raises(ConfigError, match=error):
        load(text)


def test_node_rejects_a_policy_object_that_denies_another_trust_domain(tmp_path):
    policy = Policy(Policy.default(WEB).allow, denied_identities=["spiffe://tset/node/web"])
    with pytest.raises(ConfigError, match="write 'spiffe://test/node/web'"):
        Site(tmp_path, "a").node("a", policy=policy)
