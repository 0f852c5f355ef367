"""The bookmark: the store offset at which a shutdown interrupted the non-durable subscribers.

A node keeps storing messages while it shuts down, and peers never resend them. The bookmark lets
subscribers without ack="manual" receive those messages after the restart.

It is stored as a reader, which every store supports. Unlike a durable subscription, it does not
count toward the limit on names, and keeps no message beyond the store's limits.
"""

import logging

from plumtree_quic.errors import StoreError
from plumtree_quic.store.contract import BOOKMARK_NAME, MessageStore
from plumtree_quic.store.interest import Interest
from plumtree_quic.store.overdue import with_overdue

logger = logging.getLogger("plumtree_quic")


def set_bookmark(store: MessageStore, offset: int, interest: Interest) -> None:
    """Save `offset`, unless it has reached `store.head` (the end of the store).

    If the store evicts later messages before the next start, those in `interest` count as lost.
    """
    if offset >= store.head:
        return
    try:
        store.reader(BOOKMARK_NAME, offset)
    except StoreError as error:
        logger.error(
            "cannot save the subscribers' position, so they can miss up to %d messages: %s",
            store.head - offset,
            error,
            extra={"event": "store.error"},
        )
        return
    if (overdue := with_overdue(store)) is not None:
        overdue.set_interest(BOOKMARK_NAME, interest)


def pop_bookmark(store: MessageStore) -> int | None:
    """Delete and return the last shutdown's bookmark, or return None if there is none."""
    try:
        reader = store.reader(BOOKMARK_NAME)
    except StoreError:
        return None
    offset = reader.start
    overdue = with_overdue(store)
    if overdue and BOOKMARK_NAME in overdue.interests and BOOKMARK_NAME not in overdue.last_lost:
        # No subscriber needed the messages that have expired, so none should hear of a gap.
        offset = max(offset, overdue.expired_below)
    store.forget_reader(BOOKMARK_NAME)
    return None if reader.is_new else offset
