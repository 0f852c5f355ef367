"""Remembers across a restart where the shutdown has cut off subscribers without ack="manual".

A stopping node still stores messages, and its peers never send those again. Without the bookmark,
these subscribers would not get them.
"""

import contextlib

from plumtree_quic.errors import StoreError
from plumtree_quic.store.contract import MessageStore

NAME = "plumtree-quic:shutdown"
"""The bookmark is a durable reader of this name."""


def set_bookmark(store: MessageStore, at: int) -> None:
    """Remember the arrival number `at`, if the store has messages from there on."""
    if at < store.head:
        with contextlib.suppress(StoreError):  # all names are taken
            store.reader(NAME, at)


def take_bookmark(store: MessageStore) -> int | None:
    """Return the bookmark of the last shutdown, if there is one, and delete it."""
    try:
        state = store.reader(NAME)
    except StoreError:
        return None
    store.forget_reader(NAME)
    return None if state.is_new else state.start
