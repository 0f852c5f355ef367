"""What the shared maps of nodes and clients have in common: arguments, typed values and watches."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Generic, NamedTuple, TypeVar

import attrs

from plumtree_quic.api.payloads.codecs import codec_for
from plumtree_quic.config.arguments import check_bytes, check_string, check_topic, invalid_argument
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.errors import ConfigError, InvalidPayload, MessageTooLarge, quote
from plumtree_quic.ids import NodeId, check_text
from plumtree_quic.messages.maps import MAX_KEY_BYTES, MAX_VALUE_BYTES, MapItems
from plumtree_quic.wire.calls import check_handler_name

# In place of a version in `map_update`, marks text that a typed map may store as a JSON string.
TEXT_MARK = 1
_T = TypeVar("_T")


@attrs.frozen
class SharedMapEntry(Generic[_T]):
    """A value of a shared map, with who wrote it and when. See `SharedMap.entry`.

    Attributes:
        author: None if it is unknown, as for entries that an older release stored.
        time: Unix seconds by the author's clock. None for a value from `setdefault`.

    Example::

        flags = node.shared_map("flags")
        await flags.put("banner", b"sale")
        entry: SharedMapEntry[bytes] | None = flags.entry("banner")
        assert entry is not None and entry.author == node.id
    """

    value: _T = attrs.field(repr=False)
    author: NodeId | None
    time: float | None


def check_map_name(name: object) -> str:
    """Validate the name of a map, which is also its topic. Raises ConfigError."""
    text = check_string("name", name)
    with contextlib.suppress(ConfigError):
        check_handler_name(text and f"map.{text}")
        return text
    raise invalid_argument("name", name, "1 to 59 letters, digits, '.', '_' or '-'")


def check_key(key: object) -> str:
    """Validate a key. Raises ConfigError."""
    text = check_string("key", key)
    try:
        if check_text(text, MAX_KEY_BYTES):
            return text
    except ConfigError as error:
        raise ConfigError(f"key {quote(text)}: {error}")
    raise ConfigError("a key must not be empty")


def check_value_size(key: str, value: bytes) -> bytes:
    """Return an encoded value. Raises MessageTooLarge."""
    if len(value) > MAX_VALUE_BYTES:
        raise MessageTooLarge(
            f"the value of {quote(key)} has {len(value):,} bytes; the limit is {MAX_VALUE_BYTES:,}"
        )
    return value


class Values:
    """Converts the values of map `name` to bytes and back. Raises ConfigError for a bad `kind`."""

    def __init__(self, name: str, kind: object) -> None:
        self._name = name
        self._codec = None if kind is bytes else codec_for(kind)

    def invalid(self, key: str, problem: object) -> InvalidPayload:
        """Return an error that names the map and the key."""
        return InvalidPayload(f"key {quote(key)} of map {self._name!r}: {problem}")

    def decode(self, key: str, value: bytes) -> Any:
        """Return a stored value. Raises InvalidPayload."""
        try:
            return value if self._codec is None else self._codec.decode(value)
        except InvalidPayload as error:
            raise self.invalid(key, error) from None
        except KeyError as error:
            traceback = error.__traceback__
        # `Mapping.get` would take a KeyError to mean that the key is not set.
        raise RuntimeError("decoding a map's value raised KeyError").with_traceback(traceback)

    def encode_all(self, values: object) -> dict[str, bytes | None]:
        """Validate and encode a mapping. Raises ConfigError, InvalidPayload or MessageTooLarge."""
        if not isinstance(values, Mapping):
            raise ConfigError(f"values must be a mapping, not {type(values).__name__}")
        return {check_key(key): self._encode(key, value) for key, value in values.items()}

    def _encode(self, key: str, value: object) -> bytes:
        if self._codec is None:
            encoded = check_bytes("value", value)
        else:
            try:
                encoded = self._codec.encode(value, if_invalid=InvalidPayload)
            except InvalidPayload as error:
                raise self.invalid(key, error) from None
        return check_value_size(key, encoded)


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
    _values: Values
    _on_invalid: Callable[[], None] = lambda: None
    cursor: list[int] = attrs.field(factory=list)
    _tree: PatternTree[bool] = attrs.field(factory=PatternTree)
    _shown: dict[str, bytes] = attrs.field(factory=dict)
    # During a full listing, the shown keys that it has not contained yet.
    _unconfirmed: dict[str, None] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self._tree.add(self._pattern, True)

    def updates(self, changes: Changes) -> Iterator[tuple[str, Any]]:
        """Yield each changed key and its value, which is None if it was deleted."""
        self.cursor = changes.cursor
        if changes.is_reset:
            self._unconfirmed = dict.fromkeys(self._shown)
        for key, entry in changes.items:
            self._unconfirmed.pop(key, None)
            if entry.is_deleted:
                if self._shown.pop(key, None) is not None:
                    yield key, None
            elif self._shown.get(key) != entry.value and self._tree.find(key):
                try:
                    value = self._values.decode(key, entry.value)
                except InvalidPayload:
                    self._on_invalid()
                    continue
                self._shown[key] = entry.value
                yield key, value
        while self._unconfirmed and not changes.has_more:
            key, _ = self._unconfirmed.popitem()
            del self._shown[key]
            yield key, None
