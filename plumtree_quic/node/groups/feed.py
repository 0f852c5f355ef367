"""A group's subscription, which passes on each message together with its signed bundle."""

from collections.abc import Callable, Sequence
from typing import Any

from plumtree_quic.api.message import Gap, Message
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.node.pubsub.chunks import DroppedMessage
from plumtree_quic.node.pubsub.subscription import OrderedSubscription
from plumtree_quic.proto.groups.backlog import Parcel
from plumtree_quic.store.contract import StoredBundle

MakeParcel = Callable[[Sequence[StoredBundle], Sequence[Message], float], Parcel | None]


class Feed(OrderedSubscription):
    """Passes parcels to `receive`, in order if `is_fifo`. Reading it yields only gaps.

    It is always an ordered subscription, because those see the bundles of all topics.
    """

    def __init__(
        self,
        make_parcel: MakeParcel,
        receive: Callable[[Parcel], None],
        is_fifo: bool,
        *arguments: Any,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._make_parcel, self._receive, self._is_fifo = make_parcel, receive, is_fifo
        # The chunks of incomplete messages, by stream and first sequence number.
        self._chunks: dict[tuple[Process, int], dict[int, StoredBundle]] = {}

    @staticmethod
    def _item_size(item: object) -> int:
        return item.size if isinstance(item, Parcel) else 0

    def on_chunk(self, stored: StoredBundle, now: float) -> None:
        """Keep the chunk until its message is complete."""
        super().on_chunk(stored, now)
        bundle = stored.bundle
        key = (bundle.origin, bundle.epoch), bundle.chunk_range[0]
        self._chunks.setdefault(key, {})[bundle.chunk_index] = stored

    def on_message_dropped(
        self, origin: NodeId, dropped: DroppedMessage[StoredBundle], now: float
    ) -> None:
        """Forget the chunks of a large message."""
        self._chunks.pop(((dropped.origin, dropped.epoch), dropped.first), None)
        if self._is_fifo:
            super().on_message_dropped(origin, dropped, now)

    def deliver(
        self,
        stored: StoredBundle,
        messages: Sequence[Message],
        now: float,
        last: int = 0,
        unreadable: Sequence[Range] = (),  # noqa: ARG002
    ) -> None:
        """Pass on a bundle, or a large message whose last sequence number is `last`."""
        bundle = stored.bundle
        chunks = self._chunks.pop(((bundle.origin, bundle.epoch), bundle.first), {}) if last else {}
        bundles = [chunks[index] for index in sorted(chunks)] or [stored]
        parcel = self._make_parcel(bundles, messages, now)
        parcels: list[Any] = [] if parcel is None else [parcel]
        if self._is_fifo:
            self._put_in_order(stored, last, parcels, now)
        else:
            self.put_all(parcels)

    def put_all(self, items: Sequence[Message | Gap | Parcel]) -> None:
        """Queue the gaps, and pass on the parcels."""
        for item in items:
            if isinstance(item, Parcel):
                self._receive(item)
            else:
                self.put(item)
