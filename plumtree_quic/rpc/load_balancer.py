"""RPC load balancing: picks the better of two random members.

This spreads requests almost as evenly as knowing every member's load would, and keeps callers from
all choosing the same member (Mitzenmacher 2001, "The Power of Two Choices").

A packet and a wakeup cost more CPU than a quick handler does, so a few simultaneous requests can go
to one member as a burst, and share both. Any of them may turn out to be slow, as a cache miss is.
Bursts are therefore limited to a steady stream of overlapping requests, and to a share of the
requests that are pending.

When latency changes sharply, the cause may be the requests and not the member, so every member is
measured again. Otherwise, one that happened to get a slow request would stay idle while the rest
are overloaded. The exception is a member that is repeatedly much slower than the others.
"""

from collections.abc import Callable, Sequence
from math import exp2, inf
from random import Random
from weakref import WeakValueDictionary

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId

# Latency estimates decay with this half-life, so that a member that was slow is tried again.
HALF_LIFE_S = 10.0
# The weight of the newest sample in the moving average.
EWMA_WEIGHT = 0.3
# A latency is a sharp change if it differs from the estimate by both this factor and this time.
CHANGE_FACTOR = 4
MIN_CHANGE_S = 0.01
# How long a member's round-trip time is cached.
RTT_CACHE_S = 1.0
# Record a failure as at least this slow, or a member that fails fast would attract traffic.
FAILURE_PENALTY_S = 1.0
# A pending request counts as at least this much delay. Below it, estimates differ mostly by noise,
# which must not send every simultaneous request to the luckier member.
MIN_PENDING_S = 0.002
# A burst is up to this many requests within this time.
MAX_BURST = 8
BURST_WINDOW_S = 0.001
# The requests that join a burst are at most this share of those already pending. A share of 1/2
# needs more packets with 14 requests in flight per caller (`benchmarks.requests --cases many`).
BURST_SHARE = 2 / 3
# A handler is quick if any member replied within QUICK_S in the last QUICK_TTL_S. A member gets
# bursts for it while its own average is below BUSY_S. The average alone cannot tell a slow handler
# from a busy machine, which may go minutes without a quick reply.
QUICK_S = 0.002
QUICK_TTL_S = 600.0
BUSY_S = 0.025
# A quick reply may take this much longer for each request that its member has pending. It is about
# the CPU time of one (`benchmarks.requests --cases one`).
QUEUING_S = 0.000_2
# Requests count as a stream for this long after a reply that left others pending.
STREAM_GAP_S = 0.01


@structs.define(eq=False)
class HandlerLoad:
    """Load statistics for one handler, shared by all members that serve it.

    Attributes:
        last_latency_s: the latency of the last reply from any member.
        changed_at: the time of the last sharp change in latency.
    """

    name: str
    in_flight: int = 0
    streaming_until: float = 0.0
    quick_until: float = 0.0
    last_latency_s: float = 0.0
    changed_at: float = 0.0


@structs.define(eq=False)
class MemberLoad:
    """Load statistics for one handler on one member. Times are monotonic seconds.

    Attributes:
        in_flight: the number of pending requests, maintained by the caller.
        waiting_since: the time of the last reply, or of a later request that found the member idle.
        latency_s: the moving average of recent latencies, as of `updated_at`.
        slow_replies: the number of consecutive replies that were much slower than the handler's
            previous one, from any member.
        penalty_s: the least latency to expect after unanswered requests, as of `failed_at`.
        raised_at: the time of the handler's last exception.
        raised_again_at: the time of its last exception that closely followed another.
        rtt_s: the round-trip time, cached until `rtt_expires_at`.
    """

    member: NodeId
    handler: HandlerLoad
    in_flight: int = 0
    waiting_since: float = 0.0
    latency_s: float = 0.0
    updated_at: float = 0.0
    slow_replies: int = 0
    penalty_s: float = 0.0
    failed_at: float = 0.0
    raised_at: float = -inf
    raised_again_at: float = -inf
    rtt_s: float = 0.0
    rtt_expires_at: float = 0.0

    def record(self, started_at: float, now: float) -> None:
        """Record the latency of a reply."""
        handler = self.handler
        latency_s = now - started_at
        expected_s = self.latency_s or handler.last_latency_s or latency_s
        weight = EWMA_WEIGHT if self.updated_at else 1.0
        if (
            abs(latency_s - expected_s) > MIN_CHANGE_S
            and not expected_s / CHANGE_FACTOR < latency_s < expected_s * CHANGE_FACTOR
        ):
            handler.changed_at = now
            weight = 1.0
        self.latency_s += weight * (latency_s - self.latency_s)
        self.updated_at = self.waiting_since = now
        is_slow = latency_s > CHANGE_FACTOR * handler.last_latency_s + MIN_CHANGE_S
        self.slow_replies = self.slow_replies + 1 if is_slow else 0
        self.penalty_s *= 1 - EWMA_WEIGHT
        handler.last_latency_s = latency_s
        if handler.in_flight:
            handler.streaming_until = now + STREAM_GAP_S
        if latency_s < QUICK_S + self.in_flight * QUEUING_S:
            handler.quick_until = now + QUICK_TTL_S

    def record_failure(self, started_at: float, now: float) -> None:
        """Penalize the member, until time or its later replies wear the penalty down."""
        self.penalty_s = max(now - started_at, FAILURE_PENALTY_S)
        self.failed_at = self.waiting_since = now

    def record_cancellation(self, started_at: float, now: float) -> None:
        """Record that a reply would have taken longer than the caller waited.

        That changes nothing for a member that is expected to take longer anyway.
        """
        self.penalty_s = max(now - started_at, self.current_penalty_s(now))
        self.failed_at = now

    def current_penalty_s(self, now: float) -> float:
        """Return what is left of `penalty_s`."""
        return self.penalty_s * exp2((self.failed_at - now) / HALF_LIFE_S)

    def record_exception(self, started_at: float, now: float) -> None:
        """Record a handler's exception. A single one may be the request's fault."""
        if now - self.raised_at < HALF_LIFE_S:
            self.record_failure(started_at, now)
            self.raised_again_at = now
        self.raised_at = now
        self.waiting_since = now

    def record_recall(self, started_at: float, now: float) -> None:
        """Record a request that was queued here, and still has to run on another member."""
        self.latency_s = max(self.latency_s, self.handler.last_latency_s) + now - started_at
        self.updated_at = now

    def is_unhealthy(self, now: float) -> bool:
        """Return whether the member has repeatedly raised, or been much slower than the others."""
        return now - self.raised_again_at < HALF_LIFE_S or self.slow_replies >= 2

    def estimate_s(self, now: float) -> float:
        """Return the decayed latency estimate, or 0.0 if the member needs to be measured."""
        if self.updated_at <= self.handler.changed_at and self.slow_replies < 2:
            return 0.0
        return self.latency_s * exp2((self.updated_at - now) / HALF_LIFE_S)


