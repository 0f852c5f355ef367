"""What `Queue.enqueue` passes to a node, directly or through a client."""

import re
import time
from collections.abc import Collection, Mapping
from typing import Self

import attrs

from plumtree_quic import structs
from plumtree_quic.api.dead_letters import REPLAY_PREFIX
from plumtree_quic.api.work import IDENTITY_PATH, check_group_name
from plumtree_quic.config.arguments import check_count, check_topic, invalid_argument
from plumtree_quic.errors import ConfigError, NotSent
from plumtree_quic.messages.delays import DUE_HEADER, due_ms_of

# It must be neither a pattern nor a list, in a policy or in the `keep_for` setting.
_TOPIC = re.compile(r"[A-Za-z0-9._-][A-Za-z0-9._/-]*")
# September 2001. A smaller number was not written by `enqueue`, and may be meant as seconds.
_MIN_DUE_MS = 10**12


@structs.frozen
class Route:
    """A queue's names. See `Queue`. The identities are paths."""

    topic: str
    group: str
    publishers: tuple[str, ...]
    workers: str
    keepers: str | None
    copies: int

    @classmethod
    def parse(
        cls,
        *,
        topic: object,
        group: object,
        publishers: object,
        workers: object,
        keepers: object,
        copies: object,
    ) -> Self:
        """Validate the arguments of `Queue`. Raises ConfigError."""
        if not (isinstance(topic, str) and _TOPIC.fullmatch(topic)):
            raise invalid_argument("name", topic, "letters, digits, '.', '_', '-' or '/'")
        listed = [publishers] if isinstance(publishers, str) else publishers
        if not (isinstance(listed, Collection) and listed):
            raise invalid_argument("publishers", publishers, 'one or more identities, like "api"')
        return cls(
            topic=check_topic(topic),
            group=check_group_name(topic if group is None else group),
            publishers=tuple(sorted({check_identity("publishers", each) for each in listed})),
            workers=check_identity("workers", workers),
            keepers=None if keepers is None else check_identity("keepers", keepers),
            copies=check_count("copies", copies, 1, "keeper"),
        )


@structs.define(eq=False)
class Job:
    """An encoded job. `due_ms` is the Unix time before which it must not start, or 0."""

    route: Route
    payload: bytes = attrs.field(repr=False)
    headers: Mapping[str, str] | None = attrs.field(repr=False)
    due_ms: int

    def __attrs_post_init__(self) -> None:
        if self.headers is None:
            return
        if not isinstance(self.headers, Mapping):
            raise invalid_argument("headers", self.headers, "a mapping of strings")
        # A worker may pass on the headers of its own job, whose due time has then passed.
        if (text := self.headers.get(DUE_HEADER)) is not None:
            due_ms = due_ms_of(self.headers) if isinstance(text, str) else 0
            if not _MIN_DUE_MS <= due_ms <= 1000 * time.time():
                raise ConfigError(
                    f"the header {DUE_HEADER!r} is reserved; pass delay or at instead"
                )
        self.headers = {name: each for name, each in self.headers.items() if _is_inherited(name)}


def _is_inherited(header: object) -> bool:
    """A new job is neither delayed nor a retry because the job that enqueued it was."""
    return header != DUE_HEADER and not str(header).startswith(REPLAY_PREFIX)


def not_sent(route: Route, reason: object) -> NotSent:
    """Return the error for a job that certainly will not run."""
    return NotSent(f"queue {route.topic!r} has not taken the job: {reason}")


def check_identity(name: str, value: object) -> str:
    """Return the path of one identity. Raises ConfigError."""
    if isinstance(value, str):
        path = value if "/" in value else f"/node/{value}"
        if IDENTITY_PATH.fullmatch(path) and {".", ".."}.isdisjoint(path.split("/")):
            return path
    requirement = 'an identity, like "api" or "/node/api", without a wildcard or an instance name'
    raise invalid_argument(name, value, requirement)
