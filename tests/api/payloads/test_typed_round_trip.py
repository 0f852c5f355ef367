"""Generated types and values: each arrives as it was sent, and no constraint is ignored."""

import dataclasses
import datetime
import decimal
import enum
import itertools
import json
import math
import os
import types
import uuid
from typing import Annotated, Any, Generic, NamedTuple, TypedDict, TypeVar

import annotated_types
import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from plumtree_quic import ConfigError, InvalidPayload, NodeId
from plumtree_quic.typed import decode, encode

pytestmark = pytest.mark.slow

EXAMPLES = int(os.environ.get("TYPED_EXAMPLES", "40"))
LIBRARIES = ("pydantic", "dataclasses", "attrs", "msgspec")
T = TypeVar("T")
class_numbers = itertools.count()


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Shape(NamedTuple):
    """A type, and a strategy for pairs of a value and whether `encode` may refuse it."""

    kind: Any
    values: st.SearchStrategy


def leaf(kind, values, may_refuse=lambda value: False):
    return Shape(kind, values.map(lambda value: (value, may_refuse(value))))


def leaves(library):
    shapes = [
        leaf(bool, st.booleans()),
        leaf(int, st.integers()),
        leaf(str, st.text(max_size=4) | st.just(NodeId("spiffe://shop/api"))),
        leaf(NodeId, st.just(NodeId("spiffe://shop/api"))),
        leaf(float, st.floats(), lambda value: not math.isfinite(value)),
        leaf(
            bytes,
            st.binary(max_size=4),
            lambda value: library == "pydantic" and not value.isascii(),
        ),
        leaf(decimal.Decimal, st.decimals(-1000, 1000, places=2)),
        leaf(uuid.UUID, st.uuids()),
        leaf(Color, st.sampled_from(Color)),
        leaf(datetime.datetime, st.datetimes(timezones=st.sampled_from([None, datetime.UTC]))),
        leaf(dict[str, Any], st.dictionaries(st.text(max_size=1), st.integers(), max_size=2)),
    ]
    if library in ("pydantic", "dataclasses"):
        shapes += 4 * [leaf(pydantic.PositiveInt, st.integers(min_value=1))]
    if library != "pydantic":
        return shapes
    secrets = st.text("abc", min_size=1).map(pydantic.SecretStr)
    return [*shapes, leaf(pydantic.SecretStr, secrets, lambda value: True)]


def collect(build, pairs):
    return build(value for value, _ in pairs), any(may_refuse for _, may_refuse in pairs)


def make_class(library, fields, bases=()):
    name = f"Record{next(class_numbers)}"
    if library == "pydantic":
        return pydantic.create_model(name, **{key: (kind, ...) for key, kind in fields.items()})
    if library == "TypedDict":
        return TypedDict(name, fields)
    if library == "no init":
        specs = [(*each, dataclasses.field(init=False, default=None)) for each in fields.items()]
        return dataclasses.make_dataclass(name, specs)
    if library == "inherited":
        return make_subclass("dataclasses", fields)
    if library == "msgspec":
        bases = (*bases, msgspec.Struct)
    body = {"__annotations__": fields, "__module__": __name__}
    cls = types.new_class(name, bases, exec_body=lambda namespace: namespace.update(body))
    if library == "msgspec":
        return cls
    return attrs.define(cls) if library == "attrs" else dataclasses.dataclass(cls)


def make_subclass(library, fields):
    """Return a class that inherits its first field from a generic class."""
    (name, kind), *others = fields.items()
    base = make_class(library, {name: T}, bases=(Generic[T],))
    return make_class(library, dict(others), bases=(base[kind],))


@st.composite
def records(draw, library, depth):
    members = draw(st.lists(shapes(library, depth - 1), min_size=1, max_size=3))
    fields = {f"field{n}": member.kind for n, member in enumerate(members)}
    if library == "pydantic":
        definitions = {}
        for name, kind in fields.items():
            keyword = draw(
                st.sampled_from(["title", "alias", "validation_alias", "serialization_alias"])
            )
            # With a default, a field that is sent under the wrong name is lost without an error.
            definitions[name] = (kind, pydantic.Field(None, **{keyword: name.upper()}))
        extra = draw(st.sampled_from(["ignore", "forbid", "allow"]))
        cls = pydantic.create_model("Model", __config__={"extra": extra}, **definitions)
    elif library == "dataclasses":
        cls = make_class(draw(st.sampled_from([library, "no init", "inherited"])), fields)
    else:
        cls = draw(st.sampled_from([make_class, make_subclass]))(library, fields)

    def build(values):
        if library == "dataclasses":
            instance = object.__new__(cls)
            vars(instance).update(zip(fields, values, strict=True))
            return instance
        if library != "pydantic":
            return cls(*values)
        names = [info.validation_alias or name for name, info in cls.model_fields.items()]
        return cls(**dict(zip(names, values, strict=True)))

    pairs = st.tuples(*(member.values for member in members))
    return Shape(cls, pairs.map(lambda each: collect(build, each)))


