"""Saves a job store's ledgers in the message store. Without one, they stay in memory.

Declared groups are saved in the outbox instead.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from math import inf

import attrs

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import SavedLedger
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.wire.job_stores import (
    pack_ledger,
    pack_node_ids,
    read_ledger,
    read_ledger_sets,
    read_node_ids,
)
from plumtree_quic.wire.outbox import pack_declared, read_declared

logger = logging.getLogger("plumtree_quic")

# The name of the value that lists the IDs under which the store's node has published.
_NODE_IDS = "publishers"
_DECLARED = "declared "
# Marks a group with `publishers`, in case its record becomes corrupt.
_WITH_PUBLISHERS = "shared "
# While a group has replicas, that is saved this often.
SEEN_INTERVAL_S = 300.0


@attrs.define(eq=False, repr=False)
class SavedLedgers:
    """`recovered` has the values that the store held at startup.

    Attributes:
        corrupt_names: the declared groups that could not be read, and were not declared again.
        written_bytes: the total size of the writes.
    """

    _store: MessageStore | None
    _recovered: Mapping[str, bytes]
    corrupt_names: set[str] = attrs.field(factory=set)
    written_bytes: int = 0
    _saved: dict[str, bytes] = attrs.field(init=False)
    _seen_at: dict[str, float] = attrs.field(factory=dict)
    _declared_names: set[str] = attrs.field(factory=set)
    _names_with_publishers: set[str] = attrs.field(factory=set)

    def __attrs_post_init__(self) -> None:
        self._saved = {name: data for name, data in self._recovered.items() if name != _NODE_IDS}

    def read_ledgers(self) -> Iterator[tuple[SavedLedger, list[dict[Process, Intervals]]]]:
        """Yield the ledgers from before a restart, each with `Ledger.saved_sets`."""
        for name in self._saved:
            if ledger := self._read(name, lambda data: (read_ledger(data), read_ledger_sets(data))):
                yield ledger

    def read_declared(self, values: Mapping[str, bytes]) -> Iterator[DeclaredGroup]:
        """Yield the declared groups among the values of an outbox."""
        for key in (each for each in values if each.startswith(_DECLARED)):
            name = key.removeprefix(_DECLARED)
            self._declared_names.add(name)
            if _WITH_PUBLISHERS + name in values:
                self._names_with_publishers.add(name)
            try:
                declaration, earlier, sets, other_keepers, is_unused = read_declared(values[key])
            except WireError:
                self.corrupt_names.add(name)
                continue
            group = DeclaredGroup(declaration, earlier, is_unused=is_unused)
            for target, whole in zip(group.saved_sets, sets, strict=False):
                target.update(whole)
            group.peers.known = other_keepers
            yield group

    @property
    def has_corrupt_group_with_publishers(self) -> bool:
        """Whether one of `corrupt_names` was declared with `publishers`."""
        return not self.corrupt_names.isdisjoint(self._names_with_publishers)

    def read_node_ids(self) -> list[NodeId]:
        """Return the IDs under which this node has published, newest first."""
        if _NODE_IDS not in self._recovered:
            return []
        return self._read(_NODE_IDS, read_node_ids) or []

    def _read[T](self, name: str, decode: Callable[[bytes], T]) -> T | None:
        try:
            return decode(self._recovered[name])
        except WireError:
            logger.error(
                "the ledger %r in the store is corrupt; its group starts again with the retained "
                "messages, so it may repeat some",
                name,
                extra={"event": "group.forgotten"},
            )
            return None

    def save_node_ids(self, node_ids: Iterable[NodeId]) -> None:
        """Replace the IDs."""
        if self._store is not None:
            self._store.put_ledger(_NODE_IDS, pack_node_ids(node_ids))

    def save(self, directory: Directory, *, is_last: bool = False) -> int:
        """Write the changes, and return the ticket of the last write, or 0."""
        store = self._store
        by_name = {
            f"{each.ledger.handler} {each.ledger.identity}": each for each in directory.groups
        }
        if not (by_name or self._saved) or store is None:
            for group in directory.groups:
                group.ledger.has_unsaved_failures = False  # they end with its jobs
            return 0
        ticket = 0
        for name, group in by_name.items():
            is_stale = group.seen_at > self._seen_at.get(name, -inf) + SEEN_INTERVAL_S
            if group.ledger.is_changed or is_stale or is_last:
                self._seen_at[name] = group.seen_at
                seen_at = max(1, round(1000 * (group.seen_at + directory.unix_offset_s)))
                announcement = (None, ()) if is_last else group.local_announcement()
                ledger = group.ledger
                saved = ledger.save(*announcement, group.holder, seen_at)
                data = pack_ledger(saved, ledger.saved_sets)
                if data != self._saved.get(name):
                    self._saved[name] = data
                    self.written_bytes += len(data)
                    ticket = store.put_ledger(name, data)
        for name in sorted(self._saved.keys() - by_name.keys()):
            del self._saved[name]
            self._seen_at.pop(name, None)
            ticket = store.forget_ledger(name)
        return ticket

    def save_declared(self, groups: Mapping[str, DeclaredGroup]) -> int:
        """Like `save`, for the declared groups."""
        store = self._store
        if not (groups or self._declared_names) or store is None:
            return 0
        ticket = 0
        for name, group in groups.items():
            if group.has_publishers and name not in self._names_with_publishers:
                self._names_with_publishers.add(name)
                store.put_outbox_value(_WITH_PUBLISHERS + name, b"1")
            if group.is_changed:
                group.is_changed = group.has_unsaved_failures = False
                data = pack_declared(
                    group.declaration,
                    group.earlier_topics,
                    group.saved_sets,
                    group.peers.known,
                    group.is_unused,
                )
                self.written_bytes += len(data)
                ticket = store.put_outbox_value(_DECLARED + name, data)
        for name in sorted(self._declared_names - groups.keys() - self.corrupt_names):
            if name in self._names_with_publishers:
                self._names_with_publishers.remove(name)
                store.forget_outbox_value(_WITH_PUBLISHERS + name)
            ticket = store.forget_outbox_value(_DECLARED + name)
        self._declared_names = groups.keys() | self.corrupt_names
        return ticket
