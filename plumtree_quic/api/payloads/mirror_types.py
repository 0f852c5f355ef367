"""Lets pydantic enforce its constraints in a type whose JSON form is msgspec's.

pydantic cannot decode such a type itself. It reads bytes and decimals differently, skips fields
with `init=False`, and ignores the type arguments of a base class. Decoding with both libraries
would run `__post_init__` twice, and on invalid values. So pydantic validates a *mirror* of the
type, in which each class is a TypedDict that builds the instance, and msgspec reads the leaves.
A leaf is any part without such a class, as in `list[PositiveInt] | None`.
"""

import dataclasses
import functools
import inspect
import typing
from collections.abc import Callable, Iterator, Sized
from typing import Annotated, Any, NotRequired, TypedDict

import pydantic
from pydantic import AfterValidator, BeforeValidator, PlainValidator, WrapValidator
from pydantic.fields import FieldInfo

from plumtree_quic.api.payloads.constraints import (
    comes_from,
    decorators_of,
    has_msgspec_constraint,
    has_pydantic_constraint,
    limits_of,
)
from plumtree_quic.api.payloads.type_hints import (
    base_of,
    class_of,
    fields_of,
    is_record,
    is_typed_dict,
    is_union,
    members_of,
    parts_of,
    unwrap,
)

Reader = Callable[[Any], Any]
"""Converts parsed JSON to a value of one type."""

_CONFIG = pydantic.ConfigDict(arbitrary_types_allowed=True, populate_by_name=True)
_CONTAINERS: tuple[Any, ...] = (list, set, frozenset, tuple, dict)
# These select a JSON form, which msgspec decides here.
_FORMATS: tuple[Any, ...] = (
    pydantic.Json,
    pydantic.Discriminator,
    pydantic.EncodedBytes,
    pydantic.EncodedStr,
)
_INPUT_VALIDATORS = (BeforeValidator, PlainValidator, WrapValidator)
_VALIDATOR_BY_MODE: dict[str, Any] = {
    "before": BeforeValidator,
    "plain": PlainValidator,
    "wrap": WrapValidator,
    "after": AfterValidator,
}


def validating_reader(kind: Any, reader_for: Callable[[Any], Reader]) -> Reader:
    """Return a reader that raises pydantic's ValidationError. `reader_for` reads the leaves."""
    mirror = _Mirrors(reader_for, config={}, records=[]).of(kind)
    adapter: Any = pydantic.TypeAdapter(tuple[mirror], config=_CONFIG)  # type: ignore[valid-type]
    # The leaves are read strictly. pydantic's strict mode would also reject a list for a tuple.
    return lambda data: adapter.validate_python([data], strict=False)[0]


