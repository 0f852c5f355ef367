"""Rejects the work of declared groups once the outbox is full."""

import contextlib
from collections.abc import Iterator, Sequence

import attrs

from plumtree_quic.api.dead_letters import check_room_for_retry
from plumtree_quic.driver.publish.publisher import CHUNK_BYTES
from plumtree_quic.errors import OutboxFull
from plumtree_quic.ids import NodeId
from plumtree_quic.pubsub.broadcaster import OnSequenced
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.wire import MAX_PAYLOAD_BYTES


@attrs.define(eq=False, repr=False)
class OutboxLimit:
    """Reserves room for each broadcast, so that concurrent ones cannot all take the same."""

    _local_id: NodeId
    _directory: Directory
    _indexer: JobIndexer
    _reserved_count: int = 0
    _reserved_bytes: int = 0

    @contextlib.contextmanager
    def reserve(
        self,
        topic: str,
        payloads: Sequence[bytes],
        headers: bytes,
        on_sequenced: OnSequenced | None,
    ) -> Iterator[OnSequenced | None]:
        """Hold room for declared work until it is queued. Yield a wrapper of `on_sequenced`.

        Raises:
            OutboxFull: the work does not fit.
            ConfigError: its headers leave no room for those of a retry.
        """
        names = [name for name, each in self._directory.declared.items() if each.topics.find(topic)]
        if not names:
            yield on_sequenced
            return
        if headers:
            check_room_for_retry(headers, self._local_id, max(names, key=len))
        size = sum(map(len, payloads))
        count = len(payloads)
        if size > MAX_PAYLOAD_BYTES:  # a large message counts once per chunk
            sizes = (each for each in map(len, payloads) if each > MAX_PAYLOAD_BYTES)
            count += sum((each - 1) // CHUNK_BYTES for each in sizes)
        self._check_room(names[0], count, size)
        self._reserved_count += len(payloads)
        self._reserved_bytes += size
        queued_count = 0

        def release(count: int) -> None:
            nonlocal queued_count
            released = payloads[queued_count : queued_count + count]
            queued_count += len(released)
            self._reserved_count -= len(released)
            self._reserved_bytes -= sum(map(len, released))

        def on_queued(first: int, last: int) -> None:
            release(last - first + 1)
            self._indexer.on_queued(first, last)
            if on_sequenced is not None:
                on_sequenced(first, last)

        try:
            yield on_queued
        finally:
            release(len(payloads))

    def _check_room(self, name: str, count: int, size: int) -> None:
        indexer = self._indexer
        outbox = indexer.outbox
        assert outbox is not None
        count += self._reserved_count + indexer.unbundled_count
        size += self._reserved_bytes
        if outbox.has_room(count, size):
            return
        indexer.flush()
        indexer.update_outbox()
        if not outbox.has_room(count, size):
            stats = outbox.stats()
            raise OutboxFull(
                f"the outbox has no room for group {name!r}: it holds {outbox.job_count:,} of "
                f"{stats['outbox_max_messages']:,} messages and {outbox.declared_bytes:,} of "
                f"{stats['outbox_max_bytes']:,} bytes; nothing was sent; start replicas, retry or "
                "discard failed jobs, or raise storage.max_messages and storage.max_bytes"
            )
