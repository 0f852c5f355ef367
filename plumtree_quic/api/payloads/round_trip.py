"""Compares a value with the result of encoding and decoding it.

`==` is not enough. It does not say which field differs, it fails for NaN, it covers attributes that
are never serialized, and a class may define it in any way, or not at all.
"""

import collections
import datetime
import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain
from typing import Any, NamedTuple

import attrs

from plumtree_quic import structs
from plumtree_quic.api.payloads.positions import Position, Slot
from plumtree_quic.api.payloads.serializers import computed_fields
from plumtree_quic.api.payloads.type_hints import (
    fields_of,
    is_record,
    is_root_model,
    pydantic_fields,
)

FieldPath = tuple[object, ...]
"""Field names, keys and indexes. Keys are values, so an error must not show them."""

_SCALARS = frozenset((str, int, bool, bytes, float, type(None)))
_SETS = (set, frozenset)
COLLECTIONS = (list, tuple, collections.deque, *_SETS)
_MISSING = sentinel("_MISSING")
_UNTYPED = Position([Any])
SECRET_MASK = "*" * 10  # how pydantic writes a secret


def children(value: Any) -> Iterator[tuple[object, Any]]:
    """Yield the name and value of each field or item. A sequence's items have no name."""
    cls: type = type(value)
    if isinstance(value, Mapping):
        yield from value.items()
    elif is_record(cls):
        for field in serialized_fields(cls):
            yield field.name, getattr(value, field.name, None)
    elif isinstance(value, COLLECTIONS):
        for item in value:
            yield None, item


@structs.frozen(kw_only=True)
class Comparison:
    """Compares the values of one library.

    A value of an undeclared type may arrive as the declared type, such as a dict as a dataclass or
    a string as a Path. Where the type is left open, a value may arrive as plain JSON.

    Attributes:
        dump: encodes a value of any type.
        sends_subclass_fields: whether the library encodes the fields that a subclass adds.
        guesses_unions: whether the library allows a union whose members look alike in JSON. There,
            a change of type can mean that it chose the wrong member.
        stops_at_computed: whether a record with computed fields counts as a difference. Decoding
            ignores those fields, so it cannot show whether they were sent intact.
        recomputed: the class and name of the computed fields that must be equal on both sides.
    """

    dump: Callable[[Any], bytes]
    sends_subclass_fields: bool = True
    guesses_unions: bool = False
    stops_at_computed: bool = False
    recomputed: Collection[tuple[type, str]] = ()

    def difference(self, sent: Any, received: Any, position: Position) -> FieldPath | None:
        """Return the path of the first difference, or None."""
        cls = type(received)
        if cls is type(sent) and cls in _SCALARS and sent == received:
            return None
        if self.stops_at_computed and computed_fields(sent.__class__):
            return ()
        for owner, name in self.recomputed:
            if type(sent) is owner and not self._is_recomputed(sent, received, name):
                return (name,)
        if is_root_model(sent) and not is_record(cls) and self._may_convert(position):
            return self.difference(sent.root, received, position)
        if isinstance(received, Iterator):
            return ()  # pydantic has not validated its items yet
        if isinstance(received, COLLECTIONS):
            return self._in_collection(sent, received, position)
        if cls not in _SCALARS and is_record(cls):
            return self._in_record(sent, received, position)
        if isinstance(received, Mapping):
            return self._in_mapping(sent, received, position)
        if position.is_untyped and cls in _SCALARS:
            return () if _is_lost(sent, received) else None
        if _is_equal(sent, received):
            return None
        return None if self._may_convert(position) and self._is_converted(sent, received) else ()

    def _is_recomputed(self, sent: Any, received: Any, name: str) -> bool:
        value = getattr(sent, name)
        copy = getattr(received, name, _MISSING)
        # Compare in both directions, because one alone allows for a conversion to JSON.
        pairs = ((value, copy), (copy, value))
        return all(self.difference(one, other, _UNTYPED) is None for one, other in pairs)

    def _may_convert(self, position: Position) -> bool:
        return position.is_untyped or not (self.guesses_unions and len(position.members) > 1)

    def _is_converted(self, sent: Any, received: Any) -> bool:
        """Return whether `received` is the content of `sent` in another type."""
        if type(sent) is type(received) or _is_opaque(sent) or _is_opaque(received):
            return False
        is_parsed = isinstance(sent, str) and not isinstance(received, str)
        return is_parsed or self._text_of(sent) == self._text_of(received)

    def _text_of(self, value: object) -> object:
        """Return the JSON of `value` without quotes, or else `value` itself."""
        try:
            return self.dump(value).strip(b'"')
        except Exception:  # only its field's serializer can encode it
            return value

    def _in_record(self, sent: Any, received: Any, position: Position) -> FieldPath | None:
        cls = type(received)
        if type(sent) is not cls:
            generic = getattr(cls, "__pydantic_generic_metadata__", {}).get("origin")
            if not isinstance(sent, generic or cls):
                return self._in_converted_record(sent, received, position)
            if position.tells_apart(sent, received):
                return ()  # a union lists the subclass, but its base was chosen
        serialized_as: type = type(sent) if self.sends_subclass_fields else cls
        positions = position.fields(serialized_as)
        for field in serialized_fields(serialized_as):
            value = getattr(sent, field.name, _MISSING)
            if field.exclude_if is None or not field.exclude_if(value):
                copy = getattr(received, field.name, _MISSING)
                if (path := self.difference(value, copy, positions[field.name])) is not None:
                    return (field.name, *path)
        if (extra := getattr(received, "__pydantic_extra__", None)) is None:
            return None
        computed = getattr(cls, "model_computed_fields", ())
        extra = {key: extra[key] for key in extra if key not in computed}
        return self.difference(sent.__pydantic_extra__ or {}, extra, _UNTYPED)

    def _in_converted_record(
        self, sent: Any, received: Any, position: Position
    ) -> FieldPath | None:
        if is_record(type(sent)):
            sent = by_json_key(sent)
        if not isinstance(sent, Mapping) or not self._may_convert(position):
            return ()
        cls: type = type(received)
        fields = {field.key: field for field in serialized_fields(cls)}
        tag = getattr(getattr(received, "__struct_config__", None), "tag_field", None)
        for key, value in sent.items():
            if (field := fields.get(key)) is not None:
                copy = getattr(received, field.name, _MISSING)
                path = self.difference(value, copy, position.fields(cls)[field.name])
                if path is not None:
                    return (field.name, *path)
            elif tag is None or key != tag:
                return (key,)
        return None

    def _in_mapping(self, sent: Any, received: Any, position: Position) -> FieldPath | None:
        if is_record(type(sent)) and self._may_convert(position):
            fields = by_json_key(sent)
            if position.child(Slot.VALUE).is_untyped:
                # The record decides what it sends: it may omit defaults, or add computed fields.
                fields = {key: fields[key] for key in fields if key in received}
                received = {key: received[key] for key in fields}
            sent = fields
        if not isinstance(sent, Mapping) or len(sent) != len(received):
            return ()
        if sent.keys() != received.keys():
            keys = position.child(Slot.KEY)
            for before, after in zip(sent, received, strict=True):
                if not keys.is_untyped and self.difference(before, after, keys) is not None:
                    return ()
            received = dict(zip(sent, received.values(), strict=True))  # the keys changed type
        for key, value in sent.items():
            path = self.difference(value, received[key], position.child(Slot.VALUE, key))
            if path is not None:
                return (key, *path)
        return None

    def _in_collection(self, sent: Any, received: Any, position: Position) -> FieldPath | None:
        if not isinstance(sent, COLLECTIONS):
            is_open = position.child(Slot.ITEM).is_untyped and self._may_convert(position)
            return None if is_open and not isinstance(received, _SETS) else ()
        if _SCALARS.issuperset(map(type, chain(sent, received))) and sent == received:
            return None
        if not self._may_convert(position) and position.tells_apart(sent, received):
            return ()
        if isinstance(received, _SETS):
            return self._in_set(sent, received, position.child(Slot.ITEM))
        if len(sent) != len(received):
            return ()
        names = getattr(received, "_fields", range(len(sent)))
        for index, (before, after) in enumerate(zip(sent, received, strict=True)):
            path = self.difference(before, after, position.child(Slot.ITEM, index))
            if path is not None:
                return (names[index], *path)
        return None

    def _in_set(self, sent: Any, received: Any, position: Position) -> FieldPath | None:
        may_repeat = not isinstance(sent, _SETS)
        if len(sent) < len(received) or (len(sent) > len(received) and not may_repeat):
            return ()
        # An item may not equal its copy, so find the likely match by its JSON.
        by_text = {self._text_of(item): item for item in received}
        for item in sent:
            text = self._text_of(item)
            candidates = chain([by_text[text]], received) if text in by_text else received
            if all(self.difference(item, other, position) is not None for other in candidates):
                return ()
        return None


