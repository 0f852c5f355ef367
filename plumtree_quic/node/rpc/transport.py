"""Carries direct messages: finds a link to a member, waits for room on it, and numbers messages.

The payloads of large calls and replies travel in pieces, which `PieceSender` and `PieceCollector`
send and collect. A node may also ask its own handlers. Messages to itself take no link.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.direct.piece_receiver import Collecting
from plumtree_quic.driver.direct.piece_sender import Sending
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import LinkError, PlumtreeError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import SINCE, Direct, DirectKind, Feature, Lane, MemberState
from plumtree_quic.net.interface import LinkFace

# How long a message waits for a link to its receiver.
LINK_WITHIN_S = 10.0
OWN_RTT_S = 0.000_1
# A member without a link needs a handshake first. A guess.
UNLINKED_RTT_S = 0.1
_GONE = {MemberState.DEAD: "failed", MemberState.LEFT: "left"}


@attrs.define(eq=False)
class Post:
    """The direct messages that one node sends.

    Args:
        me: the node.
        running: returns the driver, or raises when the node does not run.
        links: woken when a link comes up, and when a member fails or leaves.
        meet: waits, while the node joins, until a condition holds.
        receive: takes messages of the node to itself.
    """

    me: NodeId
    _running: Callable[[], Driver]
    _links: Waiters
    _meet: Callable[[Callable[[], bool]], Awaitable[None]]
    _receive: Callable[[NodeId, Direct], None]
    _last_seq: int = 0

    def check_running(self) -> None:
        """Raise NodeClosed, or what has stopped the node, when it does not run."""
        self._running()

    def reaches(self, target: NodeId) -> bool:
        """Whether `reach` would return at once. Most requests have a link, and need no time-out."""
        if target == self.me:
            return True
        driver = self._running()
        if driver.core.table.state_of(member_key(target)) in _GONE:
            return False
        link = driver.endpoint.link(target)
        return link is not None and link.room(Lane.DIRECT) > 0

    async def reach(self, target: NodeId) -> None:
        """Wait until there is a link to `target` with room for a message.

        Raises:
            LinkError: `target` is unknown, has failed or left, or no link came up in time.
            NodeClosed: the node does not run.
        """
        driver = self._running()
        self._check_present(target)
        if target != self.me and driver.endpoint.link(target) is None:
            await self._link_to(driver, target)
        await self.wait_for_room(target)

    def _check_present(self, target: NodeId) -> None:
        state = self._running().core.table.state_of(member_key(target))
        if state in _GONE and target != self.me:
            raise LinkError(f"{target} has {_GONE[state]}, so nothing was sent")

    async def wait_for_room(self, target: NodeId) -> None:
        """Wait while the link to `target` is full. Returns at once without a link."""
        await self._running().direct.wait(target)
        self._running()

    async def _link_to(self, driver: Driver, target: NodeId) -> None:
        await self._meet(lambda: driver.core.yours(target) is not None)
        if not driver.dialler.dial_member(target):
            raise LinkError(f"{target} is not a known member; join its cluster first")
        try:
            async with asyncio.timeout(LINK_WITHIN_S):
                while driver.endpoint.link(target) is None:
                    await self._links.wait()
                    self._check_present(target)
        except TimeoutError:
            raise LinkError(f"no link to {target} came up within {LINK_WITHIN_S:.0f} s")

    def has_link(self, target: NodeId) -> bool:
        """Whether a link to `target` is up."""
        return self._link(target) is not None

    def speaks(self, target: NodeId, kind: DirectKind) -> bool:
        """Whether `target` has a link, and can read messages of this kind."""
        if target == self.me:
            return True
        link = self._link(target)
        return link is not None and link.version >= SINCE.get(kind, (0, 0))

    def has_feature(self, target: NodeId, feature: Feature) -> bool:
        """Whether `target` has a link, and supports `feature`."""
        if target == self.me:
            return True
        link = self._link(target)
        return link is not None and bool(link.features & feature)

    def rtt_s(self, target: NodeId) -> float:
        """Return the round trip to `target`; a guess if it has no link yet."""
        if target == self.me:
            return OWN_RTT_S
        link = self._link(target)
        return UNLINKED_RTT_S if link is None else link.path().rtt_s

    def keep_link(self, target: NodeId) -> None:
        """A reply from `target` is awaited: keep its link until `release_link` is called."""
        if target != self.me:
            self._running().kept_links.begin(target, time.monotonic())

    def release_link(self, target: NodeId) -> None:
        """The reply is not awaited any more."""
        if target != self.me:
            with contextlib.suppress(PlumtreeError):
                self._running().kept_links.end(target, time.monotonic())

    def has_room(self, target: NodeId) -> bool:
        """Whether `wait_for_room` would return at once."""
        link = self._link(target)
        return link is None or link.room(Lane.DIRECT) > 0

    def send(self, target: NodeId, kind: DirectKind, payload: bytes) -> int:
        """Send a message with a new number, and return the number.

        Raises:
            LinkError: the link went down.
            NodeClosed: the node does not run.
        """
        self._running()
        self._last_seq += 1
        if not self.answer(target, Direct(kind, self._last_seq, payload)):
            raise LinkError(f"the link to {target} went down before the message was sent")
        return self._last_seq

    def answer(self, target: NodeId, message: Direct) -> bool:
        """Send a message that has the number of another one. Returns False without a link, and
        when the node has ended.
        """
        if target == self.me:
            asyncio.get_running_loop().call_soon(self._receive, target, message)
            return True
        try:
            direct = self._running().direct
        except PlumtreeError:
            return False
        return direct.send(target, message)

    # --- large calls and replies ----------------------------------------------------------------

    def offer_call(self, target: NodeId, call: wire.Call) -> Sending:
        """Offer a large call. Its payload leaves when `target` asks for it, and until `stop` is
        called. Raises as `send`.
        """
        head = wire.pack_call(attrs.evolve(call, payload=b""))
        offer = wire.pack_large(len(call.payload), head)
        seq = self.send(target, DirectKind.LARGE_CALL, offer)
        sending = Sending(target, False, seq, call.payload, lambda: None)
        self._running().piece_sender.offer(sending)
        return sending

    def stop(self, sending: Sending) -> None:
        """Send no more of this."""
        with contextlib.suppress(PlumtreeError):
            self._running().piece_sender.drop(sending)

    async def send_reply(self, target: NodeId, seq: int, payload: bytes) -> None:
        """Offer a large reply, and return when `target` has asked for it and all of it has left."""
        sent = asyncio.Event()
        sending = Sending(target, True, seq, payload, sent.set)
        self._running().piece_sender.offer(sending)
        try:
            self.answer(target, Direct(DirectKind.LARGE_REPLY, seq, wire.pack_large(len(payload))))
            await sent.wait()
        finally:
            self.stop(sending)

    def collect(self, peer: NodeId, is_reply: bool, seq: int, size: int) -> Collecting | None:
        """Ask for a large call or reply that `peer` offers, as soon as there is room. Call
        `release` when its payload is in use, or when nobody waits for it. None: it is on its way
        already.
        """
        collector, loop = self._running().piece_collector, asyncio.get_running_loop()
        if (peer, is_reply, seq) in collector:
            return None
        collecting = Collecting(peer, is_reply, seq, size, loop.create_future())
        collector.begin(collecting, loop.time())
        return collecting

    def release(self, collecting: Collecting) -> None:
        """Give the room of a large call or reply to others, and drop what has come of it."""
        with contextlib.suppress(PlumtreeError):
            now = asyncio.get_running_loop().time()
            self._running().piece_collector.end(collecting, now)

    def _link(self, target: NodeId) -> LinkFace | None:
        try:
            return self._running().endpoint.link(target)
        except PlumtreeError:
            return None
