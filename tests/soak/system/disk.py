"""The store of a keeper. Keepers behave differently if their store is not durable."""

from functools import partial

from plumtree_quic import MemoryStore
from plumtree_quic.ids import member_key
from plumtree_quic.store.contract import Committed


def _unless_crashed(write):
    def guarded(disk, *arguments, **options):
        return disk._next_ticket() if disk._has_crashed else write(disk, *arguments, **options)

    return guarded


def _queued_if_hung(write):
    def queued(disk, *arguments, **options):
        apply = partial(write, disk, *arguments, **options)
        return disk._enqueue(apply) if disk._is_hung else apply()

    return queued


class Disk(MemoryStore):
    """A durable store that commits each write in the next iteration of the event loop.

    While it hangs, writes wait in a queue, as in a `SqliteStore`. Reads do not see them, and they
    are lost if the store is closed first.

    Attributes:
        records: with "copies", the `DeclaredGroup` of each process that has used it.
    """

    durable = True
    records = ()
    _post = None
    _has_crashed = False
    _is_hung = False

    update_chain = _queued_if_hung(MemoryStore.update_chain)
    put_key = _queued_if_hung(MemoryStore.put_key)
    forget_key = _queued_if_hung(MemoryStore.forget_key)
    see = _queued_if_hung(MemoryStore.see)
    set_floor = _queued_if_hung(MemoryStore.set_floor)
    mark_joined = _queued_if_hung(MemoryStore.mark_joined)
    forget = _queued_if_hung(MemoryStore.forget)
    acknowledge = _queued_if_hung(MemoryStore.acknowledge)
    forget_reader = _queued_if_hung(MemoryStore.forget_reader)
    put_ledger = _queued_if_hung(_unless_crashed(MemoryStore.put_ledger))
    forget_ledger = _queued_if_hung(_unless_crashed(MemoryStore.forget_ledger))
    forget_outbox_rows = _queued_if_hung(_unless_crashed(MemoryStore.forget_outbox_rows))
    put_outbox_value = _queued_if_hung(_unless_crashed(MemoryStore.put_outbox_value))
    forget_outbox_value = _queued_if_hung(_unless_crashed(MemoryStore.forget_outbox_value))
    _put_outbox_row = _queued_if_hung(_unless_crashed(MemoryStore.put_outbox_row))

    def open(self, decode, now_ms):
        self._has_crashed = False
        return super().open(decode, now_ms)

    def attach(self, post, on_commit):
        super().attach(post, on_commit)
        self._post = post

    def close(self):
        if self._is_hung:
            self._end_hang()
        super().close()

    def put(self, bundle, *arguments, **options):
        apply = partial(super().put, bundle, *arguments, **options)
        if not self._is_hung:
            return apply()
        offset = self.head
        self.head += bundle.count
        self.waiting_bytes += len(bundle.raw)
        return self._enqueue(apply), offset

    def put_outbox_row(self, bundle, origin, *, is_own):
        if self._is_hung:
            self.waiting_bytes += len(bundle.raw)
        return self._put_outbox_row(bundle, origin, is_own=is_own)

    def expire(self, now_ms):
        if not self._is_hung:
            super().expire(now_ms)

    def crash(self):
        """Keep the ledgers and the outbox as they are, although the aborted node shuts down."""
        self._has_crashed = True

    def hang(self):
        """Commit no further write, until `recover` or `close`."""
        self._is_hung = True
        self._queue = []
        self._committed_head = self.head

    def recover(self):
        """Commit the queued writes together. They get the tickets and offsets that they had."""
        if not self._is_hung:
            return
        writes = self._end_hang()
        on_commit = self._on_commit
        commits = []
        self._on_commit = commits.append  # the node must not write in between
        for write in writes:
            write()
        self._on_commit = on_commit
        evicted = tuple(each for commit in commits for each in commit.evicted)
        self._report(Committed(self._last_ticket, evicted))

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

    def _enqueue(self, write):
        self._queue.append(write)
        return self._last_ticket + len(self._queue)

    def _end_hang(self):
        """Return the queued writes, and go back to the state before them."""
        self._is_hung = False
        self.head = self._committed_head
        self.waiting_bytes = 0
        return self._queue

    def _next_ticket(self):
        ticket = super()._next_ticket()
        self._report(Committed(ticket))
        return ticket

    def _report(self, commit):
        if self._on_commit is not None and not self._has_crashed:
            self._post(lambda: self._on_commit and self._on_commit(commit))
