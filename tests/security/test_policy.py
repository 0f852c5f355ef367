"""Who may join, relay and publish: patterns, denies, files that are wrong."""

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
from plumtree_quic.security.policy import ACTIONS, Policy, Rule
from tests.rigs.pki import Pki

ME = NodeId.parse("spiffe://prod/node/me")
OWN = '[[allow]]\nidentities = ["/node/me"]\nmay = ["join", "relay", "publish"]\n'


def node(path):
    return NodeId.parse(f"spiffe://prod{path}")


def policy(text):
    return Policy.from_toml(OWN + text, "policy.toml", ME)


def refused(text, own=OWN):
    with pytest.raises(ConfigError) as caught:
        Policy.from_toml(own + text, "policy.toml", ME)
    assert "policy.toml" in str(caught.value)
    return str(caught.value)


def test_by_default_identities_like_ours_but_for_the_last_segment_may_do_everything():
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
def test_a_star_is_within_one_segment_and_two_are_any_number(pattern, matches, others):
    made = policy(f'[[allow]]\nidentities = ["{pattern}"]\nmay = ["join"]\n')
    assert [path for path in matches if not made.may_join(node(path))] == []
    assert [path for path in others if made.may_join(node(path))] == []


def test_what_no_rule_allows_is_refused():
    made = policy('[[allow]]\nidentities = ["/node/a"]\nmay = ["join"]\n')
    assert made.may_join(node("/node/a"))
    assert not made.may_relay(node("/node/a"))
    assert not made.may_publish(node("/node/a"), [""])
    assert not made.may_join(node("/node/b"))


@pytest.mark.parametrize("action", ACTIONS)
def test_deny_wins_over_every_allow(action):
    made = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "relay", "publish"]\n'
        f'[[deny]]\nidentities = ["/node/bad-*"]\nmay = ["{action}"]\n'
    )
    answers = {
        "join": made.may_join(node("/node/bad-1")),
        "relay": made.may_relay(node("/node/bad-1")),
        "publish": made.may_publish(node("/node/bad-1"), ["x"]),
    }
    assert [name for name, allowed in answers.items() if not allowed] == [action]
    assert made.may_join(node("/node/good"))


def test_a_bundle_is_refused_whole_when_one_of_its_topics_is():
    made = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "publish"]\n'
        'topics = ["orders", "metrics.*"]\n'
    )
    a = node("/node/a")
    for topics, allowed in (
        (["orders"], True), (["metrics.cpu"], True), (["orders", "metrics.cpu"], True),
        (["metrics.cpu.user"], False), ([""], False), (["orders", "secrets"], False),
    ):  # fmt: skip
        assert made.may_publish(a, topics) is allowed
    # Topics are of publish alone.
    assert made.may_join(a)


def test_a_topic_can_be_denied_to_who_may_publish_everything_else():
    made = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["publish"]\n'
        '[[deny]]\nidentities = ["/**"]\nmay = ["publish"]\ntopics = ["audit.**"]\n'
    )
    assert made.may_publish(node("/node/a"), ["orders"])
    assert not made.may_publish(node("/node/a"), ["audit.x.y"])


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
        made = policy(f"[deny_certificates]\n{line}\n")
        assert made.denies([cert], node("/node/a"))
        assert not made.denies([other], node("/node/b"))


def test_a_denied_identity_includes_its_instances_and_a_denied_instance_no_other():
    everybody, one = (
        policy(f'[deny_certificates]\nidentities = ["spiffe://prod/node/a{name}"]\n')
        for name in ("", "#x")
    )
    for name, by_one in (("", False), ("#x", True), ("#y", False)):
        assert everybody.denies([], node(f"/node/a{name}"))
        assert one.denies([], node(f"/node/a{name}")) is by_one


def test_patterns_concern_all_instances_of_an_identity():
    made = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "publish"]\n'
        '[[deny]]\nidentities = ["/node/web-*"]\nmay = ["publish"]\n'
    )
    for name in ("/node/web-1", "/node/web-1#x"):
        assert made.may_join(node(name))
        assert not made.may_publish(node(name), ["orders"])


