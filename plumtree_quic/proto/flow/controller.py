"""End-to-end flow control: limits `broadcast()` to the rate that live members can receive.

The publisher queries its tree for its oldest in-flight bundles (coverage.py). Once all receivers
have them, they are confirmed and leave the send window (window.py). A member that stays behind for
too long is marked as lagging (receivers.py): the publisher stops waiting for it, and probes it
periodically until it catches up.

Backpressure blocks only the application's call. Relays always forward, so publishers cannot
deadlock each other.
"""

from collections.abc import Callable, Iterable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import Lane
from plumtree_quic.proto.effects import CaughtUp, Effect, LeftBehind
from plumtree_quic.proto.flow.coverage import KEY_BYTES
from plumtree_quic.proto.flow.receivers import LOOKS, Audience, Living
from plumtree_quic.proto.flow.window import ASKED_IDS_MAX, Run, Window

ASK_S = 2.0
# Combined query rate of all publishers on a link, keyed by `is_v1_2`. Wire version 1.1 serves 10
# queries a second and 1.2 serves 50; both throttle a peer above 50 (driver/auth/quota.py).
QUESTIONS_PER_S = {False: 8.0, True: 20.0}
# Minimum interval after an incomplete query. If a member is unreachable, the others reply at once,
# and the query would otherwise be repeated in a tight loop.
ASK_AGAIN_S = 0.5
# How long to use wide (flooded) queries after the tree failed to reach a member.
WIDE_S = 10.0
# A member that stays below this rate for half of message_cache_ttl is also marked as lagging.
SLOWEST_BYTES_PER_S = 16_000


@attrs.define(eq=False)
class Question:
    """A coverage query for the bundles in `span`, which collects its own replies.

    Attributes:
        lane: the window being confirmed, or None for a probe of lagging members.
        required: key prefixes of the members that must confirm.
        is_full_size: false if the range was reduced after an incomplete query.
    """

    flow: "Flow"
    lane: Lane | None
    run: Run
    asked_at: float
    within_s: float
    required: set[bytes]
    wide: bool = False
    is_whole: bool = True
    took_s: dict[bytes, float] = attrs.field(factory=dict)

    @property
    def is_answered(self) -> bool:
        """Whether every required member has confirmed."""
        return self.required <= self.took_s.keys()

    def heard(self, prefixes: Iterable[bytes], now: float) -> None:
        """Record the response time of the members that confirmed."""
        for prefix in prefixes:
            self.took_s.setdefault(prefix, now - self.asked_at)

    def ended(self, now: float) -> list[Effect]:
        """Report the result to the controller."""
        return self.flow.ended(self, now)


@attrs.define(eq=False)
class _Asking:
    """Query state for one lane's window.

    `ids_max` limits the next query, and halves after an incomplete one. `stalled_since` is when
    throughput fell below BYTES_PER_S_MIN.
    """

    window: Window
    question: Question | None = None
    ids_max: int = ASKED_IDS_MAX
    wide_until: float = -inf
    crawls_since: float = inf


