"""What `encode` refuses, which types and functions are refused, and what counts as invalid."""

import asyncio
import collections
import dataclasses
import datetime
import decimal
import enum
import functools
import math
import pathlib
import subprocess
import sys
import uuid
import zoneinfo
from typing import Annotated, Any, Generic, NamedTuple, NewType, TypeAliasType, TypeVar

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, PositiveInt, SecretStr
from typing_extensions import TypedDict

from plumtree_quic import (
    ConfigError,
    InvalidPayload,
    MemoryStore,
    NodeId,
    RemoteError,
    Request,
)
from plumtree_quic.testing import cluster, fake_nodes, run_in_virtual_time
from plumtree_quic.typed import decode, encode, typed

T = TypeVar("T")
NODE = NodeId("spiffe://shop/api")


def model(kind, default=..., **config):
    return pydantic.create_model("Model", __config__=config, value=(kind, default))


def record(kind, **options):
    return dataclasses.make_dataclass("Record", [("value", kind)], **options)


class Aliases(BaseModel, extra="forbid"):
    both: int = Field(0, alias="Both")
    written: int = Field(0, serialization_alias="Written")
    read: int = Field(0, validation_alias=pydantic.AliasChoices("Read", "r"))
    nested: int = Field(0, validation_alias=pydantic.AliasPath("outer", "inner"))
    second: int = Field(0, validation_alias=pydantic.AliasPath("row", 1))
    last: int = Field(0, validation_alias=pydantic.AliasPath("row", -1, "cell"))
    document: pydantic.Json[list[int]]

    @pydantic.computed_field
    def total(self) -> int:
        return self.both + self.read


class Revealed(BaseModel):
    value: SecretStr

    @pydantic.field_serializer("value", when_used="json")
    def reveal(self, value):
        return value.get_secret_value()


class Box(BaseModel, Generic[T]):
    value: T


class Scores(dict[str, PositiveInt]):
    pass


class Tags(dict[int, uuid.UUID]):
    pass


@pydantic.dataclasses.dataclass
class Blob:
    data: bytes


class Opaque:
    def __init__(self, text):
        self.text = text


ALIASES = Aliases(
    Both=1, written=2, r=3, outer={"inner": 4}, document="[5]", row=[0, 6, {"cell": 7}]
)
Frozen = record(int, frozen=True)


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (ALIASES, Aliases),
        ({"a": [ALIASES]}, dict[str, list[Aliases]]),
        (pydantic.RootModel[list[Aliases]]([ALIASES]), None),
        (record(Aliases)(ALIASES), None),
        (Revealed(value="SECRET"), None),
        (Box(value=1), Box[int]),
        (model(int, Field(0, alias="other"), validate_by_alias=False)(value=1), None),
        (model(float, ser_json_inf_nan="constants")(value=math.inf), None),
        (model(NodeId)(value=NODE), None),
        (NODE, None),
        (record(dict[NodeId, NodeId | None])({NODE: NODE}), None),
        (record(Tags)(Tags({1: uuid.UUID(int=1)})), None),
        (record(collections.Counter[str])(collections.Counter("aab")), None),
        (record(collections.OrderedDict[str, Frozen])(collections.OrderedDict(a=Frozen(1))), None),
        (collections.defaultdict(list, a=[1]), None),
        (record(frozenset[Frozen])(frozenset(map(Frozen, range(20)))), None),
        (record(tuple[PositiveInt, bytes, NodeId])((1, b"\xff\xfe", NODE)), None),
        (record(Annotated[int, Field(serialization_alias="other")])(1), None),
        (record(pydantic.Json[list[int]])([1]), None),
        (record(pydantic.Base64Str)("a"), None),
        (record(Blob)(Blob(b"a")), None),
        (record(Annotated[int, Field(validation_alias="other")])(1), None),
    ],
)
def test_value_arrives_equal(value, kind):
    declared = kind or (dict if isinstance(value, dict) else type(value))
    assert decode(encode(value, kind), declared) == value


def test_declared_subclass_of_str_is_restored():
    assert type(decode(encode(NODE), NodeId)) is NodeId
    assert typed(node_name)(Request(encode(NODE))) == b'"api"'


def node_name(node: NodeId) -> str:
    return node.name


