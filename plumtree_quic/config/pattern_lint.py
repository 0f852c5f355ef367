"""Detects topic and handler patterns that are written in another system's syntax.

plumtree-quic's only wildcards are ``*`` and ``**``, so such a pattern would silently never match.
"""

import re
import unicodedata
from collections.abc import Iterable, Iterator
from itertools import islice

from plumtree_quic.config.normalize import clean
from plumtree_quic.config.patterns import Topic
from plumtree_quic.errors import ConfigError

# A subscription can have 65,536 patterns, so obviously valid ones skip the slower `lint_pattern`.
_SEGMENT = r"(?:\*\*|(?:[\w/:-]|\*(?!\*))+)"
_PLAIN_PATTERN = re.compile(rf"{_SEGMENT}(?:\.{_SEGMENT})*")
_MAX_WARNINGS = 3
_REGEX_SYNTAX = re.compile(r"^\^|\$$|[\\|()]|^\.[*+]|\.\.[*+]")
_LIST_SEPARATOR = re.compile(r"\s*[,;|]\s*|\s+(?=\S*[.*])|(?<=\*)\s+")
# Wildcards of other systems: ">" in NATS, "#" and "+" in MQTT, "#" in AMQP and "%" in SQL.
_FOREIGN_WILDCARD = re.compile(r"(?<![^./])[>#%+](?![^./])|[>#%]+$")
_UNSUPPORTED_SYNTAX = re.compile(r"[?\[\]{}<]|^!|^/.*\*.*/$|^(?:re|regex|glob):")
_HANDLER_PATTERN = re.compile(r"[A-Za-z0-9._*-]*")
# Matches the Unicode names of punctuation that resembles a separator or a wildcard.
_LOOK_ALIKE_NAME = re.compile(
    "FULL STOP|DOT LEADER|ELLIPSIS|ASTERISK|HYPHEN|DASH|MINUS|LOW LINE|COMMA|COLON|SOLIDUS|SLASH"
    "|GREATER-THAN|NUMBER SIGN|PLUS SIGN|PERCENT|VERTICAL LINE|MIDDLE DOT|DOT OPERATOR|BULLET"
    "|STAR OPERATOR|FIVE POINTED STAR"
)
_INVISIBLE_NAME = re.compile("FILLER|JOINER|VARIATION SELECTOR|PATTERN BLANK|VOWEL INHERENT")
# Persian, Indic scripts and emoji need joiners and variation selectors after their own characters.
_SCRIPT_MODIFIERS = re.compile(r"(?<=[^\x00-\x7f])[\u200c\u200d\ufe00-\ufe0f]+")
# Catalan, Chinese and Japanese write a middle dot within words.
_DOT_IN_WORD = re.compile(r"(?<=[lL])\xb7(?=[lL])|(?<=[^\x00-\x7f])[\xb7\u30fb](?=[^\x00-\x7f])")
_OUTER_QUOTE = re.compile(r"""^["'`\u2018-\u201f]|["'`\u2018-\u201f]$""")
# Only a whole pattern, because topics such as $SYS.** are common.
_VARIABLE = re.compile(r"\$[A-Z_][A-Z0-9_]*")


def check_private_patterns(label: str, patterns: Iterable[str], noun: str = "topic") -> None:
    """Raise ConfigError for a likely mistake, which would leave a topic or handler unprotected."""
    if isinstance(patterns, str):
        raise ConfigError(f"{label} is a string; write [{patterns!r}]")
    if isinstance(patterns, Iterator):  # this check would exhaust it
        raise ConfigError(f"{label} is an iterator; pass a tuple")
    for pattern in patterns:
        if problem := lint_policy_pattern(pattern, noun):
            raise ConfigError(f"{label}: {pattern!a} {problem}")