@dataclasses.dataclass(frozen=True)
class _Mirrors:
    """Builds mirror types.

    Attributes:
        config: the pydantic config of the enclosing class, which can constrain any field.
        records: the type and config of each class so far, and its mirror, for recursive types.
    """

    reader_for: Callable[[Any], Reader]
    config: dict[str, Any]
    records: list[tuple[object, Any]]

    def of(self, kind: Any) -> Any:
        """Return the mirror of `kind`."""
        if kind is ... or kind is type(None):
            return kind
        bare, marks = unwrap(kind)
        msgspec_marks = [mark for mark in marks if comes_from(type(mark), "msgspec")]
        leaf = _annotate(bare, *msgspec_marks)
        if not self.config and not has_pydantic_constraint(kind):
            return _annotate(Any, AfterValidator(self.reader_for(leaf)))
        marks = list(_without_format(marks))
        if not _is_leaf(bare):
            lengths = [
                pydantic.Field(min_length=mark.min_length, max_length=mark.max_length)
                for mark in msgspec_marks
            ]
            return _annotate(self._of_composite(bare), *lengths, *marks)
        # The last mark gets the input first, and the type's own validators expect plain JSON.
        takes_input = [isinstance(mark, _INPUT_VALIDATORS) for mark in marks]
        if any(takes_input) and _is_plain_json(leaf):
            return _annotate(bare, *marks)  # they may rely on pydantic to convert "1" to 1
        marks.insert([*takes_input, True].index(True), BeforeValidator(self.reader_for(leaf)))
        return _annotate(bare, *marks)

    def _of_composite(self, kind: Any) -> Any:
        """Return the mirror of a union, class or container."""
        cls = class_of(kind)
        arguments = typing.get_args(kind)
        if is_union(kind):
            return self._of_union(arguments)
        if _has_fields(cls):
            return self._of_class(kind)
        if dict in cls.__mro__[1:]:
            build = AfterValidator(lambda items: cls(items))  # noqa: PLW0108 - needs a signature
            return _annotate(self.of(base_of(kind)), build, *_own_schema_check(cls))
        # msgspec decodes an abstract type, such as Sequence, as the first container that fits.
        container = next(each for each in _CONTAINERS if issubclass(each, cls))
        if container is dict:
            keys = dataclasses.replace(self, reader_for=self._key_reader_for)
            return container[keys.of(arguments[0]), self.of(arguments[1])]
        items = tuple(map(self.of, arguments))
        return _annotate(container[items], pydantic.Field(fail_fast=True))

    def _of_union(self, arguments: tuple[Any, ...]) -> Any:
        # msgspec's UnsetType stands for an absent field, and has no JSON form.
        members = [each for each in arguments if getattr(each, "__name__", "") != "UnsetType"]
        # Read the leaves together, or `float` would take the values of `int`.
        leaves = [each for each in members if each is not type(None) and _is_leaf(each)]
        joined = self.of(_union(leaves)) if leaves else None
        return _union([joined if each in leaves else self.of(each) for each in members])

    def _key_reader_for(self, kind: Any) -> Reader:
        """A key is a string in JSON, whatever its type."""
        read = self.reader_for(dict[kind, None])
        return lambda key: next(iter(read({key: None})))

    def _of_class(self, kind: Any) -> Any:
        cls = class_of(kind)
        fields = fields_of(kind)
        config = getattr(cls, "__pydantic_config__", self.config)
        if is_record(cls) and not dataclasses.is_dataclass(cls):
            has_own_rules = config is not self.config or decorators_of(cls)
            if has_own_rules or any(map(has_pydantic_constraint, fields.values())):
                raise TypeError(
                    f"pydantic cannot check its constraints in {cls.__name__}, an attrs class or a "
                    "Struct: use msgspec.Meta"
                )
            return _annotate(Any, AfterValidator(self.reader_for(kind)), *_own_schema_check(cls))
        for key, mirror in self.records:
            if key == (kind, config):
                return mirror

        shape = typing.cast("Any", TypedDict)(cls.__name__, dict.fromkeys(fields, Any))
        shape.__pydantic_config__ = {**config, **_CONFIG}
        build = WrapValidator(functools.partial(_build, cls))
        mirror = _annotate(shape, build, *_validators_of(cls, None), *_own_schema_check(cls))
        self.records.append(((kind, config), mirror))
        inner = dataclasses.replace(self, config=config)
        shape.__annotations__ = {name: inner._of_field(cls, name, fields[name]) for name in fields}
        return mirror

    def _of_field(self, cls: Any, name: str, kind: Any) -> Any:
        field = getattr(cls, "__dataclass_fields__", {}).get(name)
        limits = _limits_for(field, kind) if field else []
        bare, marks = unwrap(kind)
        mirror = self.of(_annotate(bare, *limits, *marks, *_validators_of(cls, name)))
        if field is None:
            return NotRequired[mirror] if _is_optional(cls, name, kind) else mirror
        source = field.default if isinstance(field.default, FieldInfo) else field
        if callable(source.default_factory):
            return _annotate(mirror, pydantic.Field(default_factory=source.default_factory))
        if source.default is not dataclasses.MISSING:
            return _annotate(mirror, pydantic.Field(default=source.default))
        return mirror


def _annotate(kind: Any, *marks: object) -> Any:
    return Annotated[kind, *marks] if marks else kind


def _union(members: list[Any]) -> Any:
    return typing.Union[tuple(members)]  # noqa: UP007 - the members are known only at run time


def _has_fields(cls: type) -> bool:
    return is_record(cls) or is_typed_dict(cls) or hasattr(cls, "_fields")