def test_a_serial_is_denied_of_its_issuer_alone():
    pki, other = Pki("prod"), Pki("prod", common_name="another CA")
    made = policy(
        f'[[deny_certificates.serials]]\nissuer = "{pki.ca.cert.subject.rfc4514_string()}"\n'
        'serials = ["12:67", "FF"]\n'
    )
    assert made.denies([pki.node("a", serial=0x1267).cert], node("/node/a"))
    assert made.denies([pki.node("a", serial=255).cert], node("/node/a"))
    assert not made.denies([pki.node("a", serial=256).cert], node("/node/a"))
    assert not made.denies([other.node("a", serial=0x1267).cert], node("/node/a"))


def test_the_issuer_of_a_denied_serial_may_stand_in_any_order_and_lack_attributes():
    pki = Pki("prod")
    cert = pki.node("a", serial=0x1267).cert
    attributes = cert.issuer.rfc4514_string().split(",")
    for issuer, denied in (
        (", ".join(reversed(attributes)), True),
        ("issuer=/" + "/".join(attributes), True),
        (attributes[0], True),
        (f"{attributes[0]}, O=somebody else", False),
    ):
        text = f"[[deny_certificates.serials]]\nissuer = '{issuer}'\nserials = ['0x1267']\n"
        assert policy(text).denies([cert], node("/node/a")) is denied


def test_a_serial_that_may_be_decimal_or_hex_denies_both_and_says_so(caplog):
    pki = Pki("prod")
    issuer = pki.ca.cert.subject.rfc4514_string()
    made = policy(f'[[deny_certificates.serials]]\nissuer = "{issuer}"\nserials = ["1267", "9"]\n')
    for serial, denied in ((1267, True), (0x1267, True), (9, True), (1268, False)):
        assert made.denies([pki.node("a", serial=serial).cert], node("/node/a")) is denied
    assert len(made.warnings) == 1
    assert "write '0x1267' or '0x4f3' to deny one of them" in made.warnings[0]
    assert made.warnings[0] in caplog.text


def test_a_policy_that_a_program_made_denies_by_the_name_of_rfc_4514():
    pki = Pki("prod")
    cert = pki.node("a", serial=7).cert
    made = Policy(denied_serials=frozenset({(cert.issuer.rfc4514_string(), 7)}))
    assert made.denies([cert], node("/node/a"))


@pytest.mark.parametrize(
    ("pattern", "says"),
    [
        ("/node/web-1#x", "deny_certificates.identities can name one"),
        ("/node/web-1/", "a slash too many"),
        ("//node/web-1", "a slash too many"),
        ("/node/web-1,/node/web-2", "each pattern in quotes of its own"),
        ("/node/web 1", "each pattern in quotes of its own"),
        ("/node/web-?", "the wildcards are * and **"),
        ("/node/.*", "write '/node/*'"),
    ],
)
def test_a_pattern_that_matches_nobody_is_refused_in_a_deny_and_told_in_an_allow(pattern, says):
    rule = f'identities = ["{pattern}"]\nmay = ["join"]\n'
    assert says in refused(f"[[deny]]\n{rule}")
    (warning,) = policy(f"[[allow]]\n{rule}").warnings
    assert "can match no identity" in warning
    assert says in warning


def test_a_denied_identity_of_another_trust_domain_is_told():
    made = policy('[deny_certificates]\nidentities = ["spiffe://prd/node/a", "spiffe://prod/b"]\n')
    (warning,) = made.warnings
    assert "spiffe://prd/node/a can be no member here" in warning


def test_blanks_round_a_pattern_are_no_part_of_it():
    made = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
        '[[deny]]\nidentities = ["/node/bad "]\nmay = ["join "]\n'
    )
    assert not made.may_join(node("/node/bad"))
    assert made.may_join(node("/node/good"))


def test_an_empty_policy_is_called_empty():
    assert "has no rules" in refused("# nothing yet\n", own="")


