"""The keys of private topics, and the frames that distribute them. Since version 1.3."""

import attrs

from plumtree_quic.ids import MemberKey, NodeId

MAX_AUDIENCE_BYTES = 16_384
"""The limit on a policy's reader patterns, at 3 bytes each plus their length."""

KeyRef = tuple[MemberKey, bytes]
"""Identifies a topic key: (its origin, key ID)."""


@attrs.frozen(cache_hash=True)
class Audience:
    """The identities that may read a topic: those that match `allow`, but not `deny`.

    Both are sorted identity patterns. `deny` is lowercase, and matches case-insensitively.
    """

    allow: tuple[str, ...]
    deny: tuple[str, ...]


@attrs.frozen
class Grant:
    """All that a reader needs to derive a key. `topic` is the first topic that used the key."""

    secret: bytes = attrs.field(repr=False)
    topic: str
    audience: Audience


@attrs.frozen
class StoredKey:
    """A topic key at rest.

    Attributes:
        grant: the encoded `Grant`, which includes the secret.
        used_until_ms: no known bundle that uses the key was signed after this Unix time.
    """

    origin: NodeId
    key_id: bytes
    grant: bytes = attrs.field(repr=False)
    used_until_ms: int


@attrs.frozen
class KeyRequest:
    """Requests a topic key. A receiver that does not hold the key replies once it does."""

    origin: MemberKey
    key_id: bytes


@attrs.frozen
class KeyReply:
    """The reply to a KeyRequest: the encoded `Grant`, or empty if the request is refused."""

    origin: MemberKey
    key_id: bytes
    grant: bytes = attrs.field(repr=False)
