"""Sends messages to single peers, and lets their senders wait while a link is full.

Keeps the links on which this node waits for replies.

In a large cluster the overlay wants links with neighbours only. Other links end a few seconds after
they were made, and a handler may take longer.
"""

from collections.abc import Callable

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.publish.batch import check_message
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Direct, DirectKind, Lane
from plumtree_quic.net.interface import EndpointFace
from plumtree_quic.proto.core import Core


@attrs.define(eq=False)
class DirectLane:
    """The lane for direct messages, on all links of one node.

    Args:
        endpoint: has the links.
        ask_for_turn: makes the driver send soon what was queued here.

    Attributes:
        waiting: the senders that wait, by peer.
    """

    _endpoint: EndpointFace
    _ask_for_turn: Callable[[], None]
    waiting: dict[NodeId, Waiters] = attrs.field(factory=dict)
    _closed: bool = False

    async def wait(self, peer: NodeId) -> None:
        """Wait while the lane to `peer` is full. Returns at once without a link."""
        while not self._closed:
            link = self._endpoint.link(peer)
            if link is None or link.room(Lane.DIRECT) > 0:
                return
            await self.waiting.setdefault(peer, Waiters()).wait()

    def send(self, peer: NodeId, message: Direct) -> bool:
        """Queue a message. Return False without a link to `peer`.

        Raises:
            ConfigError, MessageTooLarge: `peer` could not decode the message, and would close the
                link.
        """
        if message.kind is not DirectKind.CALL:
            # The payload of a CALL was checked before it was packed.
            check_message("", message.payload, b"", wire.PAYLOAD_BYTES_MAX)
        link = self._endpoint.link(peer)
        if link is None:
            return False
        link.send(message)
        self._ask_for_turn()
        return True

    def wake(self, peer: NodeId) -> None:
        """Let senders look again: the link to `peer` has room, or has ended."""
        waiters = self.waiting.pop(peer, None)
        if waiters is not None:
            waiters.wake()

    def close(self) -> None:
        """Let nobody wait any more."""
        self._closed = True
        for peer in tuple(self.waiting):
            self.wake(peer)


LINGER_S = 10.0
"""How long a link is kept after the last reply, for the next request."""


@attrs.define
class _Use:
    """requests: those without a reply. ended_at: when the last one ended (monotonic seconds)."""

    requests: int = 0
    ended_at: float = 0.0


@attrs.define(eq=False)
class KeptLinks:
    """The links that the requests of one node use.

    Args:
        core: returns the core, whose overlay wants links, too.
        endpoint: has the links.
        ask_for_turn: makes the driver tell the peers soon.
    """

    _core: Callable[[], Core]
    _endpoint: EndpointFace
    _ask_for_turn: Callable[[], None]
    _uses: dict[NodeId, _Use] = attrs.field(factory=dict)

    def begin(self, peer: NodeId, now: float) -> None:
        """A request to `peer` begins."""
        use = self._uses.get(peer)
        if use is None:
            use = self._uses[peer] = _Use()
            link = self._endpoint.link(peer)
            if link is not None and not self._core().overlay.wants(peer):
                self._endpoint.want(peer, (link.address,), now)
                self._ask_for_turn()
        use.requests += 1

    def end(self, peer: NodeId, now: float) -> None:
        """It has ended."""
        use = self._uses[peer]
        use.requests -= 1
        use.ended_at = now

    def unlink(self, peer: NodeId, now: float) -> None:
        """The overlay does not want this link any more."""
        if peer not in self._uses:
            self._endpoint.unwant(peer, now)

    def look(self, now: float) -> None:
        """Let go of links that no request has used lately. Call this once a second."""
        for peer, use in tuple(self._uses.items()):
            if not use.requests and use.ended_at + LINGER_S <= now:
                del self._uses[peer]
                if not self._core().overlay.wants(peer):
                    self._endpoint.unwant(peer, now)
                    self._ask_for_turn()
