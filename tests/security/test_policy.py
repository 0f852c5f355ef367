"""Authorization policies: rules, patterns, deny lists and invalid files."""

import json
import random
import re

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.security import policy as policy_module
from plumtree_quic.security import policy_file
from plumtree_quic.security.policy import ACTIONS, Policy, Rule
from tests.rigs.pki import Pki

ME = NodeId.parse("spiffe://prod/node/me")
OWN = '[[allow]]\nidentities = ["/node/me"]\nmay = ["join", "relay", "publish"]\n'


def node(path):
    return NodeId.parse(f"spiffe://prod{path}")


def policy(text):
    return Policy.from_toml(OWN + text, "policy.toml", ME)


def error_for(text, own=OWN):
    with pytest.raises(ConfigError) as caught:
        Policy.from_toml(own + text, "policy.toml", ME)
    assert "policy.toml" in str(caught.value)
    return str(caught.value)


def test_default_policy_allows_identities_with_the_same_parent_path():
    default = Policy.default(ME)
    for path, allowed in (
        ("/node/me", True), ("/node/b", True), ("/node/b/c", False), ("/ns/b", False),
        ("/nodes/b", False), ("/node", False),
    ):  # fmt: skip
        assert default.may_join(node(path)) is allowed
        assert default.may_relay(node(path)) is allowed
        assert default.may_publish(node(path), ["", "orders"]) is allowed


@pytest.mark.parametrize(
    ("pattern", "matches", "others"),
    [
        ("/node/*", ["/node/a", "/node/a-1"], ["/node/a/b", "/other/a"]),
        ("/node/web-*", ["/node/web-1"], ["/node/db-1", "/node/web/1"]),
        ("/ns/*/sa/*", ["/ns/p/sa/x"], ["/ns/p/q/sa/x", "/ns/p/sa"]),
        ("/ns/**", ["/ns/a", "/ns/a/b/c"], ["/n/a"]),
        ("/**/billing", ["/a/billing", "/a/b/billing"], ["/a/billing2"]),
        ("/node/a.b", ["/node/a.b"], ["/node/axb"]),
    ],
)
def test_star_matches_within_a_segment_and_double_star_across(pattern, matches, others):
    parsed = policy(f'[[allow]]\nidentities = ["{pattern}"]\nmay = ["join"]\n')
    assert [path for path in matches if not parsed.may_join(node(path))] == []
    assert [path for path in others if parsed.may_join(node(path))] == []


def test_action_without_an_allow_rule_is_denied():
    parsed = policy('[[allow]]\nidentities = ["/node/a"]\nmay = ["join"]\n')
    assert parsed.may_join(node("/node/a"))
    assert not parsed.may_relay(node("/node/a"))
    assert not parsed.may_publish(node("/node/a"), [""])
    assert not parsed.may_join(node("/node/b"))


@pytest.mark.parametrize("action", ACTIONS)
def test_deny_wins_over_every_allow(action):
    parsed = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'
        f'[[deny]]\nidentities = ["/node/bad-*"]\nmay = ["{action}"]\n'
    )
    decisions = {
        "join": parsed.may_join(node("/node/bad-1")),
        "relay": parsed.may_relay(node("/node/bad-1")),
        "publish": parsed.may_publish(node("/node/bad-1"), ["x"]),
    }
    assert [name for name, allowed in decisions.items() if not allowed] == [action]
    assert parsed.may_join(node("/node/good"))


def test_bundle_is_denied_if_any_of_its_topics_is():
    parsed = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "publish"]\n'
        'topics = ["orders", "metrics.*"]\n'
    )
    a = node("/node/a")
    for topics, allowed in (
        (["orders"], True), (["metrics.cpu"], True), (["orders", "metrics.cpu"], True),
        (["metrics.cpu.user"], False), ([""], False), (["orders", "secrets"], False),
    ):  # fmt: skip
        assert parsed.may_publish(a, topics) is allowed
    # `topics` restricts only publishing.
    assert parsed.may_join(a)