def _is_leaf(kind: Any) -> bool:
    """Return whether pydantic can validate a value of `kind` after msgspec has decoded it."""
    parts = parts_of(kind)
    for part in parts.types:
        if isinstance(cls := class_of(part), type):
            is_abstract = cls.__module__ == "collections.abc" and typing.get_args(part)
            if is_abstract or _has_fields(cls) or dict in cls.__mro__[1:]:
                return False
    return not any(isinstance(mark, _INPUT_VALIDATORS + _FORMATS) for mark in parts.metadata)


def _is_plain_json(kind: Any) -> bool:
    """Return whether pydantic can read `kind` without msgspec's help."""
    plain = (str, int, float, bool, type(None), ..., Annotated, *_CONTAINERS)
    parts = [part for part in parts_of(kind).types if not is_union(part)]
    return all(class_of(part) in plain for part in parts) and not has_msgspec_constraint(kind)


def _without_format(marks: list[Any]) -> Iterator[Any]:
    for mark in marks:
        if isinstance(mark, FieldInfo) and mark.discriminator is not None:
            yield from mark.metadata
        elif not isinstance(mark, _FORMATS):
            yield mark


def _limits_for(field: "dataclasses.Field[Any]", kind: Any) -> list[Any]:
    """Return the constraints of a dataclass's field that are not in its annotation."""
    if isinstance(field.default, FieldInfo):
        return [field.default]
    limits = limits_of(field)
    classes = [cls for cls in map(class_of, members_of(kind)) if isinstance(cls, type)]
    # Other tools read `metadata` too. A date's "pattern", for example, is not meant for pydantic.
    for name, base in (("pattern", str), ("min_length", Sized), ("max_length", Sized)):
        if not any(issubclass(cls, base) for cls in classes):
            limits.pop(name, None)
    return [pydantic.Field(**limits)] if limits else []


def _is_optional(cls: Any, name: str, kind: Any) -> bool:
    """Return whether a field of a TypedDict or NamedTuple may be absent."""
    if not is_typed_dict(cls):
        return name in cls._field_defaults
    # With postponed annotations, `__optional_keys__` misses the qualifiers.
    while (origin := typing.get_origin(kind)) is Annotated:
        kind = kind.__origin__
    return origin is NotRequired or (
        origin is not typing.Required and name in cls.__optional_keys__
    )


def _build(cls: Any, data: Any, validate_fields: Reader) -> Any:
    """Validate the fields in `data`, and build the instance as msgspec does."""
    if is_typed_dict(cls):
        return validate_fields(data)
    if isinstance(data, cls):
        return data  # from a validator
    if issubclass(cls, tuple):
        if not isinstance(data, list | tuple) or len(data) > len(cls._fields):
            raise ValueError("expected an array with at most one item per field")
        return cls(**validate_fields(dict(zip(cls._fields, data, strict=False))))
    values = validate_fields(data)
    # Skip any `__new__` that is written in Python, which may need arguments.
    new = next(base.__new__ for base in cls.__mro__ if inspect.isbuiltin(base.__new__))
    instance = new(cls)
    for field in dataclasses.fields(cls):
        object.__setattr__(instance, field.name, values[field.name])
    if hasattr(cls, "__post_init__"):
        instance.__post_init__()
    return instance


def _validators_of(cls: type, field_name: str | None) -> list[object]:
    """Return the validators that `cls` defines for one field, or with None, for the whole."""
    validators = []
    for name, info in decorators_of(cls).items():
        decorator = info.decorator_repr
        if decorator in ("@validator", "@root_validator"):
            raise TypeError(f"{decorator} works only in a pydantic model")
        if field_name is None:
            applies = decorator == "@model_validator"
        else:
            applies = decorator == "@field_validator" and bool({field_name, "*"} & set(info.fields))
        if applies:
            validators.append(_VALIDATOR_BY_MODE[info.mode](getattr(cls, name)))
    return validators


def _own_schema_check(cls: type) -> list[object]:
    """Return a validator if `cls` has a schema of its own, which may expect any JSON form."""
    if not hasattr(cls, "__get_pydantic_core_schema__"):
        return []
    adapter: Any = pydantic.TypeAdapter(cls)

    def check(instance: object) -> object:
        adapter.validate_python(adapter.dump_python(instance, round_trip=True, warnings=False))
        return instance

    return [AfterValidator(check)]
