"""The per-process connection of a blocking `Client`, and its background reader thread."""

import contextlib
from typing import TYPE_CHECKING

from plumtree_quic.client.transport.connection import Connection
from plumtree_quic.client.transport.thread_io import Interrupted, ThreadIO
from plumtree_quic.client.transport.workers import Worker
from plumtree_quic.concurrency.paths import AbsolutePath

if TYPE_CHECKING:
    from plumtree_quic.api.message import Message
    from plumtree_quic.client.protocol.subscription_queue import SubscriptionQueue


class ThreadConnection(Connection):
    """A thread-safe connection. `subscriber_workers` maps each subscriber to its worker thread."""

    io: ThreadIO

    def __init__(
        self, directory: AbsolutePath, timeout_s: float, previous: Connection | None
    ) -> None:
        super().__init__(directory, timeout_s, ThreadIO(), previous)
        self.subscriber_workers: dict[object, Worker] = {}
        self._reader: Worker | None = None

    def start_reader(self) -> None:
        """Start the background thread that fills the subscription queues."""
        self.io.call_soon(self._make_reader)
        if self._reader is not None:
            self._reader.start_or_defer()

    def _make_reader(self) -> None:
        if self._reader is None and self.is_open:
            self._reader = Worker("plumtree-quic client", self._read, self.io.wake_all)

    def _read(self, worker: Worker) -> None:
        with contextlib.suppress(Interrupted):
            self.io.run(self.keep_connected(), worker.is_interrupted)
            worker.stop()

    async def next_messages(
        self, queue: "SubscriptionQueue", max_count: int, deadline: float
    ) -> "list[Message] | None":
        """Return up to `max_count` messages, [] for a gap, or None on timeout or close."""
        if not queue.pending:
            await self.wait_readable(queue, deadline)
        if queue.pending:
            first = queue.pop()
            return [] if first is None else [first, *queue.pop_many(max_count - 1)]
        queue.check_closed()  # raises the error that closed the queue, if any
        return None
