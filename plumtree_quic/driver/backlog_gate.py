"""Lets the backlogs of a node's subscriptions delay its confirmations, and pause its catch-up."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.driver.link_stats import has_unacked_pushes
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.broadcast import MAX_WAITERS
from plumtree_quic.proto.flow.controller import QUERY_TIMEOUT_S
from plumtree_quic.proto.flow.coverage import KEY_PREFIX_BYTES

if TYPE_CHECKING:
    from plumtree_quic.driver.components import Components

# A publisher that still waits has repeated its query by then.
WAITER_TTL_S = 2 * QUERY_TIMEOUT_S


@attrs.define(eq=False, repr=False)
class BacklogGate:
    """Connects pubsub/backpressure.py, which sets the attributes, to the protocol core.

    Attributes:
        admits: given ((origin, epoch), first, last), returns whether the publisher may send more.
        backlog_fill: see `Puller.backlog_fill`.
    """

    _driver: "Components"
    _waiters: dict[bytes, float] = attrs.field(factory=dict, init=False)
    admits: Callable[[tuple[NodeId, int], int, int], bool] = lambda *_: True
    backlog_fill: Callable[[], float] = lambda: 0.0

    @property
    def max_lag_s(self) -> float:
        """See `Receivers.max_lag_s`."""
        return self._driver.core.tracker.flow.receivers.max_lag_s

    def fill(self) -> float:
        """Call `backlog_fill`, which is set only after the core has been created."""
        return self.backlog_fill()

    def may_confirm(
        self, origin: MemberKey, epoch: int, first: int, last: int, is_flow_control: bool
    ) -> bool:
        """See `PublishTracker`. A backlog delays flow control, but never `Receipt.covered`."""
        if not self._driver.key_client.may_confirm(origin, epoch, first, last, is_flow_control):
            return False
        node_id = self._driver.core.node_id_of(origin) if is_flow_control else None
        return node_id is None or self.admits((node_id, epoch), first, last)

    def late_members(self) -> list[NodeId]:
        """Return the members that were late to confirm, unless a busy link could explain that."""
        if any(map(has_unacked_pushes, self._driver.endpoint.links())):
            return []
        flow = self._driver.core.tracker.flow
        return flow.receivers.node_ids(flow.late)

    # --- cycles -----------------------------------------------------------------------------------
    #
    # Flow queries carry the publishers that wait for their origin. A node that finds itself among
    # them is in a cycle. This is edge chasing (Chandy, Misra and Haas, "Distributed Deadlock
    # Detection", 1983).

    def add_waiter(self, origin: NodeId) -> None:
        """Record that `origin` waits for a reader that is itself waiting in `broadcast()`."""
        key = member_key(origin)
        upstream = self._driver.core.tracker.coverage.waiters_of(key)
        for prefix in (*upstream, key[:KEY_PREFIX_BYTES]):
            self._waiters.pop(prefix, None)
            self._waiters[prefix] = self._driver.loop.time()
        while len(self._waiters) > MAX_WAITERS:
            del self._waiters[next(iter(self._waiters))]

    def waiters(self) -> bytes:
        """See `CoverageQueries.local_waiters`."""
        since = self._driver.loop.time() - WAITER_TTL_S
        return b"".join(prefix for prefix, at in self._waiters.items() if at > since)

    def is_waiting_for(self, member: NodeId, seconds: float) -> bool:
        """Return whether this node waits for `member`, directly for that long or through others."""
        core = self._driver.core
        if core.key[:KEY_PREFIX_BYTES] in core.tracker.coverage.waiters_of(member_key(member)):
            return True
        sent_by = self._driver.loop.time() - seconds
        return member in core.tracker.flow.unconfirmed_members(sent_by=sent_by)
