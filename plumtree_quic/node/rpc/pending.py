"""The table of requests that are waiting for a response."""

import asyncio

from plumtree_quic.errors import PlumtreeError, ReplyLost
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct


class PendingReplies(dict[tuple[NodeId, int], asyncio.Future[Direct]]):
    """Response futures, keyed by (target, sequence number). Each caller removes its own entry."""

    def __init__(self) -> None:
        # The keys of requests to `Delegate.on_request`, whose replies must fit in one frame.
        self.delegate_requests: set[tuple[NodeId, int]] = set()

    def fail_peer(self, peer: NodeId) -> None:
        """Fail the requests to a member that has failed or disconnected."""
        for (target, _), response in self.items():
            if target == peer:
                error_text = f"{peer} disconnected before replying; its handler may have run"
                fail(response, ReplyLost(error_text))


def fail(response: asyncio.Future[Direct], error: PlumtreeError) -> None:
    """Fail a request, unless it has already finished."""
    if not response.done():
        response.set_exception(error)
