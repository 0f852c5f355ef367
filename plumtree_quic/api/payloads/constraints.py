"""Detects which library's constraints a type uses, without importing pydantic or msgspec.

A type whose constraints cannot be enforced is rejected when it is registered. The cases are:

- pydantic's constraints or dataclasses inside an attrs class or a Struct
- a constrained pydantic `Field` as a default in an attrs class or a Struct
- such a default in a NamedTuple, unless the type contains a pydantic model
- in a type that contains a pydantic model, a constraint or model that a dataclass inherits as a
  type argument, as in `class Event(Envelope[Order])`
- `msgspec.Meta` in a pydantic model
- `exclude`, pydantic's serializers, or the validators of pydantic 1 in a standard dataclass
- the constraints and `exclude` of `pydantic.v1.Field`
"""

import dataclasses
from typing import Any

from plumtree_quic.api.payloads.type_hints import (
    annotations_of,
    class_of,
    defaults_of,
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
# Its arguments that do not affect a value, and two attributes that it always has.
_DESCRIPTIVE = frozenset(
    {"title", "description", "examples", "deprecated", "json_schema_extra", "repr"}
    | {"annotation", "required"}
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
        for mark in marks_of(kind)
    )


def limits_of(field: "dataclasses.Field[Any]") -> dict[str, Any]:
    """Return the constraints that pydantic reads from the `metadata` of a dataclass's field."""
    return {key: value for key, value in field.metadata.items() if key in _LIMITS}


def check_nothing_is_ignored(kind: Any, *, pydantic_decodes: bool = False) -> None:
    """Raise TypeError if `kind` has a constraint that neither library would see."""
    parts = parts_of(kind)
    marks = list(parts.metadata)
    for cls in map(class_of, parts.types):
        if not isinstance(cls, type) or _is_from_pydantic_1(cls):
            continue  # a class of pydantic.v1 enforces its own constraints
        if hasattr(cls, "__pydantic_model__") and hasattr(cls, "__post_init__"):
            continue  # a dataclass of pydantic.v1 validates itself there
        defaults = defaults_of(cls)
        marks += defaults
        attributes = (each for base in cls.__mro__ for each in vars(base).values())
        marks += [each for each in attributes if isinstance(each, classmethod)]
        is_enforced = dataclasses.is_dataclass(cls) or (pydantic_decodes and issubclass(cls, tuple))
        if not is_enforced and any(
            type(each).__name__ == "FieldInfo" and getattr(each, "metadata", None)
            for each in defaults
        ):
            raise TypeError(
                f"pydantic cannot check a Field that is a default in {cls.__name__}: use "
                "msgspec.Meta, a dataclass or a model"
            )
    if any(map(_is_pydantic_1_constraint, marks)):
        raise TypeError(
            "the constraints and validators of pydantic.v1 would be ignored: import Field and "
            "field_validator from pydantic"
        )


def check_no_type_needs_pydantic_1(schema: object) -> None:
    """Raise TypeError if a required part of a core schema calls a validator of pydantic.v1.

    pydantic 2 passes such a validator the wrong arguments, so every payload would fail.
    """
    if isinstance(schema, dict) and schema.get("type") != "default":
        function = schema.get("function") if schema.get("type") == "with-info" else None
        if str(getattr(function, "__module__", "")).startswith("pydantic.v1."):
            name = getattr(getattr(function, "__self__", None), "__name__", "one of its types")
            raise TypeError(f"{name} needs pydantic.v1: use the types of pydantic 2")
        schema = list(schema.values())
    if isinstance(schema, list):
        for child in schema:
            check_no_type_needs_pydantic_1(child)


def _is_from_pydantic_1(cls: type) -> bool:
    return any(base.__module__.startswith("pydantic.v1.") for base in cls.__mro__)


def _is_pydantic_1_constraint(mark: Any) -> bool:
    if isinstance(mark, classmethod):
        return bool({"__validator_config__", "__root_validator_config__"} & vars(mark).keys())
    if not _is_from_pydantic_1(type(mark)) or not hasattr(mark, "get_constraints"):
        return False
    # Its Field keeps unknown arguments, such as pydantic 2's `pattern`, in `extra`.
    limits = mark.get_constraints() - {"allow_mutation"}
    return bool(limits or mark.const or mark.exclude or _LIMITS & mark.extra.keys())


def check_msgspec_can_encode(kind: Any) -> None:
    """Raise TypeError if `kind` uses a feature that works only when pydantic encodes it."""
    if any(map(is_serializer, marks_of(kind))):
        raise TypeError("pydantic's serializers and `exclude` work only in a pydantic model")


def is_serializer(mark: object) -> bool:
    """Return whether `mark` is one of pydantic's serializers, or excludes a field."""
    name = type(getattr(mark, "decorator_info", mark)).__name__
    changes_output = "Serializer" in name or getattr(mark, "exclude", None)
    return bool(changes_output) and comes_from(type(mark), "pydantic")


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


def marks_of(kind: Any) -> list[Any]:
    """Return everything that can carry a constraint: metadata, defaults, classes and methods."""
    parts = parts_of(kind)
    defaults = [field.default for field in _dataclass_fields(kind)]
    marks = [each for each in parts.metadata if not _is_documentation(each)]
    marks += [each for each in defaults if type(each).__name__ == "FieldInfo"]
    for cls in map(class_of, parts.types):
        if isinstance(cls, type) and cls is not NodeId:
            marks.append(cls)
            attributes = (each for base in cls.__mro__ for each in vars(base).values())
            marks += [each for each in attributes if is_pydantic_decorator(each)]
    return marks


def _is_documentation(mark: Any) -> bool:
    """Return whether `mark` is a pydantic `Field` that only describes a value."""
    if type(mark).__name__ != "FieldInfo" or not comes_from(type(mark), "pydantic"):
        return False
    if _is_from_pydantic_1(type(mark)):
        return not _is_pydantic_1_constraint(mark)
    return all(name in _DESCRIPTIVE for name, _ in mark.__repr_args__())


def is_pydantic_decorator(attribute: object) -> bool:
    """Return whether a class attribute is the result of a decorator such as `field_validator`."""
    return comes_from(type(attribute), "pydantic") and hasattr(attribute, "decorator_info")


def decorators_of(cls: type) -> dict[str, Any]:
    """Return the arguments of pydantic's decorators in `cls`, by method name."""
    infos: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        # A pydantic dataclass moves them from its methods to this attribute.
        if collected := vars(base).get("__pydantic_decorators__"):
            for group in dataclasses.fields(collected):
                infos |= {name: each.info for name, each in getattr(collected, group.name).items()}
        for name, attribute in vars(base).items():
            if is_pydantic_decorator(attribute):
                infos[name] = attribute.decorator_info
    return infos