def test_equality_is_not_required_of_what_is_not_sent_or_has_none():
    class Session(BaseModel):
        name: str
        cache: int = Field(0, exclude=True)
        _opened: object = pydantic.PrivateAttr(default_factory=object)

    class WithPassword(Session):
        password: str

    @attrs.define
    class Private:
        name: str
        _cache: int = 0

    assert encode(WithPassword(name="a", cache=1, password="b"), Session) == b'{"name":"a"}'
    assert encode(Private("a", 1)) == b'{"name":"a"}'
    identity = record(int, eq=False)
    assert encode({identity(1)}, set[identity]) == b'[{"value":1}]'
    assert encode(model(float, ser_json_inf_nan="strings")(value=math.nan)) == b'{"value":"NaN"}'
    custom = Annotated[
        Any,
        pydantic.PlainValidator(Opaque),
        pydantic.PlainSerializer(lambda opaque: opaque.text),
    ]
    assert encode(model(custom)(value="a")) == b'{"value":"a"}'


def test_time_in_the_repeated_hour_is_accepted():
    zone = zoneinfo.ZoneInfo("Europe/Berlin")
    moment = datetime.datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=zone)
    assert encode(moment) == b'"2025-10-26T02:30:00+01:00"'


@pytest.mark.parametrize("make", [model, record])
def test_untyped_field_arrives_as_plain_json(make):
    value = make(dict[str, Any])(value={"a": (uuid.UUID(int=0), {1: {2}}, Frozen(1))})
    expected = {"a": [str(uuid.UUID(int=0)), {"1": [2]}, {"value": 1}]}
    assert decode(encode(value), type(value)).value == expected


@dataclasses.dataclass
class AlwaysEqual:
    value: float | None

    def __eq__(self, other):
        return True

    __hash__ = None


@dataclasses.dataclass
class Base:
    name: str


@dataclasses.dataclass
class Extended(Base):
    value: str


class Renamed(msgspec.Struct, rename="camel", tag=True):
    unit_price: float | None
    count: int = 1


class Color(enum.Enum):
    RED = "red"


@pytest.mark.parametrize(
    ("value", "kind", "expected"),
    [
        ([{"name": "a"}], list[Base], [Base("a")]),
        ({"type": "Renamed", "unitPrice": 2}, Renamed, Renamed(2.0)),
        (AlwaysEqual(1), Frozen, Frozen(1)),
        (Base("a"), dict[str, str], {"name": "a"}),
        ([1, 2, 1], set[int], {1, 2}),
        ([{"value": 1}], set[Frozen], {Frozen(1)}),
        ({1}, list[int], [1]),
        ({1: "red"}, dict[str, Color], {"1": Color.RED}),
        ({"1": Color.RED}, dict[int, str | int], {1: "red"}),
        (0.1, decimal.Decimal, decimal.Decimal("0.1")),
        (uuid.UUID(int=1).hex, uuid.UUID, uuid.UUID(int=1)),
        (uuid.UUID(int=1), str, str(uuid.UUID(int=1))),
    ],
)
def test_value_of_another_type_arrives_as_the_declared_type(value, kind, expected):
    assert decode(encode(value, kind), kind) == expected


def test_unvalidated_default_is_accepted():
    assert encode(model(pathlib.Path | None, "a")()) == b'{"value":"a"}'
    assert encode(model(Color, Color.RED, use_enum_values=True)()) == b'{"value":"red"}'


def test_receiver_with_its_own_model_gets_what_pydantic_writes():
    class Total(BaseModel, extra="allow"):
        @pydantic.computed_field
        def value(self) -> int:
            return 1

    assert decode(encode(Total()), model(int, 0)).value == 1
    sender = model(int, Field(serialization_alias="Value"))
    payload = encode(sender(value=1))
    assert decode(payload, model(int, Field(0, alias="Value"))).value == 1
    assert decode(payload, sender).value == 1


def test_set_of_items_without_equality_is_checked_in_linear_time():
    reads = []

    @dataclasses.dataclass(eq=False)
    class Item:
        value: int

        def __getattribute__(self, name):
            reads.append(name)
            return super().__getattribute__(name)

    encode(set(map(Item, range(200))), set[Item])
    assert reads.count("value") < 10 * 200


Cat = model(str)
Dog = model(str)
Kitten = pydantic.create_model("Kitten", __base__=Cat)
Doubled = Annotated[str, pydantic.AfterValidator(lambda text: 2 * text)]
Masked = Annotated[str, pydantic.PlainSerializer(lambda text: "...")]


