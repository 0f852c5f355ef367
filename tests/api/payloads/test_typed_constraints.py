"""pydantic's constraints outside its models: they are enforced, and change nothing else."""

import datetime
import types
import warnings
from collections.abc import Collection
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Annotated, Any, Final, Generic, NamedTuple, NotRequired, TypedDict, TypeVar

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BeforeValidator, Field, PositiveInt, v1
from pydantic_core import core_schema

from plumtree_quic import ConfigError, InvalidPayload
from plumtree_quic.typed import decode, encode

T = TypeVar("T")


@dataclass
class Line:
    cents: PositiveInt


@dataclass
class Envelope(Generic[T]):
    body: T


@dataclass
class Tagged(Envelope[Line], Generic[T]):
    tag: T


@dataclass
class Event(Tagged[str]):
    pass


@dataclass
class Tree:
    size: PositiveInt
    children: "list[Tree]"


@dataclass
class Invoice:
    cents: int = field(init=False, default=7, metadata={"gt": 0})


class Partial(TypedDict):
    cents: PositiveInt
    note: "NotRequired[str]"


class Pair(NamedTuple):
    line: Line
    note: str = ""


@dataclass
class Range:
    low: int = 0
    high: int = 0

    @pydantic.field_validator("high")
    @classmethod
    def is_above_low(cls, high, info):
        assert high > info.data["low"]
        return high


@pydantic.dataclasses.dataclass
class Balance:
    cents: int

    @pydantic.model_validator(mode="after")
    def is_positive(self):
        assert self.cents > 0
        return self


@pydantic.with_config({"str_max_length": 1, "extra": "forbid", "strict": True})
@dataclass
class Configured:
    inner: Envelope[tuple[str, ...]]


@attrs.define
class Money:
    cents: int

    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        dump = core_schema.plain_serializer_function_ser_schema(lambda money: money.cents)
        cents = core_schema.int_schema(gt=0)
        return core_schema.no_info_after_validator_function(cls, cents, serialization=dump)


@pytest.mark.parametrize(
    ("kind", "template"),
    [
        (Event, b'{"body":{"cents":%d},"tag":"a"}'),
        (Tree, b'{"size":1,"children":[{"size":%d,"children":[]}]}'),
        (Invoice, b'{"cents":%d}'),
        (Partial, b'{"cents":%d}'),
        (Pair, b'[{"cents":%d}]'),
        (Range, b'{"high":%d}'),
        (Envelope[Balance], b'{"body":{"cents":%d}}'),
        (Configured, b'{"inner":{"body":["%d"]}}'),
        (Money, b'{"cents":%d}'),
        (Annotated[list[Partial], Field(min_length=1)], b'[{"cents":%d}]'),
        (Annotated[Line | None, Field(discriminator="cents")], b'{"cents":%d}'),
        (Envelope[PositiveInt | msgspec.UnsetType], b'{"body":%d}'),
        (Envelope[Line | msgspec.UnsetType], b'{"body":{"cents":%d}}'),
        (make_dataclass("Error", [("a", PositiveInt)], bases=(Exception,)), b'{"a":%d}'),
        (make_dataclass("Record", [("a", int, Field(gt=0))]), b'{"a":%d}'),
        (Collection[PositiveInt], b"[%d]"),
        (Collection[Line], b'[{"cents":%d}]'),
        (dict[Annotated[int, msgspec.Meta(gt=0)], Line], b'{"%d":{"cents":1}}'),
        (make_dataclass("Record", [("a", Final[PositiveInt])]), b'{"a":%d}'),
        (make_dataclass("Record", [("a", Balance)]), b'{"a":{"cents":%d}}'),
    ],
)
def test_constraint_is_enforced_and_a_valid_value_decodes_as_in_msgspec(kind, template):
    value = decode(template % 1, kind)
    assert value == msgspec.json.decode(template % 1, type=kind)
    assert encode(value, kind) == msgspec.json.encode(value)
    with pytest.raises(InvalidPayload):
        decode(template % -1, kind)


class Name(str):
    __slots__ = ()


class Labels(dict[Name, int]):
    pass


class Point(msgspec.Struct, array_like=True):
    x: int


DOCUMENTS = [
    *(b"1", b"true", b"null", b"1.0", b"1.10", b"1e999", b"1" * 30, b"0.12345678901234567890"),
    *(b'"1"', b'"+/+/"', b'"2020-01-01"', b"[]", b"[1]", b"[[1.5]]", b'{"1":1}', b'{"body":1}'),
]


@pytest.mark.parametrize(
    "kind",
    [
        *(int, bool, str, float, bytes, Decimal, datetime.date, Any, set, dict[int, int]),
        *(Name, Labels, Point, Envelope[int], int | msgspec.UnsetType, float | None),
    ],
)
def test_field_beside_a_constraint_decodes_as_without_it(kind):
    def outcome(count_kind, document):
        cls = make_dataclass("Record", [("count", count_kind), ("value", kind)])
        try:
            value = decode(b'{"count":1,"value":%b}' % document, cls).value
        except InvalidPayload:
            return InvalidPayload
        return type(value), repr(value)

    for document in DOCUMENTS:
        assert outcome(PositiveInt, document) == outcome(int, document)


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (Annotated[pydantic.PositiveFloat | None, Field(multiple_of=0.01)], b"19.99"),
        (Annotated[list[PositiveInt], BeforeValidator(lambda text: text.split(","))], b'"1,2"'),
        (pydantic.PositiveFloat | int, b"1152921504606846977"),
        (pydantic.PositiveFloat | Line | int, b"1152921504606846977"),
        (make_dataclass("Record", [("a", int, Field(3, gt=0))]), b"{}"),
        (make_dataclass("Record", [("a", list, Field(default_factory=list))]), b"{}"),
    ],
)
def test_valid_payload_decodes_as_in_pydantic(kind, payload):
    assert decode(payload, kind) == pydantic.TypeAdapter(kind).validate_json(payload)


