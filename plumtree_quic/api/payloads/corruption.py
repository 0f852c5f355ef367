"""Finds the changes to a value in transit that the author of its type did not ask for.

A value need not arrive as it was sent. Serializers, validators and excluded fields change it on
purpose, and a receiver may declare other fields than the sender. Only these changes are corruption:

- A secret is written as its mask, or an infinity or NaN as null.
- Two keys of a mapping have the same JSON form.
- An instance of one class in a union is read as another class.
- Bytes are read as their base64 text, or text is decoded as base64.
"""

import contextlib
import enum
import json
import math
from collections.abc import Iterator, Mapping
from typing import Any

from plumtree_quic.api.payloads.positions import Position, Slot
from plumtree_quic.api.payloads.round_trip import (
    COLLECTIONS,
    SECRET_MASK,
    FieldPath,
    serialized_fields,
)
from plumtree_quic.api.payloads.serializers import computed_fields, serializers_in, serializers_of
from plumtree_quic.api.payloads.type_hints import is_record, is_root_model

_BINARY = (bytes, bytearray, memoryview)


def lost_in_json(
    value: Any, kind: Any, builtins: Any, payload: bytes, *, is_restored: bool
) -> Iterator[FieldPath]:
    """Yield the path of each part of `value` whose content is missing from `payload`.

    Args:
        builtins: what the serializers and exclusions make of `value`, before it becomes JSON.
        is_restored: whether decoding `payload` restores `value`, so that only its computed fields
            can be missing.
    """
    for path in _lost(builtins, json.loads(payload, parse_int=str), ()):
        if not _is_requested(value, kind, path, is_restored=is_restored):
            yield path


def _lost(sent: Any, data: Any, path: FieldPath) -> Iterator[FieldPath]:
    if is_root_model(sent):
        sent = sent.root
    if isinstance(sent, enum.Enum):
        sent = sent.value
    if is_record(type(sent)) and isinstance(data, dict | list):
        cls: type = type(sent)
        sent = {
            key: getattr(sent, name, None)
            for key, name in names_by_key(cls).items()
            if (isinstance(data, list) or key in data)
            and (name not in computed_fields(cls) or _has_key(data, key))
        }
    if isinstance(sent, Mapping):
        yield from _lost_in_mapping(sent, data, path)
    elif isinstance(sent, COLLECTIONS):
        is_ordered = not isinstance(sent, set | frozenset)
        is_parallel = is_ordered and isinstance(data, list) and len(data) == len(sent)
        for index, item in enumerate(sent):
            yield from _lost(item, data[index] if is_parallel else data, (*path, index))
    elif (placeholders := _placeholders_of(sent)) and any(
        leaf in placeholders for leaf in _leaves(data)
    ):
        yield path


def names_by_key(cls: type) -> dict[str, str]:
    """Return the name of each field that is sent, computed or not, by its name in JSON."""
    computed = {info.alias or name: name for name, info in computed_fields(cls).items()}
    return {field.key: field.name for field in serialized_fields(cls)} | computed


def _lost_in_mapping(sent: Mapping[Any, Any], data: Any, path: FieldPath) -> Iterator[FieldPath]:
    # A serializer that runs only for JSON can move an item. Then search all of `data` for it.
    items = data if isinstance(data, dict) else {}
    if not all(isinstance(key, str) for key in sent):
        if 0 < len(items) < len(sent):
            yield path
        yield from _lost(set(sent), list(items), path)
        if len(items) == len(sent):
            items = dict(zip(sent, items.values(), strict=True))
    for key, item in sent.items():
        yield from _lost(item, items.get(key, data), (*path, key))


def _placeholders_of(value: Any) -> tuple[object, ...]:
    """Return what the libraries may write in place of a value that they cannot or will not send."""
    if isinstance(value, float):
        return () if math.isfinite(value) else (None,)
    if hasattr(value, "get_secret_value"):
        return (str(value), SECRET_MASK) if str(value) else ()  # an empty secret is sent as it is
    return (SECRET_MASK,) if isinstance(value, Iterator) else ()  # its items are gone by now


