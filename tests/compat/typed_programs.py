"""Sends values through `encode`, a typed reply and a typed map, with the installed version.

Prints a JSON object with the three results of each sample: the payload, or null if it is rejected.
"""

import collections
import dataclasses
import datetime
import enum
import functools
import itertools
import json
import logging
import math
import uuid
import warnings
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple

import attrs
import msgspec
import pydantic
from pydantic import BaseModel, Field, PlainSerializer, SecretStr, v1
from pydantic_core import core_schema
from typing_extensions import TypedDict

from plumtree_quic import PlumtreeError
from plumtree_quic.testing import cluster, run_in_virtual_time
from plumtree_quic.typed import encode, typed

Rounded = Annotated[float, PlainSerializer(lambda number: round(number, 1))]
Doubled = Annotated[str, pydantic.AfterValidator(lambda text: 2 * text)]


def model(kind, default=..., **config):
    return pydantic.create_model("Model", __config__=config, value=(kind, default))


def lossy(kind, default=..., **config):
    """Return a model that never arrives as it was sent, because it rounds another field."""
    fields = {"value": (kind, default), "celsius": (Rounded, 21.4567)}
    return pydantic.create_model("Lossy", __config__=config, **fields)


def record(kind):
    return dataclasses.make_dataclass("Record", [("value", kind)])


Limit = model(float | None)
Bound = enum.Enum("Bound", {"NONE": math.inf})


class Legacy(v1.BaseModel):
    cents: int = v1.Field(gt=0)

    @v1.validator("cents", allow_reuse=True)
    def is_small(cls, cents):
        assert cents < 100
        return cents


with warnings.catch_warnings(action="ignore"):  # pydantic warns about mixing its versions
    WithoutLegacy = model(Legacy | None, Field(None, exclude=True))

    class Adapted(BaseModel):
        value: Legacy

        @pydantic.field_validator("value", mode="plain")
        @classmethod
        def load(cls, data):
            return Legacy.validate(data)

        @pydantic.field_serializer("value")
        def dump(self, value):
            return value.dict()


class Bridged(Legacy):
    @classmethod
    def __get_pydantic_core_schema__(cls, _source, _handler):
        dump = core_schema.plain_serializer_function_ser_schema(lambda value: value.dict())
        return core_schema.no_info_plain_validator_function(cls.validate, serialization=dump)


def for_json(kind, function):
    return Annotated[kind, PlainSerializer(function, when_used="json")]


@dataclass
class Quote:
    cents: int


@dataclass
class Discounted(Quote):
    extra: Any


@attrs.define
class AttrsQuote:
    cents: int


@attrs.define
class AttrsDiscounted(AttrsQuote):
    coupon: str


@attrs.define
class Connected:
    name: str
    _connection: int


@attrs.define
class Converted:
    cents: int = attrs.field(converter=lambda euros: 100 * euros)


class StructQuote(msgspec.Struct, rename="upper", omit_defaults=True):
    cents: int
    limit: float = math.inf


class StructDiscounted(StructQuote):
    coupon: str | None = ""


class DictQuote(TypedDict):
    cents: int


class Row(NamedTuple):
    cents: int


@dataclass
class Counted:
    count: int = field(init=False, default=0)

    def __post_init__(self):
        self.count += 1


@dataclass
class Checked:
    cents: int

    def __post_init__(self):
        if self.cents < 0:
            raise ValueError


class Enveloped(BaseModel):
    value: SecretStr | int

    @pydantic.model_serializer
    def as_event(self):
        return {"type": "event", "data": [self.value]}


class EnvelopedInJson(BaseModel):
    value: SecretStr | int

    @pydantic.model_serializer(mode="wrap", when_used="json")
    def as_event(self, serialize):
        return {"type": "event", "data": serialize(self)}


class Redacted(BaseModel, frozen=True):
    value: SecretStr

    @pydantic.field_serializer("value", when_used="json")
    def redact(self, value):
        return str(value)


class PassedOn(BaseModel):
    value: SecretStr

    @pydantic.field_serializer("*", mode="wrap", when_used="json")
    def keep(self, value, serialize):
        return serialize(value)


class Child(BaseModel):
    parent: Annotated[Any, PlainSerializer(lambda parent: "parent")] = None


class Cat(BaseModel, frozen=True):
    value: str


class Dog(BaseModel, frozen=True):
    value: str


class Fish(BaseModel):
    fins: int


