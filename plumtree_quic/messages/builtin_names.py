"""The names of the library's own handlers. Each has a colon, which an application's cannot have.

An advertised name is ``KIND:SUBJECT``, where the subject is a group or a map. A replica's names end
with ``:DIGEST``, which tells groups with different topics apart.
"""

import hashlib
import json
import re
from collections.abc import Iterable

from plumtree_quic.config.patterns import Topic

GROUP_NAME = re.compile(r"[A-Za-z0-9._-]{1,48}")
# Every replica advertises the first, and a durable one also the second, which job stores call.
GROUP_PREFIX = "group:"
KEEP_PREFIX = "keep:"
# A node advertises the first for each group that it declares, and also the second if it does so
# with `publishers`. Nobody calls them.
OUTBOX_PREFIX = "outbox:"
COPIES_PREFIX = "copies:"
# A publisher advertises this for a durable group whose jobs it cannot keep. Nobody calls it.
UNKEPT_PREFIX = "unkept:"
MAP_PREFIX = "map:"
# These are served without being advertised. The versions of a durable group call the first.
TURN_PREFIX = "turn:"
NOTICE_HANDLER = "keeper:notice"
INQUIRY_HANDLER = "keeper:inquiry"
CONFIRM_HANDLER = "keeper:confirm"
COMPARE_HANDLER = "keeper:compare"
FETCH_HANDLER = "keeper:fetch"

KEEP_HANDLER = re.compile(rf"{KEEP_PREFIX}[A-Za-z0-9._-]+:[0-9a-f]{{8}}")
REPLICA_HANDLERS = re.compile(
    rf"(?<= )(?:{GROUP_PREFIX}|{KEEP_PREFIX}){GROUP_NAME.pattern}:[0-9a-f]{{8}}(?= )"
)
"""Finds the names of replicas in `Record.handler_text`."""


class ImpliedName(str):
    """A default group's `keep:` name, which a record holds as one bit beside its `group:` name.

    It therefore takes no room from other names.
    """

    __slots__ = ()


def is_builtin_name(name: str) -> bool:
    """Whether a handler belongs to the library."""
    return ":" in name


def is_declaration(name: str) -> bool:
    """Whether a name only says that its node has declared a group."""
    return name.startswith((OUTBOX_PREFIX, COPIES_PREFIX))


def subject_of(name: str) -> str:
    """Return the group or map of an advertised name."""
    return name.split(":")[1]


def replica_name(prefix: str, group: str, digest: str = "") -> str:
    """Return one of a replica's names. Without a digest, it is a prefix for any topics."""
    return f"{prefix}{group}:{digest}"


def topics_digest(patterns: Iterable[str], *, has_key: bool) -> str:
    """Return the last part of a replica's names."""
    rows = sorted((str(each), isinstance(each, Topic) and "*" in each) for each in patterns)
    return hashlib.sha256(json.dumps((rows, not has_key)).encode()).hexdigest()[:8]


def keep_name_for(name: str) -> str:
    """Return the name that a durable replica has beside `name`. Other kinds are unchanged."""
    return KEEP_PREFIX + name.removeprefix(GROUP_PREFIX) if name.startswith(GROUP_PREFIX) else name


def turn_name_for(name: str) -> str:
    """Return the name that other versions call on a durable replica with this `group:` name."""
    return TURN_PREFIX + name.removeprefix(GROUP_PREFIX)
