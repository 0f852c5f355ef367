"""The objects that `shared_map` returns on `Node` and `BlockingNode`."""

import contextlib
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    ItemsView,
    Iterator,
    Mapping,
    ValuesView,
)
from functools import partial
from typing import TYPE_CHECKING, Any

from plumtree_quic.api.map_reads import AsyncUpdates, BlockingUpdates, Changes, ValueReader, Watch
from plumtree_quic.api.maps import SharedMapEntry, Values, check_key
from plumtree_quic.concurrency.fork import NotPicklable
from plumtree_quic.config.arguments import check_timeout
from plumtree_quic.errors import InvalidPayload, NodeClosed

if TYPE_CHECKING:
    from plumtree_quic.maps.copy import MapCopy


class _MapReader[T](NotPicklable, Mapping[str, T]):
    """Reads a map. `get_copy` returns the node's current copy, which a restart replaces."""

    def __init__(self, name: str, get_copy: Callable[[], "MapCopy"], values: Values) -> None:
        self.name = name
        self._get_copy = get_copy
        self._values = values

    def __getitem__(self, key: str) -> T:
        copy = self._get_copy()
        while True:
            value = copy.values()[key]
            try:
                return self._decode(copy, key, value)
            except InvalidPayload:
                if copy.values().get(key) is value:  # otherwise, the node's thread has changed it
                    raise

    def _decode(self, copy: "MapCopy", key: str, value: bytes) -> T:
        reader = copy.types.reader_for(self._values)
        decoded: T = reader.read(key, value)[1] if reader else self._values.decode(key, value)
        return decoded

    def __contains__(self, key: object) -> bool:
        copy = self._get_copy()
        values = copy.values()
        if not isinstance(key, str) or (value := values.get(key)) is None:
            return False
        reader = copy.types.reader_for(self._values)
        return reader is None or not reader.is_unreadable(key, value)

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._readable().copy()))

    def __len__(self) -> int:
        return len(self._readable())

    def _readable(self) -> dict[str, bytes]:
        copy = self._get_copy()
        values = copy.values()
        reader = copy.types.reader_for(self._values)
        if reader is None or not reader.errors:
            return values
        items = values.copy().items()
        return {key: value for key, value in items if not reader.is_unreadable(key, value)}

    def items(self) -> ItemsView[str, T]:
        """Return a snapshot of the keys and values, which is safe to iterate during changes."""
        return self._snapshot().items()

    def values(self) -> ValuesView[T]:
        """Return a snapshot of the values."""
        return self._snapshot().values()

    def _snapshot(self) -> dict[str, T]:
        copy = self._get_copy()
        snapshot = {}
        for key, value in sorted(copy.values().copy().items()):
            with contextlib.suppress(InvalidPayload):
                snapshot[key] = self._decode(copy, key, value)
        return snapshot

    def _watch(self, copy: "MapCopy", pattern: str) -> Watch:
        reader = copy.types.reader_for(self._values) or ValueReader(self._values)
        return Watch(pattern, reader, lambda: copy.refused.update(invalid=1))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"


