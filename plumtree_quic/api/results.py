"""What `request_all` and `request_any_reply` return for a member."""

import attrs

from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId


@attrs.frozen
class Reply:
    """One member's answer to `request_all` or `request_any_reply`.

    error: what `Node.request` would raise; None with an answer.

    Example::

        async for reply in node.request_all(b"tea", handler="price", among=[other.id]):
            print(reply.origin.name, reply.error or reply.payload)
    """

    origin: NodeId
    error: PlumtreeError | None = None
    _payload: bytes = b""

    @property
    def payload(self) -> bytes:
        """The answer. Raises `error` when there is none."""
        if self.error is not None:
            raise self.error
        return self._payload


@attrs.frozen
class Coverage:
    """Which living members have a message.

    count: how many have confirmed it, even if they refused it. missing: the others. This is no
    proof: a member that passes answers on could invent some.

    Example::

        receipt = await node.broadcast(b"coffee", "orders")
        coverage = await receipt.covered(1)
        print(coverage.count, "other members have it")
    """

    count: int
    missing: tuple[NodeId, ...]