class Flow:
    """Tracks unconfirmed local messages, and decides when the publisher must wait.

    Args:
        members: returns the other live members.
        publishers: returns the number of active publishers at a given time.
        cache_ttl_s: the `message_cache_ttl` setting.
        round_trip_s: returns the highest RTT to a neighbor, or 0 if unknown.

    Attributes:
        is_v1_2: whether all neighbors speak wire version 1.2, with its higher query rate.
        lagging_seq: upper bound on the messages missed by the members last marked as lagging.
        slowest: the members that missed the last query, or else the last one to confirm.
        queries_sent, lagging_total: totals since startup.
    """

    def __init__(
        self,
        members: Callable[[], Iterable[Living]],
        publishers: Callable[[float], int],
        cache_ttl_s: float,
        round_trip_s: Callable[[], float],
    ) -> None:
        self._round_trip_s = round_trip_s
        self.audience = Audience(members, cache_ttl_s)
        self._publishers = publishers
        # Chunks have their own sequence ranges, lane and window.
        self._asking = {lane: _Asking(Window(cache_ttl_s)) for lane in (Lane.GOSSIP, Lane.BULK)}
        self._ask_at = -inf
        # The latest confirmed range, used to probe lagging members.
        self._newest: Run | None = None
        self.lacked = 0
        self._look_at = inf
        self._looking = False
        self.is_quick = True
        self.slowest: set[bytes] = set()
        self.questions = 0
        self.left_behind = 0

    # --- publishing -----------------------------------------------------------------------------

    def sent(self, lane: Lane, first: int, last: int, size: int, now: float) -> None:
        """Record a local bundle pushed on `lane`."""
        window = self._asking[lane].window
        if window.is_new:
            window.start(self._round_trip_s())
        window.sent(first, last, size, now)

    def has_room(self, lane: Lane = Lane.GOSSIP, more: int = 0) -> bool:
        """Return whether the window is open, counting `queued_bytes` not yet pushed."""
        return self._asking[lane].window.has_room(more)

    def window(self, lane: Lane = Lane.GOSSIP) -> Window:
        """Return the send window of `lane`."""
        return self._asking[lane].window

    def under_way(self) -> tuple[int, int] | None:
        """Return the first and last unconfirmed sequence numbers, or None if there are none."""
        bounds = [state.window.numbers for state in self._asking.values()]
        spans = [span for span in bounds if span is not None]
        return (min(span[0] for span in spans), max(span[1] for span in spans)) if spans else None

    # --- members --------------------------------------------------------------------------------

    def vanished(self, key: MemberKey) -> bool:
        """Stop waiting for a suspect, dead or departed member.

        Returns whether an open query is now complete.
        """
        open_queries = [
            state.question for state in self._asking.values() if state.question is not None
        ]
        for query in open_queries:
            query.required.discard(key[:KEY_BYTES])
        return any(query.is_answered for query in open_queries)

    # --- queries --------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """Return when `due_queries` should next be called, or inf if idle."""
        deadline = inf if self._looking else self._look_at
        for state in self._asking.values():
            if state.question is None:
                deadline = min(deadline, max(self._ask_at, state.window.ask_at()))
        return deadline

    def due(self, now: float) -> list[Question]:
        """Return the queries to send now."""
        queries: list[Question] = []
        for lane, state in self._asking.items():
            if state.question is None and max(self._ask_at, state.window.ask_at()) <= now:
                state.question = self._about(lane, state, now)
                queries.append(state.question)
        if self._look_at <= now and not self._looking:
            self._looking = True
            assert self._newest is not None
            lagging = set(self.audience.behind)
            queries.append(Question(self, None, self._newest, now, ASK_S, lagging, wide=True))
        self.questions += len(queries)
        return queries

    def _about(self, lane: Lane, state: _Asking, now: float) -> Question:
        window = state.window
        publishers = max(1, self._publishers(now))
        self._ask_at = now + publishers / QUESTIONS_PER_S[self.is_quick]
        window.share(publishers)
        return Question(
            self,
            lane,
            window.oldest(state.ids_max),
            now,
            ASK_S,
            self.audience.required(window.oldest_at or now),
            wide=now < state.wide_until,
            is_whole=state.ids_max == ASKED_IDS_MAX,
        )

    def ended(self, query: Question, now: float) -> list[Effect]:
        """Update the window and the lagging members after a query completes or times out."""
        if query.lane is None:
            return self._looked(query, now)
        state = self._asking[query.lane]
        state.question = None
        window = state.window
        missing = query.required - query.took_s.keys()
        elapsed_s = query.took_s
        self.slowest = set(missing or sorted(elapsed_s, key=elapsed_s.__getitem__)[-1:])
        was_blocked = window.was_full
        lagging = self._too_slow(query, missing, now) if was_blocked else set()
        oldest_at = window.oldest_at
        max_lag_s = self.audience.patience_s
        if missing and query.wide and oldest_at is not None and now - oldest_at > max_lag_s:
            lagging |= missing
        if now - state.crawls_since > max_lag_s and query.took_s:
            state.crawls_since = inf
            lagging |= missing or {max(query.took_s, key=query.took_s.__getitem__)}
        effects = self._leave_behind(lagging, query.run, now)
        missing -= lagging
        if lagging:
            # Queries were reduced only because of these members.
            state.ids_max = ASKED_IDS_MAX
        if missing:
            # Retry with half the range, and on all links in case the tree misses these members.
            state.wide_until = now + WIDE_S
            self._ask_at = max(self._ask_at, query.asked_at + ASK_AGAIN_S)
            state.ids_max = max(1, (query.run.last - query.run.first + 1) // 2)
            window.shrink()
            return effects
        state.ids_max = min(ASKED_IDS_MAX, 2 * state.ids_max)
        window.confirm(query.run.last, query.asked_at, now)
        self._newest = query.run
        if window.rate >= SLOWEST_BYTES_PER_S or not was_blocked:
            state.crawls_since = inf
        else:
            state.crawls_since = min(state.crawls_since, now)
        return effects

    # --- lagging members ------------------------------------------------------------------------

    def _too_slow(self, query: Question, missing: set[bytes], now: float) -> set[bytes]:
        """Return the members that have been slower than their zone for too long."""
        slow = self.audience.slower(query.took_s, query.required)
        if not self.is_quick:
            # A 1.1 relay replies only after its subtree has, so it looks as slow as its subtree.
            slow &= missing
        return self.audience.note_slow(slow, query.asked_at, now, others_are_quick=query.is_whole)

    def _leave_behind(self, prefixes: set[bytes], span: Run, now: float) -> list[Effect]:
        node_ids = self.audience.leave_behind(prefixes)
        if node_ids:
            self.left_behind += len(node_ids)
            self.lacked = span.last
            self._newest = self._newest or span
            self._look_at = now + self.audience.patience_s / LOOKS
        return [LeftBehind(node_id) for node_id in node_ids]

    def _looked(self, query: Question, now: float) -> list[Effect]:
        self._looking = False
        caught_up = self.audience.looked(query.took_s)
        self._look_at = now + self.audience.patience_s / LOOKS if self.audience.behind else inf
        return [CaughtUp(node_id) for node_id in caught_up]