def test_a_denied_issuer_takes_all_below_it():
    pki = Pki("prod")
    made = policy(
        f'[deny_certificates]\nsha256 = ["{pki.ca.cert.fingerprint(hashes.SHA256()).hex()}"]\n'
    )
    assert made.denies([pki.node("a").cert, pki.ca.cert], node("/node/a"))


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[[alow]]\n", "did you mean allow"),
        ('[[allow]]\nidentity = ["/a"]\nmay = ["join"]', "did you mean identities"),
        ('[[allow]]\nidentities = ["/a"]\nmay = ["jion"]', "'jion' is none of join"),
        ('[[allow]]\nidentities = ["/a"]', "has no may"),
        ('[[allow]]\nmay = ["join"]', "has no identities"),
        ('[[allow]]\nidentities = ["node/a"]\nmay = ["join"]', "begins with '/'"),
        ('[[allow]]\nidentities = "/a"\nmay = ["join"]', "not a list"),
        ('[[allow]]\nidentities = ["/a"]\nmay = ["join"]\ntopics = ["x"]', "beside 'publish'"),
        ('[deny_certificates]\nsha256 = ["12"]', "64 hex digits"),
        ('[deny_certificates]\nidentities = ["x"]', "spiffe://"),
        ('[deny_certificates]\nserial = ["x"]', "did you mean serials"),
        ('[deny_certificates]\nserials = ["12"]', "[[deny_certificates.serials]]"),
        ('[[deny_certificates.serials]]\nissuer = "x"\nserials = ["1"]', "the name of a CA"),
        ('[[deny_certificates.serials]]\nserials = ["1"]', "the name of a CA"),
        (
            '[[deny_certificates.serials]]\nissuer = "CN=x"\nserials = ["g"]',
            "no serial number, in hex",
        ),
        ('[[deny_certificates.serials]]\nissuer = "CN=x"\nserial = ["1"]', "did you mean serials"),
        ("deny = 3", "list of rules"),
        ('[[allow]]\nidentities = ["spiffe://prod/a/b"]\nmay = ["join"]', "like '/a/b'"),
        ('[node]\nlisten = ":1"', "is a configuration file; name it with --config"),
        (
            f'[[deny]]\nidentities = ["/a"]\nmay = ["publish"]\ntopics = ["{"x" * 256}*"]',
            "can match no topic",
        ),
        ('[[deny_certificates.serials]]\nissuer = "CN=x"\nserials = [1]', "in quotes"),
        ("[allow", "not valid TOML"),
    ],
)
def test_a_file_that_is_wrong_names_the_thing_and_the_fix(text, named):
    # A rule for ourselves first, where the rest does not begin the file anew.
    own = OWN if text.startswith("[[") or text.startswith("[deny") else ""
    assert named in refused(text, own)


def test_a_policy_that_refuses_the_node_itself_says_so():
    message = refused('[[allow]]\nidentities = ["/node/b"]\nmay = ["join"]\n', own="")
    assert "does not let this node itself join" in message
    assert 'add "/node/*" to' in message
    message = refused('[deny_certificates]\nidentities = ["spiffe://prod/node/me"]\n')
    assert "take out what denies it" in message


def test_a_file_that_only_denies_names_the_line_that_it_lacks():
    denies = '[deny_certificates]\nidentities = ["spiffe://prod/node/stolen"]\n'
    line = refused(denies, own="").partition("without one: ")[2]
    policy = Policy.from_toml(f"{line}\n{denies}", "policy.toml", ME)
    assert policy.allow == Policy.default(ME).allow


def test_what_the_parser_cannot_bear_is_an_error_of_the_file():
    assert "not valid TOML" in refused("x = " + "[" * 50_000 + "]" * 50_000)
    assert "not valid TOML" in refused("x = " + "9" * 5_000)


@pytest.mark.parametrize(
    ("pattern", "topic"),
    [
        ("m" + "-*" * 30 + "x", "m" + "-" * 250),
        ("*a" * 30 + "b", "a" * 255),
        ("**.a." * 30 + "x", "a." * 120 + "a"),
    ],
)
def test_no_topic_that_a_member_chooses_makes_a_pattern_try_every_way_there_is(pattern, topic):
    # By trying again at every star this takes longer than the sun has.
    made = policy(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["publish"]\n'
        f'[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["{pattern}"]\n'
    )
    assert made.may_publish(node("/node/a"), [topic])


