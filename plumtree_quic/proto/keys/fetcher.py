"""Decides whom to ask for the key of a private topic, and when.

A key is held by its origin and by the topic's readers. A node first asks over the links that it
has. A reader that is still fetching the key replies once it has it, so a key spreads along the
links between readers, and only one reader of each connected group has to dial the origin. If the
first attempt fails, the node also asks through relays; see routes.py.

A fetch that fails becomes dormant for as long as the node retains a message that needs the key. It
resumes briefly when a possible holder returns, when the policy changes, and at long intervals.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain, islice
from math import inf
from operator import attrgetter
from random import Random
from typing import Protocol

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import KeyRef, KeyRequest
from plumtree_quic.proto.effects import AskThroughRelays, DialMember, Effect, Send

INITIAL_RETRY_S = 0.5
MAX_RETRY_S = 8.0
# Spreads out the readers' dials, so that the first one can make the others unnecessary.
JITTER_PER_READER_S = 0.01
# The minimum interval between dials of one origin, and between any two dials of readers.
DIAL_INTERVAL_S = 1.0
# An origin can invent key IDs, so these limits apply per origin identity. The rest are queued.
MAX_RUNNING_FETCHES = 64
MAX_FETCHES = 4_096
# How often the queued fetches that have had the fewest attempts replace the running ones.
ROTATION_INTERVAL_S = 1.0
# A dormant fetch resumes after as long as its key has been missing, within these bounds.
MIN_DORMANT_S = 60.0
MAX_DORMANT_S = 600.0
RESUMED_FETCH_S = 10.0
MAX_DORMANT_FETCHES = 4_096
# A key that has been wanted for this long is reported by `failing`.
FAILING_AFTER_S = 10.0
# A job store repeats its offer of a group's message every 30 s.
# The key must stay wanted in between.
MIN_REPLAY_RETENTION_S = 60.0


class FetcherContext(Protocol):
    """What the fetcher needs to know about the other members."""

    def is_live(self, member: NodeId) -> bool:
        """Whether the member is alive or suspect."""

    def linked(self) -> Sequence[NodeId]:
        """Return the peers that this node has a link to."""

    def may_read(self, member: NodeId, topic: str) -> bool:
        """Whether the local policy allows the member to read the topic."""

    def live_readers(self, topic: str) -> Sequence[NodeId]:
        """Return the other live members that may read the topic."""

    def policy_digest(self, member: NodeId) -> bytes:
        """Return the digest of the member's policy, or b"" if it is unknown."""


@structs.define(eq=False)
class _Fetch:
    """One wanted key.

    Attributes:
        expires_at: when the fetch becomes dormant, or became so.
        overdue_at: until when a replay waits for the key.
        retained_until: when the last message that needs the key expires.
        needed_until: until when the last bundle that needed the key waits for it.
        retry_at: when the next attempt is due, or a dormant fetch resumes.
        is_old: only history or a replay needs the key.
        is_ignored_by_health: see `KeyFetcher.failing`.
        origin_digest: the origin's policy digest when a new message last needed the key.
    """

    ref: KeyRef
    origin: NodeId
    topic: str
    wanted_since: float
    expires_at: float = -inf
    overdue_at: float = -inf
    retained_until: float = -inf
    needed_until: float = -inf
    retry_at: float = 0.0
    attempts: int = 0
    is_refused: bool = False
    is_abandoned: bool = False
    is_old: bool = True
    is_ignored_by_health: bool = False
    origin_digest: bytes = b""


