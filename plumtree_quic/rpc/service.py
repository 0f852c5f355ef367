"""The entry point for RPC: builds the RPC components, and dispatches incoming frames to them."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from plumtree_quic import wire
from plumtree_quic.concurrency.step_budget import budget_of
from plumtree_quic.driver.direct.channel import DirectChannel
from plumtree_quic.errors import NodeClosed, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.observe.callback_health import HealthIssue
from plumtree_quic.rpc import goaway, handlers
from plumtree_quic.rpc.authorization import Authorization
from plumtree_quic.rpc.direct import DirectMessages
from plumtree_quic.rpc.pending import PendingReplies
from plumtree_quic.rpc.requests import Requests
from plumtree_quic.rpc.routing import Router
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.runtime.metadata import Metadata
from plumtree_quic.runtime.reload import Reloader
from plumtree_quic.runtime.state import NodeState

if TYPE_CHECKING:
    from plumtree_quic.api.spans import SpanFactory


class RpcService(Feature):
    """A node's RPC client and server.

    Args:
        max_bytes: the `max_message_size` setting.
        metadata: advertises the handler names.
        report: emits a security event.
        wait_while_joining: waits until a condition is true or the node has finished joining.
    """

    def __init__(
        self,
        state: NodeState,
        max_bytes: int,
        callbacks: Callbacks,
        reloader: Reloader,
        metadata: Metadata,
        report: Callable[[str, dict[str, object]], None],
        wait_while_joining: Callable[[Callable[[], bool]], Awaitable[None]],
        spans: "SpanFactory | None" = None,
    ) -> None:
        self._state = state
        self.transport = transport = RpcTransport(state, wait_while_joining, self.receive)
        auth = Authorization(reloader, transport, report)
        self.pending = PendingReplies()
        self.goaway = goaway.GoAway(state, transport)
        self.handlers = handlers.Handlers(
            max_bytes,
            transport,
            auth,
            lambda names: metadata.update(handlers=names),
            callbacks.failures,
            spans,
            check_room=lambda names: metadata.check_room(handlers=names),
        )
        self.requests = Requests(max_bytes, transport, auth, self.goaway, self.pending, spans)
        self.router = Router(state, self.handlers, self.requests, transport, auth)
        max_frame_bytes = min(max_bytes, wire.MAX_PAYLOAD_BYTES)
        self.direct = DirectMessages(max_frame_bytes, callbacks, transport, auth, self.pending)
        self._receivers: dict[DirectKind, Callable[[NodeId, Direct], None]] = {
            **dict.fromkeys(DirectKind, self.requests.on_response),
            **dict.fromkeys((DirectKind.CALL, DirectKind.LARGE_CALL), self.handlers.on_call),
            **dict.fromkeys((DirectKind.CANCEL, DirectKind.REPLY_REFUSED), self.handlers.on_cancel),
            **dict.fromkeys((DirectKind.GOAWAY, DirectKind.GOAWAY_ACK), self.goaway.receive),
            **dict.fromkeys((DirectKind.MESSAGE, DirectKind.REQUEST), self.direct.receive),
            DirectKind.QUEUED: self.router.rerouter.on_queued,
            DirectKind.WATCH: self.handlers.scheduler.on_watch,
            DirectKind.RECALL: self.handlers.scheduler.on_recall,
        }

    def bind(self, loop: asyncio.AbstractEventLoop, channel: DirectChannel, seed: int) -> None:
        """Bind the service to the node's event loop and links, and seed its load balancer."""
        self.transport.loop = loop
        self.handlers.budget = budget_of(loop)
        self.transport.channel = channel
        self.router.rng.seed(seed)

    def receive(self, peer: NodeId, message: Direct) -> None:
        """Handle a direct message from `peer`, which may be this node."""
        if self._state.is_live():
            self._receivers[message.kind](peer, message)

    def link_down(self, peer: NodeId) -> None:
        """Abandon the requests from a disconnected peer, and fail this node's requests to it."""
        self.handlers.link_down(peer)
        self.pending.fail_peer(peer)
        self.router.link_down(peer)
        self.goaway.link_down(peer)

    def due_ticks(self) -> Iterator[Tick]:
        """Let the links close that requests no longer use."""
        if self.transport.channel.has_leases:
            yield self.transport.expire_leases

    def health_issues(self, now: float) -> Iterable[HealthIssue]:
        """Return the problems of the handlers."""
        return self.handlers.health_issues(now)

    def close(self, error: PlumtreeError | None) -> None:
        """Fail all pending requests."""
        self.router.close()
        self.pending.close(error or NodeClosed("the node was shut down"))
