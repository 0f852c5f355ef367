"""Decides whom to ask for the key of a private topic, and when.

A key is held by its origin (publisher) and by the topic's readers. A node first asks over the links
that it has. A reader that is still fetching the key replies once it has it, so a key spreads along
the links between readers, and only one reader of each connected group has to dial the origin.
"""

from collections.abc import Sequence
from itertools import islice
from math import inf
from random import Random
from typing import Protocol

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import KeyRef, KeyRequest
from plumtree_quic.proto.effects import DialMember, Effect, Send

INITIAL_RETRY_S = 0.5
MAX_RETRY_S = 8.0
# Spreads out the readers' dials, so that the first one can make the others unnecessary.
JITTER_PER_READER_S = 0.01
# The minimum interval between dials of one origin, and between any two dials of readers.
DIAL_INTERVAL_S = 1.0
# An origin can invent key IDs, so these limits apply per origin identity. The rest are queued.
MAX_RUNNING_FETCHES = 64
MAX_FETCHES = 4_096
# How long a failed fetch is remembered, and how many are.
FAILURE_TTL_S = 60.0
MAX_FAILURES = 4_096


class Members(Protocol):
    """What the fetcher needs to know about the other members."""

    def is_live(self, member: NodeId) -> bool:
        """Whether the member is alive or suspect."""

    def linked(self) -> Sequence[NodeId]:
        """Return the peers that this node has a link to."""

    def may_read(self, member: NodeId, topic: str) -> bool:
        """Whether the local policy allows the member to read the topic."""

    def live_readers(self, topic: str) -> Sequence[NodeId]:
        """Return the other live members that may read the topic."""


@attrs.define(eq=False)
class _Fetch:
    """One wanted key. It is abandoned at `expires_at`, and a replay waits until `overdue_at`."""

    ref: KeyRef
    origin: NodeId
    topic: str
    expires_at: float
    overdue_at: float
    retry_at: float = 0.0
    attempts: int = 0


@attrs.define(eq=False, repr=False)
class KeyFetcher:
    """Fetches keys for up to `timeout_s`. Call `advance` at `deadline`."""

    _members: Members
    _rng: Random
    _timeout_s: float
    deadline: float = inf
    _fetches: dict[KeyRef, _Fetch] = attrs.field(factory=dict)
    _queues: dict[str, dict[KeyRef, _Fetch]] = attrs.field(factory=dict)  # by origin identity
    # Recent failures: (when to forget the failure, whether the origin refused).
    _failures: dict[KeyRef, tuple[float, bool]] = attrs.field(factory=dict)
    # When each origin was last dialed. None stands for any reader.
    _dialed_at: dict[NodeId | None, float] = attrs.field(factory=dict)

    def want(self, ref: KeyRef, origin: NodeId, topic: str, now: float, *, is_replay: bool) -> bool:
        """Start or continue fetching a key, and return whether the caller should wait for it.

        Each new bundle waits for the full timeout, unless the origin has refused. A replay of
        stored bundles waits only once per key, and not at all after a recent failure.
        """
        forget_at, is_refused = self._failures.get(ref, (-inf, False))
        has_failed = now < forget_at
        if has_failed and (is_refused or is_replay):
            return False
        fetch, expires_at = self._fetches.get(ref), now + self._timeout_s
        if fetch is None:
            queue = self._queues.setdefault(origin.identity, {})
            if len(queue) >= MAX_FETCHES:
                return False
            fetch = queue[ref] = _Fetch(ref, origin, topic, expires_at, expires_at)
            self._fetches[ref], self.deadline = fetch, now
        if is_replay:
            return now < fetch.overdue_at
        fetch.expires_at = expires_at
        return True

    def origin_of(self, ref: KeyRef) -> NodeId | None:
        """Return the origin of a key that is being fetched, or None if the key is not wanted."""
        fetch = self._fetches.get(ref)
        return None if fetch is None else fetch.origin

    def on_fetched(self, ref: KeyRef, now: float) -> None:
        """Finish a successful fetch."""
        self._remove(ref, now)

    def on_refused(self, ref: KeyRef, now: float) -> None:
        """Abandon a fetch that the origin has refused. Other members' refusals are not final."""
        self._fail(ref, now, is_refused=True)

    def forget_failures(self) -> None:
        """Allow new attempts at once. Call this when the policy changes."""
        self._failures.clear()

    def link_up(self, peer: NodeId) -> list[Effect]:
        """Ask a new peer for the keys that it may hold."""
        return [
            Send(peer, KeyRequest(*fetch.ref))
            for fetch in self._running()
            if fetch.attempts and self._may_hold(peer, fetch)
        ]

    def advance(self, now: float) -> list[Effect]:
        """Abandon the fetches that have timed out, and send the requests that are due."""
        while expired := [fetch for fetch in self._running() if fetch.expires_at <= now]:
            for fetch in expired:
                self._fail(fetch.ref, now, is_refused=False)
        effects: list[Effect] = []
        self.deadline = inf
        self._dialed_at = {
            member: at for member, at in self._dialed_at.items() if now < at + DIAL_INTERVAL_S
        }
        for fetch in self._running():
            if fetch.retry_at <= now:
                effects += self._attempt(fetch, now)
            self.deadline = min(self.deadline, fetch.retry_at, fetch.expires_at)
        return effects

    def _running(self) -> list[_Fetch]:
        queues = (queue.values() for queue in self._queues.values())
        return [fetch for queue in queues for fetch in islice(queue, MAX_RUNNING_FETCHES)]

    def _may_hold(self, member: NodeId, fetch: _Fetch) -> bool:
        return member == fetch.origin or self._members.may_read(member, fetch.topic)

    def _attempt(self, fetch: _Fetch, now: float) -> list[Effect]:
        members, origin, is_first = self._members, fetch.origin, not fetch.attempts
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
        return effects

    def _fail(self, ref: KeyRef, now: float, *, is_refused: bool) -> None:
        self._remove(ref, now)
        self._failures.pop(ref, None)
        self._failures[ref] = now + FAILURE_TTL_S, is_refused
        if len(self._failures) > MAX_FAILURES:
            del self._failures[next(iter(self._failures))]

    def _remove(self, ref: KeyRef, now: float) -> None:
        identity = self._fetches.pop(ref).origin.identity
        del self._queues[identity][ref]
        if not self._queues[identity]:
            del self._queues[identity]
        self.deadline = now  # a queued fetch may start
