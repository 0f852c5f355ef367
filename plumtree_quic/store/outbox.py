"""The interface to a store's outbox, which holds bundles until durable groups have finished them.

The store applies no limits or expiry to its outbox. queues/job_store/outbox.py decides what is in
it.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.store.contract import Page, StreamKey

__all__ = ["OutboxContents", "OutboxRow", "OutboxStore"]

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


@runtime_checkable
class OutboxStore(Protocol):
    """What a `MessageStore` also needs to keep durable work beyond its retention.

    The writes are ordered with the store's other writes, and return a ticket. A corrupt row is
    logged, counted in `store_corrupt`, and treated as absent.

    Attributes:
        messages_max, bytes_max: the store's limits. The outbox has a budget of the same size,
            but see `outbox_max_messages`.
    """

    messages_max: int | None
    bytes_max: int

    def recover_outbox(self) -> OutboxContents:
        """Return what `open` has found. Call this once after each `open`. It does not block."""

    def put_outbox_row(self, bundle: Bundle, origin: NodeId, *, is_own: bool) -> int:
        """Store a bundle, replacing any of its stream with the same first sequence number."""

    def forget_outbox_rows(self, key: StreamKey, ranges: Sequence[Range]) -> int:
        """Delete the bundles that begin in these ranges.

        On a full disk, the deletion may be committed ahead of earlier writes, to make room.
        """

    def read_outbox(
        self, key: StreamKey, first: int, last: int, bytes_max: int, done: Callable[[Page], None]
    ) -> None:
        """Like `MessageStore.read`. The bundles have neither an offset nor a hop count."""

    def put_outbox_value(self, name: str, data: bytes) -> int:
        """Store a value, such as a declaration or a key, replacing any with the same name."""

    def forget_outbox_value(self, name: str) -> int:
        """Delete a value."""


def outbox_max_messages(messages_max: int | None) -> int:
    """Return an outbox's limit. It needs one even if its store has none: each job takes memory."""
    return DEFAULT_OUTBOX_MESSAGES if messages_max is None else messages_max
