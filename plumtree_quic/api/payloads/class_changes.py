"""Finds an object that would arrive as an instance of another class, such as its base class.

Serializers and validators can reorder or drop items, so the items of a collection are not compared
in pairs. A class has changed if it has fewer instances after decoding, and another has more.
"""

import enum
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from plumtree_quic.api.payloads.positions import Position, Slot
from plumtree_quic.api.payloads.round_trip import COLLECTIONS, FieldPath, serialized_fields
from plumtree_quic.api.payloads.type_hints import class_of, is_record, is_root_model

_SCALARS = frozenset((str, int, bool, bytes, float, type(None)))


class ClassChange(NamedTuple):
    """The object at `path` is an instance of `sent`, and would arrive as one of `received`."""

    path: FieldPath
    sent: type
    received: type


def find_class_change(
    sent: list[Any], received: list[Any], position: Position, path: FieldPath = ()
) -> ClassChange | None:
    """Compare the values at one position before and after decoding, and then their parts.

    Plain data may become an object. An object may become plain data, unless its class is declared.
    """
    sent_classes = [_unparameterized(type(each)) for each in sent]
    received_classes = [_unparameterized(type(each)) for each in received]
    if sent_classes != received_classes:
        before = Counter(sent_classes)
        after = Counter(received_classes)
        declared = {_unparameterized(class_of(member)) for member in position.members}
        for lost in filter(_is_named, before - after):
            for gained in after - before:
                if _is_named(gained) or any(map(_is_named, declared & {*lost.__mro__})):
                    return ClassChange(path, lost, gained)
    sent_parts = _group_parts(sent, position)
    # A serializer can cut a cycle, so only the received value is sure to be finite.
    received_parts = _group_parts(received, position, is_decoded=True) if sent_parts else {}
    for key, (child, parts) in sent_parts.items():
        if key in received_parts and (
            change := find_class_change(parts, received_parts[key][1], child, (*path, key))
        ):
            return change
    return None


def _group_parts(
    values: list[Any], position: Position, *, is_decoded: bool = False
) -> dict[object, tuple[Position, list[Any]]]:
    """Return the position and values of each field or string key, and of all other items."""
    groups: dict[object, tuple[Position, list[Any]]] = {}
    for value in values:
        # pydantic decodes an `Iterable` lazily. The sender's own iterator may be endless.
        is_lazy = is_decoded and isinstance(value, Iterator)
        for key, part, child in _parts(list(value) if is_lazy else value, position):
            groups.setdefault(key, (child, []))[1].append(part)
    return groups


def _parts(value: Any, position: Position) -> Iterator[tuple[object, Any, Position]]:
    """Yield each part that is not a scalar, with its key in JSON and its position."""
    cls: type = type(value)
    if is_root_model(value) and not is_record(type(value.root)):
        yield from _parts(value.root, position.fields(cls)["root"])
    elif is_record(cls):
        for field in serialized_fields(cls):
            if type(part := getattr(value, field.name, None)) not in _SCALARS:
                yield field.key, part, position.fields(cls)[field.name]
    elif isinstance(value, Mapping):
        for key, part in value.items():
            if type(key) not in _SCALARS:
                yield Slot.KEY, key, position.child(Slot.KEY)
            if type(part) not in _SCALARS:
                name = key if isinstance(key, str) else Slot.VALUE
                yield name, part, position.child(Slot.VALUE, key)
    elif isinstance(value, COLLECTIONS):
        for index, part in enumerate(value):
            if type(part) not in _SCALARS:
                yield Slot.ITEM, part, position.child(Slot.ITEM, index)


def _is_named(cls: type) -> bool:
    """Return whether the class of an instance carries meaning that its JSON does not."""
    return is_record(cls) or issubclass(cls, enum.Enum) or hasattr(cls, "_fields")


def _unparameterized(cls: Any) -> Any:
    """pydantic makes `Page[int]` a subclass of `Page`, but both are one class to their users."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls
