"""Plans the coverage queries of `Receipt.covered`, so that concurrent calls share them.

A query names one range of messages, and a member confirms either all of it or nothing. The calls
that are waiting when a query may be sent share one, which follows the broadcast tree.

A call that is still unconfirmed afterward is retried on all links, because the tree can miss a
member. Retries come in passes. A pass first asks about all such calls together. That fails if a
member lacks any one of the messages: the oldest if it has just joined, or the newest if it is
behind. So the pass goes on to ask about the oldest and the newest half of the remaining calls, then
the quarters, and so on. Each answer removes calls, so n calls take about 2 log2(n) queries.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from math import inf
from operator import attrgetter

import attrs

from plumtree_quic import structs
from plumtree_quic.proto.effects import Effect
from plumtree_quic.proto.flow.coverage import FLUSH_FRACTION, MAX_QUERY_IDS
from plumtree_quic.proto.flow.query_rates import QueryRates
from plumtree_quic.rates import poll_interval

QUERY_TIMEOUT_S = 2.0
MIN_QUERY_TIMEOUT_S = 0.001
# A silent member keeps each query open until its timeout, also on the relays. With this many open,
# first queries are spaced like retries.
MAX_OPEN_QUERIES = 32
SPACING_S = 0.05
# The shortest pause between a failed retry and the next pass.
RETRY_DELAY_S = 0.1


@structs.define(eq=False)
class Span[T]:
    """At most MAX_QUERY_IDS messages that `caller` waits for, from `since` until `deadline`.

    `confirmed` holds the key prefixes of the members that have them all.
    """

    caller: T
    epoch: int
    first: int
    last: int
    since: float
    deadline: float
    confirmed: set[bytes] = attrs.field(factory=set)


@structs.define(eq=False)
class SharedQuery[T]:
    """One query for several spans. It is the `ReplyCollector` of its replies.

    Attributes:
        missing, confirmed: key prefixes that divide the members that were alive at its start.
        report_at: when to pass `confirmed` on to the spans, even if a member is still silent.
        is_late: whether that has happened, so that further replies are passed on at once.
    """

    spans: Sequence[Span[T]]
    first: int
    last: int
    wide: bool
    timeout_s: float
    missing: set[bytes]
    report_at: float
    confirmed: set[bytes] = attrs.field(factory=set)
    is_late: bool = False
    is_done: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether every member has confirmed."""
        return not self.missing

    def on_reply(self, prefixes: Iterable[bytes], now: float) -> None:
        """Record the members that have the messages."""
        if confirmed := self.missing.intersection(prefixes):
            self.confirmed |= confirmed
            self.missing -= confirmed
            if self.is_late:
                self.report_at = now

    def on_finished(self, now: float) -> list[Effect]:
        """Mark the query as finished."""
        self.is_done = True
        self.report_at = now
        return []


class QueryPlanner[T]:
    """Decides which spans share a query, and when it is sent. Times are monotonic seconds.

    Args:
        members: returns the key prefixes of the other live members.
    """

    def __init__(self, members: Callable[[], Set[bytes]]) -> None:
        self._members = members
        self._spans: set[Span[T]] = set()
        # Ordered sets of the spans that wait for their first query, and of those past it.
        self._new: dict[Span[T], None] = {}
        self._retrying: dict[Span[T], None] = {}
        self._open: list[SharedQuery[T]] = []
        self._pass: Iterator[list[Span[T]]] | None = None
        self._next_pass_at = inf
        self._first_query_at = -inf
        self._retried_at = -inf

    @property
    def is_idle(self) -> bool:
        """Whether there is no span and no open query."""
        return not (self._spans or self._open)

    def add(self, span: Span[T]) -> None:
        """Ask about `span` until it is discarded."""
        self._spans.add(span)
        self._new[span] = None

    def discard(self, span: Span[T]) -> None:
        """Stop asking about `span`."""
        self._spans.discard(span)
        self._new.pop(span, None)
        self._retrying.pop(span, None)
        if not self._retrying:
            self._pass = None
            self._next_pass_at = inf

    def on_member_joined(self, now: float) -> None:
        """Ask again, since a call may have been waiting for one more member."""
        if self._retrying:
            self._next_pass_at = min(self._next_pass_at, now)

    def abandon_queries(self, now: float) -> None:
        """End the open queries, whose replies will never arrive."""
        for query in self._open:
            query.on_finished(now)

    def collect(self, now: float) -> list[T]:
        """Pass the replies that are due on to the spans, and return the callers of those spans."""
        callers: dict[T, None] = {}
        for query in self._open:
            if query.report_at > now:
                continue
            spans = [span for span in query.spans if span in self._spans]
            for span in spans:
                span.confirmed |= query.confirmed
                callers[span.caller] = None
            # A late query may be waiting for a message that only some of its spans need.
            is_overdue = not (query.wide or query.is_late) and len(query.spans) > 1
            if spans and (query.is_done or is_overdue):
                self._retrying.update(dict.fromkeys(spans))
                waited_s = now - max(span.since for span in spans)
                delay_s = poll_interval(RETRY_DELAY_S, waited_s) if query.wide else 0.0
                self._next_pass_at = min(self._next_pass_at, now + delay_s)
            query.is_late = True
            query.report_at = inf
        self._open = [query for query in self._open if not query.is_done]
        return list(callers)

    def next_deadline(self, rates: QueryRates) -> float:
        """Return when `collect` or `pop_query` should next be called."""
        report_at = min((query.report_at for query in self._open), default=inf)
        return min(report_at, self._next_first_query_at(rates), self._next_retry_at(rates))

    def pop_query(self, rates: QueryRates, now: float) -> SharedQuery[T] | None:
        """Return a query to send now, if there is one. Call `collect` first."""
        is_first_due = self._next_first_query_at(rates) <= now
        # The two kinds take turns, because they may compete for one rate limit.
        has_turn = not is_first_due or self._retried_at <= self._first_query_at
        while has_turn and self._next_retry_at(rates) <= now:
            if self._pass is None:
                self._pass = self._plan_pass()
                self._next_pass_at = inf
            if spans := next(self._pass, None):
                self._retried_at = now
                # Some of them are always about to expire, which must not cut the query short.
                return self._open_query(spans, max(map(_DEADLINE, spans)), now, wide=True)
            self._pass = None
        if not is_first_due:
            return None
        spans = next(_merge(sorted(self._new, key=_POSITION)))
        for span in spans:
            del self._new[span]
        self._first_query_at = now
        return self._open_query(spans, min(map(_DEADLINE, spans)), now, wide=False)

    def _next_first_query_at(self, rates: QueryRates) -> float:
        if not self._new:
            return inf
        is_crowded = len(self._open) >= MAX_OPEN_QUERIES
        return max(rates.ready_at(wide=False), self._first_query_at + SPACING_S * is_crowded)

    def _next_retry_at(self, rates: QueryRates) -> float:
        due_at = self._next_pass_at if self._pass is None else -inf
        return max(due_at, self._retried_at + SPACING_S, rates.ready_at(wide=True))

    def _plan_pass(self) -> Iterator[list[Span[T]]]:
        """Yield the spans of each query. Every step sees the answers that have arrived so far."""
        unconfirmed = self._unconfirmed()
        for spans in _merge(unconfirmed):
            if waiting := [span for span in spans if span in self._spans]:
                yield waiting
        count = len(unconfirmed)
        while count > 1:
            count = -(-count // 2)
            for newest_first in (False, True):
                unconfirmed = self._unconfirmed(newest_first=newest_first)
                if len(unconfirmed) > count:
                    yield next(_merge(unconfirmed[:count]))

    def _unconfirmed(self, *, newest_first: bool = False) -> list[Span[T]]:
        members = self._members()
        spans = [span for span in self._retrying if not members <= span.confirmed]
        return sorted(spans, key=_POSITION, reverse=newest_first)

    def _open_query(
        self, spans: list[Span[T]], deadline: float, now: float, *, wide: bool
    ) -> SharedQuery[T]:
        timeout_s = max(MIN_QUERY_TIMEOUT_S, min(deadline - now, QUERY_TIMEOUT_S))
        query = SharedQuery(
            spans=spans,
            first=min(span.first for span in spans),
            last=max(span.last for span in spans),
            wide=wide,
            timeout_s=timeout_s,
            missing=set(self._members()),
            report_at=now + FLUSH_FRACTION * timeout_s,
        )
        self._open.append(query)
        return query


_POSITION = attrgetter("epoch", "first")
_DEADLINE = attrgetter("deadline")


def _merge[T](spans: Iterable[Span[T]]) -> Iterator[list[Span[T]]]:
    """Split sorted spans into runs that each fit in one query."""
    run: list[Span[T]] = []
    first = inf
    last = -inf
    for span in spans:
        first = min(first, span.first)
        last = max(last, span.last)
        if run and (span.epoch != run[0].epoch or last - first >= MAX_QUERY_IDS):
            yield run
            run = []
            first = span.first
            last = span.last
        run.append(span)
    if run:
        yield run