class Total(BaseModel, extra="forbid"):
    cents: int = Field(serialization_alias="Cents")

    @pydantic.computed_field
    def tax(self) -> int:
        return self.cents // 5


class Stamped(BaseModel):
    received: Annotated[int, pydantic.AfterValidator(lambda _: next(CLOCK))] = 0

    @pydantic.computed_field
    def version(self) -> int:
        return 1


class Percent(NamedTuple):
    value: int = Field(ge=0, le=100)


def computing(kind, result, base=BaseModel, **config):
    """Return a model whose computed field has this type and result."""

    class Computing(base, **config):
        note: str | None = None

        @pydantic.computed_field
        def derived_value(self) -> kind:
            return result

    return Computing


class Hiding(computing(SecretStr, SecretStr("a"))):
    @pydantic.field_serializer("derived_value", when_used="json")
    def hide(self, secret):
        return str(secret)


@dataclass
class Ratio:
    @pydantic.computed_field
    @functools.cached_property
    def value(self) -> float:
        return math.nan


class Session(BaseModel):
    password: str = Field("", exclude=True)

    @pydantic.computed_field
    def token(self) -> SecretStr:
        return SecretStr(self.password)


Endless = computing(float, math.inf, frozen=True)
Extensible = model(int, extra="allow")
NullAsInfinity = Annotated[float, pydantic.BeforeValidator(lambda data: data or math.inf)]
CLOCK = itertools.count(1)
Open = enum.Enum("Open", {"NOW": 1})
Closed = enum.Enum("Closed", {"NOW": 1})
Login = model(SecretStr, frozen=True)


def changed(value, /, **attributes):
    vars(value).update(attributes)
    return value


def cyclic():
    child = Child()
    child.parent = child
    return child