def test_deny_rule_can_exclude_single_topics():
    parsed = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["publish"]\n'
        '[[deny]]\nidentities = ["/**"]\nmay = ["publish"]\ntopics = ["audit.**"]\n'
    )
    assert parsed.may_publish(node("/node/a"), ["orders"])
    assert not parsed.may_publish(node("/node/a"), ["audit.x.y"])


def test_certificates_keys_and_identities_can_be_denied():
    pki = Pki("prod")
    cert, other = pki.node("a").cert, pki.node("b").cert
    spki = cert.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    digest = hashes.Hash(hashes.SHA256())
    digest.update(spki)
    for line in (
        f'sha256 = ["{cert.fingerprint(hashes.SHA256()).hex()}"]',
        f'sha256 = ["{cert.fingerprint(hashes.SHA256()).hex(":").upper()}"]',
        f'spki_sha256 = ["{digest.copy().finalize().hex()}"]',
        'identities = ["spiffe://prod/node/a"]',
    ):
        parsed = policy(f"[deny_certificates]\n{line}\n")
        assert parsed.denies([cert], node("/node/a"))
        assert not parsed.denies([other], node("/node/b"))


def test_denied_identity_covers_its_instances_and_an_instance_only_itself():
    whole_identity, one = (
        policy(f'[deny_certificates]\nidentities = ["spiffe://prod/node/a{name}"]\n')
        for name in ("", "#x")
    )
    for name, by_one in (("", False), ("#x", True), ("#y", False)):
        assert whole_identity.denies([], node(f"/node/a{name}"))
        assert one.denies([], node(f"/node/a{name}")) is by_one


def test_patterns_apply_to_all_instances_of_an_identity():
    parsed = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "publish"]\n'
        '[[deny]]\nidentities = ["/node/web-*"]\nmay = ["publish"]\n'
    )
    for name in ("/node/web-1", "/node/web-1#x"):
        assert parsed.may_join(node(name))
        assert not parsed.may_publish(node(name), ["orders"])


def test_denied_serial_applies_only_to_its_issuer():
    pki, other = Pki("prod"), Pki("prod", common_name="another CA")
    parsed = policy(
        f'[[deny_certificates.serials]]\nissuer = "{pki.ca.cert.subject.rfc4514_string()}"\n'
        'serials = ["12:67", "FF"]\n'
    )
    assert parsed.denies([pki.node("a", serial=0x1267).cert], node("/node/a"))
    assert parsed.denies([pki.node("a", serial=255).cert], node("/node/a"))
    assert not parsed.denies([pki.node("a", serial=256).cert], node("/node/a"))
    assert not parsed.denies([other.node("a", serial=0x1267).cert], node("/node/a"))


def test_issuer_attributes_may_be_reordered_or_omitted():
    pki = Pki("prod")
    cert = pki.node("a", serial=0x1267).cert
    attributes = cert.issuer.rfc4514_string().split(",")
    for issuer, denied in (
        (", ".join(reversed(attributes)), True),
        ("issuer=/" + "/".join(attributes), True),
        (attributes[0], True),
        (f"{attributes[0]}, O=other", False),
    ):
        text = f"[[deny_certificates.serials]]\nissuer = '{issuer}'\nserials = ['0x1267']\n"
        assert policy(text).denies([cert], node("/node/a")) is denied


def test_ambiguous_serial_denies_hex_and_decimal_and_warns(caplog):
    pki = Pki("prod")
    issuer = pki.ca.cert.subject.rfc4514_string()
    parsed = policy(
        f'[[deny_certificates.serials]]\nissuer = "{issuer}"\nserials = ["1267", "9"]\n'
    )
    for serial, denied in ((1267, True), (0x1267, True), (9, True), (1268, False)):
        assert parsed.denies([pki.node("a", serial=serial).cert], node("/node/a")) is denied
    assert len(parsed.warnings) == 1
    assert "write '0x1267' or '0x4f3' to deny one of them" in parsed.warnings[0]
    assert parsed.warnings[0] in caplog.text


def test_policy_built_in_code_denies_by_rfc_4514_issuer():
    pki = Pki("prod")
    cert = pki.node("a", serial=7).cert
    parsed = Policy(denied_serials=frozenset({(cert.issuer.rfc4514_string(), 7)}))
    assert parsed.denies([cert], node("/node/a"))


