"""Admits other publishers' jobs to the outbox of a keeper that declares `publishers`.

A bundle, or a large message, becomes pending only once it is on disk with all its chunks and keys.
Until then it is unknown, so it is neither confirmed nor offered, and cannot fail.
"""

import time
from collections.abc import Sequence

import attrs

from plumtree_quic import structs
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.node.keepers.archive import Archive
from plumtree_quic.node.keepers.outbox import Outbox
from plumtree_quic.proto.groups.sets import SeqSets, size_of
from plumtree_quic.proto.keepers.declared import DeclaredGroup
from plumtree_quic.proto.keepers.ledger import TopicIndex
from plumtree_quic.store.contract import MessageStore

# How long rows wait for the next chunk, or for a key, before their room is released.
MAX_WAIT_S = 120.0
FULL = "its outbox is full"
FAILING = "it cannot write to its store"
UNREADABLE = "its policy does not allow it to read the topic"
REJECTED = "it rejects the message"
INCOMPLETE = "it lacks the key of a private topic, or a part of a large message"


@structs.define(eq=False)
class _Unit:
    """A bundle or large message that has rows, and is not pending yet."""

    groups: dict[str, DeclaredGroup] = attrs.field(factory=dict)
    firsts: set[int] = attrs.field(factory=set)
    key_ids: set[bytes] = attrs.field(factory=set)  # of the topics that have jobs
    index: TopicIndex = attrs.field(factory=SeqSets)
    ticket: int = 0
    expires_at: float = 0.0


