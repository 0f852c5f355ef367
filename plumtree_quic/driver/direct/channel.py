"""Sends point-to-point frames with backpressure, and keeps links open for pending requests.

In a large cluster, a node keeps permanent links only to its overlay neighbors. Other links close
after a few seconds, but an RPC handler may take longer, so each request holds a lease on its link.
"""

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.context import DriverContext
from plumtree_quic.driver.publish.batch import check_message
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Lane


@attrs.define(eq=False)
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
            ConfigError, MessageTooLarge: the message is invalid, so the peer would close the link.
        """
        if message.kind is not DirectKind.CALL:
            # The payload of a CALL (an RPC request) was already checked, before it was encoded.
            check_message("", message.payload, b"", wire.MAX_PAYLOAD_BYTES)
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
class _Lease:
    """The number of pending requests on a link, and when the last one ended (monotonic seconds)."""

    pending_requests: int = 0
    last_request_ended_at: float = 0.0


@attrs.define(eq=False)
class LinkLeases:
    """Keeps links open while requests are using them, even if the overlay does not need them."""

    _driver: DriverContext
    _leases: dict[NodeId, _Lease] = attrs.field(factory=dict)

    def acquire(self, peer: NodeId, now: float) -> None:
        """Lease the link to `peer` for one request."""
        lease = self._leases.get(peer)
        if lease is None:
            lease = self._leases[peer] = _Lease()
            link = self._driver.endpoint.link(peer)
            if link is not None and not self._driver.core.overlay.wants(peer):
                self._driver.endpoint.maintain_link(peer, (link.address,), now)
                self._driver.schedule_turn()
        lease.pending_requests += 1

    def release(self, peer: NodeId, now: float) -> None:
        """Release the lease of a finished request."""
        lease = self._leases[peer]
        lease.pending_requests -= 1
        lease.last_request_ended_at = now

    def disconnect_if_idle(self, peer: NodeId, now: float) -> None:
        """Drop a link that the overlay no longer needs, unless it is leased."""
        if peer not in self._leases:
            self._driver.endpoint.release_link(peer, now)

    def expire(self, now: float) -> None:
        """Drop leases that have been idle for LINGER_S. Call this once a second."""
        for peer, lease in tuple(self._leases.items()):
            if not lease.pending_requests and lease.last_request_ended_at + LINGER_S <= now:
                del self._leases[peer]
                if not self._driver.core.overlay.wants(peer):
                    self._driver.endpoint.release_link(peer, now)
                    self._driver.schedule_turn()