@st.composite
def shapes(draw, library, depth):
    form = draw(st.sampled_from(["leaf", "list", "tuple", "dict", "optional", "record"]))
    if depth <= 0 or form == "leaf":
        return draw(st.sampled_from(leaves(library)))
    if form == "record":
        return draw(records(library, depth))
    kind, values = draw(shapes(library, depth - 1))
    if form == "optional":
        return Shape(kind | None, values | st.just((None, False)))
    outer, build = {
        "list": (list[kind], list),
        "tuple": (tuple[kind, ...], tuple),
        "dict": (dict[int, kind], lambda items: dict(enumerate(items))),
    }[form]
    return Shape(outer, st.lists(values, max_size=2).map(lambda each: collect(build, each)))


@pytest.mark.parametrize("library", LIBRARIES)
@seed(1)
@settings(max_examples=EXAMPLES, database=None)
@given(data=st.data())
def test_value_arrives_as_it_was_sent_or_is_refused_by_field(library, data):
    kind, values = data.draw(records(library, depth=3))
    value, may_refuse = data.draw(values)
    try:
        payload = encode(value)
    except ConfigError as error:
        assert may_refuse
        assert "field field" in str(error).lower()  # noqa: PT017
    else:
        assert decode(payload, kind) == value


NUMBERS = st.integers(-4, 4)
TEXTS = st.text("aB ", max_size=4)


def check_even(number):
    assert number % 2 == 0
    return number


CONSTRAINTS = [
    (pydantic.PositiveInt, NUMBERS),
    (Annotated[int, pydantic.Field(le=1, multiple_of=2)], NUMBERS),
    (Annotated[int, annotated_types.Interval(gt=-2, lt=2)], NUMBERS),
    (Annotated[int, pydantic.AfterValidator(check_even)], NUMBERS),
    (Annotated[str, pydantic.StringConstraints(strip_whitespace=True, min_length=2)], TEXTS),
    (Annotated[str, pydantic.Field(pattern="^a")], TEXTS),
    (Annotated[pydantic.PositiveInt, pydantic.BeforeValidator(int)], NUMBERS.map(str) | TEXTS),
    (Annotated[decimal.Decimal, pydantic.Field(max_digits=2)], st.integers(95, 105).map(str)),
    (pydantic.UUID4, st.uuids(version=4).map(str) | st.uuids(version=1).map(str)),
    (dict[pydantic.PositiveInt, int], st.dictionaries(NUMBERS, NUMBERS, max_size=2)),
    (pydantic.PositiveInt | str, NUMBERS | TEXTS),
    (Annotated[list[int], annotated_types.MaxLen(1)], st.lists(NUMBERS, max_size=3)),
]


@seed(1)
@settings(max_examples=3 * EXAMPLES, database=None)
@given(data=st.data())
def test_constraint_gets_the_verdict_of_pydantic_or_the_type_is_refused(data):
    kind, values = data.draw(st.sampled_from(CONSTRAINTS))
    document = data.draw(values)
    # pydantic does not support the last three beside its models.
    classes = data.draw(st.sampled_from([LIBRARIES, ("TypedDict", "no init", "inherited")]))
    layers = data.draw(st.lists(st.sampled_from([*classes, "list", "optional"]), max_size=3))
    reference = kind  # the same type, with classes that pydantic knows
    for layer in layers:
        if layer == "list":
            kind, reference, document = list[kind], list[reference], [document]
        elif layer == "optional":
            kind, reference = kind | None, reference | None
        else:
            try:
                kind = make_class(layer, {"field": kind})
            except pydantic.PydanticSchemaGenerationError:
                return
            reference = make_class("dataclasses", {"field": reference})
            document = {"field": document}
    payload = json.dumps(document).encode()
    oracle = pydantic.TypeAdapter(reference)
    try:
        expected = json.loads(oracle.dump_json(oracle.validate_json(payload)))
    except pydantic.ValidationError:
        expected = InvalidPayload
    try:
        actual = json.loads(encode(decode(payload, kind), kind))
    except InvalidPayload:
        actual = InvalidPayload
    except ConfigError:
        assert {"attrs", "msgspec"} & set(layers)
        return
    assert actual == expected
