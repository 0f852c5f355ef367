"""Makes broadcasts wait while the jobs of a working group fill the outbox.

The outbox never evicts those jobs, so this is what limits them. Waiting must lead to room, so it
does not apply to a group that is hung, has no replica on another node, or is itself waiting for the
caller. See queues/protocol/job_store/pace.py.
"""

import asyncio
import time
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterator
from itertools import islice
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.messages.job_stores import MAX_AWAITED_GROUPS
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.job_store.outbox_pools import Pool
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.job_store.pace import WAITING_S
from plumtree_quic.security.policy import Policy

# A group may hold this many times the room that is left, like a port in a switch's shared buffer.
# One slow group therefore leaves a ninth of the outbox to the other topics.
MAX_MULTIPLE = 8
_TIGHT_SHARE = MAX_MULTIPLE / (MAX_MULTIPLE + 1)
# Groups that wait for each other may overdraw the outbox up to this share before they lose jobs.
CYCLE_SHARE = 2.0
POLL_INTERVAL_S = 0.05
# With many topics waiting, each is checked less often, so that they do not keep the node busy.
MAX_CHECKS_PER_S = 1_000
MAX_POLL_INTERVAL_S = WAITING_S / 2


@structs.define(eq=False)
class _Line:
    """The calls that wait with one topic, sorted by ticket. Only the first of them polls."""

    turns: list[tuple[int, asyncio.Event]] = attrs.field(factory=list)
    awaited: Collection[OfferPlanner] = ()