def lint_policy_pattern(pattern: str, noun: str) -> str:
    """Like `lint_pattern`, but also check each character. `noun` is "topic" or "handler"."""
    if _HANDLER_PATTERN.fullmatch(pattern) and _PLAIN_PATTERN.fullmatch(pattern):
        return ""  # a large policy has thousands of these, and is reloaded on the event loop
    for char in _DOT_IN_WORD.sub("", _SCRIPT_MODIFIERS.sub("", pattern)):
        if _is_deceptive(char):
            return (
                f"contains the invisible or look-alike character U+{ord(char):04X}; retype the "
                "pattern, or write * in its place if the name really contains it"
            )
    if clean(pattern) != pattern:
        return f"has spaces or quotes around it; write {clean(pattern)!r}"
    if _OUTER_QUOTE.search(pattern):
        return "starts or ends with a quote; remove it, or write * if the name really contains it"
    if _VARIABLE.fullmatch(pattern):
        return "looks like an unexpanded variable; expand it, or write * in place of the $"
    problem = lint_pattern(pattern)
    if not problem and noun == "handler" and not _HANDLER_PATTERN.fullmatch(pattern):
        return "matches no handler; names contain only letters, digits, '.', '_' and '-'"
    return problem


def _is_deceptive(char: str) -> bool:
    if " " <= char <= "~":
        return False
    category = unicodedata.category(char)
    name = unicodedata.name(char, "")
    if category.startswith(("Cc", "Cf", "Cs", "Z")) or _INVISIBLE_NAME.search(name):
        return True
    return category.startswith(("P", "S")) and bool(_LOOK_ALIKE_NAME.search(name))


def lint_subscription(topics: Iterable[str]) -> list[str]:
    """Return warnings for the first few suspicious patterns. A literal `Topic` is exempt."""
    warnings = (
        f"topic {topic!r} {problem}"
        for topic in topics
        if not isinstance(topic, Topic) and not _PLAIN_PATTERN.fullmatch(topic)
        if (problem := lint_pattern(topic))
    )
    return list(islice(warnings, _MAX_WARNINGS))


def lint_pattern(pattern: str) -> str:
    """Return "problem; suggestion" if `pattern` looks like a mistake, or ""."""
    if "{" not in pattern and "(" not in pattern and _LIST_SEPARATOR.search(pattern):
        parts = [_to_native_syntax(part) for part in _LIST_SEPARATOR.split(pattern) if part]
        return (
            f"looks like a list in one string; write {', '.join(map(repr, parts))}, or replace "
            "the separator with * if it is part of the name"
        )
    suggestion = _to_native_syntax(pattern)
    if _UNSUPPORTED_SYNTAX.search(suggestion) or _REGEX_SYNTAX.search(suggestion):
        return (
            "looks like a regular expression or a glob, but is taken literally; list each "
            "alternative, with * for any text within a segment and ** for one or more segments"
        )
    if suggestion == pattern:
        return ""
    kind = "a regular expression" if _REGEX_SYNTAX.search(pattern) else "another system's wildcard"
    return f"looks like {kind}, which does not work here; write {suggestion!r}"


def _to_native_syntax(pattern: str) -> str:
    if _REGEX_SYNTAX.search(pattern):
        text = pattern.removeprefix("^").removesuffix("$")
        prefix, has_wildcard_suffix = re.subn(r"(\\?\.)?\.[*+]$", "", text)
        prefix = re.sub(r"(?<!\\)\.[*+]", "*", prefix).replace("\\.", ".")
        return f"{prefix}.**".removeprefix(".") if has_wildcard_suffix else prefix
    text = _FOREIGN_WILDCARD.sub(lambda match: "*" if match[0] == "+" else "**", pattern)
    # A trailing dot is a ZeroMQ-style prefix.
    text = re.sub(r"(?<=[^.])\.$", ".**", text)
    # ** spans segments only if it is a whole segment.
    return ".".join(
        re.sub(r"\*{2,}", "*" if part.strip("*") else "**", part) for part in text.split(".")
    )
