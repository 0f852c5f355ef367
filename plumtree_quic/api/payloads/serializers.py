"""Finds pydantic's serializers and excluded fields in a type, without importing pydantic."""

import functools
import typing
from typing import Any

from plumtree_quic.api.payloads.constraints import decorators_of, is_serializer, marks_of
from plumtree_quic.api.payloads.type_hints import (
    class_of,
    fields_of,
    parts_of,
    pydantic_fields,
    unwrap,
)


def serializers_in(kind: Any) -> list[Any]:
    """Return the serializers in an annotation, apart from those inside its classes."""
    serializers = []
    parts = [kind]
    for part in parts:
        bare, marks = unwrap(part)
        serializers += [mark for mark in marks if hasattr(mark, "when_used")]
        parts += [each for each in typing.get_args(bare) if each not in parts]
    return serializers


@functools.lru_cache(maxsize=1_024)
def serializers_of(cls: type) -> dict[str | None, list[Any]]:
    """Return the serializers of each field of a class, and under None, those of the whole."""
    found: dict[str | None, list[Any]] = {None: []}
    fields = fields_of(cls)
    for name, kind in fields.items():
        found[name] = serializers_in(kind)
    for info in decorators_of(cls).values():
        if info.decorator_repr == "@model_serializer":
            found[None].append(info)
        elif info.decorator_repr == "@field_serializer":
            for name in fields.keys() if "*" in info.fields else fields.keys() & info.fields:
                found[name].append(info)
    return found


def has_custom_output(kind: Any) -> bool:
    """Return whether `kind` has a serializer or an excluded field, at any depth."""
    marks = marks_of(kind)
    for cls in map(class_of, parts_of(kind).types):
        if isinstance(cls, type):
            marks += [*pydantic_fields(cls).values(), *decorators_of(cls).values()]
    return any(is_serializer(mark) or getattr(mark, "exclude_if", None) for mark in marks)
