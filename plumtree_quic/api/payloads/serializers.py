"""Finds pydantic's serializers and excluded and computed fields, without importing pydantic."""

import functools
import typing
from typing import Any

from plumtree_quic.api.payloads.constraints import decorators_of, is_serializer, marks_of
from plumtree_quic.api.payloads.type_hints import (
    class_of,
    fields_of,
    is_record,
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
    computed = {name: _return_type(info) for name, info in computed_fields(cls).items()}
    fields = fields_of(cls) | computed
    for name, kind in fields.items():
        found[name] = serializers_in(kind)
    for info in decorators_of(cls).values():
        if info.decorator_repr == "@model_serializer":
            found[None].append(info)
        elif info.decorator_repr == "@field_serializer":
            for name in fields.keys() if "*" in info.fields else fields.keys() & info.fields:
                found[name].append(info)
    return found


@functools.lru_cache(maxsize=1_024)
def computed_fields(cls: type) -> dict[str, Any]:
    """Return the `ComputedFieldInfo` of each computed field of a class."""
    infos = decorators_of(cls).items() if is_record(cls) else ()
    return {name: info for name, info in infos if info.decorator_repr == "@computed_field"}


def _return_type(info: Any) -> Any:
    if type(info.return_type).__name__ != "PydanticUndefinedType":
        return info.return_type
    wrapped = info.wrapped_property  # a property or cached_property
    getter = getattr(wrapped, "fget", None) or getattr(wrapped, "func", None)
    try:
        return typing.get_type_hints(getter, include_extras=True).get("return", Any)
    except NameError, TypeError:
        return Any  # only pydantic can resolve it


def has_custom_output(kind: Any) -> bool:
    """Return whether `kind` has a serializer or an excluded field, at any depth."""
    marks = marks_of(kind)
    for cls in map(class_of, parts_of(kind).types):
        if isinstance(cls, type):
            marks += [*pydantic_fields(cls).values(), *decorators_of(cls).values()]
    return any(is_serializer(mark) or getattr(mark, "exclude_if", None) for mark in marks)