def test_patterns_match_what_the_plain_regular_expression_matches():
    rng = random.Random(7)

    def segment(letters):
        return "".join(rng.choice(letters) for _ in range(rng.randint(1, 4)))

    def plain(pattern, text):
        parts = [
            ".+" if each == "**" else "[^.]*".join(map(re.escape, each.split("*")))
            for each in pattern.split(".")
        ]
        return re.fullmatch(r"\.".join(parts), text, re.DOTALL) is not None

    matched = 0
    for _ in range(5_000):
        pattern = ".".join(
            rng.choice(["**", segment("ab*"), segment("ab*")]) for _ in range(rng.randint(1, 4))
        )
        text = ".".join(segment("ab") for _ in range(rng.randint(1, 5)))
        rule = Rule(("/**",), frozenset({"publish"}), (pattern,))
        assert rule.concerns(ME, "publish", text) is plain(pattern, text), (pattern, text)
        matched += plain(pattern, text)
    assert matched > 500


def test_answers_are_remembered_within_bounds(monkeypatch):
    monkeypatch.setattr(policy_module, "DECISIONS_MAX", 10)
    made = policy('[[allow]]\nidentities = ["/node/*"]\nmay = ["publish"]\n')
    for number in range(100):
        assert made.may_publish(node(f"/node/{number}"), ["x"])
        assert len(made._answers) <= 10


@pytest.mark.parametrize(("denied", "asked"), [("WEB-1", "web-1"), ("web-1", "Web-1")])
def test_a_capital_letter_too_many_lets_nobody_in(denied, asked):
    asked = NodeId.parse(f"spiffe://prod/node/{asked}")
    allowed = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'
    rule = f'[[deny]]\nidentities = ["/node/{denied}"]\nmay = ["join"]\n'
    assert not Policy.from_toml(allowed + rule, "policy.toml", ME).may_join(asked)
    listed = f'[deny_certificates]\nidentities = ["spiffe://prod/node/{denied}"]\n'
    assert Policy.from_toml(allowed + listed, "policy.toml", ME).denies((), asked)


def test_a_denied_process_may_be_written_in_capital_letters_throughout():
    made = policy('[deny_certificates]\nidentities = ["spiffe://PROD/Node/a#ONE"]\n')
    assert made.denied_identities == {"spiffe://prod/node/a#one"}


# --- handlers -----------------------------------------------------------------------------------

EVERYONE = '[[allow]]\nidentities = ["/node/*"]\nmay = ["join"]\n'


def rule(kind, may, **lists):
    lines = [f"[[{kind}]]", 'identities = ["/node/web"]', f"may = {json.dumps(may)}"]
    return "\n".join([*lines, *(f"{key} = {json.dumps(x)}" for key, x in lists.items()), ""])


def private(patterns, text=""):
    top = f"private_handlers = {json.dumps(patterns)}\n"
    return Policy.from_toml(top + EVERYONE + text, "policy.toml", ME)


def test_only_private_handlers_need_a_right():
    made = private(["payments.*"], rule("allow", ["call"], handlers=["payments.charge"]))
    web, other = node("/node/web"), node("/node/other")
    assert made.warnings == ()
    assert made.may_call(web, "payments.charge")
    assert not made.may_serve(web, "payments.charge")
    assert not made.may_call(web, "payments.refund")
    assert not made.may_call(other, "payments.charge")
    for open_policy, name in ((made, "price"), (made, ""), (policy(""), "payments.charge")):
        assert open_policy.may_call(other, name)
        assert open_policy.may_serve(other, name)


def test_a_deny_rule_applies_even_to_a_handler_that_is_not_private():
    made = private(["payments.*"], rule("deny", ["call"], handlers=["admin.*"]))
    assert not made.may_call(node("/node/web"), "admin.reset")
    assert made.may_call(node("/node/other"), "admin.reset")


