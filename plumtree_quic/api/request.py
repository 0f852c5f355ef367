"""The request that an RPC handler receives."""

import math
import time
from collections.abc import Mapping

import attrs

from plumtree_quic.ids import NodeId


class CallerState:
    """Tracks whether the caller is still waiting. Also read from handler threads."""

    is_gone: bool = False


@attrs.frozen
class Request:
    """The argument passed to a handler. In unit tests, create one with `Request(b"coffee")`.

    Attributes:
        origin: the calling member. Any member may call a handler, unless the policy sets
            `private_handlers`.
        handler: the handler name that the caller used.
        headers: the caller's headers.
        deadline: the `time.monotonic()` value at which the caller stops waiting. It is later than
            the caller's own deadline by the request's transit time.

    Example::

        @other.handler("price")
        async def price(request):
            return b"4.20" if request.payload == b"coffee" else b"unknown"


        assert await price(Request(b"coffee")) == b"4.20"
        assert await node.request(other.id, b"coffee", handler="price") == b"4.20"
    """

    payload: bytes
    origin: NodeId = NodeId("spiffe://example.org/test")  # noqa: RUF009 - it is immutable
    handler: str = ""
    headers: Mapping[str, str] = attrs.field(factory=dict, hash=False, repr=False)
    deadline: float = math.inf
    # Tracks whether the caller is waiting. Named after the public constructor argument `asker`.
    _asker: CallerState = attrs.field(factory=CallerState, repr=False, eq=False)

    @property
    def time_left(self) -> float:
        """Seconds until the deadline, or 0.0 once the caller is known to have stopped waiting.

        A long-running `def` handler should check this and return early.
        """
        return 0.0 if self._asker.is_gone else max(0.0, self.deadline - time.monotonic())