@attrs.define(eq=False, repr=False)
class Balancer:
    """Tracks the latency and load of the members that a node calls. Times are monotonic seconds.

    Args:
        rtt_s: returns the round-trip time to a member, or an estimate if there is no link.
    """

    _rtt_s: Callable[[NodeId], float]
    _rng: Random
    _loads: dict[tuple[NodeId, str], MemberLoad] = attrs.field(factory=dict)
    _handlers: WeakValueDictionary[str, HandlerLoad] = attrs.field(factory=WeakValueDictionary)
    # The last choice, and how many more requests can join it until when.
    _burst: MemberLoad | None = None
    _burst_remaining: int = 0
    _burst_ends_at: float = 0.0

    def load_of(self, member: NodeId, handler: str) -> MemberLoad:
        """Return the statistics of a handler on a member."""
        return self._loads.setdefault((member, handler), self._new_load(member, handler))

    def _new_load(self, member: NodeId, handler: str) -> MemberLoad:
        return MemberLoad(member, self._handlers.setdefault(handler, HandlerLoad(handler)))

    def faster_than(self, limit_s: float, members: Sequence[NodeId], handler: str) -> list[NodeId]:
        """Return the members whose latency, or else the handler's last one, is below the limit."""
        loads = (self.load_of(each, handler) for each in members)
        return [
            load.member
            for load in loads
            if (load.latency_s or load.handler.last_latency_s) < limit_s
        ]

    def choose(self, members: Sequence[NodeId], handler: str, now: float) -> MemberLoad:
        """Return the statistics of the member that should get the next request."""
        load = self._burst
        if (
            load is not None
            and load.in_flight
            and self._burst_remaining
            and now < self._burst_ends_at
            and load.handler.name == handler
            and load.member in members
        ):
            self._burst_remaining -= 1
            return load
        load = self._better_of_two(members, handler, now)
        self._loads[load.member, handler] = load
        is_quick = now < load.handler.quick_until and load.updated_at and load.latency_s < BUSY_S
        if is_quick and now < load.handler.streaming_until:
            self._burst = load
            self._burst_remaining = min(MAX_BURST - 1, int(BURST_SHARE * load.handler.in_flight))
            self._burst_ends_at = now + BURST_WINDOW_S
        else:
            self._burst = None
        return load

    def _better_of_two(self, members: Sequence[NodeId], handler: str, now: float) -> MemberLoad:
        count = len(members)
        random = self._rng.random
        loads = self._loads
        index = int(count * random())
        member = members[index]
        first = loads.get((member, handler)) or self._new_load(member, handler)
        if count == 1:
            return first
        # Any other member. `Random.sample` would take longer than the rest of this method.
        member = members[index - 1 - int((count - 1) * random())]
        second = loads.get((member, handler)) or self._new_load(member, handler)
        first_s = first.estimate_s(now)
        second_s = second.estimate_s(now)
        if not (first_s and second_s):
            # Assume that a member without an estimate is as fast as the other candidate or the last
            # reply. The one that was measured longer ago wins ties, so that it gets measured.
            known_s = filter(None, (first_s, second_s, first.handler.last_latency_s))
            assumed_s = min(known_s, default=0.0)
            first_s = first_s or assumed_s
            second_s = second_s or assumed_s
        first_s = self._expected_latency_s(first, first_s, now)
        second_s = self._expected_latency_s(second, second_s, now)
        return first if (first_s, first.updated_at) <= (second_s, second.updated_at) else second

    def _expected_latency_s(self, load: MemberLoad, latency_s: float, now: float) -> float:
        if now >= load.rtt_expires_at:
            load.rtt_s = self._rtt_s(load.member)
            load.rtt_expires_at = now + RTT_CACHE_S
        # A member that has become slow, or crashed, is silent long before it yields a sample.
        silence_s = now - load.waiting_since if load.in_flight else 0.0
        penalty_s = load.penalty_s and load.current_penalty_s(now)
        each_s = max(latency_s, load.rtt_s, silence_s, penalty_s)
        return each_s + load.in_flight * (each_s if each_s > MIN_PENDING_S else MIN_PENDING_S)

    def remove(self, member: NodeId) -> None:
        """Discard the statistics for a disconnected member."""
        for key in [key for key in self._loads if key[0] == member]:
            del self._loads[key]
