"""Admits other publishers' jobs to the outbox of a keeper that declares `publishers`.

A bundle, or a large message, becomes pending only once it is on disk with all its chunks and keys.
Until then it is unknown, so it is neither confirmed nor offered, and cannot fail. A refused job
stays unknown too, so it can still be copied from another keeper.
"""

import time
from collections.abc import Iterator, Sequence

import attrs

from plumtree_quic import structs
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.queues.job_store.outbox import Outbox
from plumtree_quic.queues.job_store.own_streams import OwnStreams
from plumtree_quic.queues.job_store.retained import RetainedReader
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.ledger import TopicIndex
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of
from plumtree_quic.store.contract import MessageStore, StoredBundle

# How long rows wait for the next chunk, or for a key, before their room is released.
MAX_WAIT_S = 120.0
FULL = "its outbox is full"
FAILING = "it cannot write to its store"
UNREADABLE = "its policy does not allow it to read the topic"
NOT_NAMED = "the group's replicas do not name it in keepers="
INCOMPLETE = "it lacks the key of a private topic, or a part of a large message"


@structs.define(eq=False)
class _Unit:
    """A bundle or large message that has rows, and is not pending yet."""

    groups: dict[str, DeclaredGroup] = attrs.field(factory=dict)
    firsts: set[int] = attrs.field(factory=set)
    key_ids: set[bytes] = attrs.field(factory=set)  # of the topics that have jobs
    index: TopicIndex = attrs.field(factory=SeqSets)
    has_chunks: bool = False
    ticket: int = 0
    expires_at: float = 0.0


