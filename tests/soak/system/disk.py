"""The store of a keeper. Keepers behave differently if their store is not durable."""

from plumtree_quic import MemoryStore
from plumtree_quic.ids import member_key
from plumtree_quic.store.contract import Committed


def _unless_crashed(write):
    def guarded(disk, *arguments, **options):
        return disk._next_ticket() if disk._has_crashed else write(disk, *arguments, **options)

    return guarded


class Disk(MemoryStore):
    """A durable store that commits each write in the next iteration of the event loop.

    Attributes:
        records: with "copies", the `DeclaredGroup` of each process that has used it.
    """

    durable = True
    records = ()
    _post = None
    _has_crashed = False

    put_ledger = _unless_crashed(MemoryStore.put_ledger)
    forget_ledger = _unless_crashed(MemoryStore.forget_ledger)
    put_outbox_row = _unless_crashed(MemoryStore.put_outbox_row)
    forget_outbox_rows = _unless_crashed(MemoryStore.forget_outbox_rows)
    put_outbox_value = _unless_crashed(MemoryStore.put_outbox_value)
    forget_outbox_value = _unless_crashed(MemoryStore.forget_outbox_value)

    def open(self, decode, now_ms):
        self._has_crashed = False
        return super().open(decode, now_ms)

    def attach(self, post, on_commit):
        super().attach(post, on_commit)
        self._post = post

    def crash(self):
        """Keep the ledgers and the outbox as they are, although the aborted node shuts down."""
        self._has_crashed = True

    def has_job(self, message_id):
        """Whether the outbox has all chunks of a job, and not only as an undeclared copy."""
        stream = (member_key(message_id.origin), message_id.epoch)
        span = (message_id.seq, message_id.seq)
        if not any(record.count_jobs(stream, span) for record in self.records):
            return False
        for stored in self._outbox.between(stream, *span):
            chunks = list(self._outbox.between(stream, *stored.bundle.chunk_range))
            return len(chunks) >= stored.bundle.chunk_count
        return False

    def _next_ticket(self):
        ticket = super()._next_ticket()
        if self._on_commit is not None and not self._has_crashed:
            self._post(lambda: self._on_commit and self._on_commit(Committed(ticket)))
        return ticket
