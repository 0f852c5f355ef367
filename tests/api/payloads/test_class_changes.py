"""`Queue.enqueue` refuses a job that would arrive as another class, or with such a part."""

import enum
from collections.abc import Iterable
from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import attrs
import msgspec
import pydantic
import pytest

from plumtree_quic import ConfigError, Queue
from plumtree_quic.typed import TypedTopic, decode, encode

NODE = SimpleNamespace(_enqueue=lambda job, _timeout_s: job.payload, broadcast=lambda data, _: data)


def received(kind, job):
    queue = Queue("jobs", kind, publishers="a", workers="w")
    return queue.topic.decode(queue.enqueue(NODE, job))


@dataclass(frozen=True)
class Data:
    cents: int = 1


@dataclass(frozen=True)
class SubData(Data):
    dry_run: bool = True


@attrs.frozen
class Attrs:
    cents: int = 1


@attrs.frozen
class SubAttrs(Attrs):
    dry_run: bool = True


class Struct(msgspec.Struct, frozen=True):
    cents: int = 1


class SubStruct(Struct):
    dry_run: bool = True


class Model(pydantic.BaseModel, frozen=True):
    cents: int = 1


class SubModel(Model):
    dry_run: bool = True


class Row(NamedTuple):
    cents: int = 1


class SubRow(Row):
    pass


PAIRS = [(Data, SubData), (Attrs, SubAttrs), (Struct, SubStruct), (Model, SubModel), (Row, SubRow)]


def in_dataclass(cls, value):
    outer = make_dataclass("Outer", [("payment", cls)])
    return outer, outer(value)


SHAPES = {
    "alone": lambda cls, value: (cls, value),
    "optional": lambda cls, value: (cls | None, value),
    "list": lambda cls, value: (list[cls], [cls(), value]),
    "tuple": lambda cls, value: (tuple[int, cls], (1, value)),
    "dict": lambda cls, value: (dict[int, list[cls]], {1: [cls()], 2: [value]}),
    "typed dict": lambda cls, value: (TypedDict("Outer", {"payment": cls}), {"payment": value}),
    "field": in_dataclass,
}


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
@pytest.mark.parametrize(("base", "subclass"), PAIRS)
def test_subclass_is_refused_and_the_declared_class_is_not(base, subclass, shape):
    kind, job = shape(base, base())
    assert received(kind, job) == job
    with pytest.raises(ConfigError, match=f"from {subclass.__name__} to {base.__name__}"):
        received(*shape(base, subclass()))


@pytest.mark.parametrize("base", [Data, Attrs, Struct, Model])
def test_subclass_without_fields_of_its_own_is_refused(base):
    subclass = type(base)("Refund", (base,), {})
    subclass = attrs.frozen(subclass) if base is Attrs else subclass
    with pytest.raises(ConfigError, match="from Refund to"):
        received(base, subclass())


class Order(pydantic.BaseModel):
    payment: Model


class Wrapped(Order):
    @pydantic.model_serializer(mode="wrap")
    def dump(self, handler):
        return handler(self)


class DuckTyped(pydantic.BaseModel):
    payment: pydantic.SerializeAsAny[Model]


class Stream(pydantic.BaseModel):
    payments: Iterable[Model]


class Batch(pydantic.RootModel[list[Model]]):
    pass


class Color(enum.Enum):
    RED = 1


class Size(enum.Enum):
    SMALL = 1


@pytest.mark.parametrize(
    ("kind", "job"),
    [
        (Order, {"payment": SubModel()}),
        (Wrapped, Wrapped(payment=SubModel())),
        (DuckTyped, DuckTyped(payment=SubModel())),
        (Stream, Stream(payments=[SubModel()])),
        (Batch, Batch([SubModel()])),
        (frozenset[Data], frozenset({Data(), SubData(2)})),
        (Data, Attrs()),
        (Color, Size.SMALL),
        (dict[str, int] | Model, Model()),
    ],
)
def test_other_changes_of_class_are_refused(kind, job):
    with pytest.raises(ConfigError):
        received(kind, job)


def test_error_names_the_field_and_the_remedy_but_no_key():
    with pytest.raises(ConfigError, match=r"field payment would change.*Declare a union") as error:
        received(dict[str, Order], {"secret": Order(payment=SubModel())})
    assert "secret" not in str(error.value)


class Payment(msgspec.Struct, tag=True):
    cents: int


class Refund(Payment):
    reason: str


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Lion(Cat):
    kind: Literal["lion"] = "lion"


class Page[T](pydantic.BaseModel):
    item: T


def upgrade(value):
    return SubModel(**value) if isinstance(value, dict) and "dry_run" in value else value


@pytest.mark.parametrize(
    ("kind", "job"),
    [
        (Payment | Refund, Refund(1, "damaged")),
        (list[Payment | Refund], [Payment(1), Refund(1, "damaged")]),
        (Annotated[Cat | Lion, pydantic.Field(discriminator="kind")], Lion()),
        (Model | SubModel, SubModel()),
        (Annotated[pydantic.SerializeAsAny[Model], pydantic.BeforeValidator(upgrade)], SubModel()),
        (Page[int], Page[int](item=1)),
        (Page, Page[int](item=1)),
        (Batch, Batch([Model()])),
    ],
)
def test_job_that_keeps_its_class_is_sent(kind, job):
    assert received(kind, job) == job


def test_plain_data_is_converted_as_declared():
    assert received(Data, {"cents": 2}) == Data(2)
    assert received(dict[str, Any], {"payment": Data()}) == {"payment": {"cents": 1}}
    assert received(dict, {"payment": Data()}) == {"payment": {"cents": 1}}
    assert received(int, enum.IntEnum("Level", "LOW").LOW) == 1
    assert list(received(Stream, Stream(payments=[Model()])).payments) == [Model()]


def test_validator_may_reorder_and_drop_items():
    kind = Annotated[list[Cat | Lion], pydantic.AfterValidator(lambda cats: cats[:0:-1])]
    assert received(kind, [Cat(), Cat(), Lion()]) == [Lion(), Cat()]


@pytest.mark.parametrize(("base", "subclass"), PAIRS)
def test_encode_and_topics_still_send_a_subclass(base, subclass):
    assert decode(encode(subclass(), base), base) == base()
    assert decode(TypedTopic("jobs", base).publish(NODE, subclass()), base) == base()