@pytest.mark.parametrize(
    ("pattern", "hint"),
    [
        ("/node/web-1#x", "cannot name an instance; use deny_certificates.identities"),
        ("/node/web-1/", "an extra slash"),
        ("//node/web-1", "an extra slash"),
        ("/node/web-1,/node/web-2", "quote each pattern separately"),
        ("/node/web 1", "quote each pattern separately"),
        ("/node/web-?", "the wildcards are * and **"),
        ("/node/.*", "write '/node/*'"),
    ],
)
def test_unmatchable_pattern_fails_in_deny_and_warns_in_allow(pattern, hint):
    rule = f'identities = ["{pattern}"]\nmay = ["join"]\n'
    assert hint in error_for(f"[[deny]]\n{rule}")
    (warning,) = policy(f"[[allow]]\n{rule}").warnings
    assert "can match no identity" in warning
    assert hint in warning


def test_unmatchable_pattern_explains_a_refused_join_however_it_is_worded(monkeypatch):
    reworded = policy_file.UnmatchablePattern("reworded")
    monkeypatch.setattr(policy_file, "lint_identity", lambda _: reworded)
    rule = 'allow = [{identities = ["/node/.*"], may = ["join"]}]'
    with pytest.raises(ConfigError, match=r"does not allow this node to join .* reworded$"):
        Policy.from_toml(rule, "policy.toml", NodeId.parse("spiffe://prod/node/a"))


def test_denied_identity_of_another_trust_domain_is_an_error():
    error = error_for(
        '[deny_certificates]\nidentities = ["spiffe://prd/node/a", "spiffe://prod/b"]\n'
    )
    assert "spiffe://prd/node/a cannot be a member" in error
    assert "write 'spiffe://prod/node/a'" in error


def test_whitespace_around_a_pattern_is_stripped():
    parsed = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
        '[[deny]]\nidentities = ["/node/bad "]\nmay = ["join "]\n'
    )
    assert not parsed.may_join(node("/node/bad"))
    assert parsed.may_join(node("/node/good"))


def test_empty_policy_is_rejected():
    assert "has no rules" in error_for("# nothing yet\n", own="")


def test_denied_issuer_denies_its_leaves():
    pki = Pki("prod")
    parsed = policy(
        f'[deny_certificates]\nsha256 = ["{pki.ca.cert.fingerprint(hashes.SHA256()).hex()}"]\n'
    )
    assert parsed.denies([pki.node("a").cert, pki.ca.cert], node("/node/a"))


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[[alow]]\n", "did you mean allow"),
        ('[[allow]]\nidentity = ["/a"]\nmay = ["join"]', "did you mean identities"),
        ('[[allow]]\nidentities = ["/a"]\nmay = ["jion"]', "'jion' is not one of join"),
        ('[[allow]]\nidentities = ["/a"]', "has no may"),
        ('[[allow]]\nmay = ["join"]', "has no identities"),
        ('[[allow]]\nidentities = ["node/a"]\nmay = ["join"]', "start it with '/'"),
        ('[[allow]]\nidentities = "/a"\nmay = ["join"]', "not a list"),
        (
            '[[allow]]\nidentities = ["/a"]\nmay = ["join"]\ntopics = ["x"]',
            "applies only to 'publish'",
        ),
        ('[deny_certificates]\nsha256 = ["12"]', "64 hex digits"),
        ('[deny_certificates]\nidentities = ["x"]', "spiffe://"),
        ('[deny_certificates]\nserial = ["x"]', "did you mean serials"),
        ('[deny_certificates]\nserials = ["12"]', "[[deny_certificates.serials]]"),
        ('[[deny_certificates.serials]]\nissuer = "x"\nserials = ["1"]', "is not a CA name"),
        ('[[deny_certificates.serials]]\nserials = ["1"]', "is not a CA name"),
        (
            '[[deny_certificates.serials]]\nissuer = "CN=x"\nserials = ["g"]',
            "not a serial number in hex",
        ),
        ('[[deny_certificates.serials]]\nissuer = "CN=x"\nserial = ["1"]', "did you mean serials"),
        ("deny = 3", "list of rules"),
        ('[[allow]]\nidentities = ["spiffe://prod/a/b"]\nmay = ["join"]', "as in '/a/b'"),
        ('[node]\nlisten = ":1"', "is a configuration file, not a policy"),
        (
            f'[[deny]]\nidentities = ["/a"]\nmay = ["publish"]\ntopics = ["{"x" * 256}*"]',
            "can match no topic",
        ),
        ('[[deny_certificates.serials]]\nissuer = "CN=x"\nserials = [1]', "in quotes"),
        ("[allow", "not valid TOML"),
    ],
)
def test_invalid_file_error_names_the_problem_and_the_fix(text, named):
    # Prepend a rule for the local node, unless the text must be at the top of the file.
    own = OWN if text.startswith("[[") or text.startswith("[deny") else ""
    assert named in error_for(text, own)


