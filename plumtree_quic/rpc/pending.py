"""The table of requests that are waiting for a response."""

import asyncio
from operator import itemgetter
from typing import TYPE_CHECKING

from plumtree_quic.concurrency.expiry import ExpiryTimer
from plumtree_quic.errors import PlumtreeError, ReplyLost
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct

if TYPE_CHECKING:
    from plumtree_quic.rpc.requests import OutgoingRequest

Response = asyncio.Future[Direct | None]
"""Resolves to the response frame, or to None if the deadline passes first."""
_Entry = tuple[Response, float, "OutgoingRequest | None"]


class PendingReplies(dict[tuple[NodeId, int], _Entry]):
    """Responses, their deadlines and their requests, keyed by (target, sequence number).

    The request is None if it went to `Delegate.on_request`, whose reply must fit in one frame.
    Each caller adds its deadline to `timer`, and removes its own entry.
    """

    def __init__(self) -> None:
        self.timer = ExpiryTimer(self, deadline_of=itemgetter(1), expire=_time_out)

    def fail_peer(self, peer: NodeId) -> None:
        """Fail the requests to a member that has failed or disconnected."""
        for (target, _), (response, _, _) in self.items():
            if target == peer:
                error_text = f"{peer} disconnected before replying; its handler may have run"
                fail(response, ReplyLost(error_text))

    def close(self, error: PlumtreeError) -> None:
        """Fail all requests."""
        self.timer.cancel()
        for response, _, _ in self.values():
            fail(response, error)


def _time_out(entry: _Entry) -> None:
    response = entry[0]
    if not response.done():
        response.set_result(None)


def fail(response: Response, error: PlumtreeError) -> None:
    """Fail a request, unless it has already finished."""
    if not response.done():
        response.set_exception(error)
