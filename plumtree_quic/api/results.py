"""Result types: `Reply` for requests, and `Coverage` for broadcast confirmations."""

import attrs

from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId


@attrs.frozen
class Reply:
    """One member's reply to `request_all` or `request_any_reply`.

    Attributes:
        error: the exception that `Node.request` would have raised, or None on success.

    Example::

        async for reply in node.request_all(b"tea", handler="price", among=[other.id]):
            print(reply.origin.name, reply.error or reply.payload)
    """

    origin: NodeId
    error: PlumtreeError | None = None
    _payload: bytes = b""

    @property
    def payload(self) -> bytes:
        """The reply's payload. Raises `error` if the request failed."""
        if self.error is not None:
            raise self.error
        return self._payload


@attrs.frozen
class Coverage:
    """Delivery confirmation: which live members have received a message.

    This is not cryptographic proof: a member that relays confirmations could forge them.

    Attributes:
        count: the number of members that confirmed receipt, even if they rejected the message.
        missing: the members that have not confirmed receipt.

    Example::

        receipt = await node.broadcast(b"coffee", "orders")
        coverage = await receipt.covered(1)
        print(coverage.count, "other members have it")
    """

    count: int
    missing: tuple[NodeId, ...]