@pytest.mark.parametrize(
    "value",
    [
        model(SecretStr)(value="SECRET"),
        model(dict[str, pydantic.SecretBytes])(value={"SECRET": b"SECRET"}),
        model(dict)(value={"SECRET": pydantic.SecretBytes(b"SECRET")}),
        record(SecretStr)(SecretStr("SECRET")),
        record(dict[str, float | None])({"SECRET": math.inf}),
        record(dict)({"SECRET": math.nan}),
        record(float)(math.nan),
        AlwaysEqual(math.inf),
        model(Cat | Dog)(value=Dog(value="SECRET")),
        model(Cat | Kitten)(value=Kitten(value="SECRET")),
        record(tuple[str, Any])((b"SECRET", None)),
        model(bytes)(value=b"SECRET\xff"),
        model(int).model_construct(value="SECRET"),
        record(AlwaysEqual)({"value": math.inf}),
        record(str)(b"SECRET"),
        record(bytes)("SECRET12"),
        record(set[float | None])([math.inf]),
        record(dict[int, int])({1: 1, "1": 2}),
        model(Any)(value=pydantic.RootModel[SecretStr]("SECRET")),
        model(Any)(value=model(SecretStr, Field(alias="key"))(key="SECRET")),
        record(Any)(Renamed(unit_price=math.nan)),
        record(list[dict[str, int]])([{"SECRET": Opaque("SECRET")}]),
    ],
)
def test_value_that_would_be_corrupted_is_refused_by_field(value):
    with pytest.raises(ConfigError, match=r"field value\b") as raised:
        encode(value)
    assert "SECRET" not in str(raised.value)
    assert raised.value.__context__ is None
    assert raised.value.__cause__ is None


@pytest.mark.parametrize(
    "value",
    [
        model(Doubled)(value="a"),
        model(Annotated[Any, pydantic.AfterValidator(lambda text: 2 * text)])(value="a"),
        model(Masked)(value="a"),
        model(dict | Cat)(value=Cat(value="a")),
        model(str | datetime.date | dict)(value=datetime.date(2020, 1, 1)),
        model(tuple[str | datetime.date, Any])(value=(datetime.date(2020, 1, 1), None)),
        model(dict[int | str, Any])(value={1: "a"}),
        model(list[int] | tuple[int, ...])(value=(1,)),
        model(str, Field(exclude=True))(value="a"),
        record(int)("a"),
        record(PositiveInt)(-1),
        record(Base)({"name": "a", "extra": "b"}),
        record(float)(2**60 + 1),
        model(dict[Doubled, int])(value={"a": 1}),
        model(set[int] | list[int])(value={1}),
        model(str | uuid.UUID)(value=str(uuid.UUID(int=1))),
        record(Base)(Extended("a", "a")),
    ],
)
def test_value_that_changes_as_its_type_says_gets_the_json_of_its_library(value):
    is_model = isinstance(value, BaseModel)
    expected = value.model_dump_json().encode() if is_model else msgspec.json.encode(value)
    assert encode(value) == expected


Rounded = Annotated[float, pydantic.PlainSerializer(round)]


def test_rounded_value_is_not_replaced_by_the_default_of_its_alias():
    kind = model(Rounded, Field(0, serialization_alias="Value"))
    assert encode(kind(value=1.25)) == b'{"Value":1,"value":1}'


def test_error_in_an_iterable_does_not_quote_the_item():
    with pytest.raises(ConfigError) as caught:
        encode(model(collections.abc.Iterable[int])(value=[1, "hunter2"]))
    assert "hunter2" not in str(caught.value)
    assert caught.value.__context__ is None


def test_iterator_is_not_encoded_again_for_an_alias():
    kind = model(Any, Field(serialization_alias="Value"))
    assert encode(kind(value=iter([1, 2]))) == b'{"Value":[1,2]}'


def test_error_of_the_receivers_code_does_not_stop_the_sender():
    errors = []
    value = flaky_type("model", errors)(value=1)
    errors += 3 * [ConnectionError()]
    assert encode(value) == b'{"value":1}'


def test_tuple_is_accepted_for_a_sequence_in_a_union():
    assert encode(model(collections.abc.Sequence[str] | str)(value=("a",))) == b'{"value":["a"]}'


def test_order_of_a_union_is_respected():
    assert type(decode(b'{"value": ""}', Cat | Dog)) is Cat
    assert type(decode(b'{"value": ""}', Dog | Cat)) is Dog


class Row(NamedTuple):
    value: PositiveInt


class Entry(TypedDict):
    value: PositiveInt


@dataclasses.dataclass
class Holder(Generic[T]):
    value: T


@dataclasses.dataclass
class Validated:
    value: int

    @pydantic.field_validator("value")
    @classmethod
    def check(cls, value):
        assert value > 0
        return value


@pydantic.dataclasses.dataclass
class PydanticRecord:
    value: Annotated[int, Field(gt=0)]


