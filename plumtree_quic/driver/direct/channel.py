"""Sends point-to-point frames with backpressure, and keeps links open for pending requests.

In a large cluster, a node keeps permanent links only to its overlay neighbors. Other links close
after a few seconds, but an RPC handler may take longer, so each request holds a lease on its link.
"""

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.errors import MessageTooLarge
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Lane


@attrs.define(eq=False, repr=False)
class DirectChannel:
    """Sends frames on each link's direct lane, the QUIC stream for point-to-point messages."""

    _driver: DriverContext
    blocked_senders: dict[NodeId, Waiters] = attrs.field(factory=dict)
    _closed: bool = False

    async def wait_writable(self, peer: NodeId) -> None:
        """Wait until the lane to `peer` is writable. Returns at once if there is no link."""
        while not self._closed:
            link = self._driver.endpoint.link(peer)
            if link is None or link.send_capacity(Lane.DIRECT) > 0:
                return
            await self.blocked_senders.setdefault(peer, Waiters()).wait()

    def send(self, peer: NodeId, message: Direct) -> bool:
        """Queue a message. Return False if there is no link to `peer`.

        Raises:
            MessageTooLarge: the peer would close the link if it received the message.
        """
        # The payload of a CALL (an RPC request) was checked before its header was added.
        if len(message.payload) > wire.MAX_PAYLOAD_BYTES and message.kind is not DirectKind.CALL:
            raise MessageTooLarge(f"a direct message has at most {wire.MAX_PAYLOAD_BYTES} bytes")
        link = self._driver.endpoint.link(peer)
        if link is None:
            return False
        link.send(message)
        self._driver.schedule_transmit()
        return True

    def wake(self, peer: NodeId) -> None:
        """Wake blocked senders, because the link to `peer` became writable or closed."""
        waiters = self.blocked_senders.pop(peer, None)
        if waiters is not None:
            waiters.wake()

    def close(self) -> None:
        """Wake all blocked senders, and stop blocking new ones."""
        self._closed = True
        for peer in tuple(self.blocked_senders):
            self.wake(peer)


LINGER_S = 10.0
"""How long a link stays open after the last reply, in case another request follows."""


@attrs.define
class Lease:
    """The number of pending requests on a link, and when `expire` first found that to be zero."""

    pending_requests: int = 0
    idle_since: float | None = None


@attrs.define(eq=False, repr=False)
class LinkLeases:
    """Keeps links open while requests are using them, even if the overlay does not need them."""

    _driver: DriverContext
    _leases: dict[NodeId, Lease] = attrs.field(factory=dict)

    def acquire(self, peer: NodeId) -> Lease:
        """Lease the link to `peer` for one request. Decrement `pending_requests` when it ends."""
        lease = self._leases.get(peer)
        if lease is None:
            lease = self._leases[peer] = Lease()
            link = self._driver.endpoint.link(peer)
            if link is not None and not self._driver.core.overlay.wants(peer):
                self._driver.endpoint.maintain_link(peer, (link.address,), self._driver.loop.time())
                self._driver.schedule_turn()
        lease.pending_requests += 1
        lease.idle_since = None
        return lease

    def disconnect_if_idle(self, peer: NodeId, now: float) -> None:
        """Drop a link that the overlay no longer needs, unless it is leased."""
        if peer not in self._leases:
            self._driver.endpoint.release_link(peer, now)

    def skip_linger(self, peer: NodeId) -> None:
        """Let the lease on `peer` end at the next `expire`, unless it is used again first."""
        if (lease := self._leases.get(peer)) is not None and not lease.pending_requests:
            lease.idle_since = float("-inf")

    def expire(self, now: float) -> None:
        """Drop leases that have been idle for LINGER_S. Call this once a second."""
        for peer, lease in tuple(self._leases.items()):
            if lease.pending_requests:
                continue
            if lease.idle_since is None:
                lease.idle_since = now
            elif lease.idle_since + LINGER_S <= now:
                del self._leases[peer]
                if not self._driver.core.overlay.wants(peer):
                    self._driver.endpoint.release_link(peer, now)
                    self._driver.schedule_turn()
