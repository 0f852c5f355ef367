"""Tells which streams were published from this node's message store, under any instance name."""

from collections.abc import Iterable
from itertools import chain, islice

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import MAX_FORMER_IDS, Offer
from plumtree_quic.queues.job_store.retained import RetainedReader
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers


@attrs.define(eq=False, repr=False)
class OwnStreams:
    """With instance="auto", a node that restarts with its store can have a new ID."""

    _local_id: NodeId
    _saved: SavedLedgers
    # The IDs that have published from this store, newest first.
    _publishers: dict[MemberKey, NodeId] = attrs.field(init=False)
    # Single streams, because the instance that an outbox was adopted from can publish again.
    _streams: set[Process] = attrs.field(factory=set)
    _former_ids: dict[MemberKey, NodeId] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self._publishers = {member_key(self._local_id): self._local_id}

    def __contains__(self, stream: Process) -> bool:
        return stream[0] in self._publishers or stream in self._streams

    def restore(self, streams: Iterable[Process]) -> None:
        """Load the saved IDs that have published one of these streams."""
        origins = {origin for origin, _ in streams}
        for each in self._saved.read_node_ids():
            if member_key(each) in origins and self._add_former(each):
                self._publishers[member_key(each)] = each

    def add(self, stream: Process, origin: NodeId) -> None:
        """Add a stream of the outbox, unless another identity has published it."""
        if origin == self._local_id or self._add_former(origin):
            self._streams.add(stream)

    def _add_former(self, origin: NodeId) -> bool:
        is_former = origin != self._local_id and origin.identity == self._local_id.identity
        if is_former:
            self._former_ids[member_key(origin)] = origin
        return is_former

    async def search(self, reader: RetainedReader) -> None:
        """Find the IDs that the store does not list: after a crash, or if 0.3.0 wrote it."""
        identity = self._local_id.identity
        for stream in sorted(reader.streams(), key=lambda each: -each[1]):
            origin = reader.origin_of(stream)
            if stream in self or (origin is not None and origin.identity != identity):
                continue
            stored = await anext(reader.read(stream, reader.retained(stream)), None)
            # Only a bundle from the store has an offset and a hop count.
            if stored and stored.at and not stored.hop and self._add_former(stored.origin):
                self._publishers[stream[0]] = stored.origin
                self.save()

    def save(self) -> None:
        """Store the IDs, including the current one."""
        self._saved.save_node_ids(self._publishers.values())

    @property
    def has_former_ids(self) -> bool:
        """Whether the store has messages of another instance name."""
        return bool(self._former_ids)

    @property
    def fits_in_offer(self) -> bool:
        """Whether an offer can list all former IDs."""
        return len(self._former_ids) <= MAX_FORMER_IDS

    def former_ids_for(self, offer: Offer) -> tuple[NodeId, ...]:
        """Return the former IDs to list, beginning with those that the offer needs most."""
        if self.fits_in_offer:
            return tuple(self._former_ids.values())
        origins = chain(
            (member_key(each.origin) for each in offer.bundles[:1]),
            (each.stream[0] for each in offer.questions),
            (stream[0] for stream, _ in (*offer.done, *offer.barriers)),
            (mark.stream[0] for mark, _ in offer.marks),
            reversed(self._former_ids),  # the most recently adopted
        )
        ids = dict.fromkeys(filter(None, map(self._former_ids.get, origins)))
        return tuple(islice(ids, MAX_FORMER_IDS))