@attrs.define(eq=False, repr=False)
class Intake:
    """Call `tick` every second.

    Attributes:
        waiting: the messages of all units.
        refused: the jobs that were not admitted, for as long as the store retains them.
    """

    _driver: Driver
    _store: MessageStore
    _archive: Archive
    _outbox: Outbox
    waiting: SeqSets[Process] = attrs.field(factory=SeqSets)
    refused: SeqSets[Process] = attrs.field(factory=SeqSets)
    _units: dict[tuple[Process, Range], _Unit] = attrs.field(factory=dict)
    _complete: dict[tuple[Process, Range], _Unit] = attrs.field(factory=dict)

    def reserve(
        self,
        bundle: Bundle,
        origin: NodeId,
        groups: Sequence[DeclaredGroup],
        *,
        needs_room: bool = True,
    ) -> str:
        """Write a bundle's row for these groups. Return why that is not possible, or ""."""
        stream, span = key = _key_of(bundle)
        unit = self._units.get(key)
        if unit is None or bundle.first not in unit.firsts:
            count = bundle.count
            size = len(bundle.raw)
            if bundle.is_chunk and unit is None:
                count = bundle.chunk_count
                size = bundle.chunk_bytes
            if reason := self._refusal(bundle, groups, (count, size) if needs_room else None):
                return reason
            unit = self._units[key] = unit or _Unit()
            unit.firsts.add(bundle.first)
            unit.ticket = self._outbox.put(bundle, origin, is_own=False, jobs=bundle.count)
            unit.expires_at = time.monotonic() + MAX_WAIT_S
            self.waiting.add(stream, [span])
            self.refused.remove(stream, [span])
        unit.groups.update((each.name, each) for each in groups)
        for topic, key_id in zip(bundle.topics, bundle.topic_key_ids, strict=False):
            if any(each.is_job(topic) for each in groups):
                unit.key_ids.add(key_id)
        return ""

    def _refusal(
        self, bundle: Bundle, groups: Sequence[DeclaredGroup], room: tuple[int, int] | None
    ) -> str:
        if self._outbox.held((bundle.origin, bundle.epoch)).covers(bundle.first, bundle.last):
            if room is None:
                return ""
        elif self._store.failing:
            return FAILING
        topics = (at for at in bundle.topics if any(each.topics.find(at) for each in groups))
        if not any(self._driver.policy.may_read(self._driver.node_id, each) for each in topics):
            return UNREADABLE
        return "" if room is None or self._outbox.has_room(*room) else FULL

    def add(
        self,
        bundle: Bundle,
        origin: NodeId,
        groups: Sequence[DeclaredGroup],
        *,
        needs_room: bool = True,
    ) -> None:
        """Like `reserve`, and pass the bundle to `take` if it is complete. Count it if refused."""
        if reason := self.reserve(bundle, origin, groups, needs_room=needs_room):
            self.refuse(bundle, groups, reason)
            return
        key = _key_of(bundle)
        unit = self._units[key]
        self._archive.index(bundle, unit.index)
        has_keys = all(self._outbox.keys.has_key(key[0], each) for each in unit.key_ids)
        if has_keys and len(unit.firsts) == bundle.chunk_count:
            unit.ticket = max(unit.ticket, self._outbox.keys.last_ticket)
            self._complete[key] = unit

    def refuse(self, bundle: Bundle, groups: Sequence[DeclaredGroup], reason: str) -> None:
        """Count a bundle's jobs as refused, and release its room."""
        stream, span = key = _key_of(bundle)
        index: TopicIndex = SeqSets()
        if bundle.is_chunk:
            index[stream, bundle.topics[0]].add(span[0], span[0])
        else:
            self._archive.index(bundle, index)
        for declared in dict.fromkeys(groups):
            jobs = (seqs for (_, topic), seqs in index.items() if declared.is_job(topic))
            count = sum(size_of(self.refused.missing(stream, each.ranges())) for each in jobs)
            declared.on_refused(reason, time.monotonic(), count)
        self.refused.add(stream, [span])
        self._release(key)

    def _release(self, key: tuple[Process, Range]) -> None:
        if self._units.pop(key, None) is not None:
            self._complete.pop(key, None)
            self.waiting.remove(key[0], [key[1]])
            self._outbox.touched.add(key[0], [key[1]])

    def take(self) -> dict[str, TopicIndex]:
        """Remove the complete units that are on disk. Return their messages by group."""
        taken: dict[str, TopicIndex] = {}
        for key, unit in list(self._complete.items()):
            if not self._driver.streams.is_durable(unit.ticket):
                continue
            self._release(key)
            # A read can have found a row to be corrupt meanwhile.
            for name in unit.groups if self._outbox.held(key[0]).covers(*key[1]) else ():
                index = taken.setdefault(name, SeqSets())
                index.merge((each, seqs.ranges()) for each, seqs in unit.index.items())
        return taken

    def tick(self, now: float) -> None:
        """Release the units that other keepers have closed, or that have stayed incomplete."""
        for key, unit in list(self._units.items()):
            stream, (first, last) = key
            groups = [each for each in unit.groups.values() if each.seen.missing(stream, [key[1]])]
            if key in self._complete or (groups and now <= unit.expires_at):
                continue
            row = self._outbox.row(stream, min(unit.firsts))
            is_large = row is not None and row.large is not None
            # A publisher that has stopped in the middle of a message never got a receipt for it.
            if not (is_large and len(unit.firsts) <= last - first and self._has_stopped(stream)):
                for declared in groups:
                    declared.on_refused(INCOMPLETE, now, 1 if is_large else last - first + 1)
            self._release(key)
        for stream, seqs in list(self.refused.items()):
            oldest = self._archive.retained(stream).lowest
            self.refused.remove(stream, [(1, oldest - 1 if oldest else seqs.highest)])

    def _has_stopped(self, stream: Process) -> bool:
        member = self._driver.members.get(stream[0])
        return member is None or not member.is_live or member.epoch != stream[1]


def is_new(declared: DeclaredGroup, bundle: Bundle) -> bool:
    """Whether a bundle can have a job that is unknown to a group."""
    stream, (first, last) = _key_of(bundle)
    seen = declared.seen.get(stream, Intervals())
    is_seen = seen.covers(first, first if bundle.is_chunk else last)
    return not is_seen and any(map(declared.topics.find, bundle.topics))


def _key_of(bundle: Bundle) -> tuple[Process, Range]:
    return (bundle.origin, bundle.epoch), bundle.whole_range
