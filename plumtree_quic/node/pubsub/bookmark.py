"""The bookmark: the store offset at which a shutdown interrupted the non-durable subscribers.

A node keeps storing messages while it shuts down, and peers never resend them. The bookmark lets
subscribers without ack="manual" receive those messages after the restart.
"""

import contextlib

from plumtree_quic.errors import StoreError
from plumtree_quic.store.contract import MessageStore

BOOKMARK_NAME = "plumtree-quic:shutdown"
"""The bookmark is stored as a durable subscription (a "reader" to the store) with this name."""


def set_bookmark(store: MessageStore, offset: int) -> None:
    """Save `offset`, unless it has reached `store.head` (the end of the store)."""
    if offset < store.head:
        with contextlib.suppress(StoreError):  # too many durable subscriptions
            store.reader(BOOKMARK_NAME, offset)


def pop_bookmark(store: MessageStore) -> int | None:
    """Delete and return the last shutdown's bookmark, or return None if there is none."""
    try:
        reader = store.reader(BOOKMARK_NAME)
    except StoreError:
        return None
    store.forget_reader(BOOKMARK_NAME)
    return None if reader.is_new else reader.start