class _Field(NamedTuple):
    name: str
    key: str  # its name in JSON
    exclude_if: Callable[[Any], bool] | None


@functools.lru_cache(maxsize=1_024)
def serialized_fields(cls: type) -> list[_Field]:
    """Return the fields of a record that its library encodes."""
    fields = []
    infos = pydantic_fields(cls)
    annotations = fields_of(cls)
    keys = getattr(cls, "__struct_encode_fields__", annotations)
    for name, key in zip(annotations, keys, strict=True):
        info = infos.get(name)
        is_private = attrs.has(cls) and name.startswith("_")  # msgspec omits these
        if not is_private and not getattr(info, "exclude", False):
            field = _Field(
                name=name,
                key=getattr(info, "serialization_alias", None) or key,
                exclude_if=getattr(info, "exclude_if", None),
            )
            fields.append(field)
    return fields


def by_json_key(record: Any) -> dict[str, Any]:
    """Return the values of those fields, by their names in JSON."""
    cls: type = type(record)
    return {field.key: getattr(record, field.name, None) for field in serialized_fields(cls)}


def _is_opaque(value: Any) -> bool:
    """Return whether the JSON of `value` can stand for something else: null, base64 or a mask."""
    is_binary = isinstance(value, bytes | bytearray | memoryview)
    return value is None or value is _MISSING or is_binary or hasattr(value, "get_secret_value")


def _is_lost(sent: Any, received: Any) -> bool:
    """Return whether an untyped value, which arrived as a JSON scalar, has lost its content."""
    if isinstance(sent, (str, int, float, Mapping, *COLLECTIONS)) or sent is None:
        return not _is_equal(sent, received)
    return hasattr(sent, "get_secret_value") and received == SECRET_MASK


def _is_equal(sent: Any, received: Any) -> bool:
    if hasattr(sent, "tolist") and hasattr(received, "tolist"):  # arrays compare item by item
        return bool(sent.tolist() == received.tolist())
    if sent == received or (sent != sent and received != received):  # noqa: PLR0124 - NaN
        return True
    if type(sent) is not type(received):
        return False
    if isinstance(sent, datetime.datetime | datetime.time):
        # In the hour that repeats when clocks go back, times in different zones are never equal.
        return bool(sent.isoformat() == received.isoformat())
    compares_identity = sent.__eq__(received) is NotImplemented
    state = sent.__getstate__() if compares_identity else None
    return state is not None and bool(state == received.__getstate__())
