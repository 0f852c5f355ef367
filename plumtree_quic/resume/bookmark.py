"""The bookmark: the store offset at which a shutdown interrupted the non-durable subscribers.

A node keeps storing messages while it shuts down, and peers never resend them. The bookmark lets
subscribers without ack="manual" receive those messages after the restart.

It is stored as a reader. Unlike a durable subscription, it does not count toward the limit on
names, and keeps no message beyond the store's limits.
"""

import logging
from collections.abc import Sequence

from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.errors import StoreError
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.absences import SavedBacklogs
from plumtree_quic.store.contract import BOOKMARK_NAME, MessageStore
lazy from plumtree_quic.store.interest import Interest

logger = logging.getLogger("plumtree_quic")


def set_bookmark(
    store: MessageStore, offset: int, readers: Sequence[SubscribeOptions], local: MemberKey
) -> None:
    """Save `offset`. If the store evicts later messages, those for `readers` count as lost."""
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
    patterns = tuple(pattern for each in readers for pattern in each.patterns)
    own = tuple(pattern for each in readers if each.own for pattern in each.patterns)
    store.set_interest(BOOKMARK_NAME, Interest(patterns, own, local))


def pop_bookmark(
    store: MessageStore | None, backlogs: SavedBacklogs | None
) -> tuple[int | None, SavedBacklogs | None]:
    """Delete and return the last shutdown's bookmark, with the `backlogs` if they belong to it.

    The offsets skip what has expired. The store has reported any of that which a reader needed.
    """
    if store is None or (store.head == 1 and backlogs is None):
        return None, None
    try:
        reader = store.reader(BOOKMARK_NAME)
    except StoreError:
        return None, None
    floor = store.expired_below if BOOKMARK_NAME in store.interests else 0
    store.forget_reader(BOOKMARK_NAME)
    if reader.is_new:
        return None, None
    bookmark = max(reader.start, floor)
    if backlogs is None or backlogs.bookmark != reader.start:
        return bookmark, None  # otherwise, an older release has run since, and has read them
    entries = tuple(each._replace(start=max(each.start, floor)) for each in backlogs.backlogs)
    return bookmark, SavedBacklogs(bookmark, max(backlogs.offset, floor), entries)
