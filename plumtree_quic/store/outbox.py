"""The value types of a store's outbox, which holds bundles until durable groups finish them.

The store applies no limits or expiry to its outbox. queues/job_store/outbox.py decides what is in
it.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.signed import Bundle, Range

__all__ = ["OutboxContents", "OutboxRow"]

DEFAULT_OUTBOX_MESSAGES = 100_000


class OutboxRow(NamedTuple):
    """Describes a bundle in an outbox.

    Attributes:
        is_own: whether it was published from this store, or adopted by it.
        size: the length of the encoded bundle.
        large: the sequence numbers of the large message that it is a chunk of, or None.
    """

    origin: NodeId
    epoch: int
    first: int
    last: int
    is_own: bool
    size: int
    signed_at: int
    key_id: bytes
    topic_key_ids: tuple[bytes, ...]
    large: Range | None

    @classmethod
    def of(cls, bundle: Bundle, origin: NodeId, *, is_own: bool) -> "OutboxRow":
        """Describe a bundle."""
        return cls(
            origin=origin,
            epoch=bundle.epoch,
            first=bundle.first,
            last=bundle.last,
            is_own=is_own,
            size=len(bundle.raw),
            signed_at=bundle.signed_at,
            key_id=bundle.key_id,
            topic_key_ids=bundle.topic_key_ids,
            large=bundle.chunk_range if bundle.is_chunk else None,
        )


class OutboxContents(NamedTuple):
    """An outbox at startup. Each stream's rows ascend, and a corrupt value is empty."""

    rows: Sequence[OutboxRow]
    values: Mapping[str, bytes]


def outbox_max_messages(messages_max: int | None) -> int:
    """Return an outbox's limit. It needs one even if its store has none: each job takes memory."""
    return DEFAULT_OUTBOX_MESSAGES if messages_max is None else messages_max