@attrs.define(eq=False, repr=False)
class OutboxWait:
    """Call `update` whenever the outbox has changed.

    Args:
        calling_group: returns the queue group whose call is running this code, or "".
        is_open: whether the node still accepts broadcasts.
        wake: asks a group's replicas now.
        answered: woken after each answer from a replica.

    Attributes:
        is_active: whether `must_wait` can be true for any topic.
    """

    _directory: Directory
    _indexer: JobIndexer
    _policy: Callable[[], Policy]
    _calling_group: Callable[[], str]
    _is_open: Callable[[], bool]
    _wake: Callable[[OfferPlanner], None]
    _answered: Waiters
    is_active: bool = False
    _full: Collection[OfferPlanner] = ()
    # By topic and calling group, so that a call that must go ahead is not behind one that must not.
    _lines: dict[str, dict[str, _Line]] = attrs.field(factory=dict)
    _refreshed_at: float = -inf

    # --- which groups are full --------------------------------------------------------------------

    def max_share(self, pool: Pool) -> float:
        """See `Outbox.max_share`."""
        now = time.monotonic()
        working = (each for each in pool.groups if self._is_working(each, now))
        return max(
            (CYCLE_SHARE if at.pace.is_in_cycle(now) else inf for at in working), default=1.0
        )

    def absences(self) -> dict[str, float]:
        """See `Outbox.absences`. A group is present if any version is, or broadcasts await it."""
        now = time.monotonic()
        return {
            name: now - max(each.seen_at for each in groups)
            for name, groups in self._directory.by_name().items()
            if not any(each.replicas or self._is_working(each, now) for each in groups)
        }

    def _is_working(self, group: OfferPlanner, now: float) -> bool:
        """Whether waiting for a group would make room. Sleeping jobs make none for a long time."""
        pending = group.ledger.pending
        if pending.asleep and not pending.awake:
            outbox = self._indexer.outbox
            assert outbox is not None
            asleep = outbox.pools.usage(lambda pool: pool.is_postponed and group in pool.groups)
            if 2 * outbox.share_of(*asleep) > outbox.share_of(*outbox.pools.usage_of({group})):
                return False
        return group.pace.is_worth_waiting_for(now, has_pending=bool(pending.awake))

    def update(self) -> None:
        """Find the working groups that may not get more jobs."""
        outbox = self._indexer.outbox
        assert outbox is not None
        self._full = list(self._find_full()) if outbox.undeclared_share >= _TIGHT_SHARE else ()
        self.is_active = bool(self._full or self._lines)

    def _find_full(self) -> Iterator[OfferPlanner]:
        outbox = self._indexer.outbox
        assert outbox is not None
        now = time.monotonic()
        working = {at for pool in outbox.pools for at in pool.groups if self._is_working(at, now)}
        free_share = 1 - outbox.share_of(*outbox.pools.usage_of(working))
        for group in (each for each in self._directory.groups if each in working):
            usage = outbox.pools.usage_of({group})
            if outbox.share_of(*usage) >= MAX_MULTIPLE * free_share:
                yield group

    def _blocking(self, topic: str, caller: str) -> list[OfferPlanner]:
        now = time.monotonic()
        blocking = []
        for group in self._full:
            declared = group.ledger.declared
            if not group.ledger.takes(topic) or (declared and declared.topics.find(topic)):
                continue
            if not self._may_delay(group, topic):
                group.pace.exempted_at = now
            elif caller and caller in (group.ledger.name, *group.pace.waits_for):
                group.pace.cycle_at = now
            else:
                blocking.append(group)
        return blocking

    def _may_delay(self, group: OfferPlanner, topic: str) -> bool:
        """Any member can advertise a group, so one that is declared has its topics to itself."""
        directory = self._directory
        if not self._policy().may_read(group.ledger.identity, topic):
            return False
        if any(each.topics.find(topic) for each in directory.declared.values()):
            return False
        declared = [each for each in directory.groups if self._has_keepers(each, topic)]
        return not declared or group in declared

    def _has_keepers(self, group: OfferPlanner, topic: str) -> bool:
        """Anyone can claim to be a keeper, but a real one may relay, and publish retries."""
        ledger = group.ledger
        if not (ledger.has_keeper_with_publishers and ledger.topics.find(topic)):
            return False
        policy = self._policy()
        return any(
            ledger.names(each) and policy.may_relay(each) and policy.may_publish(each, (topic,))
            for each in self._directory.keepers_with_publishers.get(ledger.name, ())
        )

    # --- broadcasts -------------------------------------------------------------------------------

    def must_wait(self, topic: str, ticket: float = inf) -> bool:
        """Return whether a broadcast on `topic` must first await `wait_for_room`.

        Tickets give the order of the calls. A call keeps its ticket while it waits for something
        else, such as the send buffer, so it does not lose its place.
        """
        if topic not in self._lines and not any(at.ledger.topics.find(topic) for at in self._full):
            return False
        caller = self._calling_group()
        line = self._lines.get(topic, {}).get(caller)
        if line is not None and line.turns[0][0] < ticket:
            return True
        return self._is_open() and bool(self._blocking(topic, caller))

    def describe(self, topic: str) -> str:
        """Return why a broadcast on `topic` waits."""
        groups = self._blocking(topic, self._calling_group())
        groups += [at for line in self._lines.get(topic, {}).values() for at in line.awaited]
        name = f"group {groups[0].ledger.name!r}" if groups else "a queue group"
        return f"the jobs of {name} kept the outbox full"

    async def wait_for_room(self, topic: str, ticket: int) -> None:
        """Wait until the groups on `topic` may get more jobs, and no earlier call is waiting."""
        caller = self._calling_group()
        lines = self._lines.setdefault(topic, {})
        line = lines.setdefault(caller, _Line())
        turn = asyncio.Event()
        insort(line.turns, (ticket, turn))
        try:
            self._refresh()
            while True:
                if line.turns[0][1] is not turn:
                    turn.clear()
                    await turn.wait()
                elif self._is_open() and (blocking := self._blocking(topic, caller)):
                    line.awaited = blocking
                    await self._poll(blocking)
                else:
                    return
        finally:
            del line.turns[bisect_left(line.turns, (ticket,))]
            if line.turns:
                line.turns[0][1].set()
            else:
                del lines[caller]
            if not lines:
                del self._lines[topic]

    async def _poll(self, groups: Collection[OfferPlanner]) -> None:
        now = time.monotonic()
        for group in groups:
            group.pace.waited_at = now
        poll_at = now + POLL_INTERVAL_S
        if (pause_s := len(self._lines) / MAX_CHECKS_PER_S) > POLL_INTERVAL_S:
            await asyncio.sleep(min(pause_s, MAX_POLL_INTERVAL_S))
        else:
            await self._answered.wait(POLL_INTERVAL_S)
        if time.monotonic() >= poll_at:
            for group in groups:
                self._wake(group)
        self._refresh()

    def _refresh(self) -> None:
        """Apply what no answer reports: confirmations by keepers, and groups that have hung."""
        if (now := time.monotonic()) >= self._refreshed_at + POLL_INTERVAL_S:
            self._refreshed_at = now
            self._indexer.flush()
            self._indexer.update_outbox()

    def waits_for(self, caller: str) -> tuple[str, ...]:
        """Return `Answer.waits_for` for one of this node's groups."""
        lines = (each[caller] for each in self._lines.values() if caller in each)
        groups = dict.fromkeys(group for line in lines for group in line.awaited)
        names = [each.ledger.name for each in groups]
        names += [name for each in groups for name in each.pace.waits_for]
        return tuple(islice(dict.fromkeys(names), MAX_AWAITED_GROUPS))