def test_policy_that_excludes_the_local_node_is_rejected():
    message = error_for('[[allow]]\nidentities = ["/node/b"]\nmay = ["join"]\n', own="")
    assert "does not allow this node to join" in message
    assert 'add "/node/*" to' in message
    message = error_for('[deny_certificates]\nidentities = ["spiffe://prod/node/me"]\n')
    assert "remove the entry that denies it" in message


def test_deny_only_policy_error_suggests_the_default_rule():
    denies = '[deny_certificates]\nidentities = ["spiffe://prod/node/stolen"]\n'
    line = error_for(denies, own="").partition("at the top of the file: ")[2]
    policy = Policy.from_toml(f"{line}\n{denies}", "policy.toml", ME)
    assert policy.allow == Policy.default(ME).allow


def test_input_that_overwhelms_the_parser_is_a_config_error():
    assert "not valid TOML" in error_for("x = " + "[" * 50_000 + "]" * 50_000)
    assert "not valid TOML" in error_for("x = " + "9" * 5_000)


@pytest.mark.threat("policy")
@pytest.mark.parametrize(
    ("pattern", "topic"),
    [
        ("m" + "-*" * 30 + "x", "m" + "-" * 250),
        ("*a" * 30 + "b", "a" * 255),
        ("**.a." * 30 + "x", "a." * 120 + "a"),
    ],
)
def test_hostile_topic_does_not_cause_exponential_matching(pattern, topic):
    """A member chooses a topic that would make pattern matching backtrack. Matching still finishes
    promptly.
    """
    # With backtracking at every star, this would never finish.
    parsed = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["publish"]\n'
        f'[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["{pattern}"]\n'
    )
    assert parsed.may_publish(node("/node/a"), [topic])


@pytest.mark.slow
def test_patterns_agree_with_an_equivalent_regular_expression():
    rng = random.Random(7)

    def segment(letters):
        return "".join(rng.choice(letters) for _ in range(rng.randint(1, 4)))

    def matches_regex(pattern, text):
        parts = [
            ".+" if each == "**" else "[^.]*".join(map(re.escape, each.split("*")))
            for each in pattern.split(".")
        ]
        return re.fullmatch(r"\.".join(parts), text, re.DOTALL) is not None

    matched = 0
    for _ in range(2_000):
        pattern = ".".join(
            rng.choice(["**", segment("ab*"), segment("ab*")]) for _ in range(rng.randint(1, 4))
        )
        text = ".".join(segment("ab") for _ in range(rng.randint(1, 5)))
        rule = Rule(("/**",), frozenset({"publish"}), (pattern,))
        assert rule.concerns(ME, "publish", text) is matches_regex(pattern, text), (pattern, text)
        matched += matches_regex(pattern, text)
    assert matched > 200


def test_decision_cache_is_bounded(monkeypatch):
    monkeypatch.setattr(policy_module, "MAX_CACHED_DECISIONS", 10)
    parsed = policy('[[allow]]\nidentities = ["/node/*"]\nmay = ["publish"]\n')
    for number in range(100):
        assert parsed.may_publish(node(f"/node/{number}"), ["x"])
        assert len(parsed._decisions) <= 10


