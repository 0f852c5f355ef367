"""What a broadcast returns: the message's id, and a way to wait until enough members have it.

proto/flow/coverage.py asks the members and counts them.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from numbers import Integral
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic.api.results import Coverage
from plumtree_quic.concurrency.fork import NotPicklable
from plumtree_quic.config.arguments import check_number, check_timeout, refuse
from plumtree_quic.errors import NotCovered
from plumtree_quic.frozen import Draft
from plumtree_quic.ids import MessageId, NodeId, member_key
from plumtree_quic.messages import MemberState

if TYPE_CHECKING:
    from plumtree_quic.driver.driver import Driver

# How long members may take to answer whether they have a message, and the pause before the next
# question.
ROUND_S = 2.0
PAUSE_S = 0.1


@attrs.frozen
class Receipt(NotPicklable):
    """A broadcast was accepted, and has its number.

    id: the id of the message; for `broadcast_many` that of the first one. Its epoch can still rise
    while the node joins its seeds.
    """

    id: MessageId
    # The last number: a large message has several, and so have many messages.
    _last: int = attrs.field(eq=False, repr=False)
    # Returns the node's driver, or raises when the node has ended.
    _running: "Callable[[], Driver]" = attrs.field(eq=False, repr=False)

    async def covered(
        self,
        enough: int | float = 1.0,
        timeout: float = 10.0,  # noqa: ASYNC109
    ) -> Coverage:
        """Wait until enough other members have this message, or all those of `broadcast_many`.

        enough: how many members (an int), or which part of the living ones (a float up to 1.0). If
        no other member is alive, a part can be reached without any. Call this soon: it also waits
        for members that join after the message, and these may never get it. Members that have
        refused it by `validate`, or for its topic or size, count too. A member that has accepted it
        has it on its disk, if its store is there. If it may relay, it can pass the message on while
        it keeps it. With the default `sign`, that holds after the end of this node, too.

        Raises:
            NotCovered: fewer members had confirmed it after `timeout` seconds; `missing` names the
                others. A member confirms about 50 calls a second, so send many messages with
                `broadcast_many`.
            ConfigError: an argument is out of range.
            NodeClosed: the node was shut down.
        """
        return await self._covered(self._last, enough, timeout)

    async def _covered(self, last: int, enough: int | float, timeout: float) -> Coverage:  # noqa: ASYNC109
        """Wait for the messages from this one to number `last`."""
        from plumtree_quic.proto.flow.coverage import ASKED_IDS_MAX, KEY_BYTES

        count, part = _split(enough)
        within_s = check_timeout(timeout)
        self._running()
        message = self.id
        deadline = math.inf if within_s is None else time.monotonic() + within_s
        # A question covers ASKED_IDS_MAX messages. For the first number of each: who has them.
        having: dict[int, set[bytes]] = {
            first: set() for first in range(message.seq, last + 1, ASKED_IDS_MAX)
        }
        last_of = {first: min(first + ASKED_IDS_MAX - 1, last) for first in having}
        # The first bytes of the keys of all other members; None until the first round is over.
        others: set[bytes] | None = None
        wide = False
        while True:
            round_s = max(0.001, min(deadline - time.monotonic(), ROUND_S))
            lacked = [
                first for first, begins in having.items() if others is None or not others <= begins
            ]
            await asyncio.gather(
                *(
                    self._ask(each, last_of[each], having[each], round_s, wide=wide)
                    for each in lacked
                )
            )
            alive = [
                record.node_id
                for record, state in self._running().core.table.members()
                if state in (MemberState.ALIVE, MemberState.SUSPECT)
                and record.node_id != message.origin
            ]
            others = {member_key(each)[:KEY_BYTES] for each in alive}
            found = set.intersection(*having.values())
            missing = tuple(each for each in alive if member_key(each)[:KEY_BYTES] not in found)
            coverage = Coverage(len(alive) - len(missing), missing)
            # A node that joins its seeds keeps messages until then.
            has_left = last <= self._running().publisher.last_seq
            if has_left and coverage.count >= max(count, round(part * len(alive), 6)):
                return coverage
            if time.monotonic() >= deadline:
                who = f"missing: {', '.join(missing[:5])}" if missing else "no more are alive"
                raise NotCovered(
                    f"{coverage.count} of {len(alive)} others had message {message} after "
                    f"{timeout:g} s; {who}",
                    missing,
                )
            # A member that got the message by a repair may not be on the tree, so ask on all links.
            wide = True
            await asyncio.sleep(min(PAUSE_S, max(0.0, deadline - time.monotonic())))

    async def _ask(
        self, first: int, last: int, begins: set[bytes], within_s: float, *, wide: bool
    ) -> None:
        """Add to `begins` the members that have the messages from `first` to `last`."""
        driver = self._running()
        begins.update(
            await driver.farewell.ask_who_has(self.id.epoch, first, last, within_s, wide=wide)
        )


class _DraftId(Draft, MessageId):
    __slots__ = ()


class _Draft(Draft, Receipt):
    __slots__ = ()


def receipt_of(
    origin: NodeId, epoch: int, first: int, last: int, running: "Callable[[], Driver]"
) -> Receipt:
    """Return the receipt of messages `first` to `last`."""
    name: Any = _DraftId()
    name.origin = origin
    name.epoch = epoch
    name.seq = first
    name.__class__ = MessageId
    made: Any = _Draft()
    made.id = name
    made._last = last
    made._running = running
    made.__class__ = Receipt
    receipt: Receipt = made
    return receipt


def _split(enough: object) -> tuple[int, float]:
    """Return how many members must have the message, and which part of them. One of them is 0."""
    right = "a whole number from 1, or a part above 0.0 and up to 1.0"
    number = check_number("enough", enough, right)
    if isinstance(enough, Integral):
        if number >= 1:
            return int(number), 0.0
    elif 0.0 < number <= 1.0:
        return 0, number
    raise refuse("enough", enough, right)


def renumber(receipt: Receipt, epoch: int) -> None:
    """Give a receipt the epoch under which its messages leave. Ids are keys, so the old one stays
    as it is for whoever holds it.
    """
    if receipt.id.epoch != epoch:
        object.__setattr__(receipt, "id", attrs.evolve(receipt.id, epoch=epoch))


def covered_through(
    one: Receipt, other: Receipt, enough: int | float, timeout_s: float
) -> Awaitable[Coverage]:
    """Wait as `Receipt.covered` does, for the messages of both and all between them."""
    first = min(one, other, key=lambda each: each.id.seq)
    return first._covered(max(one._last, other._last), enough, timeout_s)
