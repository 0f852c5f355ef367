"""Reading a shared map, on nodes and clients: the last valid values, and watches."""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, NamedTuple

import attrs

from plumtree_quic.api.maps import Values
from plumtree_quic.config.arguments import check_topic
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.errors import InvalidPayload
from plumtree_quic.messages.maps import KEY_OVERHEAD_BYTES, MAX_MAP_BYTES, MapItems

# Room for the fullest copy, which has twice MAX_MAP_BYTES, and for as many replaced values.
MAX_REMEMBERED_BYTES = 4 * MAX_MAP_BYTES

Update = tuple[str, Any]


def _size_of(key: str, value: bytes) -> int:
    return len(key) + len(value) + KEY_OVERHEAD_BYTES


class ValueReader:
    """Decodes a map's values, and substitutes a key's last valid value for an invalid one.

    Threads share it without a lock. Subclasses decide when to `remember` a value.
    """

    def __init__(self, values: Values) -> None:
        self.values = values
        self.last_valid: dict[str, bytes] = {}  # the most recent comes last
        self._added_bytes = 0

    def read(self, key: str, value: bytes) -> tuple[bytes, Any]:
        """Return `value` or its substitute, both encoded and decoded. Raises InvalidPayload."""
        try:
            return value, self._decode(key, value)
        except InvalidPayload:
            if (substitute := self.last_valid.get(key)) is None:
                raise
        return substitute, self.values.decode(key, substitute)

    def _decode(self, key: str, value: bytes) -> Any:
        return self.values.decode(key, value)

    def on_missing(self, key: str) -> None:
        """Note that a read has found the key deleted."""

    def remember(self, key: str, value: bytes) -> None:
        """Record a valid value. Beyond MAX_REMEMBERED_BYTES, the oldest ones are forgotten."""
        if self.last_valid.get(key) == value:
            return
        self.last_valid.pop(key, None)
        self.last_valid[key] = value
        self._added_bytes += _size_of(key, value)
        if self._added_bytes > MAX_REMEMBERED_BYTES // 4:
            self._added_bytes = 0
            self._trim()

    def _trim(self) -> None:
        size = 0
        for key, value in reversed(self.last_valid.copy().items()):
            size += _size_of(key, value)
            if size > MAX_REMEMBERED_BYTES:
                self.last_valid.pop(key, None)


class Changes(NamedTuple):
    """A page of a map's changes.

    Attributes:
        cursor: where the next page starts.
        is_reset: whether the old cursor was unusable, so that this page starts a full listing.
    """

    items: MapItems
    cursor: list[int]
    is_reset: bool
    has_more: bool


@attrs.define(eq=False, repr=False)
class Watch:
    """Turns pages of changes into the updates that a watcher has not seen.

    Args:
        on_invalid: called for each value that is skipped because it cannot be decoded.
    """

    _pattern: str = attrs.field(converter=check_topic)
    _reader: ValueReader
    _on_invalid: Callable[[], None] = lambda: None
    cursor: list[int] = attrs.field(factory=list)
    _tree: PatternTree[bool] = attrs.field(factory=PatternTree)
    _pending: deque[tuple[str, bytes | None]] = attrs.field(factory=deque)
    _shown: dict[str, bytes] = attrs.field(factory=dict)
    # During a full listing, the shown keys that it has not contained yet.
    _unconfirmed: dict[str, None] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self._tree.add(self._pattern, True)

    def add(self, changes: Changes) -> None:
        """Queue the page after `cursor`. Call this only once `next_update` has returned None."""
        if changes.is_reset:
            self._unconfirmed = dict.fromkeys(self._shown)
        for key, entry in changes.items:
            self._unconfirmed.pop(key, None)
            self._pending.append((key, None if entry.is_deleted else entry.value))
        if not changes.has_more:
            self._pending.extend((key, None) for key in self._unconfirmed)
            self._unconfirmed = {}
        self.cursor = changes.cursor  # last, so that an interrupted call only repeats the page

    def next_update(self) -> Update | None:
        """Return the next changed key and its value, which is None if it was deleted."""
        while self._pending:
            # A change stays queued while it is decoded, in case that is interrupted.
            try:
                update = self._update_for(*self._pending[0])
            except Exception:  # from the type's own code, which could fail on it forever
                self._pending.popleft()
                raise
            self._pending.popleft()
            if update is not None:
                return update
        return None

    def _update_for(self, key: str, value: bytes | None) -> Update | None:
        if value is None:
            self._reader.on_missing(key)
            return self._remove(key)
        if self._shown.get(key) == value or not self._tree.find(key):
            return None
        try:
            valid, decoded = self._reader.read(key, value)
        except InvalidPayload:
            self._on_invalid()
            return self._remove(key)  # if it was shown, it has been deleted in between
        if valid != value:
            self._on_invalid()
        if self._shown.get(key) == valid:
            return None
        self._shown[key] = valid
        return key, decoded

    def _remove(self, key: str) -> Update | None:
        return None if self._shown.pop(key, None) is None else (key, None)


class AsyncUpdates(AsyncIterator[Update]):
    """Yields the updates of `watch`. `fetch` returns its next page, or None at the end.

    Unlike an async generator, it can still be read after a read was canceled.
    """

    def __init__(self, watch: Watch, fetch: Callable[[], Awaitable[Changes | None]]) -> None:
        self._watch = watch
        self._fetch = fetch
        self._is_closed = False

    async def __anext__(self) -> Update:
        while not self._is_closed:
            if (update := self._watch.next_update()) is not None:
                return update
            cursor = self._watch.cursor
            if (changes := await self._fetch()) is None:
                self._is_closed = True
            elif self._watch.cursor is cursor:  # otherwise, a concurrent read was faster
                self._watch.add(changes)
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """End the iteration."""
        self._is_closed = True


class BlockingUpdates(Iterator[Update]):
    """The blocking counterpart of `AsyncUpdates`, which survives an interrupted read."""

    def __init__(self, watch: Watch, fetch: Callable[[], Changes | None]) -> None:
        self._watch = watch
        self._fetch = fetch
        self._is_closed = False

    def __next__(self) -> Update:
        while not self._is_closed:
            if (update := self._watch.next_update()) is not None:
                return update
            if (changes := self._fetch()) is None:
                self._is_closed = True
            else:
                self._watch.add(changes)
        raise StopIteration

    def close(self) -> None:
        """End the iteration."""
        self._is_closed = True