@pytest.mark.parametrize(("denied", "actual"), [("WEB-1", "web-1"), ("web-1", "Web-1")])
def test_deny_rules_ignore_case(denied, actual):
    actual = NodeId.parse(f"spiffe://prod/node/{actual}")
    allowed = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
    rule = f'[[deny]]\nidentities = ["/node/{denied}"]\nmay = ["join"]\n'
    assert not Policy.from_toml(allowed + rule, "policy.toml", ME).may_join(actual)
    listed = f'[deny_certificates]\nidentities = ["spiffe://prod/node/{denied}"]\n'
    assert Policy.from_toml(allowed + listed, "policy.toml", ME).denies((), actual)


def test_denied_instance_may_be_written_in_uppercase():
    parsed = policy('[deny_certificates]\nidentities = ["spiffe://PROD/Node/a#ONE"]\n')
    assert parsed.denied_identities == {"spiffe://prod/node/a#one"}


# --- handlers -----------------------------------------------------------------------------------

EVERYONE = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'


def rule(kind, may, **lists):
    lines = [f"[[{kind}]]", 'identities = ["/node/web"]', f"may = {json.dumps(may)}"]
    return "\n".join([*lines, *(f"{key} = {json.dumps(x)}" for key, x in lists.items()), ""])


def private(patterns, text=""):
    top = f"private_handlers = {json.dumps(patterns)}\n"
    return Policy.from_toml(top + EVERYONE + text, "policy.toml", ME)


def test_only_private_handlers_need_a_permission():
    parsed = private(["payments.*"], rule("allow", ["call"], handlers=["payments.charge"]))
    web, other = node("/node/web"), node("/node/other")
    assert parsed.warnings == ()
    assert parsed.may_call(web, "payments.charge")
    assert not parsed.may_serve(web, "payments.charge")
    assert not parsed.may_call(web, "payments.refund")
    assert not parsed.may_call(other, "payments.charge")
    for open_policy, name in ((parsed, "price"), (parsed, ""), (policy(""), "payments.charge")):
        assert open_policy.may_call(other, name)
        assert open_policy.may_serve(other, name)


def test_deny_rule_also_applies_to_public_handlers():
    parsed = private(["payments.*"], rule("deny", ["call"], handlers=["admin.*"]))
    assert not parsed.may_call(node("/node/web"), "admin.reset")
    assert parsed.may_call(node("/node/other"), "admin.reset")


def test_topics_and_handlers_restrict_independently():
    both = rule("allow", ["publish", "call"], topics=["t"], handlers=["h"])
    parsed, web = private(["**"], both), node("/node/web")
    assert [parsed.may_publish(web, [each]) for each in "th"] == [True, False]
    assert [parsed.may_call(web, each) for each in "th"] == [False, True]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (rule("allow", ["call"]), "no private_handlers"),
        (rule("deny", ["serve"], handlers=["x"]), "no private_handlers"),
        (rule("allow", ["publish"], handlers=["x"]), "applies only to 'call' and 'serve'"),
        ('private_handlers = ["x"]\n', "move it to the top of the file"),
        ('[deny_certificates]\nprivate_handlers = ["x"]\n', "move it to the top of the file"),
    ],
)
def test_ineffective_handler_rules_are_errors(text, expected):
    assert expected in error_for(text)


@pytest.mark.parametrize("pattern", ["admin.*", "payments.**", "pay*", "*.charge", "payments"])
def test_allowing_handlers_that_are_not_all_private_warns(pattern):
    text = rule("allow", ["call"], handlers=[pattern, "payments.eu-*", "**"])
    [warning] = private(["payments.*"], text).warnings
    assert f"{pattern!r} is not fully covered by private_handlers" in warning
    assert private(["**"], text).warnings == ()


def test_policy_built_in_code_needs_private_handlers_for_handler_rules():
    with pytest.raises(ConfigError, match="no private_handlers"):
        Policy(deny=(Rule(("/node/web",), frozenset({"call"})),))


def test_rule_with_all_released_actions_is_valid():
    assert policy(rule("allow", list(ACTIONS))).may_relay(node("/node/web"))


def test_empty_deny_lists_warn():
    assert 'write ["**"]' in policy(rule("deny", ["publish"], topics=[])).warnings[0]
    assert "has no serials" in policy('[[deny_certificates.serials]]\nissuer = "CN=x"').warnings[0]


