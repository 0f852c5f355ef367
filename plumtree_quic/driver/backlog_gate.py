"""Lets the backlogs of a node's subscriptions delay its confirmations, and pause its catch-up."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.driver.link_stats import has_unacked_pushes
from plumtree_quic.ids import MemberKey, NodeId

if TYPE_CHECKING:
    from plumtree_quic.driver.driver import Driver


@attrs.define(eq=False, repr=False)
class BacklogGate:
    """Connects node/pubsub/backpressure.py, which sets the attributes, to the protocol core.

    Attributes:
        admits: given ((origin, epoch), first, last), returns whether the publisher may send more.
        backlog_fill: see `Puller.backlog_fill`.
    """

    _driver: "Driver"
    admits: Callable[[tuple[NodeId, int], int, int], bool] = lambda *_: True
    backlog_fill: Callable[[], float] = lambda: 0.0

    @property
    def max_lag_s(self) -> float:
        """See `Receivers.max_lag_s`."""
        return self._driver.core.tracker.flow.receivers.max_lag_s

    @property
    def is_catch_up_paused(self) -> bool:
        """Whether missed messages are left with the peers until a subscriber has made room."""
        return self._driver.core.broadcasts.puller.is_paused(self._driver.loop.time())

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

    def is_waiting_for(self, member: NodeId, seconds: float) -> bool:
        """Return whether `member` has left this node's messages unconfirmed for that long."""
        flow = self._driver.core.tracker.flow
        return member in flow.unconfirmed_members(sent_by=self._driver.loop.time() - seconds)
