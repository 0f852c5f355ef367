"""Promises about typed payloads that do not hold yet. Run them with --runxfail.

Move each test to test_typed_fidelity.py together with its fix.
"""

import contextlib
import datetime
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Generic, TypeVar

import pytest
from pydantic import AliasPath, BaseModel, Field, PositiveInt, create_model

from plumtree_quic import ConfigError, InvalidPayload
from plumtree_quic.testing import cluster
from plumtree_quic.typed import TypedHandler, decode, encode, typed
from tests.rigs.private import virtual

pytestmark = pytest.mark.xfail(run=False, reason="not fixed yet")

T = TypeVar("T")


@dataclass
class Line:
    cents: PositiveInt


@dataclass
class Envelope(Generic[T]):
    body: T


@dataclass
class LineEnvelope(Envelope[Line]):
    pass


class Order(BaseModel):
    id: int


class Cancel(Order):
    pass


def test_inherited_generic_field_keeps_its_type_and_constraints():
    assert decode(b'{"body":{"cents":1}}', LineEnvelope) == LineEnvelope(Line(1))
    with pytest.raises(InvalidPayload):
        decode(b'{"body":{"cents":-500}}', LineEnvelope)


def test_post_init_is_applied_once():
    @dataclass
    class Price:
        count: PositiveInt
        amount: Decimal

        def __post_init__(self):
            self.amount *= 100

    assert decode(b'{"count":1,"amount":1}', Price).amount == 100


def test_field_without_init_keeps_its_value():
    @dataclass
    class Invoice:
        cents: PositiveInt
        state: str = field(init=False, default="new")

    assert decode(b'{"cents":1,"state":"paid"}', Invoice).state == "paid"


def test_constraint_in_field_metadata_is_not_ignored():
    @dataclass
    class Invoice:
        cents: int = field(metadata={"gt": 0})

    with pytest.raises((InvalidPayload, ConfigError)):
        decode(b'{"cents":-1}', Invoice)


def test_type_error_in_post_init_is_not_an_invalid_payload():
    @dataclass
    class Invoice:
        cents: int

        def __post_init__(self):
            len(self.cents)

    with pytest.raises(TypeError):
        decode(b'{"cents":1}', Invoice)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order | Cancel, Cancel(id=1)),
        (str | datetime.date | dict, datetime.date(2020, 1, 1)),
        (dict[int | str, Any], {1: 2}),
    ],
)
def test_member_of_a_union_keeps_its_type_or_is_refused(kind, value):
    model = create_model("Model", value=(kind, ...))
    with contextlib.suppress(ConfigError):
        assert decode(encode(model(value=value)), model).value == value


def test_alias_path_with_an_index_works():
    class Reading(BaseModel):
        first: int = Field(validation_alias=AliasPath("values", 0))

    assert decode(encode(Reading(values=[4])), Reading).first == 4


@virtual
async def test_optional_bytes_reply_arrives_or_is_refused():
    async def get(key: str) -> bytes | None:
        return b"null"

    async with cluster(2) as net:
        net[1].handler("get")(typed(get))
        await net.converged()
        with contextlib.suppress(ConfigError):
            assert await TypedHandler("get", str, bytes | None).call(net[0], "key") == b"null"
