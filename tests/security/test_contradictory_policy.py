"""A policy that cannot mean what it says is rejected, whether it is a file or built in code."""

import json

import pytest

from plumtree_quic import ConfigError, NodeId, PlumtreeConfig, Policy
from plumtree_quic.cli.main import run
from plumtree_quic.security.policy import Rule
from tests.rigs.site import ALLOW_ALL

MISTAKES = {
    "pay.>": "write 'pay.**'",
    "pay.#": "write 'pay.**'",
    "pay.+.eu": "write 'pay.*.eu'",
    "pay.": "write 'pay.**'",
    "pay**": "write 'pay*'",
    "^pay\\..*": "write 'pay.**'",
    "pay.{eu,us}": "list each alternative",
    "pay.**, hr.**": "write 'pay.**', 'hr.**'",
    "pay.** hr.**": "write 'pay.**', 'hr.**'",
    "pay\u200b.**": "U+200B",
    "pay\u200d.**": "U+200D",
    "pay\u00adments": "U+00AD",
    "pay.*\ufe0f": "U+FE0F",
    "pay\u3164": "U+3164",
    "pay\u00a0eu": "U+00A0",
    "pay\uff0eeu": "U+FF0E",
    "\u652f\u4ed8\u3002eu": "U+3002",
    "pay.\uff0a": "U+FF0A",
    "pay.\u2217": "U+2217",
    "pay.eu\u2013west": "U+2013",
    "pay.eu\u2212west": "U+2212",
    "pay\uff0chr": "U+FF0C",
    "pay\u00b7eu": "U+00B7",
    "pay\u30fbeu": "U+30FB",
    "pay\u22c5eu": "U+22C5",
    "pay\u2219eu": "U+2219",
    "pay.\u066d\u066d": "U+066D",
    "pay.\uff05": "U+FF05",
    "pay\uff5chr": "U+FF5C",
    "pay\u17b4": "U+17B4",
    "'pay.**": "with a quote",
    "pay.eu\u201d": "with a quote",
    "$PRIVATE_TOPICS": "unexpanded variable",
    "sales.North America.**": "replace the separator with *",
}
VALID_TOPICS = [
    *("", "**", "my topic", "c++", "$SYS.**", "a/b:c", "zahlungen.köln.*", "платежи.**"),
    *("支払い.ユーザー・データ.*", "plăți.**", "col·lecció", "भुगतान.**", "€.*"),
    *("o'brien.*", "sales.North*America.**"),
    "\u067e\u0631\u062f\u0627\u062e\u062a\u200c\u0647\u0627.**",  # Persian, with a non-joiner
    "\u2764\ufe0f\u200d\U0001f525.*",  # an emoji sequence
]
KINDS = [("read", "topics"), ("call", "handlers"), ("serve", "handlers")]


def parse(text):
    return Policy.from_toml(text, "policy.toml", NodeId.parse("spiffe://test/node/a"))


def file_with(key, private, action=None, patterns=None, kind="allow"):
    text = f"private_{key} = {json.dumps(private, ensure_ascii=False)}\n{ALLOW_ALL}"
    if action:
        text += f'[[{kind}]]\nidentities = ["/node/b"]\nmay = ["{action}"]\n'
        text += f"{key} = {json.dumps(patterns)}\n"
    return text


@pytest.mark.parametrize(("pattern", "advice"), MISTAKES.items(), ids=ascii)
def test_mistyped_private_pattern_is_an_error(pattern, advice):
    for build in (
        lambda: parse(file_with("topics", ["ok", pattern])),
        lambda: parse(file_with("handlers", ["ok", pattern])),
        lambda: Policy(private_topics=("ok", pattern)),
        lambda: Policy(private_handlers=("ok", pattern)),
        lambda: PlumtreeConfig(require_private=["ok", pattern]),
    ):
        with pytest.raises(ConfigError) as caught:
            build()
        assert advice in str(caught.value)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"private_topics": "pay.**"}, "is a string"),
        ({"private_topics": iter(["pay.**"])}, "is an iterator"),
        ({"private_topics": (" pay.**",)}, "spaces or quotes"),
        ({"private_topics": ("pay\n",)}, "U.000A"),
        ({"private_handlers": ("pay/charge",)}, "matches no handler"),
    ],
)
def test_mistake_in_code_is_an_error(arguments, error):
    with pytest.raises(ConfigError, match=error):
        Policy(**arguments)


@pytest.mark.parametrize("pattern", VALID_TOPICS, ids=ascii)
def test_unusual_topic_can_be_private(pattern):
    policy = parse(file_with("topics", [pattern]))
    assert policy.warnings == ()
    assert policy.is_private_topic(pattern.replace("*", "x"))
    policy.check_requirement(PlumtreeConfig(require_private=[pattern]).require_private)


@pytest.mark.parametrize(("action", "key"), KINDS)
@pytest.mark.parametrize("private", ["payment.**", "Pay.**", "pay"])
def test_allow_rule_that_overlaps_nothing_private_is_an_error(action, key, private):
    error = rf"allow\[\d\]\.{key} = \['pay\.\*\*'\] matches nothing in private_{key}"
    with pytest.raises(ConfigError, match=error):
        parse(file_with(key, [private], action, ["pay.**"]))
    rule = Rule(("/node/b",), frozenset({action}), **{key: ("pay.**",)})
    with pytest.raises(ConfigError, match=error):
        Policy(allow=(rule,), **{f"private_{key}": (private,)})
    parse(file_with(key, [private], action, ["pay.**"], kind="deny"))


@pytest.mark.parametrize(("action", "key"), KINDS)
@pytest.mark.parametrize("patterns", [["*.eu"], ["pay.eu", "news"], ["pay.**"]])
def test_partial_overlap_is_a_warning(action, key, patterns):
    (warning,) = parse(file_with(key, ["pay.*"], action, patterns)).warnings
    assert "is not fully covered" in warning


def test_explain_rejects_the_file_without_needing_certificates(tmp_path, capsys):
    (path := tmp_path / "policy.toml").write_text(file_with("topics", ["pay"], "read", ["pay.*"]))
    assert run(["policy", "explain", str(path), "/node/b"]) == 2
    assert "matches nothing in private_topics" in capsys.readouterr().err