@pytest.mark.parametrize(
    ("kind", "template"),
    [
        (Row, b"[%d]"),
        (Scores, b'{"a":%d}'),
        (Entry, b'{"value":%d}'),
        (Holder[PositiveInt], b'{"value":%d}'),
        (Validated, b'{"value":%d}'),
        (record(PydanticRecord), b'{"value":{"value":%d}}'),
        (NewType("Cents", PositiveInt), b"%d"),
        (Annotated[int, msgspec.Meta(gt=0)], b"%d"),
        (record(Annotated[int, msgspec.Meta(gt=0), Field(lt=9)]), b'{"value":%d}'),
    ],
)
def test_constraint_is_enforced_wherever_it_is(kind, template):
    assert encode(decode(template % 1, kind), kind) == template % 1
    with pytest.raises(InvalidPayload):
        decode(template % -1, kind)


def test_constraint_changes_nothing_else_in_a_dataclass():
    @dataclasses.dataclass
    class Order:
        cents: PositiveInt
        count: PositiveInt = 0

        def __post_init__(self):
            self.cents += 1

    assert vars(decode(b'{"cents":1}', Order)) == {"cents": 2, "count": 0}


def test_constrained_decimal_keeps_its_digits():
    kind = Annotated[decimal.Decimal, Field(gt=0)]
    assert str(decode(b"0.12345678901234567890", kind)) == "0.12345678901234567890"


class Incomplete(BaseModel):
    value: "Missing"  # noqa: F821


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (Incomplete, "not fully defined"),
        (list[Incomplete], "not fully defined"),
        (record("Missing"), "Missing"),
        (model(list[Annotated[int, msgspec.Meta(gt=0)]]), "would ignore msgspec.Meta"),
        (msgspec.defstruct("Struct", [("value", PositiveInt)]), "use msgspec.Meta"),
        (model(TypeAliasType("Cents", Annotated[int, msgspec.Meta(gt=0)])), "would ignore"),
        (record(Masked), "only in a pydantic model"),
        (record(Annotated[int, Field(exclude=True)]), "only in a pydantic model"),
        (dataclasses.make_dataclass("Record", [("value", int, Field(exclude=True))]), "only in"),
        (collections.OrderedDict[str, Opaque], "does not support Opaque"),
    ],
)
def test_unusable_type_is_refused_at_registration(kind, reason):
    def take(value: kind): ...

    with pytest.raises(ConfigError, match=reason):
        typed(take)


@pytest.mark.parametrize("kind", [bool, int, str])
def test_scalars_match_msgspec(kind):
    for payload in (b"true", b"1", b"1.0", b"NaN", b'"\\u00e9\\n\\u001f"', b'"\\ud800"', b'"\xff"'):
        try:
            expected = msgspec.json.decode(payload, type=kind)
        except ValueError, msgspec.DecodeError:
            with pytest.raises(InvalidPayload):
                decode(payload, kind)
        else:
            assert decode(payload, kind) == expected
            assert encode(expected) == msgspec.json.encode(expected)


