"""Lists the fields, types and constraints in a payload's type, without importing any library."""

import annotationlib
import collections
import dataclasses
import typing
from types import UnionType
from typing import Annotated, Any, NamedTuple

import attrs

UNTYPED_CONTAINERS = (dict, list, tuple, set, frozenset)
# By name, because typing_extensions can have its own.
_QUALIFIERS = ("Final", "Required", "NotRequired", "ReadOnly")


class Parts(NamedTuple):
    """Everything that a type contains, at any depth.

    Attributes:
        metadata: the extra arguments of each `Annotated`.
    """

    types: list[Any]
    metadata: list[Any]


def parts_of(kind: Any) -> Parts:
    """Return the parts of `kind`, which include `kind` itself."""
    types: list[Any] = []
    metadata: list[Any] = []
    pending = [kind]
    while pending:
        part = pending.pop()
        if part in types:
            continue
        types.append(part)
        origin = class_of(part)
        if origin is Annotated:
            pending.append(part.__origin__)
            metadata += part.__metadata__
            continue
        pending += typing.get_args(part)
        # These are the targets of a NewType, a `type` statement and a TypeVar.
        for link in ("__supertype__", "__value__", "__bound__"):
            if (target := getattr(origin, link, None)) is not None:
                pending.append(target)
        pending += getattr(origin, "__constraints__", ())
        if isinstance(origin, type):
            pending += annotations_of(origin).values()
            pending += inherited_arguments(origin)
    return Parts(types, metadata)


def class_of(kind: Any) -> Any:
    """Return `kind` without its type arguments."""
    return typing.get_origin(kind) or kind


def unwrap(kind: Any) -> tuple[Any, list[Any]]:
    """Return the type behind any aliases, qualifiers and `Annotated`, and the latter's metadata."""
    origin = class_of(kind)
    if origin is Annotated:
        bare, metadata = unwrap(kind.__origin__)
        return bare, [*metadata, *kind.__metadata__]
    if isinstance(origin, type):
        return kind, []
    if getattr(origin, "_name", None) in _QUALIFIERS:
        return unwrap((*typing.get_args(kind), Any)[0])
    if isinstance(kind, typing.TypeVar):
        return unwrap(typing.Union[kind.__constraints__ or kind.__bound__ or Any])  # noqa: UP007
    if isinstance(kind, typing.NewType):
        return unwrap(kind.__supertype__)
    if hasattr(origin, "__value__"):  # a `type` statement
        return unwrap(_substitute(origin.__value__, _bindings(kind)))
    return kind, []


def is_union(kind: Any) -> bool:
    """Return whether `kind` is a union, in either spelling."""
    return typing.get_origin(kind) in (typing.Union, UnionType)


def members_of(kind: Any) -> list[Any]:
    """Return the unwrapped members of a union, or else the unwrapped type alone."""
    bare, _ = unwrap(kind)
    if not is_union(bare):
        return [bare]
    return [member for each in typing.get_args(bare) for member in members_of(each)]


def base_of(kind: Any) -> Any:
    """Return the type from which a subclass of `str` or `dict` is built. Raises TypeError."""
    cls = class_of(kind)
    if issubclass(cls, str):
        return str
    if not issubclass(cls, dict) or issubclass(cls, collections.defaultdict):
        raise TypeError(f"msgspec does not support {cls.__name__}")
    arguments = typing.get_args(kind) or typing.get_args(getattr(cls, "__orig_bases__", [dict])[0])
    if issubclass(cls, collections.Counter) and arguments:
        arguments += (int,)
    return dict[arguments] if arguments else dict  # type: ignore[misc,valid-type]


def pydantic_fields(cls: type) -> dict[str, Any]:
    """Return the `FieldInfo` of each field of a pydantic model or pydantic dataclass."""
    return getattr(cls, "__pydantic_fields__", None) or getattr(cls, "model_fields", {})


