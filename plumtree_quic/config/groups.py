"""The setting `socket_group`: groups of this host, and what they may do with the node."""

import json
import re
from collections.abc import Iterable

from plumtree_quic.config.raw import unknown
from plumtree_quic.errors import ConfigError

RIGHTS = ("publish", "subscribe", "request", "operate")
"""What a process may do with a node. `operate`: change or end it."""
_BY_DEFAULT = RIGHTS[:3]


def read_groups(entries: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Return the rights of each group, in the order of RIGHTS. An entry is ``GROUP``, or
    ``GROUP=RIGHT,RIGHT``.

    Raises:
        ConfigError: an entry is neither, or names an unknown right.
    """
    found: dict[str, set[str]] = {}
    for entry in entries:
        group, equals, listed = entry.partition("=")
        rights = listed.lower().split(",") if equals else _BY_DEFAULT
        if not re.fullmatch(r"[^\s,;=/]+", group) or "" in rights:
            raise ConfigError(
                f"socket_group {entry!r} must be a group with its rights, like web or "
                "web=publish,subscribe; blanks separate several groups"
            )
        for right in rights:
            if right not in RIGHTS:
                what = f"socket_group {entry!r}: allowed are {', '.join(RIGHTS)}, and not"
                raise unknown(what, right, {each: each for each in RIGHTS})
        found.setdefault(group, set()).update(rights)
    return {group: tuple(each for each in RIGHTS if each in has) for group, has in found.items()}


def split_groups(text: str) -> tuple[str, ...]:
    """Return the entries in a text. Blanks, semicolons and lines separate them, or it is a list as
    in JSON.
    """
    try:
        entries = json.loads(text)
    except ValueError:
        entries = None
    if isinstance(entries, list) and all(isinstance(each, str) for each in entries):
        text = ";".join(entries)
    text = re.sub(r"\s*([=,])\s*", r"\1", text)
    return tuple(dict.fromkeys(each for each in re.split(r"[\s;]+", text) if each))