def _has_key(data: Any, key: str) -> bool:
    if isinstance(data, dict):
        return key in data or _has_key(list(data.values()), key)
    return isinstance(data, list) and any(_has_key(item, key) for item in data)


def _leaves(data: Any) -> Iterator[object]:
    if isinstance(data, dict | list):
        for item in data.values() if isinstance(data, dict) else data:
            yield from _leaves(item)
    else:
        yield data


def _is_requested(value: Any, kind: Any, path: FieldPath, *, is_restored: bool) -> bool:
    """Return whether the innermost field on `path` has its own rule for JSON, or is restored.

    The result of any other serializer is already part of the value that is checked.
    """
    serializers = serializers_in(kind)
    config: Mapping[str, object] = {}
    with contextlib.suppress(LookupError, TypeError):  # a serializer made up the rest of the path
        for key in (*path, None):
            cls: type = type(value)
            if is_root_model(value):
                serializers = serializers_of(cls)["root"]
                value = value.root
                cls = type(value)
            if is_record(cls):
                name = names_by_key(cls)[str(key)]
                is_restored = is_restored and name not in computed_fields(cls)
                serializers = serializers_of(cls)[name]
                config = getattr(cls, "model_config", {})
                value = getattr(value, name)
            elif key is not None:
                items: Any = list(value) if isinstance(value, set | frozenset) else value
                value = items[key]
        if is_restored:
            return True
    if isinstance(value, float) and config.get("ser_json_inf_nan") == "null":
        return True
    # A serializer for all fields, or for the whole model, passes on what it does not know.
    return any(
        each.when_used.startswith("json") and "*" not in getattr(each, "fields", ())
        for each in serializers
    )


def misread(
    sent: Any, received: Any, position: Position, *, uses_base64: bool
) -> Iterator[FieldPath]:
    """Yield the path of each part of `sent` that the declared type reads as something else."""
    types = (type(sent), type(received))
    are_classes = all(map(is_record, types)) or all(issubclass(cls, enum.Enum) for cls in types)
    if are_classes and len(position.members) > 1 and position.tells_apart(sent, received):
        yield ()
    elif isinstance(sent, (str, *_BINARY)) and isinstance(received, (str, *_BINARY)):
        is_converted = isinstance(sent, str) != isinstance(received, str)
        if uses_base64 and is_converted and not position.is_untyped:
            yield ()
    else:
        for name, before, after, child in _pairs(sent, received, position):
            for path in misread(before, after, child, uses_base64=uses_base64):
                yield (name, *path)


def _pairs(sent: Any, received: Any, position: Position) -> Iterator[tuple[Any, Any, Any, Any]]:
    """Yield the name, sent value, received value and position of the parts that both have."""
    cls: type = type(received)
    if is_record(cls):
        serializers = serializers_of(cls)
        for field in serialized_fields(cls):
            if not serializers[field.name] and not serializers[None]:
                is_mapping = isinstance(sent, Mapping)
                before = sent.get(field.key) if is_mapping else getattr(sent, field.name, None)
                after = getattr(received, field.name, None)
                yield field.name, before, after, position.fields(cls)[field.name]
    elif isinstance(sent, Mapping) and isinstance(received, Mapping):
        for key in sent.keys() & received.keys():
            yield key, sent[key], received[key], position.child(Slot.VALUE, key)
    elif isinstance(sent, COLLECTIONS) and isinstance(received, COLLECTIONS):
        if isinstance(received, set | frozenset):
            # Items have no partners, but a class that no received item has was misread.
            classes = set(map(type, received))
            for before in {type(item): item for item in sent if type(item) not in classes}.values():
                for after in {type(item): item for item in received}.values():
                    yield None, before, after, position.child(Slot.ITEM)
        elif len(sent) == len(received):
            for index, (before, after) in enumerate(zip(sent, received, strict=True)):
                yield index, before, after, position.child(Slot.ITEM, index)