def is_record(cls: type) -> bool:
    """Return whether instances of `cls` have their fields as attributes."""
    return (
        hasattr(cls, "__dataclass_fields__")
        or hasattr(cls, "__struct_fields__")
        or hasattr(cls, "__pydantic_validator__")
        or hasattr(cls, "__attrs_attrs__")
    )


def is_typed_dict(cls: type) -> bool:
    """Return whether `cls` is a TypedDict of typing or typing_extensions."""
    return hasattr(cls, "__required_keys__")


def is_root_model(value: object) -> bool:
    """Return whether `value` is a pydantic model that is encoded as its `root` alone."""
    return getattr(value, "__pydantic_root_model__", False)


def fields_of(kind: Any) -> dict[str, Any]:
    """Return the type of each field of a record, NamedTuple or TypedDict, generic or not."""
    bindings = _bindings_by_field(kind)
    annotations = annotations_of(class_of(kind))
    return {name: _substitute(each, bindings.get(name, {})) for name, each in annotations.items()}


def annotations_of(cls: type) -> dict[str, Any]:
    """Return the annotation of each field as it was written, with its type variables."""
    if infos := pydantic_fields(cls):
        return {name: info.rebuild_annotation() for name, info in infos.items()}
    if dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
    elif attrs.has(cls):
        names = [field.name for field in attrs.fields(cls)]
    elif is_typed_dict(cls):
        names = list(_own_annotations(cls))
    else:
        names = list(getattr(cls, "__struct_fields__", getattr(cls, "_fields", ())))
    try:
        hints = typing.get_type_hints(cls, include_extras=True) if names else {}
    except NameError:
        hints = _own_annotations(cls)  # the library resolves the name, or refuses the type
    return {name: hints.get(name, Any) for name in names}


def _own_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations in the body of `cls`, which may use names that are not defined."""
    return annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF)


def defaults_of(cls: type) -> list[Any]:
    """Return the default values of the fields of a record or NamedTuple."""
    fields: list[Any] = [*pydantic_fields(cls).values(), *getattr(cls, "__attrs_attrs__", ())]
    if dataclasses.is_dataclass(cls):
        fields += dataclasses.fields(cls)
    return [
        *(field.default for field in fields),
        *getattr(cls, "__struct_defaults__", ()),
        *getattr(cls, "_field_defaults", {}).values(),
    ]


def inherited_arguments(cls: type) -> list[Any]:
    """Return the type arguments of all base classes, such as Line in Event(Envelope[Line])."""
    bases = [base for each in cls.__mro__ for base in _bases_of(each)]
    return [argument for base in bases for argument in typing.get_args(base)]


def _bases_of(cls: type) -> list[Any]:
    bases = vars(cls).get("__orig_bases__", cls.__bases__)
    classes = [base for base in bases if isinstance(class_of(base), type)]
    return [base for base in classes if class_of(base) not in (typing.Generic, typing.Protocol)]


def _bindings(kind: Any) -> dict[Any, Any]:
    """Return the argument that `kind` gives each type variable of its class."""
    variables = getattr(class_of(kind), "__parameters__", ())
    return dict(zip(variables, typing.get_args(kind), strict=False))


def _bindings_by_field(kind: Any) -> dict[str, dict[Any, Any]]:
    """A class and its base can use the same type variable for different types."""
    cls = class_of(kind)
    own = _bindings(kind)
    by_field: dict[str, dict[Any, Any]] = {}
    for base in reversed(_bases_of(cls)):
        by_field |= _bindings_by_field(_substitute(base, own))
    if own:
        for name in _own_annotations(cls):
            if not (is_typed_dict(cls) and name in by_field):  # it repeats inherited annotations
                by_field[name] = own
    return by_field


def _substitute(kind: Any, bindings: dict[Any, Any]) -> Any:
    if isinstance(kind, typing.TypeVar):
        return bindings.get(kind, kind)
    variables = getattr(kind, "__parameters__", ()) if bindings and typing.get_args(kind) else ()
    return kind[tuple(bindings.get(each, each) for each in variables)] if variables else kind
