"""Buffers the iterators in a value, so that their items can be checked after they are encoded."""

import copy
from collections.abc import Iterator
from typing import Any

from plumtree_quic.api.payloads.round_trip import children
from plumtree_quic.api.payloads.serializers import serializers_of
from plumtree_quic.api.payloads.type_hints import is_record

# An iterator class from anywhere else can have a JSON form of its own.
_PLAIN_MODULES = ("builtins", "itertools", "pydantic_core")


class _Buffer(list[Any]):
    """A list that pydantic accepts as an iterator. It starts over after its last item."""

    _index = -1

    def __next__(self) -> Any:
        self._index += 1
        if self._index < len(self):
            return self[self._index]
        self._index = -1
        raise StopIteration


def holds_iterator(value: object) -> bool:
    """Return whether `value` contains an iterator that can be encoded only once."""
    seen: dict[int, object] = {}  # holds each part, so that its id is not reused
    pending = [value]
    while pending:
        part = pending.pop()
        if isinstance(part, str | int | float) or id(part) in seen:
            continue
        if isinstance(part, Iterator) and not isinstance(part, _Buffer):
            return True
        seen[id(part)] = part
        pending += (child for _, child in children(part))
    return False


def buffered(value: Any) -> Any:
    """Return a copy of `value` whose iterators can be read again. This exhausts the originals."""
    cls: type = type(value)
    if isinstance(value, Iterator):
        is_plain = cls.__module__.partition(".")[0] in _PLAIN_MODULES
        return _Buffer(map(buffered, value)) if is_plain else value
    if not holds_iterator(value):
        return value
    if cls is dict:
        return {key: buffered(item) for key, item in value.items()}
    if cls in (list, tuple):
        return cls(map(buffered, value))
    if is_record(cls):
        value = copy.copy(value)
        serializers = serializers_of(cls)
        for name, item in children(value):
            # A serializer may read only the start of an endless iterator.
            if not serializers[str(name)] and not serializers[None]:
                object.__setattr__(value, str(name), buffered(item))
    return value
