"""Recognizes topic and handler patterns that are written in another system's syntax.

Our only wildcards are ``*`` and ``**``, so such a pattern silently matches nothing that was meant.
"""

import re
from collections.abc import Iterable
from itertools import islice

from plumtree_quic.config.patterns import Topic

# One subscription can have 65,536 patterns. Ordinary ones skip the slower `lint_pattern`.
_SEGMENT = r"(?:\*\*|(?:[\w/:-]|\*(?!\*))+)"
_ORDINARY = re.compile(rf"{_SEGMENT}(?:\.{_SEGMENT})*")
_WARNINGS_MAX = 3
_REGEX = re.compile(r"^\^|\$$|[\\|()]|^\.[*+]|\.\.[*+]")
_LIST_SEPARATOR = re.compile(r"\s*[,;|]\s*|\s+(?=\S*[.*])|(?<=\*)\s+")
# NATS has >, MQTT # and +, AMQP #, and SQL %.
_FOREIGN_WILDCARD = re.compile(r"(?<![^./])[>#%+](?![^./])|[>#%]+$")
_UNSUPPORTED = re.compile(r"[?\[\]{}<]|^!|^/.*\*.*/$|^(?:re|regex|glob):")


def lint_subscription(topics: Iterable[str]) -> list[str]:
    """Return a warning for each of the first few suspicious patterns. A `Topic` is never one."""
    suspects = (
        each for each in topics if not isinstance(each, Topic) and not _ORDINARY.fullmatch(each)
    )
    found = (f"topic {each!r} {problem}" for each in suspects if (problem := lint_pattern(each)))
    return list(islice(found, _WARNINGS_MAX))


def lint_pattern(pattern: str) -> str:
    """Return what is suspicious about `pattern`, a semicolon and the right spelling; or ""."""
    if "{" not in pattern and "(" not in pattern and _LIST_SEPARATOR.search(pattern):
        parts = [_respell(each) for each in _LIST_SEPARATOR.split(pattern) if each]
        return f"looks like a list in one string; write {', '.join(map(repr, parts))}"
    right = _respell(pattern)
    if _UNSUPPORTED.search(right) or _REGEX.search(right):
        return (
            "looks like a regular expression or a glob, but is taken literally; list each "
            "alternative, with * for any text within a segment and ** for one or more segments"
        )
    if right == pattern:
        return ""
    kind = "a regular expression" if _REGEX.search(pattern) else "another system's wildcard"
    return f"looks like {kind}, which does not work here; write {right!r}"


def _respell(pattern: str) -> str:
    if _REGEX.search(pattern):
        text = pattern.removeprefix("^").removesuffix("$")
        start, found = re.subn(r"(\\?\.)?\.[*+]$", "", text)
        start = re.sub(r"(?<!\\)\.[*+]", "*", start).replace("\\.", ".")
        return f"{start}.**".removeprefix(".") if found else start
    text = _FOREIGN_WILDCARD.sub(lambda found: "*" if found[0] == "+" else "**", pattern)
    # A prefix, as in ZeroMQ.
    text = re.sub(r"(?<=[^.])\.$", ".**", text)
    # ** spans segments only if it is a whole segment.
    return ".".join(
        re.sub(r"\*{2,}", "*" if each.strip("*") else "**", each) for each in text.split(".")
    )