# Each sample is a function, because encoding exhausts an iterator. It returns a value, or a value
# and its declared type.
INTENDED = {
    "field serializer": lambda: lossy(int)(value=1),
    "model serializer": lambda: Enveloped(value=1),
    "model serializer for JSON": lambda: EnvelopedInJson(value=1),
    "serializer of the payload": lambda: ([Cat(value="a")], for_json(list[Cat], len)),
    "serializer that cuts a cycle": cyclic,
    "serializer that reorders a union": lambda: model(
        Annotated[list[Cat | Fish], PlainSerializer(lambda pets: pets[::-1])]
    )(value=[Cat(value="a"), Fish(fins=1)]),
    "revealed secret": lambda: lossy(for_json(SecretStr, SecretStr.get_secret_value))(value="a"),
    "redacted secret": lambda: Redacted(value="a"),
    "redacted secrets": lambda: model(list[for_json(SecretStr, str)])(value=["a"]),
    "masked by a serializer": lambda: model(Annotated[SecretStr, PlainSerializer(str)])(value="a"),
    "empty secret": lambda: lossy(SecretStr)(value=""),
    "text like a mask": lambda: lossy(str)(value="*" * 10),
    "excluded field": lambda: model(str, Field(exclude=True))(value="a"),
    "excluded secret": lambda: model(SecretStr, Field(exclude=True))(value="a"),
    "excluded infinity": lambda: model(float, Field(exclude=True))(value=math.inf),
    "null by serializer": lambda: model(for_json(float, lambda _: None))(value=math.inf),
    "null by config": lambda: lossy(float, ser_json_inf_nan="null")(value=math.inf),
    "infinity as text": lambda: lossy(float, ser_json_inf_nan="strings")(value=math.inf),
    "infinity that arrives": lambda: model(float)(value=math.inf),
    "omitted infinity": lambda: (StructDiscounted(1, coupon=None), StructQuote),
    "validator": lambda: model(Doubled)(value="a"),
    "described field": lambda: msgspec.defstruct(
        "Described", [("value", Annotated[int, Field(description="in cents")])]
    )(1),
    "validator with a new result each time": Stamped,
    "converter": lambda: Converted(1),
    "init=False": Counted,
    "private attribute": lambda: Connected("a", 1),
    "changed after its check": lambda: changed(Checked(1), cents=-1),
    "unchecked assignment": lambda: changed(model(pydantic.PositiveInt)(value=1), value=-1),
    "dataclass subclass": lambda: (Discounted(1, "a"), Quote),
    "attrs subclass": lambda: (AttrsDiscounted(1, "a"), AttrsQuote),
    "nested subclass": lambda: ({"a": [Discounted(1, "a")]}, dict[str, list[Quote | None]]),
    "other class": lambda: (AttrsDiscounted(1, "a"), Quote),
    "extra key for a dataclass": lambda: ({"cents": 1, "coupon": "a"}, Quote),
    "extra key for a TypedDict": lambda: ({"cents": 1, "coupon": "a"}, DictQuote),
    "missing key": lambda: ({}, DictQuote),
    "longer tuple": lambda: ((1, 2), Row),
    "None without Optional": lambda: Quote(None),
    "float for an int": lambda: Quote(1.5),
    "large int for a float": lambda: record(float)(2**60 + 1),
    "dict for a str": lambda: ({"error": ["a", 1e16], uuid.UUID(int=1): None}, str),
    "int for a bool": lambda: (1, bool),
    "Iterable": lambda: model(Iterable[int])(value=[1, 2]),
    "Iterable of models": lambda: model(Iterable[Cat])(value=(Cat(value=x) for x in "ab")),
    "Iterable with None": lambda: lossy(Iterable[float | None])(value=[1.0, None]),
    "Iterable with a mask": lambda: model(Iterable[str])(value=[10 * "*"]),
    "Iterable of redacted secrets": lambda: model(Iterable[Redacted])(value=[Redacted(value="a")]),
    "start of an endless Iterable": lambda: model(
        for_json(Iterable[int], lambda items: list(itertools.islice(items, 2)))
    )(value=itertools.count()),
    "pydantic.v1 model with a validator": lambda: Adapted(value={"cents": 1}),
    "pydantic.v1 model with a schema": lambda: model(Bridged)(value={"cents": 1}),
    "pydantic.v1 model, excluded": WithoutLegacy,
    "Iterable with an alias": lambda: model(Iterable[int], Field(serialization_alias="v"))(
        value=[1, 2]
    ),
    "alias": lambda: lossy(int, Field(alias="Value"))(Value=1),
    "serialization alias": lambda: model(int, Field(serialization_alias="Value"))(value=1),
    "serialization alias, rounded": lambda: lossy(int, Field(serialization_alias="V"))(value=1),
    "computed field, forbid": lambda: Total(cents=5),
    "computed field, forbid, rounded": lambda: lossy(Total)(value=Total(cents=5)),
    "computed None": lambda: computing(float | None, None)(),
    "computed secret, revealed": lambda: computing(
        for_json(SecretStr, SecretStr.get_secret_value), SecretStr("a")
    )(),
    "computed secret, redacted": Hiding,
    "computed model with a redacted secret": lambda: computing(Redacted, Redacted(value="a"))(),
    "computed null by serializer": lambda: computing(
        for_json(float, lambda _: None), math.inf, alias_generator=str.upper
    )(),
    "computed null by config": lambda: computing(float, math.inf, ser_json_inf_nan="null")(),
    "computed infinity as text": lambda: computing(float, math.inf, ser_json_inf_nan="strings")(),
    "computed infinity, forbid": lambda: computing(float, math.inf, extra="forbid")(),
    "computed infinity, excluded": lambda: model(Endless, Field(Endless(), exclude=True))(),
    "computed NaN that msgspec omits": Ratio,
    "restored null beside a computed field": lambda: computing(int, 1, model(NullAsInfinity))(
        value=math.inf
    ),
    "Field of a NamedTuple in a model": lambda: model(Percent)(value=(1,)),
    "Field of a NamedTuple beside a model": lambda: (
        (Percent(1), Fish(fins=1)),
        tuple[Percent, Fish],
    ),
    "set of models": lambda: lossy(set[Cat])(value={Cat(value="a")}),
    "set of redacted secrets": lambda: lossy(set[Redacted])(value={Redacted(value="a")}),
    "deque": lambda: lossy(collections.deque[int | None])(value=[1, None]),
    "date or text": lambda: model(str | datetime.date)(value=datetime.date(2020, 1, 2)),
    "list or tuple": lambda: model(list[int] | tuple[int, ...])(value=(1,)),
    "keys of two types": lambda: model(dict[int | str, int])(value={1: 1, "a": 2}),
}
# Their types compute the lost field again. Each has the payload that is sent.
RECOMPUTED = {
    "computed secret": (lambda: computing(SecretStr, SecretStr("a"))(), '{"note":null}'),
    "computed model with a secret": (
        lambda: computing(list[Login], [Login(value="a")])(),
        '{"note":null}',
    ),
    "computed infinity": (Endless, '{"note":null}'),
    "computed infinity in a list": (lambda: ([Endless()], list[Endless]), '[{"note":null}]'),
    "computed infinity in a set": (
        lambda: model(set[Endless])(value={Endless()}),
        '{"value":[{"note":null}]}',
    ),
    "computed NaN in a dataclass": (lambda: model(Ratio)(value=Ratio()), '{"value":{}}'),
    "computed colliding keys": (
        lambda: computing(dict[int | str, int], {1: 1, "1": 2})(),
        '{"note":null}',
    ),
}
CORRUPTED = {
    "secret": lambda: lossy(SecretStr)(value="a"),
    "secret in a model serializer": lambda: Enveloped(value=SecretStr("a")),
    "secret in a model serializer for JSON": lambda: EnvelopedInJson(value=SecretStr("a")),
    "secret that a serializer passes on": lambda: PassedOn(value="a"),
    "secret beside a redacted one": lambda: model(tuple[Redacted, Login])(
        value=(Redacted(value="a"), Login(value="a"))
    ),
    "secret in a set of models": lambda: lossy(set[Login])(value={Login(value="a")}),
    "secret in an Iterable": lambda: model(Iterable[SecretStr])(value=["a"]),
    "secret as a key": lambda: model(dict[SecretStr, int])(value={"a": 1}),
    "secret as an extra": lambda: lossy(int, extra="allow")(value=1, token=SecretStr("a")),
    "infinity": lambda: lossy(float | None)(value=math.inf),
    "rounded infinity": lambda: model(Rounded)(value=math.inf),
    "infinity in an Iterable": lambda: model(Iterable[float])(value=[math.inf]),
    "infinity in an Iterable with None": lambda: model(Iterable[float | None])(value=[math.inf]),
    "infinity in nested Iterables": lambda: model(dict[str, list[Iterable[Iterable[Any]]]])(
        value={"a": [[[1.0], [None, math.inf]]]}
    ),
    "infinity in an Iterable of models": lambda: model(Iterable[Limit])(
        value=[Limit(value=math.inf)]
    ),
    "infinity in a generator": lambda: ((Limit(value=x) for x in [math.inf]), Iterable[Limit]),
    "infinity in an Iterable beside an excluded field": lambda: pydantic.create_model(
        "Model", value=Iterable[float], token=(str, Field(exclude=True))
    )(value=[math.inf], token="a"),
    "infinity in an enum": lambda: model(Bound)(value=Bound.NONE),
    "NaN in a subclass": lambda: (Discounted(1, {2: [math.nan]}), Quote),
    "infinity in an extra key": lambda: ({"cents": 1, "limit": math.inf}, DictQuote),
    "infinity for an int": lambda: (math.inf, int),
    "infinities for an int": lambda: ([math.inf], int),
    "computed infinity in an untyped field": lambda: model(Any)(value={"a": Endless()}),
    "computed infinity in an extra": lambda: Extensible(value=1, more=Endless()),
    "computed secret from an excluded field": lambda: Session(password="a"),
    "colliding keys": lambda: record(dict[int, int])({1: 1, "1": 2}),
    "other class of a union": lambda: lossy(Cat | Dog)(value=Dog(value="a")),
    "other class in a set": lambda: model(set[Cat | Dog])(value={Dog(value="a")}),
    "other enum of a union": lambda: lossy(Open | Closed)(value=Closed.NOW),
    "bytes for a str": lambda: record(str)(b"a"),
}


def sample(make):
    value = make()
    return value if type(value) is tuple else (value, type(value))


async def results_of(node, name, make):
    kind = sample(make)[1]

    async def by_encode():
        return encode(sample(make)[0], kind)

    async def by_reply():
        @node.handler(name)
        @typed
        async def reply(_request: None) -> kind:
            return sample(make)[0]

        return await node.request(node.id, b"null", handler=name)

    async def by_map():
        await node.shared_map(name, kind).put("key", sample(make)[0])
        return node.shared_map(name)["key"]

    results = {}
    for send in (by_encode, by_reply, by_map):
        try:
            results[send.__name__] = (await send()).decode()
        except PlumtreeError:
            results[send.__name__] = None
    return results


async def main():
    results = {}
    recomputed = {label: make for label, (make, _) in RECOMPUTED.items()}
    for label, make in (INTENDED | recomputed | CORRUPTED).items():
        async with cluster(1) as net:
            results[label] = await results_of(net[0], "sample", make)
    return results


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    print(json.dumps(run_in_virtual_time(main())))