class SharedMap[T](_MapReader[T]):
    """A last-writer-wins map, of which this node holds a full copy. See `Node.shared_map`.

    It is a read-only `Mapping` with asynchronous methods for changes. Reads are local, and allowed
    from any thread. They raise `MapNotReady` until the map is loaded.

    If a value is not of the map's type, reads return the key's last valid value. If it has none,
    `[]`, `get` and `entry` raise `InvalidPayload`, and all other reads omit the key.

    Example::

        flags: SharedMap[bytes] = node.shared_map("flags")
        await flags.put("checkout.v2", b"on")
        assert flags.get("checkout.v2") == b"on"
    """

    async def ready(self, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Wait until the current values have arrived. Raises TimedOut or NodeClosed."""
        await self._get_copy().wait_ready(check_timeout(timeout))

    def entry(self, key: str) -> SharedMapEntry[T] | None:
        """Return a key's value, author and time, or None if it is not set.

        The author and time are those of the last write, even if its value is invalid. Unlike other
        reads, this must be called on the node's event loop.
        """
        copy = self._get_copy()
        copy.node.check_loop()
        if (value := copy.values().get(key)) is None:
            return None
        return SharedMapEntry(
            self._decode(copy, key, value), copy.author_of(key), copy.time_of(key)
        )

    async def put(self, key: str, value: T, *, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Set a key, once the map is ready. With a state directory, wait until it is on disk.

        Raises:
            ConfigError: the key is empty, exceeds 255 bytes, or has control characters.
            InvalidPayload: the value is not of the map's type.
            MessageTooLarge, MapFull: the value exceeds 32,768 bytes, or the map 4 MiB.
            NotAllowed: the policy does not allow this node to publish to the map's topic.
            NodeClosed, StoreError, TimedOut: the change may still take effect.
        """
        await self.put_many({check_key(key): value}, timeout=timeout)

    async def put_many(self, values: Mapping[str, T], *, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Set several keys with one disk write. Other members see them change one by one.

        If a key or value is invalid, or they do not fit, nothing is changed.
        """
        await self._get_copy().write(self._values.encode_all(values), timeout)

    async def setdefault(self, key: str, value: T, *, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Set a value that loses to every `put` or `delete` of the key, earlier or later.

        Use this instead of "put if missing": after a cold start, a copy can be loaded and still
        lack a key that an absent member has. Between defaults, the greater encoded value wins.
        See `put` for errors.
        """
        changes = self._values.encode_all({check_key(key): value})
        await self._get_copy().write(changes, timeout, is_default=True)

    async def delete(self, key: str, *, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Delete a key, whether or not it is set. See `put` for errors."""
        await self._get_copy().write({check_key(key): None}, timeout)

    def watch(self, pattern: str = "**") -> AsyncIterator[tuple[str, T | None]]:
        """Yield the current keys and values, then each change, until the node closes.

        The value of a deleted key is None. `pattern` selects keys as it would topics. A slow reader
        may miss intermediate values, but never the last one. Invalid values are skipped.
        A canceled read loses nothing, and does not end the iteration.
        """
        copy = self._get_copy()
        watch = self._watch(copy, pattern)
        return AsyncUpdates(watch, partial(_next_changes, copy, watch))


async def _next_changes(copy: "MapCopy", watch: Watch) -> Changes | None:
    """Return a watch's next page, or None once the node has closed."""

    def is_open() -> bool:
        return copy.node.phase != "closed"

    try:
        return await copy.changes(watch.cursor, None) if is_open() else None
    except NodeClosed:
        if is_open():
            raise
        return None


class BlockingSharedMap[T](_MapReader[T]):
    """The blocking counterpart of `SharedMap`. `wait` runs a coroutine on the node's loop."""

    def __init__(
        self, shared: SharedMap[T], wait: Callable[[Coroutine[Any, Any, Any]], Any]
    ) -> None:
        super().__init__(shared.name, shared._get_copy, shared._values)
        self._shared = shared
        self._wait = wait

    def ready(self, timeout: float | None = 30.0) -> None:
        """See `SharedMap.ready`."""
        self._wait(self._shared.ready(timeout))

    def entry(self, key: str) -> SharedMapEntry[T] | None:
        """See `SharedMap.entry`. Any thread may call this."""

        async def read() -> SharedMapEntry[T] | None:
            return self._shared.entry(key)

        entry: SharedMapEntry[T] | None = self._wait(read())
        return entry

    def put(self, key: str, value: T, *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.put`."""
        self._wait(self._shared.put(key, value, timeout=timeout))

    def put_many(self, values: Mapping[str, T], *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.put_many`."""
        self._wait(self._shared.put_many(values, timeout=timeout))

    def setdefault(self, key: str, value: T, *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.setdefault`."""
        self._wait(self._shared.setdefault(key, value, timeout=timeout))

    def delete(self, key: str, *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.delete`."""
        self._wait(self._shared.delete(key, timeout=timeout))

    def watch(self, pattern: str = "**") -> Iterator[tuple[str, T | None]]:
        """See `SharedMap.watch`."""
        copy = self._get_copy()
        watch = self._watch(copy, pattern)
        # The watch advances in the caller's thread, so an interrupted wait drops no page.
        return BlockingUpdates(watch, lambda: self._wait(_next_changes(copy, watch)))