@attrs.define(eq=False, repr=False)
class KeyFetcher:
    """Fetches keys for up to `timeout_s`. Call `advance` at `deadline`.

    The caller must empty `settled`, which lists the keys that arrived, failed or were forgotten.
    """

    _members: FetcherContext
    _rng: Random
    _timeout_s: float
    deadline: float = inf
    _fetches: dict[KeyRef, _Fetch] = attrs.field(factory=dict)
    _queues: dict[str, dict[KeyRef, _Fetch]] = attrs.field(factory=dict)  # by origin identity
    _dormant: dict[KeyRef, _Fetch] = attrs.field(factory=dict)
    _next_resume_at: float = inf
    _next_rotation_at: float = 0.0
    settled: list[KeyRef] = attrs.field(factory=list)
    # When each origin was last dialed. None stands for any reader.
    _dialed_at: dict[NodeId | None, float] = attrs.field(factory=dict)

    def want(
        self,
        ref: KeyRef,
        origin: NodeId,
        topic: str,
        now: float,
        *,
        is_replay: bool,
        is_history: bool = False,
        retain_s: float = 0.0,
    ) -> bool:
        """Start or continue fetching a key, and return whether the caller should wait for it.

        Each new bundle waits for the full timeout, unless the origin has refused. A replay of
        stored bundles waits only once per key, and not at all after a recent failure. `retain_s`
        is how much longer the node retains the bundle. History predates this node's join.
        """
        fetch = self._find(ref) or _Fetch(ref, origin, topic, now, is_ignored_by_health=is_history)
        fetch.retained_until = max(fetch.retained_until, now + retain_s)
        fetch.needed_until = now + max(self._timeout_s, MIN_REPLAY_RETENTION_S if is_replay else 0)
        if not (is_replay or is_history):
            fetch.is_old = False
            fetch.is_ignored_by_health = False
            fetch.origin_digest = self._members.policy_digest(origin)
        if fetch.is_abandoned:
            return False
        if ref not in self._fetches:
            has_failed = now < fetch.expires_at + MIN_DORMANT_S
            if (has_failed and (fetch.is_refused or is_replay)) or not self._start(fetch, now):
                return False
            fetch.expires_at = fetch.overdue_at = now + self._timeout_s
        if is_replay:
            return now < fetch.overdue_at
        fetch.expires_at = now + self._timeout_s
        return True

    def wanted(self, ref: KeyRef) -> tuple[NodeId, str] | None:
        """Return the origin and a topic of a key, or None if the key is not wanted."""
        fetch = self._find(ref)
        return None if fetch is None else (fetch.origin, fetch.topic)

    def oldest_start(self, origin: NodeId) -> float:
        """Return since when the oldest key that is being fetched from `origin` has been missing."""
        queue = self._queues.get(origin.identity, {})
        return min((fetch.wanted_since for fetch in queue.values()), default=-inf)

    def failing(
        self, now: float, is_needed: Callable[[KeyRef], bool] = lambda _: False
    ) -> set[tuple[NodeId, str]]:
        """Return the origin and topic of each key that has been missing for FAILING_AFTER_S.

        A new rule adds no readers to an earlier key, so some keys never arrive although nothing is
        wrong. A key is left out if:

        - no bundle waits for it, no subscription would go back to one (see `is_needed`), and no
          live origin is refusing it,
        - it was never meant for this node,
        - only messages from before this node's join need it,
        - only a replay needs it, and its origin has refused it,
        - a later key for its topic has arrived, or
        - its origin has a new policy.
        """
        return {
            (fetch.origin, fetch.topic)
            for fetch in self._all()
            if fetch.wanted_since + FAILING_AFTER_S <= now < fetch.retained_until
            and (now < fetch.needed_until or self._is_withheld(fetch) or is_needed(fetch.ref))
            and not (fetch.is_ignored_by_health or self._has_new_policy(fetch))
        }

    def _is_withheld(self, fetch: _Fetch) -> bool:
        return fetch.is_refused and self._members.is_live(fetch.origin)

    def _has_new_policy(self, fetch: _Fetch) -> bool:
        digest = fetch.origin_digest and self._members.policy_digest(fetch.origin)
        return digest not in (b"", fetch.origin_digest)

    def on_fetched(self, ref: KeyRef, now: float, *, is_relayed: bool = False) -> None:
        """Finish a successful fetch."""
        fetch = self._remove(ref, now)
        self.settled.append(ref)
        for other in self._all():
            if other.origin != fetch.origin:
                continue
            if other.topic == fetch.topic:
                other.is_ignored_by_health |= other.retained_until <= fetch.retained_until
            if is_relayed:
                # The first attempt uses no relay, so it would only delay the queued fetches.
                other.attempts = max(other.attempts, 1)

    def on_refused(self, ref: KeyRef, now: float) -> None:
        """Suspend a fetch that the origin has refused. Other members' refusals are not final."""
        self._suspend(ref, now, is_refused=True)

    def on_foreign(self, ref: KeyRef) -> None:
        """Note that a key was never meant for this node, so that its absence is no fault."""
        if (fetch := self._find(ref)) is not None:
            fetch.is_ignored_by_health = True

    def abandon_all(self, now: float, min_age_s: float = 0.0) -> list[KeyRef]:
        """Suspend the fetches of at least this age, as if they had timed out. Return their keys.

        No later bundle waits for these keys.
        """
        refs = [ref for ref, each in self._fetches.items() if each.wanted_since + min_age_s <= now]
        for ref in refs:
            self._fetches[ref].is_abandoned = True
            self._suspend(ref, now, is_refused=False)
        return refs

    def retry(self, now: float, member: NodeId | None = None) -> None:
        """Ask again for the keys that a returning member may hold, or for all keys."""
        for fetch in self._all():
            fetch.is_refused = fetch.is_refused and member is not None
            if member is None or self._may_hold(member, fetch):
                self._resume(fetch, now)

    def link_up(self, peer: NodeId) -> list[Effect]:
        """Ask a new peer for the keys that it may hold."""
        return [
            Send(peer, KeyRequest(*fetch.ref))
            for fetch in self._running()
            if fetch.attempts and self._may_hold(peer, fetch)
        ]

    def advance(self, now: float) -> list[Effect]:
        """Suspend the fetches that have timed out, and send the requests that are due."""
        if self._next_resume_at <= now:
            self._resume_due(now)
        if self._next_rotation_at <= now:
            self._rotate(now)
        while expired := [fetch for fetch in self._running() if fetch.expires_at <= now]:
            for fetch in expired:
                self._suspend(fetch.ref, now, is_refused=False)
        effects: list[Effect] = []
        has_queued = any(len(queue) > MAX_RUNNING_FETCHES for queue in self._queues.values())
        self.deadline = min(self._next_resume_at, self._next_rotation_at if has_queued else inf)
        self._dialed_at = {
            member: at for member, at in self._dialed_at.items() if now < at + DIAL_INTERVAL_S
        }
        for fetch in self._running():
            if fetch.retry_at <= now:
                effects += self._attempt(fetch, now)
            self.deadline = min(self.deadline, fetch.retry_at, fetch.expires_at)
            if now < fetch.overdue_at:
                self.deadline = min(self.deadline, fetch.overdue_at)
            elif fetch.overdue_at > -inf:
                fetch.overdue_at = -inf
                self.settled.append(fetch.ref)
        return effects

    def _find(self, ref: KeyRef) -> _Fetch | None:
        return self._fetches.get(ref) or self._dormant.get(ref)

    def _all(self) -> list[_Fetch]:
        return list(chain(self._fetches.values(), self._dormant.values()))

    def _rotate(self, now: float) -> None:
        """Keep keys that never arrive from holding up their origin's other keys."""
        self._next_rotation_at = now + ROTATION_INTERVAL_S
        for identity, queue in self._queues.items():
            if len(queue) > MAX_RUNNING_FETCHES:
                fetches = sorted(queue.values(), key=attrgetter("attempts"))
                self._queues[identity] = {fetch.ref: fetch for fetch in fetches}

    def _running(self) -> list[_Fetch]:
        queues = (queue.values() for queue in self._queues.values())
        return [fetch for queue in queues for fetch in islice(queue, MAX_RUNNING_FETCHES)]

    def _may_hold(self, member: NodeId, fetch: _Fetch) -> bool:
        return member == fetch.origin or self._members.may_read(member, fetch.topic)

    def _attempt(self, fetch: _Fetch, now: float) -> list[Effect]:
        members = self._members
        origin = fetch.origin
        is_first = not fetch.attempts
        peers = [peer for peer in members.linked() if self._may_hold(peer, fetch)]
        # Capping the exponent avoids an overflow if new bundles keep a fetch alive for hours.
        fetch.retry_at = now + min(MAX_RETRY_S, INITIAL_RETRY_S * 2 ** min(fetch.attempts, 16))
        fetch.attempts += 1
        to_dial: dict[NodeId | None, NodeId] = {}
        if is_first and origin in peers:
            peers = [origin]
        elif is_first and peers:
            max_jitter_s = JITTER_PER_READER_S * len(members.live_readers(fetch.topic))
            fetch.retry_at += self._rng.uniform(0.0, min(max_jitter_s, MAX_RETRY_S))
        else:
            if origin not in peers and members.is_live(origin):
                to_dial[origin] = origin
            # Turn to another reader only once dialing the origin has not helped.
            if not to_dial or fetch.attempts > 2:
                others = [each for each in members.live_readers(fetch.topic) if each not in peers]
                if others:
                    to_dial[None] = self._rng.choice(others)
        effects: list[Effect] = [Send(peer, KeyRequest(*fetch.ref)) for peer in peers]
        for limit, member in to_dial.items():
            if limit not in self._dialed_at:
                self._dialed_at[limit] = now
                effects.append(DialMember(member))
        if not is_first and to_dial:
            # Every third attempt goes to all members, in case a relay on the usual path is faulty.
            is_flooded = fetch.attempts % 3 == 1
            effects += [
                AskThroughRelays(fetch.ref, target)
                for target in ((None,) if is_flooded else to_dial.values())
            ]
        return effects

    def _start(self, fetch: _Fetch, now: float) -> bool:
        queue = self._queues.setdefault(fetch.origin.identity, {})
        if len(queue) >= MAX_FETCHES:
            return False
        self._dormant.pop(fetch.ref, None)
        self._fetches[fetch.ref] = queue[fetch.ref] = fetch
        fetch.attempts = 0
        fetch.retry_at = self.deadline = now
        return True

    def _resume(self, fetch: _Fetch, now: float) -> None:
        until = min(now + RESUMED_FETCH_S, fetch.retained_until)
        if fetch.ref in self._fetches:
            if fetch.attempts <= 2:
                return  # it has not backed off yet
        elif now < until and self._start(fetch, now):
            fetch.overdue_at = until
        else:
            return
        # The first attempt uses only the existing links, and a returning holder may not stay long.
        fetch.attempts = 1
        fetch.retry_at = self.deadline = now
        fetch.expires_at = max(fetch.expires_at, until)

    def _resume_due(self, now: float) -> None:
        for fetch in [each for each in self._dormant.values() if each.retry_at <= now]:
            fetch.retry_at = now + MIN_DORMANT_S  # in case its origin's queue is full
            self._resume(fetch, now)
            if now >= fetch.retained_until:
                self.settled.append(self._dormant.pop(fetch.ref).ref)
        self._next_resume_at = min((each.retry_at for each in self._dormant.values()), default=inf)

    def _suspend(self, ref: KeyRef, now: float, *, is_refused: bool) -> None:
        fetch = self._remove(ref, now)
        fetch.expires_at = now
        fetch.overdue_at = -inf
        fetch.is_refused = is_refused
        fetch.is_ignored_by_health |= is_refused and fetch.is_old
        fetch.retry_at = now + min(MAX_DORMANT_S, max(MIN_DORMANT_S, now - fetch.wanted_since))
        self._next_resume_at = min(self._next_resume_at, fetch.retry_at)
        self._dormant[ref] = fetch
        self.settled.append(ref)
        if len(self._dormant) > MAX_DORMANT_FETCHES:
            self._evict()

    def _evict(self) -> None:
        """Forget the older half of the dormant fetches of the identity that has the most."""
        dormant = self._dormant.values()
        ((identity, count),) = Counter(each.origin.identity for each in dormant).most_common(1)
        refs = [each.ref for each in dormant if each.origin.identity == identity]
        for ref in refs[: (count + 1) // 2]:
            del self._dormant[ref]
            self.settled.append(ref)

    def _remove(self, ref: KeyRef, now: float) -> _Fetch:
        if ref not in self._fetches:
            return self._dormant.pop(ref)
        fetch = self._fetches.pop(ref)
        identity = fetch.origin.identity
        del self._queues[identity][ref]
        if not self._queues[identity]:
            del self._queues[identity]
        self.deadline = now  # a queued fetch may start
        return fetch
