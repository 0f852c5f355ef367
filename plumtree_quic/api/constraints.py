"""Detects which library's constraints a type uses, without importing pydantic or msgspec."""

import dataclasses
from typing import Any

from plumtree_quic.api.type_hints import (
    annotations_of,
    class_of,
    fields_of,
    inherited_arguments,
    is_typed_dict,
    parts_of,
)
from plumtree_quic.ids import NodeId

_PYDANTIC_HOOKS = ("__get_pydantic_core_schema__", "__pydantic_validator__", "__pydantic_config__")
# The arguments of `pydantic.Field` that limit a value.
_LIMITS = frozenset(
    {"gt", "ge", "lt", "le", "multiple_of", "allow_inf_nan", "max_digits", "decimal_places"}
    | {"min_length", "max_length", "pattern"}
)


def comes_from(cls: type, *packages: str) -> bool:
    """Return whether one of `packages` defines `cls` or a base class of it."""
    return any(base.__module__.partition(".")[0] in packages for base in cls.__mro__)


def has_pydantic_type(kind: Any) -> bool:
    """Return whether `kind` contains a model or another class of pydantic, such as SecretStr."""
    classes = [cls for cls in map(class_of, parts_of(kind).types) if isinstance(cls, type)]
    return any(comes_from(cls, "pydantic", "pydantic_core") for cls in classes)


def has_msgspec_constraint(kind: Any) -> bool:
    """Return whether pydantic would ignore something that msgspec enforces."""
    return any(comes_from(type(mark), "msgspec") for mark in parts_of(kind).metadata)


def has_pydantic_constraint(kind: Any) -> bool:
    """Return whether msgspec would ignore something that pydantic enforces."""
    return any(map(limits_of, _dataclass_fields(kind))) or any(
        comes_from(type(mark), "pydantic", "annotated_types")
        or any(hasattr(mark, hook) for hook in _PYDANTIC_HOOKS)
        for mark in _marks_of(kind)
    )


def limits_of(field: "dataclasses.Field[Any]") -> dict[str, Any]:
    """Return the constraints that pydantic reads from the `metadata` of a dataclass's field."""
    return {key: value for key, value in field.metadata.items() if key in _LIMITS}


def check_msgspec_can_encode(kind: Any) -> None:
    """Raise TypeError if `kind` uses a feature that works only when pydantic encodes it."""
    for mark in _marks_of(kind):
        name = type(getattr(mark, "decorator_info", mark)).__name__
        is_serializer = "Serializer" in name or getattr(mark, "exclude", None)
        if is_serializer and comes_from(type(mark), "pydantic"):
            raise TypeError("pydantic's serializers and `exclude` work only in a pydantic model")


def check_pydantic_can_validate(kind: Any) -> None:
    """Raise TypeError if pydantic, decoding `kind` by itself, would ignore a constraint."""
    if has_msgspec_constraint(kind):
        raise TypeError("pydantic would ignore msgspec.Meta: use pydantic.Field")
    for cls in map(class_of, parts_of(kind).types):
        if not hasattr(cls, "__dataclass_fields__") and not is_typed_dict(cls):
            continue
        for name, inherited in fields_of(cls).items():
            declared = parts_of(annotations_of(cls)[name]).types
            added = [each for each in parts_of(inherited).types if each not in declared]
            arguments = [each for each in inherited_arguments(cls) if each in added]
            if any(map(has_pydantic_constraint, arguments)):
                raise TypeError(
                    f"pydantic would not validate {cls.__name__}.{name}, whose type is an argument "
                    f"of a base class: declare the field again in {cls.__name__}"
                )


def _dataclass_fields(kind: Any) -> "list[dataclasses.Field[Any]]":
    classes = filter(dataclasses.is_dataclass, map(class_of, parts_of(kind).types))
    return [field for cls in classes for field in dataclasses.fields(cls)]


def _marks_of(kind: Any) -> list[Any]:
    """Return everything that can carry a constraint: metadata, defaults, classes and methods."""
    parts = parts_of(kind)
    defaults = [field.default for field in _dataclass_fields(kind)]
    marks = [*parts.metadata, *(each for each in defaults if type(each).__name__ == "FieldInfo")]
    for cls in map(class_of, parts.types):
        if isinstance(cls, type) and cls is not NodeId:
            marks.append(cls)
            attributes = (each for base in cls.__mro__ for each in vars(base).values())
            marks += [each for each in attributes if is_pydantic_decorator(each)]
    return marks


def is_pydantic_decorator(attribute: object) -> bool:
    """Return whether a class attribute is the result of a decorator such as `field_validator`."""
    return comes_from(type(attribute), "pydantic") and hasattr(attribute, "decorator_info")
