"""Sends a client's acknowledgments, and batches those that nobody waits for.

As in Nagle's algorithm, such an acknowledgment is sent at once if its subscription has none in
flight. Otherwise it is queued, and the queue is sent in one call when the node responds.
"""

import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from plumtree_quic.client.protocol.session import ClientCall, Session
from plumtree_quic.client.transport.client_io import ClientIO

if TYPE_CHECKING:
    from plumtree_quic.api.message import Message

logger = logging.getLogger("plumtree_quic")

# How long the node may take to write an acknowledgment to its message store.
_ACK_TIMEOUT_S = 30.0
# Well below the number of unacknowledged messages that a node tracks, and a call's size limit.
MAX_BATCH_ACKS = 1_024
_LOG_INTERVAL_S = 60.0


class AckSender:
    """The acknowledgments of one connection. `wait_call` is `Connection.wait_call`.

    Attributes:
        may_queue: whether something reads the node's responses, which trigger the next batch.
    """

    def __init__(
        self, io: ClientIO, wait_call: Callable[[ClientCall, float], Awaitable[object]]
    ) -> None:
        self.io = io
        self.may_queue = False
        self._wait_call = wait_call
        # Has an entry for each subscription with a batch in flight.
        self._queues: dict[ClientCall, list[Ack]] = {}
        self._next_log_at = 0.0

    def send(self, ack: "Ack") -> Coroutine[Any, Any, None]:
        """Send an acknowledgment now, and return a coroutine that waits until it is stored."""
        self.flush()
        if ack.call is None:
            _start_call(ack.subscription, [ack])
        assert ack.call is not None
        return self._wait(ack.call)

    async def _wait(self, call: ClientCall) -> None:
        await self._wait_call(call, self.io.now() + _ACK_TIMEOUT_S)

    def send_soon(self, ack: "Ack") -> None:
        """Send or queue an acknowledgment. A failure is logged."""
        if ack.is_queued or ack.call is not None:
            return
        subscription = ack.subscription
        queue = self._queues.get(subscription)
        if queue is None or not self.may_queue:
            self._send_batch(subscription, [ack])
            return
        ack.is_queued = True
        queue.append(ack)
        if len(queue) >= MAX_BATCH_ACKS:
            self._send_queue(subscription)

    def flush(self) -> None:
        """Send all queued acknowledgments."""
        for subscription in tuple(self._queues):
            self._send_queue(subscription)

    def _send_queue(self, subscription: ClientCall) -> None:
        if acks := self._queues.pop(subscription, None):
            self._send_batch(subscription, acks)

    def _send_batch(self, subscription: ClientCall, acks: "list[Ack]") -> None:
        call = _start_call(subscription, acks)
        if call.is_done:
            self._on_done(subscription, call)
        else:
            self._queues.setdefault(subscription, [])
            call.waiters[partial(self._on_done, subscription, call)] = None

    def _on_done(self, subscription: ClientCall, call: ClientCall) -> None:
        if call.error is not None and (now := self.io.now()) >= self._next_log_at:
            self._next_log_at = now + _LOG_INTERVAL_S
            text = "ack_nowait() failed, so messages may be redelivered: %s"
            extra = {"event": "client.ack_failed"}
            self.io.log(partial(logger.warning, text, call.error, extra=extra))
        self._send_queue(subscription)


def _start_call(subscription: ClientCall, acks: "list[Ack]") -> ClientCall:
    fields: dict[str, Any] = {"op": "ack", "subscription": subscription.number}
    # A "place" is a message's cursor (its position), as the node sent it.
    if len(acks) == 1:
        fields["place"] = acks[0].cursor
    else:
        fields["places"] = [ack.cursor for ack in acks]
    call = subscription.session.start(fields)
    for ack in acks:
        ack.call = call
        ack.is_queued = False
    return call


class Ack:
    """Implements one message's `ack` and `ack_nowait`. Repeated calls send one acknowledgment."""

    __slots__ = ("_sender", "call", "cursor", "is_queued", "subscription")

    def __init__(self, sender: AckSender, subscription: ClientCall, cursor: int) -> None:
        self._sender = sender
        self.subscription = subscription
        self.cursor = cursor
        self.is_queued = False
        self.call: ClientCall | None = None

    @property
    def was_sent(self) -> bool:
        """False after a failure. The message is then redelivered, unless the ack was stored."""
        return self.is_queued or (self.call is not None and self.call.error is None)

    def __call__(self) -> Awaitable[None]:
        """See `Message.ack`."""
        # The call starts synchronously, so that it is sent before the subscription is canceled.
        return self._sender.io.execute(partial(self._sender.send, self))

    def nowait(self) -> None:
        """See `Message.ack_nowait`."""
        self._sender.io.call_now(partial(self._sender.send_soon, self))


def ack_session(message: "Message") -> Session | None:
    """Return the only session on which `message` can be acknowledged, if it needs an ack."""
    ack = message._acknowledge
    return ack.subscription.session if isinstance(ack, Ack) else None