@attrs.define(eq=False, repr=False)
class Intake:
    """Call `tick` every second.

    Attributes:
        waiting: the messages of all units.
        refused: by group and stream, the jobs that were not admitted, while the store retains them.
    """

    _driver: Driver
    _store: MessageStore
    _directory: Directory
    _own: OwnStreams
    _reader: RetainedReader
    _outbox: Outbox
    waiting: SeqSets[Process] = attrs.field(factory=SeqSets)
    refused: SeqSets[tuple[str, Process]] = attrs.field(factory=SeqSets)
    _units: dict[tuple[Process, Range], _Unit] = attrs.field(factory=dict)
    _complete: dict[tuple[Process, Range], _Unit] = attrs.field(factory=dict)
    # By group and stream, the jobs whose rows had lost something at startup.
    _damaged: SeqSets[tuple[str, Process]] = attrs.field(factory=SeqSets)

    # --- which groups want a bundle ---------------------------------------------------------------

    def _groups(self) -> list[DeclaredGroup]:
        return [each for each in self._directory.declared.values() if each.has_publishers]

    def _takers(self, bundle: Bundle, origin: NodeId) -> list[DeclaredGroup]:
        """Return the groups for which another publisher's bundle can have a new job."""
        if (bundle.origin, bundle.epoch) in self._own:
            return []
        local_id = self._driver.node_id
        groups = self._directory.declared.values()
        return [each for each in groups if each.takes(origin, local_id) and _is_new(each, bundle)]

    def _is_taken(self, declared: DeclaredGroup, stream: Process) -> bool:
        origin = self._reader.origin_of(stream)
        return stream in declared.seen or declared.takes(origin, self._driver.node_id)

    def takes(self, stream: Process) -> bool:
        """Whether any group with `publishers` follows a stream."""
        return any(self._is_taken(each, stream) for each in self._groups())

    def exempt(self, declared: DeclaredGroup, index: TopicIndex) -> TopicIndex:
        """Return the messages that need no admission: this node's own, and other topics."""
        selected: TopicIndex = SeqSets()
        for (stream, topic), seqs in index.items():
            is_other_topic = self._is_taken(declared, stream) and not declared.is_job(topic)
            if is_other_topic or stream in self._own:
                selected[stream, topic] = seqs
        return selected

    def lacking(self, declared: DeclaredGroup, stream: Process, unseen: list[Range]) -> list[Range]:
        """Return those of a group's unknown messages that have not arrived here."""
        if not declared.is_loaded:
            return []
        return self.waiting.missing(stream, self.refused.missing((declared.name, stream), unseen))

    def is_failing(self) -> bool:
        """Whether the store cannot write."""
        return bool(self._store.failing)

    # --- the sources: gossip, other keepers, and the store ----------------------------------------

    def before_store(self, bundle: Bundle, origin: NodeId) -> None:
        """Write the row of a bundle from gossip. `on_gossip` follows, and counts any refusal."""
        if named := list(filter(self._directory.is_named, self._takers(bundle, origin))):
            self._reserve(bundle, origin, named)

    def on_gossip(self, stored: StoredBundle) -> None:
        """Admit or refuse a stored bundle."""
        bundle = stored.bundle
        if not (takers := self._takers(bundle, stored.origin)):
            return
        unit = self._units.get(_key_of(bundle))
        reserved = () if unit is None else unit.groups
        named = [each for each in takers if each.name in reserved or self._directory.is_named(each)]
        self._add_if_named(stored, takers, named, needs_room=True)

    def _add_if_named(
        self,
        stored: StoredBundle,
        takers: Sequence[DeclaredGroup],
        named: Sequence[DeclaredGroup],
        *,
        needs_room: bool,
    ) -> None:
        """Replicas that do not name this keeper would never tell it that a job is finished."""
        if unnamed := [each for each in takers if each not in named]:
            self._count_refused(stored.bundle, unnamed, NOT_NAMED)
        if named:
            self._add(stored.bundle, stored.origin, named, needs_room=needs_room)

    def add_fetched(
        self, declared: DeclaredGroup, page: Sequence[StoredBundle], *, needs_room: bool
    ) -> Iterator[Bundle]:
        """Admit another keeper's jobs, which may have been confirmed. Yield the new bundles."""
        for stored in filter(lambda each: _is_new(declared, each.bundle), page):
            bundle = stored.bundle
            # The last one can exceed the limits, or this keeper could not copy a full one.
            if needs_room and not bundle.chunk_index and self._outbox.declared_share >= 1:
                break
            others = filter(self._directory.is_named, self._takers(bundle, stored.origin))
            groups = [declared, *others]
            if not self._reserve(bundle, stored.origin, groups, needs_room=False):
                self._add(bundle, stored.origin, groups)
                yield bundle

    def find_damaged(self) -> Iterator[tuple[Process, Range]]:
        """Yield the rows that had lost a chunk or a key at startup. The caller forgets their jobs.

        Otherwise they would fail here, and so on the other keepers, which can supply them.
        """
        groups = self._groups()
        for stream in self._outbox.streams() if groups else ():
            for span in self._outbox.unusable(stream) if stream not in self._own else ():
                for declared in (each for each in groups if each.count_jobs(stream, span)):
                    self._damaged.add((declared.name, stream), [span])
                yield stream, span

    def add_retained(
        self, stream: Process, bundles: Sequence[StoredBundle], loading: Sequence[DeclaredGroup]
    ) -> None:
        """Admit stored bundles. One with a row may have been confirmed since the last save."""
        groups = [
            each
            for each in loading
            if each.has_publishers and stream not in self._own
            if self._is_taken(each, stream) or (each.name, stream) in self._damaged
        ]
        redeclared = [each for each in groups if each.earlier_topics and stream in each.seen]
        for stored in bundles if groups else ():
            bundle = stored.bundle
            has_row = self._outbox.held(stream).covers(bundle.first, bundle.last)
            takers = self._takers(bundle, stored.origin)
            # Their `publishers` may have changed since.
            takers += [each for each in redeclared if has_row and _is_new(each, bundle)]
            named = [each for each in takers if has_row or _was_named(each)]
            # The lost key may be that of another topic.
            span = [bundle.whole_range]
            named += [each for each in groups if self._damaged.inside((each.name, stream), span)]
            self._add_if_named(stored, takers, named, needs_room=not has_row)

    # --- units ------------------------------------------------------------------------------------

    def _reserve(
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
            for declared in groups:
                self.refused.remove((declared.name, stream), [span])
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
        elif self.is_failing():
            return FAILING
        topics = (at for at in bundle.topics if any(each.topics.find(at) for each in groups))
        if not any(self._driver.policy.may_read(self._driver.node_id, each) for each in topics):
            return UNREADABLE
        return "" if room is None or self._outbox.has_room(*room) else FULL

    def _add(
        self,
        bundle: Bundle,
        origin: NodeId,
        groups: Sequence[DeclaredGroup],
        *,
        needs_room: bool = True,
    ) -> None:
        """Like `_reserve`, and pass the bundle to `take` if it is complete. Count it if refused."""
        if reason := self._reserve(bundle, origin, groups, needs_room=needs_room):
            self._refuse(bundle, groups, reason)
            return
        key = _key_of(bundle)
        unit = self._units[key]
        self._reader.index(bundle, unit.index)
        unit.has_chunks = len(unit.firsts) == bundle.chunk_count
        self._check_complete(key, unit)

    def _check_complete(self, key: tuple[Process, Range], unit: _Unit) -> None:
        has_keys = all(self._outbox.keys.has_key(key[0], each) for each in unit.key_ids)
        if has_keys and unit.has_chunks:
            unit.ticket = max(unit.ticket, self._outbox.keys.last_ticket)
            self._complete[key] = unit

    def _refuse(self, bundle: Bundle, groups: Sequence[DeclaredGroup], reason: str) -> None:
        """Count a bundle's jobs as refused, and release its room."""
        self._count_refused(bundle, groups, reason)
        self._release(_key_of(bundle))

    def _count_refused(self, bundle: Bundle, groups: Sequence[DeclaredGroup], reason: str) -> None:
        stream, span = _key_of(bundle)
        index: TopicIndex = SeqSets()
        if bundle.is_chunk:
            index[stream, bundle.topics[0]].add(span[0], span[0])
        else:
            self._reader.index(bundle, index)
        for declared in dict.fromkeys(groups):
            jobs = (seqs for (_, topic), seqs in index.items() if declared.is_job(topic))
            key = (declared.name, stream)
            count = sum(size_of(self.refused.missing(key, each.ranges())) for each in jobs)
            declared.on_refused(reason, time.monotonic(), count)
            self.refused.add(key, [span])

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
            if key not in self._complete:
                self._check_complete(key, unit)  # history is not delivered again with its key
            stream, (first, last) = key
            groups = [each for each in unit.groups.values() if each.seen.missing(stream, [key[1]])]
            if not self._driver.streams.is_durable(unit.ticket):
                unit.expires_at = now + MAX_WAIT_S  # it waits for the disk, not for a chunk or key
            if key in self._complete or (groups and now <= unit.expires_at):
                continue
            row = self._outbox.row(stream, min(unit.firsts))
            is_large = row is not None and row.large is not None
            # A publisher that has stopped in the middle of a message never got a receipt for it.
            if not (is_large and len(unit.firsts) <= last - first and self._has_stopped(stream)):
                for declared in groups:
                    declared.on_refused(INCOMPLETE, now, 1 if is_large else last - first + 1)
            self._release(key)
        for (name, stream), seqs in list(self.refused.items()):
            oldest = self._reader.retained(stream).lowest
            self.refused.remove((name, stream), [(1, oldest - 1 if oldest else seqs.highest)])

    def _has_stopped(self, stream: Process) -> bool:
        member = self._driver.members.get(stream[0])
        return member is None or not member.is_live or member.epoch != stream[1]


def _is_new(declared: DeclaredGroup, bundle: Bundle) -> bool:
    """Whether a bundle can have a job that is unknown to a group."""
    stream, (first, last) = _key_of(bundle)
    seen = declared.seen.get(stream, Intervals())
    is_seen = seen.covers(first, first if bundle.is_chunk else last)
    return not is_seen and any(map(declared.topics.find, bundle.topics))


def _was_named(declared: DeclaredGroup) -> bool:
    """Like `Directory.is_named`, for the last known replicas. At startup, none is live yet."""
    return not declared.ledgers or any(each.shape.is_named for each in declared.ledgers)


def _key_of(bundle: Bundle) -> tuple[Process, Range]:
    return (bundle.origin, bundle.epoch), bundle.whole_range
