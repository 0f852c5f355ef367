"""Waits until a durable group has accepted this node's messages; see `Receipt.accepted_by`."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from math import inf

import attrs

from plumtree_quic.config.patterns import compile_patterns
from plumtree_quic.driver.streams import Streams
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import subject_of
from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.job_store.job_store import JobStore
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.job_store.offer_planner import (
    DROPPED,
    POLL_INTERVAL_S,
    OfferPlanner,
)

# The delay between the questions doubles from this, until the job store's own polls are as quick.
INITIAL_DELAY_S = 0.001
# It may have been handled: a new or trimmed ledger knows nothing about evicted messages.
EXPIRED = "it expired on this node, which has no record that a replica accepted it"
# Waiting cannot change these.
FINAL_REASONS = (DROPPED, EXPIRED)
# A dead letter holds its job's slot for up to this long. After a timeout, its group's letters do
# not wait for a while.
LETTER_TIMEOUT_S = 2.0
LETTER_PAUSE_S = 30.0
_Messages = tuple[Process, int, int]  # a stream, and the first and last number


@attrs.define(eq=False, repr=False)
class Acceptance:
    """`check_running` raises once the node has stopped."""

    _job_store: JobStore
    _streams: Streams
    _check_running: Callable[[], object]
    _letters_wait_from: dict[str, float] = attrs.field(factory=dict)  # by the sending group

    async def wait(
        self,
        name: str,
        replicas: Sequence[str],
        topic: str,
        messages: Callable[[], _Messages],
        deadline: float,
    ) -> str:
        """Return "" once the messages are accepted, or why they are not by the deadline."""
        patterns = compile_patterns(replicas or ["/**"], "/")
        delay_s = 0.0
        while True:
            reason, groups = self._check(name, lambda at: patterns.find(at.path), topic, messages())
            if not reason or reason in FINAL_REASONS:
                return reason
            if (remaining_s := deadline - time.monotonic()) <= 0:
                if self._is_evicted(messages()):
                    return reason
                return f"{reason}; this node still keeps it, so a retry can create a duplicate"
            delay_s = await self._ask(groups, delay_s, remaining_s)

    async def _ask(
        self, groups: Sequence[OfferPlanner], delay_s: float, remaining_s: float
    ) -> float:
        """Wait for an answer, and return the delay for the next time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(remaining_s, POLL_INTERVAL_S)):
                if delay_s < POLL_INTERVAL_S:
                    await asyncio.sleep(delay_s)
                    for group in groups:
                        self._job_store.wake(group)
                await self._job_store.answered.wait()
        return min(2 * delay_s or INITIAL_DELAY_S, POLL_INTERVAL_S)

    async def is_letter_taken(self, sender: str, topic: str, messages: _Messages) -> bool:
        """Return whether a worker of any durable group but `sender` soon accepts a dead letter."""
        directory = self._job_store.directory
        now = time.monotonic()
        may_wait = now >= self._letters_wait_from.get(sender, -inf)
        deadline = now + LETTER_TIMEOUT_S if may_wait else now
        delay_s = 0.0
        while True:
            self._check_running()
            self._job_store.indexer.flush()
            readers = (each for each in directory.groups if each.ledger.name != sender)
            groups = [each for each in readers if _reads(each, topic)]
            reasons = [each.refusal(*messages) for each in groups]
            if "" in reasons:
                return True
            is_ungreeted = any(subject_of(handler) != sender for handler, _ in directory.unknown)
            if not is_ungreeted and all(each == DROPPED for each in reasons):
                return False
            if (remaining_s := deadline - time.monotonic()) <= 0:
                if may_wait:
                    self._letters_wait_from[sender] = deadline + LETTER_PAUSE_S
                return False
            delay_s = await self._ask(groups, delay_s, remaining_s)

    def _check(
        self, name: str, counts: Callable[[NodeId], object], topic: str, messages: _Messages
    ) -> tuple[str, list[OfferPlanner]]:
        """Return a reason, and the groups to ask. Every identity that counts must accept."""
        self._check_running()
        self._job_store.indexer.flush()
        directory = self._job_store.directory
        for handler, identity in sorted(directory.unknown | directory.refused):
            if subject_of(handler) == name and counts(identity):
                return f"this node has no ledger for {identity}; see its health", []
        reasons = {}
        for group in directory.named(name):
            ledger = group.ledger
            members = (ledger.identity, *(each.node_id for each in group.replicas.values()))
            if ledger.topics.find(topic) and any(map(counts, members)):
                reasons[group] = group.refusal(*messages)
                if reasons[group] and self._has_expired(ledger, messages):
                    reasons[group] = EXPIRED
        if not reasons:
            return (
                f"this node has seen no durable group with this name on topic {topic!r}; check "
                "that a replica runs without durable=False, and that its identity matches replicas="
            ), []
        reason = max(reasons.values(), key=lambda each: (each in FINAL_REASONS, each))
        return reason, [group for group in reasons if reasons[group]]

    def _has_expired(self, ledger: Ledger, messages: _Messages) -> bool:
        """Whether one of the messages is neither done nor pending, and never will be."""
        stream, first, last = messages
        pending = ledger.pending.get(stream, Intervals())
        unfinished = ledger.done.get(stream, Intervals()).missing(first, last)
        return not all(pending.covers(*span) for span in unfinished) and self._is_evicted(messages)

    def _is_evicted(self, messages: _Messages) -> bool:
        """A message that is still buffered is not retained either, but has not been seen yet."""
        stream, first, last = messages
        is_retained = self._job_store.indexer.reader.has(stream, (first, last))
        return not is_retained and self._streams.last_seen().get(stream, 0) >= last


def _reads(group: OfferPlanner, topic: str) -> bool:
    """Any member can advertise a group, but only one that may read a letter can take it."""
    ledger = group.ledger
    is_taken = bool(group.replicas) and ledger.takes(topic)
    return is_taken and ledger.host.may_read(ledger.identity, topic)