WITHOUT_MSGSPEC = """
from pydantic import BaseModel, PositiveInt
class Order(BaseModel):
    cents: int
@typed
def charge(order: Order) -> bool:
    return True
assert charge(Request(encode(Order(cents=1)))) == b"true"
assert (decode(b"1", PositiveInt), decode(encode("a"), str)) == (1, "a")
decode(b"{}", dataclasses.make_dataclass("Record", [("cents", PositiveInt)]))
"""
WITHOUT_PYDANTIC = """
import annotated_types, typing
assert encode(dataclasses.make_dataclass("Record", [("cents", int)])(1)) == b'{"cents":1}'
decode(b"-1", typing.Annotated[int, annotated_types.Gt(0)])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missing", "code"), [("msgspec", WITHOUT_MSGSPEC), ("pydantic", WITHOUT_PYDANTIC)]
)
def test_missing_library_is_never_replaced_by_the_other(missing, code):
    prelude = (
        f"import dataclasses, sys; sys.modules[{missing!r}] = None\n"
        "from plumtree_quic import Request; from plumtree_quic.typed import *"
    )
    result = subprocess.run([sys.executable, "-c", prelude + code], capture_output=True, text=True)
    assert f"line {len((prelude + code).splitlines())}, in <module>" in result.stderr
    assert f"payloads need {missing}" in result.stderr.splitlines()[-1]


class Service:
    def __call__(self, order: "Base") -> str:
        return order.name


def keyword_only(order: "Base", *, request: Request) -> str:
    return order.name if request.payload else ""


def variadic(order: "Base", *args, **kwargs) -> str:
    return order.name + "".join(map(str, args))


def with_prefix(prefix, order: "Base") -> str:
    return prefix + order.name


def traced(function):
    return functools.wraps(function)(lambda *args: function(*args))


@pytest.mark.parametrize(
    "function", [Service(), keyword_only, variadic, traced(functools.partial(with_prefix, ""))]
)
def test_callable_shapes(function):
    assert typed(function)(Request(b'{"name": "a"}')) == b'"a"'


def test_payload_cannot_be_keyword_only():
    def take(*, order: Base): ...

    with pytest.raises(ConfigError, match="must look like"):
        typed(take)


@pytest.mark.parametrize("method", ["subscriber", "handler"])
async def test_typed_above_the_registration_is_refused(method):
    node, _ = fake_nodes()
    with pytest.raises(ConfigError, match="put @typed below"):

        @typed
        @getattr(node, method)("orders")
        async def take(order: Base): ...


def flaky_type(style, errors):
    """Return a type whose validator raises each of `errors` once."""

    def check(value):
        if errors:
            raise errors.pop()
        return value

    if style == "post_init":
        return record(int, namespace={"__post_init__": check})
    return {"model": model, "record": record}[style](Annotated[int, pydantic.AfterValidator(check)])


STYLES = ["model", "record", "post_init"]


@pytest.mark.parametrize("style", STYLES)
def test_bug_in_a_validator_is_not_an_invalid_payload(style):
    with pytest.raises(TypeError):
        decode(b'{"value": 1}', flaky_type(style, [TypeError()]))


def test_type_error_of_a_library_is_an_invalid_payload():
    @attrs.define
    class Checked:
        value: Any = attrs.field(validator=attrs.validators.instance_of(int))

    for kind in (Checked, record(set)):
        with pytest.raises(InvalidPayload):
            decode(b'{"value": [[]]}', kind)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("retries", [0, 1])
def test_local_error_is_retried_or_redelivered_after_a_restart(style, retries):
    kind = flaky_type(style, [ConnectionError()])
    handled = []

    @typed
    async def take(order: kind, message):
        handled.append(order.value)
        await message.ack()

    async def main():
        store = MemoryStore()
        options = {"own": True, "ack": "manual", "name": "billing", "retries": retries}
        async with cluster(0) as net:
            async with net.node("worker", store=store) as node:
                node.subscriber("orders", take, **options)
                await node.broadcast(b'{"value": 1}', "orders")
                await asyncio.sleep(5)
                assert handled == [1] * retries
                assert node.stats()["payloads_invalid"] == 0
            async with net.node("worker", store=store) as node:
                node.subscriber("orders", take, **options)
                await asyncio.sleep(5)
                assert handled == [1]

    run_in_virtual_time(main())


@pytest.mark.parametrize("style", STYLES)
async def test_local_error_is_the_failure_of_a_handler(style):
    a, b = fake_nodes()
    kind = flaky_type(style, [ConnectionError()])

    @b.handler("get")
    @typed
    async def get(order: kind) -> int:
        return order.value

    with pytest.raises(RemoteError) as raised:
        await a.request(b.id, b'{"value": 1}', handler="get")
    assert raised.value.kind == "ConnectionError"
    assert (b.stats()["handler_errors"], b.stats()["payloads_invalid"]) == (1, 0)
    assert await a.request(b.id, b'{"value": 1}', handler="get") == b"1"


def test_many_errors_are_not_listed():
    with pytest.raises(InvalidPayload, match="field value"):
        decode(b"[{}]", list[Cat])
    with pytest.raises(InvalidPayload, match=r"Model\]$"):
        decode(b"[" + b"{}," * 200 + b"{}]", list[Cat])


def test_map_refuses_changed_values_and_reports_local_errors():
    errors = []
    kind = flaky_type("model", errors)

    async def main():
        async with cluster(1) as net:
            limits = net[0].shared_map("limits", AlwaysEqual)
            with pytest.raises(ConfigError, match="field value"):
                await limits.put("a", AlwaysEqual(math.inf))
            with pytest.raises(InvalidPayload, match="field value"):
                await limits.put("a", AlwaysEqual("text"))
            await limits.ready()
            assert not limits

            orders = net[0].shared_map("orders", kind)
            await orders.put("a", kind(value=1))
            errors.append(KeyError("SECRET"))
            with pytest.raises(RuntimeError, match="raised KeyError") as raised:
                orders.get("a")
            assert raised.value.__context__ is None
            errors.append(ConnectionError())
            with pytest.raises(ConnectionError):
                await anext(orders.watch())
            assert await anext(orders.watch()) == ("a", kind(value=1))

    run_in_virtual_time(main())