# --- mistakes -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("patterns", "advice"),
    [
        (["audit.>"], "write 'audit.**'"),
        (["audit.#"], "write 'audit.**'"),
        (["audit.+.x"], "write 'audit.*.x'"),
        (["audit.%"], "write 'audit.**'"),
        (["audit.%.x"], "write 'audit.**.x'"),
        (["audit.>>"], "write 'audit.**'"),
        (["/audit.*/"], "list each alternative"),
        (["re:audit.*"], "list each alternative"),
        (["audit.<any>"], "list each alternative"),
        (["audit."], "write 'audit.**'"),
        (["audit**"], "write 'audit*'"),
        (["audit/#"], "write 'audit/*'"),
        (["^audit\\..*"], "write 'audit.**'"),
        ([".*"], "write '**'"),
        (["orders, audit.>"], "write 'orders', 'audit.**'"),
        (["orders audit.*"], "write 'orders', 'audit.*'"),
        (["orders|audit"], "write 'orders', 'audit'"),
        (["(a|b)\\.x"], "list each alternative"),
        (["audit.{a,b}"], "list each alternative"),
        (["audit.[ab]?"], "list each alternative"),
    ],
)
def test_pattern_in_another_syntax_fails_in_deny_and_warns_in_allow(patterns, advice, caplog):
    assert advice in error_for(rule("deny", ["publish"], topics=patterns))
    with pytest.raises(ConfigError, match=re.escape(advice)):
        private(["**"], rule("deny", ["call"], handlers=patterns))
    [warning] = policy(rule("allow", ["publish"], topics=patterns)).warnings
    assert advice in warning
    assert warning in caplog.messages


def test_ordinary_patterns_cause_no_warning():
    topics = ["", "*", "**", "a.*", "a.**.b", "eu-*-x", "a/b", "my topic", "c++", "$SYS.x", "ü"]
    assert policy(rule("deny", ["publish"], topics=topics)).warnings == ()
    handler_rule = rule("allow", ["call"], handlers=["payments/charge"])
    assert "matches no handler" in private(["**"], handler_rule).warnings[0]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (rule("deny", ["publish"], topics=["t"] * 1_025), "1,025 entries; the limit is 1,024"),
        (rule("deny", ["join"]) * 1_025, "1,025 rules; the limit is 1,024"),
        (f"[deny_certificates]\nsha256 = {['ab' * 32] * 10_001}", "the limit is 10,000"),
        (rule("deny", ["publish"], topics=["*" * 4_097]), "limit of 4,096 characters"),
        ("#" * (1 << 20), "larger than 1 MiB"),
    ],
    ids=["patterns", "rules", "deny list", "entry", "file"],
)
def test_exceeded_limit_is_named_in_the_error(text, expected):
    assert expected in error_for(text)


def test_large_policy_compiles_each_pattern_once(monkeypatch):
    text = "".join(
        rule(kind, ["publish", "call"], topics=[f"{kind}{n}-*"], handlers=[f"{kind}{n}-*"])
        for kind in ("allow", "deny")
        for n in range(255)
    )
    parsed = private(["**"], text)
    assert parsed.may_publish(node("/node/web"), ["allow254-first"])
    assert parsed.may_call(node("/node/web"), "allow254-first")
    monkeypatch.delattr(PatternTree, "add")
    assert parsed.may_publish(node("/node/web"), ["allow254-x"])
    assert parsed.may_call(node("/node/web"), "allow254-x")


def test_digest_depends_on_the_rules_and_not_their_layout():
    one, other = rule("deny", ["publish"], topics=["a", "b"]), rule("deny", ["relay"])
    same = f"# a comment\n{other}\n{rule('deny', ['publish'], topics=['b', 'a'])}"
    assert policy(one + other).digest == policy(same).digest
    digests = [
        policy(one + other).digest,
        policy(one).digest,
        policy(one.replace("deny", "allow")).digest,
        policy(rule("deny", ["publish"])).digest,
        policy(rule("deny", ["publish"], topics=[])).digest,
        policy('[deny_certificates]\nidentities = ["spiffe://prod/node/x"]').digest,
        private(["a"]).digest,
        private(["b"]).digest,
    ]
    assert len(set(digests)) == len(digests)
