"""The objects that `shared_map` returns on `Node` and `BlockingNode`."""

from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    ItemsView,
    Iterator,
    Mapping,
    ValuesView,
)
from typing import TYPE_CHECKING, Any, TypeVar

from plumtree_quic.api.maps import SharedMapEntry, Values, Watch, check_key
from plumtree_quic.concurrency.fork import NotPicklable
from plumtree_quic.config.arguments import check_timeout
from plumtree_quic.errors import NodeClosed

if TYPE_CHECKING:
    from plumtree_quic.node.maps.copy import MapCopy

_T = TypeVar("_T")


class _MapReader(NotPicklable, Mapping[str, _T]):
    """Reads a map. `get_copy` returns the node's current copy, which a restart replaces."""

    def __init__(self, name: str, get_copy: Callable[[], "MapCopy"], values: Values) -> None:
        self.name = name
        self._get_copy = get_copy
        self._values = values

    def __getitem__(self, key: str) -> _T:
        value: _T = self._values.decode(key, self._get_copy().values()[key])
        return value

    def __contains__(self, key: object) -> bool:
        return key in self._get_copy().values()

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._get_copy().values().copy()))

    def __len__(self) -> int:
        return len(self._get_copy().values())

    def items(self) -> ItemsView[str, _T]:
        """Return a snapshot of the keys and values, which is safe to iterate during changes."""
        return self._snapshot().items()

    def values(self) -> ValuesView[_T]:
        """Return a snapshot of the values."""
        return self._snapshot().values()

    def _snapshot(self) -> dict[str, _T]:
        values = self._get_copy().values().copy()
        return {key: self._values.decode(key, values[key]) for key in sorted(values)}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"


class SharedMap(_MapReader[_T]):
    """A last-writer-wins map, of which this node holds a full copy. See `Node.shared_map`.

    It is a read-only `Mapping` with asynchronous methods for changes. Reads are local, and allowed
    from any thread. They raise `MapNotReady` until the map is loaded, and `InvalidPayload` for a
    value that is not of the map's type.

    Example::

        flags: SharedMap[bytes] = node.shared_map("flags")
        await flags.put("checkout.v2", b"on")
        assert flags.get("checkout.v2") == b"on"
    """

    async def ready(self, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Wait until the current values have arrived. Raises TimedOut or NodeClosed."""
        await self._get_copy().wait_ready(check_timeout(timeout))

    def entry(self, key: str) -> SharedMapEntry[_T] | None:
        """Return a key's value, author and time, or None if it is not set.

        Unlike other reads, this must be called on the node's event loop.
        """
        copy = self._get_copy()
        copy.node.check_loop()
        if (value := copy.values().get(key)) is None:
            return None
        return SharedMapEntry(
            self._values.decode(key, value), copy.author_of(key), copy.time_of(key)
        )

    async def put(self, key: str, value: _T, *, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Set a key, once the map is ready. With a state directory, wait until it is on disk.

        Raises:
            ConfigError: the key is empty, exceeds 255 bytes, or has control characters.
            InvalidPayload: the value is not of the map's type.
            MessageTooLarge, MapFull: the value exceeds 32,768 bytes, or the map 4 MiB.
            NotAllowed: the policy does not allow this node to publish to the map's topic.
            NodeClosed, StoreError, TimedOut: the change may still take effect.
        """
        await self.put_many({check_key(key): value}, timeout=timeout)

    async def put_many(self, values: Mapping[str, _T], *, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
        """Set several keys with one disk write. Other members see them change one by one.

        If a key or value is invalid, or they do not fit, nothing is changed.
        """
        await self._get_copy().write(self._values.encode_all(values), timeout)

    async def setdefault(self, key: str, value: _T, *, timeout: float | None = 30.0) -> None:  # noqa: ASYNC109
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

    def watch(self, pattern: str = "**") -> AsyncIterator[tuple[str, _T | None]]:
        """Yield the current keys and values, then each change, until the node closes.

        The value of a deleted key is None. `pattern` selects keys as it would topics. A slow reader
        may miss intermediate values, but never the last one. Invalid values are skipped.
        """
        copy = self._get_copy()
        return _watch(copy, Watch(pattern, self._values, lambda: copy.refused.update(invalid=1)))


async def _watch(copy: "MapCopy", watch: Watch) -> AsyncIterator[tuple[str, Any]]:
    def is_open() -> bool:
        return copy.node.phase != "closed"

    while is_open():
        try:
            changes = await copy.changes(watch.cursor, None)
        except NodeClosed:
            if is_open():
                raise
        else:
            for update in watch.updates(changes):
                yield update


class BlockingSharedMap(_MapReader[_T]):
    """The blocking counterpart of `SharedMap`. `wait` runs a coroutine on the node's loop."""

    def __init__(
        self, shared: SharedMap[_T], wait: Callable[[Coroutine[Any, Any, Any]], Any]
    ) -> None:
        super().__init__(shared.name, shared._get_copy, shared._values)
        self._shared = shared
        self._wait = wait

    def ready(self, timeout: float | None = 30.0) -> None:
        """See `SharedMap.ready`."""
        self._wait(self._shared.ready(timeout))

    def entry(self, key: str) -> SharedMapEntry[_T] | None:
        """See `SharedMap.entry`. Any thread may call this."""

        async def read() -> SharedMapEntry[_T] | None:
            return self._shared.entry(key)

        entry: SharedMapEntry[_T] | None = self._wait(read())
        return entry

    def put(self, key: str, value: _T, *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.put`."""
        self._wait(self._shared.put(key, value, timeout=timeout))

    def put_many(self, values: Mapping[str, _T], *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.put_many`."""
        self._wait(self._shared.put_many(values, timeout=timeout))

    def setdefault(self, key: str, value: _T, *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.setdefault`."""
        self._wait(self._shared.setdefault(key, value, timeout=timeout))

    def delete(self, key: str, *, timeout: float | None = 30.0) -> None:
        """See `SharedMap.delete`."""
        self._wait(self._shared.delete(key, timeout=timeout))

    def watch(self, pattern: str = "**") -> Iterator[tuple[str, _T | None]]:
        """See `SharedMap.watch`."""
        updates = self._shared.watch(pattern)

        async def read() -> tuple[str, _T | None] | None:
            return await anext(updates, None)

        return iter(lambda: self._wait(read()), None)
