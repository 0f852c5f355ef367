"""Records, in a store, which of its messages another instance has adopted.

Such a message is neither pending nor done here. Without this record, the store's instance would
return to report it as lost, or to keep it again because it is still retained.
"""

import logging
from collections.abc import Callable, Mapping, Sequence

import attrs

from plumtree_quic.errors import WireError
from plumtree_quic.ids import member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.store.outbox import OutboxRow
from plumtree_quic.wire.outbox import pack_adopted, read_adopted

logger = logging.getLogger("plumtree_quic")

_NAME = "adopted"
_UNCONFIRMED_NAME = "unconfirmed"


@attrs.define(eq=False, repr=False)
class Adopted:
    """The adopter writes `seqs` before it deletes the rows, and leaves the ledgers as they are.

    Attributes:
        unconfirmed: what this store has itself adopted, until the sibling has recorded that. A
            second copy would revive jobs that were finished, retried or discarded meanwhile.
    """

    _store: MessageStore
    seqs: SeqSets[Process] = attrs.field(factory=SeqSets)
    unconfirmed: SeqSets[Process] = attrs.field(factory=SeqSets)
    is_changed: bool = False
    _copying: SeqSets[Process] = attrs.field(factory=SeqSets)  # since the last `save`

    def restore(self, values: Mapping[str, bytes], directory: Directory) -> None:
        """Load the record, and remove its messages from the ledgers and declared groups."""
        try:
            for name, sets in ((_NAME, self.seqs), (_UNCONFIRMED_NAME, self.unconfirmed)):
                sets.update(read_adopted(values[name]) if name in values else {})
        except WireError:
            self.is_changed = True
            logger.error(
                "the outbox's record of adopted messages is corrupt, so they may be repeated or "
                "reported as lost; check the disk",
                extra={"event": "store.corrupt"},
            )
        for stream, seqs in self.seqs.items():
            ranges = seqs.ranges()
            self.unconfirmed.remove(stream, ranges)
            for group in directory.groups:
                group.ledger.disown(stream, ranges)
            for declared in directory.declared.values():
                declared.forget(stream, ranges)

    def covers(self, stream: Process, seq: int) -> bool:
        """Whether a message was adopted."""
        return stream in self.seqs and self.seqs[stream].covers(seq, seq)

    def remaining(self, rows: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
        """Return the rows that were not adopted. Others remain only if the adopter crashed."""
        if not self.seqs:
            return rows
        keys = {origin: member_key(origin) for origin in {row.origin for row in rows}}
        return [row for row in rows if not self.covers((keys[row.origin], row.epoch), row.first)]

    def delete_rows(self) -> int:
        """Delete the rows of the adopted messages. Return the last ticket, or 0."""
        forget = self._store.forget_outbox_rows
        return max((forget(stream, seqs.ranges()) for stream, seqs in self.seqs.items()), default=0)

    def begin_copy(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Record that another instance has these messages, before their rows are written here.

        A crash before the next `save` then undoes the copy, which no stored ledger knows yet.
        """
        self._copying.add(stream, ranges)
        elsewhere: SeqSets[Process] = SeqSets()
        for sets in (self.seqs, self._copying):
            elsewhere.merge((each, seqs.ranges()) for each, seqs in sets.items())
        self._write(_NAME, elsewhere)

    def take_back(self, stream: Process, span: Range) -> None:
        """Note that this store adopts these messages in turn."""
        if self.seqs.inside(stream, [span]):
            self.seqs.remove(stream, [span])
            self.is_changed = True

    def trim(self, retained: Callable[[Process], Intervals]) -> None:
        """Forget the streams that have expired, and save any change. Save the ledgers first."""
        for stream in [each for each in self.seqs if not retained(each)]:
            del self.seqs[stream]
            self.is_changed = True
        if self.is_changed:
            self.save()

    def save(self) -> int:
        """Store the record, and return the ticket."""
        self.is_changed = False
        self._copying.clear()
        self._write(_UNCONFIRMED_NAME, self.unconfirmed)  # `restore` relies on this order
        return self._write(_NAME, self.seqs)

    def _write(self, name: str, sets: SeqSets[Process]) -> int:
        if not sets:
            return self._store.forget_outbox_value(name)
        return self._store.put_outbox_value(name, pack_adopted(sets))
