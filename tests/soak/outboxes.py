"""Reads from a stopped keeper's store which jobs it has recorded as finished."""

from plumtree_quic import MessageId
from plumtree_quic.ids import member_key
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers


def unfinished_jobs(store):
    """Yield the ID of each message in an outbox, unless its declared group has finished it."""
    contents = store.recover_outbox()
    groups = list(SavedLedgers(store, {}).read_declared(contents.values))
    for row in contents.rows:
        stream = (member_key(row.origin), row.epoch)
        for seq in range(row.first, row.last + 1):
            if not any(_is_finished(group, stream, (seq, seq)) for group in groups):
                yield MessageId(row.origin, row.epoch, seq)


def finished_jobs(store, message_ids):
    """Return those of these messages that a store's declared group has recorded as finished."""
    [group] = SavedLedgers(store, {}).read_declared(store.recover_outbox().values)
    return {
        each
        for each in message_ids
        if _is_finished(group, (member_key(each.origin), each.epoch), (each.seq, each.seq))
    }


def failed_count(store):
    groups = SavedLedgers(store, {}).read_declared(store.recover_outbox().values)
    return sum(group.failed.size() for group in groups)


def _is_finished(group, stream, span):
    return group.seen.inside(stream, [span]) and not group.count_jobs(stream, span)
