"""The RPC transport: connects to members and sends them direct (point-to-point) messages.

The transport assigns sequence numbers, and makes senders wait while a link's send buffer is full
(backpressure). `PieceSender` and `PieceReceiver` transfer large calls and replies in fragments
("pieces"). A node's calls to its own handlers are looped back without a link.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection

import attrs

from plumtree_quic import wire
from plumtree_quic.config.addresses import Address, parse_address
from plumtree_quic.driver.direct.channel import DirectChannel
from plumtree_quic.driver.direct.closer import Lease
from plumtree_quic.driver.direct.piece_receiver import IncomingTransfer
from plumtree_quic.driver.direct.piece_sender import OutgoingTransfer
from plumtree_quic.errors import ConfigError, LinkError, PlumtreeError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.builtin_names import is_builtin_name
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.net.interface import LinkProtocol
from plumtree_quic.proto.membership.members import MemberInfo
from plumtree_quic.runtime.state import NodeState

CONNECT_TIMEOUT_S = 10.0
LOOPBACK_RTT_S = 0.000_1
# The estimated round-trip time to a member without a link, including the handshake.
NO_LINK_RTT_S = 0.1
_GONE_STATES = {MemberState.DEAD: "failed", MemberState.LEFT: "left"}
_DIRECT_LANE = Lane.DIRECT


class _Loopback:
    """Stands in for the link from a node to itself, which is never full."""

    def send_capacity(self, _lane: Lane) -> int:
        return 1


_LOOPBACK = _Loopback()


@attrs.define(eq=False, repr=False)
class RpcTransport:
    """Sends a node's direct messages.

    Args:
        wait_while_joining: waits for a condition, but only while the node is joining.
        receive: handles loopback messages, which the node sends to itself.

    Attributes:
        channel: the driver's links. It is set at startup, and does not check that the node runs.
    """

    _state: NodeState
    wait_while_joining: Callable[[Callable[[], bool]], Awaitable[None]]
    _receive: Callable[[NodeId, Direct], None]
    _last_seq: int = 0
    # Set at startup.
    loop: asyncio.AbstractEventLoop = attrs.field(init=False)
    channel: DirectChannel = attrs.field(init=False)

    @property
    def local_id(self) -> NodeId:
        """This node's ID."""
        return self._state.node_id

    def check_running(self) -> None:
        """Raise NodeClosed, or the error that stopped the node, if it is not running."""
        self._state.driver()

    def ready_link(self, target: NodeId) -> "LinkProtocol | _Loopback | None":
        """Return the link to `target` if `connect` would return immediately."""
        if target == self._state.node_id:
            return _LOOPBACK
        members = self._state.driver().members
        link = None if target in self.channel.held else self.channel.link(target)
        if link is None or link.send_capacity(_DIRECT_LANE) <= 0:
            return None
        member = members.get(member_key(target))
        return None if member is not None and member.state in _GONE_STATES else link

    async def connect(self, target: NodeId) -> None:
        """Wait until there is a writable link to `target`, dialing it if necessary.

        Raises:
            LinkError: `target` is unknown, has failed or left, or could not be reached in time.
            NodeClosed: the node is not running.
        """
        while True:
            self._check_not_gone(target)
            if target in self.channel.held:
                await self.channel.wait_while_closing(target)
                continue
            if target != self._state.node_id and self.channel.link(target) is None:
                await self._dial(target)
            await self.wait_writable(target)
            if target not in self.channel.held:
                return

    def _member(self, target: NodeId) -> MemberInfo | None:
        return self._state.driver().members.get(member_key(target))

    def _check_not_gone(self, target: NodeId) -> None:
        member = self._member(target)
        if member is not None and member.state in _GONE_STATES and target != self._state.node_id:
            raise LinkError(f"{target} has {_GONE_STATES[member.state]}, so nothing was sent")

    async def wait_writable(self, target: NodeId) -> None:
        """Wait until the link to `target`, if there is one, has space in its send buffer."""
        self.check_running()
        await self.channel.wait_writable(target)
        self.check_running()  # raises if the node has stopped meanwhile

    async def _dial(self, target: NodeId) -> None:
        await self.wait_while_joining(lambda: self._member(target) is not None)
        if not self.channel.dial(target):
            raise LinkError(f"{target} is not a known member; join its cluster first")
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                while self.channel.link(target) is None:
                    await self._state.peer_waiters.wait()
                    self._check_not_gone(target)
        except TimeoutError:
            raise LinkError(f"could not connect to {target} within {CONNECT_TIMEOUT_S:.0f} s")

    def link(self, target: NodeId) -> "LinkProtocol | _Loopback | None":
        """Return the link to `target`, or None if there is none or the node has stopped."""
        if target == self._state.node_id:
            return _LOOPBACK
        try:
            self._state.driver()
        except PlumtreeError:
            return None
        return self.channel.link(target)

    def links(self) -> Collection[LinkProtocol]:
        """Return the links to all peers."""
        return self.channel.links()

    def address_of(self, target: NodeId) -> Address | None:
        """Return the address that `target` advertises, or None if it is unknown."""
        member = self._member(target)
        if member is not None and member.record.addresses:
            with contextlib.suppress(ConfigError):
                return parse_address(member.record.addresses[0])
        return None

    def rtt_s(self, target: NodeId) -> float:
        """Return the round-trip time to `target`, or an estimate if there is no link yet."""
        link = self.link(target)
        if isinstance(link, _Loopback):
            return LOOPBACK_RTT_S
        return NO_LINK_RTT_S if link is None else link.path().rtt_s

    def lease_link(self, target: NodeId) -> Lease:
        """Keep the link to `target` open after a `send`. See `DirectChannel.lease`."""
        if target == self._state.node_id:
            return Lease()
        return self.channel.lease(target)

    def expire_leases(self) -> None:
        """Let the links close that requests no longer use. Call this once a second."""
        self.channel.expire_leases(self.loop.time())

    def is_writable(self, target: NodeId) -> bool:
        """Return whether `wait_writable` would return immediately."""
        link = self.link(target)
        return link is None or link.send_capacity(_DIRECT_LANE) > 0

    def send(self, target: NodeId, kind: DirectKind, payload: bytes) -> int:
        """Send a message, and return its new sequence number. Raises LinkError or NodeClosed."""
        self._state.driver()  # raises if the node is not running
        self._last_seq += 1
        message = Direct(kind, self._last_seq, payload)
        if target == self._state.node_id:
            self.loop.call_soon(self._receive, target, message)
        elif not self.channel.send(target, message):
            raise LinkError(f"the link to {target} went down before the message was sent")
        return self._last_seq

    def try_send(self, target: NodeId, message: Direct, *, unless_full: bool = False) -> bool:
        """Send a message that already has a sequence number, such as a reply or a CANCEL.

        Returns False if there is no link or the node has stopped, or with `unless_full`, if the
        link's send buffer is full.
        """
        try:
            self._state.driver()
        except PlumtreeError:
            return False
        if target == self._state.node_id:
            self.loop.call_soon(self._receive, target, message)
            return True
        return self.channel.send(target, message, unless_full=unless_full)

    def offer_call(self, target: NodeId, call: wire.CallPayload) -> OutgoingTransfer:
        """Announce a large call, whose payload `target` can pull until `stop_sending` is called.

        Raises the same errors as `send`.
        """
        call_header = wire.pack_call(attrs.evolve(call, payload=b""))
        announcement = wire.pack_large_announcement(len(call.payload), call_header)
        seq = self.send(target, DirectKind.LARGE_CALL, announcement)
        transfer = OutgoingTransfer(
            target, False, seq, call.payload, lambda: None, is_paced=not is_builtin_name(call.name)
        )
        self.channel.offer(transfer)
        return transfer

    def stop_sending(self, transfer: OutgoingTransfer) -> None:
        """Stop sending a large call or reply."""
        with contextlib.suppress(PlumtreeError):  # the node has stopped, or this is a forked child
            self.check_running()
            self.channel.cancel(transfer)

    async def send_large_reply(self, target: NodeId, seq: int, payload: bytes) -> None:
        """Announce a large reply, and wait until `target` has pulled the whole payload."""
        fully_sent = asyncio.Event()
        transfer = OutgoingTransfer(target, True, seq, payload, fully_sent.set)
        self.check_running()
        self.channel.offer(transfer)
        try:
            offer = Direct(DirectKind.LARGE_REPLY, seq, wire.pack_large_announcement(len(payload)))
            self.try_send(target, offer)
            await fully_sent.wait()
        finally:
            self.stop_sending(transfer)

    def receive_large(
        self, peer: NodeId, is_reply: bool, seq: int, size: int
    ) -> IncomingTransfer | None:
        """Pull a large call or reply announced by `peer`, as soon as memory is available.

        Returns None if the transfer is already in progress. Call `release` once the payload has
        been consumed or is no longer needed.
        """
        self.check_running()
        return self.channel.pull(peer, is_reply, seq, size)

    def release(self, transfer: IncomingTransfer) -> None:
        """Release a transfer's memory reservation and discard any pieces received."""
        with contextlib.suppress(PlumtreeError):  # the node has stopped, or this is a forked child
            self.check_running()
            self.channel.release(transfer)
