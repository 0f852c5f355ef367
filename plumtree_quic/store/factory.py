"""Makes, opens and closes the store of a node, without blocking the event loop."""

import asyncio
import logging
import threading
from pathlib import Path
from typing import Literal, cast

from plumtree_quic.concurrency.threads import in_thread, outlast
from plumtree_quic.config import PlumtreeConfig, StorageConfig
from plumtree_quic.store.contract import Decode, MessageStore, Recovered
from plumtree_quic.store.memory import MemoryStore

logger = logging.getLogger("plumtree_quic")

# A start that is cancelled waits this long for the disk, so that its store is free again when it
# returns. If the disk hangs for longer, the thread closes the store later.
LET_GO_S = 5.0
STORE_FILE = "messages.db"
"""The store on the disk, in the state directory."""


def make_store(config: StorageConfig, state_dir: Path | None) -> MessageStore:
    """Return the store that the settings ask for: on the disk if there is a state directory."""
    if state_dir is None:
        return MemoryStore(
            retention_s=config.retention,
            messages_max=config.max_messages,
            bytes_max=config.max_bytes,
        )
    from plumtree_quic.store.sqlite import SqliteStore

    return SqliteStore(
        state_dir / STORE_FILE,
        retention_s=config.retention,
        messages_max=config.max_messages,
        bytes_max=config.max_bytes,
        synchronous=cast(Literal["full", "normal"], config.synchronous),
    )


def accepted_age_s(config: PlumtreeConfig, store: MessageStore | None) -> float:
    """Return how old the messages may be that a node accepts: as old as those that it keeps."""
    kept_s = store.retention_s if store is not None else 0.0
    return max(config.message_cache_ttl, config.storage.retention, kept_s)


async def open_store(store: MessageStore, decode: Decode, now_ms: int) -> Recovered:
    """Open `store`, one on a disk in a thread. When this call is cancelled, it closes it again.

    Raises:
        StoreError: the store cannot be used.
    """
    if not store.durable:
        return store.open(decode, now_ms)
    lock = threading.Lock()
    is_wanted, is_open = True, False

    def work() -> Recovered:
        nonlocal is_open
        recovered = store.open(decode, now_ms)
        with lock:
            is_open = is_wanted
        if not is_open:
            store.close()
        return recovered

    opening = in_thread(work, "store-open")
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        with lock:
            is_wanted = False
        if is_open:
            await outlast(in_thread(store.close, "store-close"), LET_GO_S)
        else:
            await outlast(opening, LET_GO_S)
        raise


async def close_store(store: MessageStore, timeout_s: float) -> None:
    """Let `store` write what waits, and close it. Cancelling this call does not stop that.

    After `timeout_s` this returns, and the thread goes on alone.
    """
    if not store.durable:
        store.close()
        return
    closing = in_thread(store.close, "store-close")
    if await outlast(closing, timeout_s):
        closing.result()
        return
    logger.error(
        "the store is still writing; what was accepted last may not be in it",
        extra={"event": "node.store_not_closed"},
    )