def test_topics_do_not_narrow_handlers_nor_handlers_topics():
    both = rule("allow", ["publish", "call"], topics=["t"], handlers=["h"])
    made, web = private(["**"], both), node("/node/web")
    assert [made.may_publish(web, [each]) for each in "th"] == [True, False]
    assert [made.may_call(web, each) for each in "th"] == [False, True]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (rule("allow", ["call"]), "no private_handlers"),
        (rule("deny", ["serve"], handlers=["x"]), "no private_handlers"),
        (rule("allow", ["publish"], handlers=["x"]), "applies only to 'call' and 'serve'"),
        ('private_handlers = ["x"]\n', "move it to the top of the file"),
        ('[deny_certificates]\nprivate_handlers = ["x"]\n', "move it to the top of the file"),
    ],
)
def test_rules_for_handlers_that_would_protect_nothing_are_errors(text, said):
    assert said in refused(text)


@pytest.mark.parametrize("pattern", ["admin.*", "payments.**", "pay*", "*.charge", "payments"])
def test_allowing_handlers_that_are_not_all_private_warns(pattern):
    text = rule("allow", ["call"], handlers=[pattern, "payments.eu-*", "**"])
    [warning] = private(["payments.*"], text).warnings
    assert f"{pattern!r} is not fully covered by private_handlers" in warning
    assert private(["**"], text).warnings == ()


def test_a_policy_built_in_code_needs_private_handlers_for_its_handler_rules():
    with pytest.raises(ConfigError, match="no private_handlers"):
        Policy(deny=(Rule(("/node/web",), frozenset({"call"})),))


def test_a_rule_with_all_released_actions_is_still_valid():
    assert policy(rule("allow", list(ACTIONS))).may_relay(node("/node/web"))


def test_denies_that_miss_what_they_seem_to_name_warn():
    regex = policy('[[deny]]\nidentities = ["/node/old-.*"]\nmay = ["join"]')
    assert "write '/node/old-*'" in regex.warnings[0]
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
        ([], 'write ["**"]'),
    ],
)
def test_a_pattern_in_another_syntax_is_logged_with_the_right_spelling(patterns, advice, caplog):
    for made in (
        policy(rule("deny", ["publish"], topics=patterns)),
        policy(rule("allow", ["publish"], topics=patterns)),
        private(["**"], rule("deny", ["call"], handlers=patterns)),
        private(patterns),
    ):
        [warning] = made.warnings
        assert advice in warning
        assert warning in caplog.messages


def test_ordinary_patterns_cause_no_warning():
    topics = ["", "*", "**", "a.*", "a.**.b", "eu-*-x", "a/b", "my topic", "c++", "$SYS.x", "ü"]
    assert policy(rule("deny", ["publish"], topics=topics)).warnings == ()
    assert "matches no handler" in private(["payments/charge"]).warnings[0]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (rule("deny", ["publish"], topics=["t"] * 1_025), "1,025 entries, and the limit is 1,024"),
        (rule("deny", ["join"]) * 257, "257 rules, and the limit is 256"),
        (f"[deny_certificates]\nsha256 = {['ab' * 32] * 10_001}", "the limit is 10,000"),
        (rule("deny", ["publish"], topics=["*" * 4_097]), "limit of 4,096 characters"),
        ("#" * (1 << 20), "larger than 1 MiB"),
    ],
    ids=["patterns", "rules", "deny list", "entry", "file"],
)
def test_beyond_a_limit_the_error_names_it(text, said):
    assert said in refused(text)


def test_the_largest_policy_compiles_each_pattern_once(monkeypatch):
    text = "".join(
        rule(kind, ["publish", "call"], topics=[f"{kind}{n}-*"], handlers=[f"{kind}{n}-*"])
        for kind in ("allow", "deny")
        for n in range(255)
    )
    made = private(["**"], text)
    monkeypatch.delattr(PatternTree, "add")
    assert made.may_publish(node("/node/web"), ["allow254-x"])
    assert made.may_call(node("/node/web"), "allow254-x")


def test_the_digest_depends_on_the_rules_and_not_on_their_layout():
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
