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
