"""Finds out which members have a node's messages, so that none is lost when the node leaves."""

import asyncio
from collections.abc import Callable, Iterable

import attrs

from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.clocks import Loop
from plumtree_quic.driver.persistence import Ledger
from plumtree_quic.driver.publish.publisher import Publisher
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages import Lane, MemberState
from plumtree_quic.net.interface import EndpointFace, LinkFace
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import Covered, Effect

# A leaving node waits this long for its peers to confirm its last messages, then asks again.
ASKED_S = 0.5
ASK_AGAIN_S = 0.1
# How long a leaving node waits until every member has its last messages. Across a border whose
# bridge has just left, a repair takes up to 3 s.
EVERYBODY_S = 4.0
# The core answers its questions in time; on a busy machine this much later.
LATE_S = 0.1
# Look again at least this often: a member may be found dead without any packet.
LOOK_EVERY_S = 0.05


@attrs.define(eq=False, slots=False)
class Farewell:
    """Asks for one node.

    Args:
        core: returns the node's core. A higher epoch needs a new one.
        endpoint: has the links.
        publisher: has the messages that have not left.
        ledger: has those that are not in the store.
        loop: the event loop.
        perform: carries out effects of the core.
        ask_for_turn: makes the driver send soon what was queued here.

    Attributes:
        turns: woken after each turn of the driver.
    """

    _core: Callable[[], Core]
    _endpoint: EndpointFace
    _publisher: Publisher
    _ledger: Ledger
    _loop: Loop
    _perform: Callable[[Iterable[Effect], float], None]
    _ask_for_turn: Callable[[], None]
    turns: Waiters = attrs.field(factory=Waiters)
    # Questions to the cluster by their number, and who waits for the answer.
    _asked: dict[int, asyncio.Future[tuple[bytes, ...]]] = attrs.field(factory=dict)
    _closed: bool = False

    async def ask_who_has(
        self, epoch: int, first: int, last: int, within_s: float, *, wide: bool
    ) -> tuple[bytes, ...]:
        """Ask the cluster who has these messages of this node.

        Returns the first bytes of the members' keys, as far as answers came in time.
        """
        now = self._loop.time()
        number, effects = self._core().published.ask(epoch, first, last, within_s, now, wide=wide)
        asked: asyncio.Future[tuple[bytes, ...]] = self._loop.create_future()
        self._asked[number] = asked
        try:
            self._perform(effects, now)
            self._ask_for_turn()
            async with asyncio.timeout(within_s + LATE_S):
                return await asked
        except TimeoutError:
            return ()
        finally:
            del self._asked[number]

    def covered(self, effect: Covered) -> None:
        """The core has the answer to a question."""
        asked = self._asked.get(effect.number)
        if asked is not None and not asked.done():
            asked.set_result(effect.keys)

    async def wait(self, timeout_s: float) -> bool:
        """Wait until the node may leave without taking a message with it.

        Its peers have then acknowledged everything that was accepted up to now, its store has it,
        and some member has each message that a full or broken link may have lost. Returns False if
        that takes longer than `timeout_s`. Then waits for all members, for EVERYBODY_S at most,
        since those that have the messages could leave next.

        Messages that the node relays from now on don't count: a busy node always relays some.
        """
        deadline = self._loop.time() + timeout_s
        if not (
            await self.wait_until_stored(timeout_s)
            and await self._is_acknowledged(deadline)
            and await self._has_somebody_all(deadline)
        ):
            return False
        await self._has_everybody_all(min(deadline, self._loop.time() + EVERYBODY_S))
        # The questions have to leave, too.
        return await self._is_acknowledged(deadline)

    async def wait_until_stored(self, timeout_s: float) -> bool:
        """Wait until the store and the subscriptions have everything that was accepted so far."""
        self._publisher.flush()
        self._ask_for_turn()
        deadline = self._loop.time() + timeout_s
        if not await self._until(lambda: not self._publisher.is_sending_large, deadline):
            return False
        ticket = self._ledger.last_waiting
        return await self._until(lambda: self._ledger.is_safe(ticket), deadline)

    async def _is_acknowledged(self, deadline: float) -> bool:
        """Wait until the peers have acknowledged everything that was written up to now."""
        underway = [
            (link, lane, written)
            for link in self._endpoint.links()
            for lane in Lane
            if (written := link.written(lane))
        ]

        def is_done() -> bool:
            underway[:] = [each for each in underway if self._is_underway(*each)]
            return not underway

        return await self._until(is_done, deadline)

    async def _has_somebody_all(self, deadline: float) -> bool:
        """Ask, until `deadline`, who has those messages that may have reached nobody."""
        core = self._core()
        while (run := core.published.unsure()) is not None:
            remaining = deadline - self._loop.time()
            if remaining <= 0 or self._closed:
                return False
            epoch = core.record.epoch
            if await self.ask_who_has(epoch, *run, min(remaining, ASKED_S), wide=True):
                core.published.sure(run[1])
            else:
                await asyncio.sleep(ASK_AGAIN_S)
        return True

    async def _has_everybody_all(self, deadline: float) -> None:
        """Ask, until `deadline`, whether every member has all messages of this node."""
        while not self._closed and (remaining := deadline - self._loop.time()) > 0:
            now = self._loop.time()
            poll, effects = self._core().published.ask_everybody(min(remaining, ASKED_S), now)
            self._perform(effects, now)
            self._ask_for_turn()
            await self._until(lambda poll=poll: poll.is_over, deadline)  # type: ignore[misc]
            if poll.is_answered:
                return
            await asyncio.sleep(ASK_AGAIN_S)

    async def _until(self, is_done: Callable[[], bool], deadline: float) -> bool:
        """Look after each turn whether it is done, until `deadline`."""
        while not is_done():
            remaining = deadline - self._loop.time()
            if remaining <= 0 or self._closed:
                return False
            await self.turns.wait(min(remaining, LOOK_EVERY_S))
        return True

    def _is_underway(self, link: LinkFace, lane: Lane, written: int) -> bool:
        """Return whether the peer has yet to acknowledge `written` bytes of this lane."""
        # A dead peer acknowledges nothing any more.
        return (
            link.acknowledged(lane) < written
            and link in self._endpoint.links()
            and self._core().table.state_of(member_key(link.peer))
            not in (MemberState.DEAD, MemberState.LEFT)
        )

    def unsent(self) -> int:
        """Return how many bytes were accepted and have not left this node."""
        return self._publisher.unsent() + sum(
            link.backlog(lane)
            for link in self._endpoint.links()
            for lane in (Lane.GOSSIP, Lane.DIRECT, Lane.BULK)
        )

    def unacknowledged(self) -> list[NodeId]:
        """Return the living peers that have not acknowledged everything that was written."""
        return [
            link.peer
            for link in self._endpoint.links()
            if any(self._is_underway(link, lane, link.written(lane)) for lane in Lane)
        ]

    def close(self) -> None:
        """End all waits."""
        self._closed = True
        self.turns.wake()
