"""Runs `Receipt.covered` calls on the shared queries of proto/flow/shared_queries.py."""

import asyncio
from collections.abc import Callable, Iterable
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic import structs
from plumtree_quic.errors import NodeClosed, NotCovered
from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.flow.coverage import KEY_PREFIX_BYTES, MAX_QUERY_IDS
from plumtree_quic.proto.flow.shared_queries import QueryPlanner, Span

if TYPE_CHECKING:
    from plumtree_quic.driver.components import Components

_Result = tuple[int, tuple[NodeId, ...]]
"""How many members have confirmed, and which have not."""


@structs.define(eq=False)
class _Call:
    """A waiting call. It has `spans` once its messages have been sent, and `result` on success."""

    first_id: Callable[[], MessageId]
    last_seq: int
    min_count: int
    min_fraction: float
    deadline: float
    ended: asyncio.Future[None]
    spans: "list[Span[_Call]]" = attrs.field(factory=list)
    result: _Result | None = None


class CoverageChecker:
    """The `covered` calls of a started driver.

    Attributes:
        is_active: whether `advance` and `next_deadline` must be called.
    """

    def __init__(self, driver: "Components") -> None:
        self._driver = driver
        self.is_active = False
        self._planner: QueryPlanner[_Call] = QueryPlanner(lambda: self._members().keys())
        # Ordered sets of all calls, of those whose messages are still batched or buffered, and of
        # those that only wait for a reader to fetch the key of a private topic.
        self._calls: dict[_Call, None] = {}
        self._unsent: dict[_Call, None] = {}
        self._awaiting_keys: dict[_Call, None] = {}
        self._cached_members: dict[bytes, NodeId] | None = None
        self._has_lost_member = False

    @property
    def is_polling_links(self) -> bool:
        """Whether `advance` must be called after every packet, which may acknowledge a key."""
        return bool(self._awaiting_keys)

    async def wait(
        self,
        first_id: Callable[[], MessageId],
        last_seq: int,
        *,
        min_count: int,
        min_fraction: float,
        timeout_s: float | None,
        check_running: Callable[[], object],
    ) -> _Result:
        """See `Receipt.covered`. Return how many members have confirmed, and which have not.

        Args:
            first_id: returns the first message's ID, whose epoch can change until it is sent.
            check_running: raises the reason why the node has stopped, if it has.
        """
        loop = self._driver.loop
        deadline = inf if timeout_s is None else loop.time() + timeout_s
        call = _Call(first_id, last_seq, min_count, min_fraction, deadline, loop.create_future())
        self._calls[call] = None
        self._unsent[call] = None
        self.is_active = True
        self._driver.schedule_turn()
        timer = None if timeout_s is None else loop.call_at(deadline, self._on_timeout, call)
        try:
            await call.ended
        finally:
            self._end(call)
            if timer is not None:
                timer.cancel()
        if call.result is not None:
            return call.result
        check_running()
        if self._driver.is_closing:
            raise NodeClosed("the node was shut down before the message was confirmed")
        raise self._describe_timeout(call, timeout_s)

    def advance(self, now: float) -> None:
        """End the calls that have enough confirmations, and send the queries that are due."""
        driver = self._driver
        planner = self._planner
        batched_from = driver.publisher.batched_from
        for call in [each for each in self._unsent if each.last_seq < batched_from]:
            self._start(call, now)
        rechecked = self._calls if self._has_lost_member else self._awaiting_keys
        self._has_lost_member = False
        self._settle([*planner.collect(now), *rechecked])
        queries = driver.core.tracker.coverage
        while (query := planner.pop_query(queries.rates, now)) is not None:
            effects = queries.query_range(
                collector=query,
                epoch=query.spans[0].epoch,
                span=(query.first, query.last),
                timeout_s=query.timeout_s,
                now=now,
                wide=query.wide,
                is_strict=True,
            )
            driver.perform(effects, now)
        self.is_active = bool(self._calls) or not planner.is_idle

    def next_deadline(self) -> float:
        """Return when `advance` must next be called."""
        return self._planner.next_deadline(self._driver.core.tracker.coverage.rates)

    def on_member_joined(self, now: float) -> None:
        """Note that the waiting calls have another member to ask."""
        self._cached_members = None
        self._planner.on_member_joined(now)

    def on_member_gone(self) -> None:
        """Note that the waiting calls may need fewer confirmations."""
        self._cached_members = None
        self._has_lost_member = True

    def restart(self, now: float) -> None:
        """Note that the core has been replaced, along with its members and open queries."""
        self.on_member_gone()
        self._planner.abandon_queries(now)

    def close(self) -> None:
        """End all calls."""
        for call in tuple(self._calls):
            self._end(call)

    def _members(self) -> dict[bytes, NodeId]:
        """Return the other live members by key prefix, sorted by node ID."""
        if self._cached_members is None:
            table = self._driver.core.table
            self._cached_members = {
                member.key[:KEY_PREFIX_BYTES]: member.node_id
                for member in sorted(table, key=lambda member: member.node_id)
                if member.reported_state in (MemberState.ALIVE, MemberState.SUSPECT)
                and member.key != table.local_key
            }
        return self._cached_members

    def _start(self, call: _Call, now: float) -> None:
        del self._unsent[call]
        message_id = call.first_id()
        for first in range(message_id.seq, call.last_seq + 1, MAX_QUERY_IDS):
            last = min(first + MAX_QUERY_IDS - 1, call.last_seq)
            span = Span(call, message_id.epoch, first, last, since=now, deadline=call.deadline)
            call.spans.append(span)
            self._planner.add(span)

    def _settle(self, calls: Iterable[_Call]) -> None:
        """End those of `calls` that have succeeded."""
        for call in calls:
            self._awaiting_keys.pop(call, None)
            if call not in self._calls or call.last_seq > self._driver.publisher.last_seq:
                continue
            result = self._count(call)
            if not self._is_enough(call, result):
                continue
            if self._unfetched_topics(call):
                self._awaiting_keys[call] = None
            else:
                call.result = result
                self._end(call)

    def _on_timeout(self, call: _Call) -> None:
        self._settle([call])
        self._end(call)

    def _end(self, call: _Call) -> None:
        if call not in self._calls:
            return
        del self._calls[call]
        self._unsent.pop(call, None)
        self._awaiting_keys.pop(call, None)
        for span in call.spans:
            self._planner.discard(span)
        if not call.ended.done():
            call.ended.set_result(None)

    def _count(self, call: _Call) -> _Result:
        members = self._members()
        spans = call.spans
        confirmed = set.intersection(*(span.confirmed for span in spans)) if spans else ()
        missing = tuple(member for prefix, member in members.items() if prefix not in confirmed)
        return len(members) - len(missing), missing

    @staticmethod
    def _is_enough(call: _Call, result: _Result) -> bool:
        count, missing = result
        return count >= max(call.min_count, round(call.min_fraction * (count + len(missing)), 6))

    def _unfetched_topics(self, call: _Call) -> list[str]:
        first = call.first_id()
        sealer = self._driver.sealer
        return sealer.unfetched_topics((first.epoch, first.seq), (first.epoch, call.last_seq))

    def _describe_timeout(self, call: _Call, timeout_s: float | None) -> NotCovered:
        count, missing = result = self._count(call)
        detail = f"missing: {', '.join(missing[:5])}" if missing else "no other members are alive"
        if self._is_enough(call, result) and (unfetched := self._unfetched_topics(call)):
            detail = f"no reader has fetched the key of the private topic {unfetched[0]!r}"
        return NotCovered(
            f"{count} of {count + len(missing)} other members confirmed message "
            f"{call.first_id()} within {timeout_s:g} s; {detail}",
            missing,
        )
