"""Saves a keeper's ledgers in its store. Without a `LedgerStore`, they stay in memory."""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TypeVar

import attrs

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keepers import SavedLedger
from plumtree_quic.proto.keepers.kept_group import KeptGroup
from plumtree_quic.store.contract import LedgerStore
from plumtree_quic.wire.keepers import pack_ledger, pack_node_ids, read_ledger, read_node_ids

logger = logging.getLogger("plumtree_quic")

# The name of the value that lists the IDs under which the store's node has published.
_NODE_IDS = "publishers"
_T = TypeVar("_T")


@attrs.define(eq=False, repr=False)
class SavedLedgers:
    """`recovered` has the values that the store held at startup."""

    _store: object
    _recovered: Mapping[str, bytes]
    _saved: dict[str, bytes] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._saved = {name: data for name, data in self._recovered.items() if name != _NODE_IDS}

    def read_ledgers(self) -> Iterator[SavedLedger]:
        """Yield the ledgers from before a restart."""
        for name in self._saved:
            if (ledger := self._read(name, read_ledger)) is not None:
                yield ledger

    def read_node_ids(self) -> list[NodeId]:
        """Return the IDs under which this node has published, newest first."""
        if _NODE_IDS not in self._recovered:
            return []
        return self._read(_NODE_IDS, read_node_ids) or []

    def _read(self, name: str, decode: Callable[[bytes], _T]) -> _T | None:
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
        if isinstance(self._store, LedgerStore):
            self._store.put_ledger(_NODE_IDS, pack_node_ids(node_ids))

    def save(self, groups: Iterable[KeptGroup], *, is_last: bool = False) -> int:
        """Write the changes, and return the ticket of the last write, or 0."""
        store = self._store
        by_name = {f"{each.ledger.handler} {each.ledger.identity}": each for each in groups}
        if not (by_name or self._saved) or not isinstance(store, LedgerStore):
            return 0
        ticket = 0
        for name, group in by_name.items():
            if group.ledger.is_changed or is_last:
                announcement = (None, ()) if is_last else group.local_announcement()
                data = pack_ledger(group.ledger.save(*announcement))
                if data != self._saved.get(name):
                    self._saved[name] = data
                    ticket = store.put_ledger(name, data)
        for name in sorted(self._saved.keys() - by_name.keys()):
            del self._saved[name]
            ticket = store.forget_ledger(name)
        return ticket