def test_metadata_for_another_tool_is_not_a_constraint():
    kind = make_dataclass("Record", [("day", datetime.date, field(metadata={"pattern": "%Y"}))])
    assert decode(b'{"day":"2020-01-02"}', kind).day == datetime.date(2020, 1, 2)


@pytest.mark.parametrize("count", [int, PositiveInt])
@pytest.mark.parametrize("kind", [Name, Labels, dict[int, str]])
def test_error_names_the_innermost_field(count, kind):
    cls = make_dataclass("Record", [("count", count), ("outer", Envelope[kind])])
    with pytest.raises(InvalidPayload, match=r"field outer\.body is"):
        decode(b'{"count":1,"outer":{"body":{"a":"b"}}}', cls)


def test_post_init_runs_once_and_only_on_valid_fields():
    calls = []

    @dataclass
    class Price:
        count: PositiveInt
        amount: Decimal
        discount: PositiveInt = 0

        def __post_init__(self):
            calls.append(self.count)
            self.amount /= self.count

    assert decode(b'{"count":2,"amount":8}', Price).amount == 4
    with pytest.raises(InvalidPayload, match="field count"):
        decode(b'{"count":0,"amount":8}', Price)
    assert calls == [2]


def test_before_validator_gets_plain_json_and_may_return_the_instance():
    day = Annotated[datetime.date, BeforeValidator(lambda text: text.replace("/", "-"))]
    assert decode(b'"2020/01/02"', day) == datetime.date(2020, 1, 2)
    assert decode(b"3", Annotated[Line, BeforeValidator(Line)]) == Line(3)


@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (Configured, b'{"inner":{"body":[]},"unknown":1}'),
        (Annotated[list[Line], msgspec.Meta(min_length=1)], b"[]"),
        (Pair, b'[{"cents":1},"",""]'),
        (Pair, b'{"line":{"cents":1}}'),
        (Line, b'{"cents":true}'),
        (Line, b"{"),
        (make_dataclass("Record", [("a", int, Field(gt=0))]), b"{}"),
        pytest.param(Tree, b'{"size":1,"children":[' * 400 + b"]}" * 400, id="deep"),
    ],
)
def test_invalid_payload(kind, payload):
    with pytest.raises(InvalidPayload):
        decode(payload, kind)


def test_inherited_field_that_a_model_would_not_validate_is_refused():
    @dataclass
    class Repeated(Envelope[Line]):
        body: Line

    with pytest.raises(ConfigError, match="declare the field again"):
        decode(b"{}", pydantic.RootModel[Event])
    assert decode(b'{"body":{"cents":1}}', pydantic.RootModel[Repeated]).root == Repeated(Line(1))


def class_with(style, kind, **default):
    """Return a class with one field, `value`, whose default may be given under that name."""
    body = {"__annotations__": {"value": kind}, "__module__": __name__, **default}
    if style == "NamedTuple":
        return types.new_class("Record", (NamedTuple,), exec_body=lambda ns: ns.update(body))
    base = {"model": pydantic.BaseModel, "Struct": msgspec.Struct}.get(style, object)
    decorators = {
        "dataclass": dataclass,
        "pydantic dataclass": pydantic.dataclasses.dataclass,
        "attrs": attrs.define,
    }
    return decorators.get(style, lambda cls: cls)(type(base)("Record", (base,), body))


STYLES = ["model", "dataclass", "pydantic dataclass", "attrs", "Struct", "NamedTuple"]


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize(
    "limit",
    [
        {"gt": 0},
        {"regex": "a"},
        {"pattern": "a"},
        {"min_items": 1},
        {"const": True},
        {"exclude": True},
    ],
)
def test_constraint_of_pydantic_1_is_refused(style, limit):
    annotated = class_with(style, list[Annotated[Any, v1.Field(**limit)]])
    with_default = class_with(style, Any, value=v1.Field(1, **limit))
    for kind in (annotated, dict[str, with_default]):
        with pytest.raises(ConfigError, match=r"pydantic\.v1 would be ignored"):
            decode(b"{}", kind)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("make_field", [Field, v1.Field])
def test_field_without_a_constraint_is_accepted(style, make_field):
    kind = class_with(style, Annotated[int, make_field(title="Price", description="in cents")])
    assert decode(encode(kind(value=1)), kind).value == 1


def test_validator_and_type_of_pydantic_1_are_refused():
    @dataclass
    class Checked:
        value: int

        @v1.validator("value", allow_reuse=True)
        def is_positive(cls, value):
            assert value > 0

    class Model(v1.BaseModel):
        value: int

    @v1.dataclasses.dataclass
    class Order:
        value: v1.PositiveInt

    for kind in (Checked, Model, list[Model], Order, Envelope[v1.PositiveInt]):
        with warnings.catch_warnings(action="ignore"), pytest.raises(ConfigError):
            decode(b'{"value":-1}', kind)


@pytest.mark.parametrize("style", ["attrs", "Struct", "NamedTuple"])
def test_constraint_in_a_default_that_pydantic_never_sees_is_refused(style):
    with pytest.raises(ConfigError, match="cannot check a Field that is a default"):
        decode(b"{}", class_with(style, int, value=Field(1, gt=0)))
