"""A computed field that JSON would corrupt is left out, if its type computes it again."""

import collections
import json
import math
from typing import Annotated, Any, NamedTuple

import pydantic
import pytest
from pydantic import BaseModel, Field, PrivateAttr, SecretStr, computed_field

from plumtree_quic import ConfigError
from plumtree_quic.typed import decode, encode


class Minute(BaseModel, frozen=True):
    requests: int

    @computed_field(alias="meanMs")
    def mean_ms(self) -> float:
        return 10 / self.requests if self.requests else math.nan

    @computed_field
    def is_idle(self) -> bool:
        return not self.requests


class Account(BaseModel):
    user: str = Field(serialization_alias="User")
    password: str = Field("", exclude=True)

    @computed_field
    def token(self) -> SecretStr:
        return SecretStr(f"hunter2 of {self.user}")


class Row(NamedTuple):
    minute: Minute


@pydantic.dataclasses.dataclass
class Report:
    minute: Minute


def model(kind, default=..., **config):
    return pydantic.create_model("Model", __config__=config, value=(kind, default))


IDLE = Minute(requests=0)
BUSY = Minute(requests=5)
IDLE_JSON = {"requests": 0, "is_idle": True}
BUSY_JSON = {"requests": 5, "meanMs": 2.0, "is_idle": False}


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (Minute, IDLE, IDLE_JSON),
        (Minute | None, IDLE, IDLE_JSON),
        (list[Minute], [IDLE, BUSY, IDLE], [IDLE_JSON, BUSY_JSON, IDLE_JSON]),
        (tuple[Minute, Minute], (BUSY, IDLE), [BUSY_JSON, IDLE_JSON]),
        (collections.deque[Minute], collections.deque([BUSY, IDLE]), [BUSY_JSON, IDLE_JSON]),
        (frozenset[Minute], frozenset([IDLE]), [IDLE_JSON]),
        (dict[str, list[Minute]], {"a": [BUSY], "b": [IDLE]}, {"a": [BUSY_JSON], "b": [IDLE_JSON]}),
        (dict[int, Minute], {1: IDLE, 0: BUSY}, {"1": IDLE_JSON, "0": BUSY_JSON}),
        (Row, Row(IDLE), [IDLE_JSON]),
        (Report, Report(IDLE), {"minute": IDLE_JSON}),
        (pydantic.RootModel[list[Minute]], pydantic.RootModel[list[Minute]]([IDLE]), [IDLE_JSON]),
    ],
)
def test_only_the_lost_field_is_left_out(kind, value, expected):
    outer = model(kind, Field(alias="Value"), extra="forbid")
    payload = encode(outer(Value=value))
    assert json.loads(payload) == {"Value": expected}
    assert decode(payload, outer).value == value


def test_secret_is_left_out_under_both_names_of_its_model():
    outer = model(Account, Field(serialization_alias="Value"))
    payload = encode(outer(value=Account(user="ann", password="swordfish")))
    assert json.loads(payload) == {
        "Value": {"User": "ann"},
        "value": {"User": "ann", "user": "ann"},
    }
    assert decode(payload, outer).value.token.get_secret_value() == "hunter2 of ann"


def test_field_is_left_out_through_a_wrapping_serializer():
    wrapped = Annotated[Minute, pydantic.WrapSerializer(lambda value, dump: dump(value))]
    assert json.loads(encode(model(wrapped)(value=IDLE))) == {"value": IDLE_JSON}


def test_serializer_that_writes_the_field_itself_is_rejected():
    class Custom(Account):
        @pydantic.model_serializer
        def dump(self) -> dict[str, Any]:
            return {"user": self.user, "token": self.token, "copy": self.token}

    with pytest.raises(ConfigError, match="would lose its content"):
        encode(Custom(user="ann"))


@pytest.mark.parametrize("lost", [math.nan, [math.inf], SecretStr("hunter2")], ids=repr)
@pytest.mark.parametrize("default", [None, 1.0, [1.0], SecretStr("other")], ids=repr)
def test_field_that_would_be_computed_differently_is_rejected(lost, default):
    class Cached(BaseModel):
        _result: Any = PrivateAttr(default)

        @computed_field
        def result(self) -> float | list[float] | SecretStr | None:
            return self._result

    value = Cached()
    value._result = lost
    with pytest.raises(ConfigError, match="field result would lose its content") as raised:
        encode(value)
    assert "hunter2" not in str(raised.value)
    assert raised.value.__context__ is None


def test_field_that_the_receiver_cannot_compute_is_rejected():
    class Cached(BaseModel):
        _result: float = PrivateAttr()

        @computed_field
        def result(self) -> float:
            return self._result

    value = Cached()
    value._result = math.nan
    with pytest.raises(ConfigError, match="field result would lose its content"):
        encode(value)


def test_field_of_a_model_that_arrives_as_a_dict_is_rejected():
    with pytest.raises(ConfigError, match="would lose its content"):
        encode(model(Any)(value=IDLE))


def test_stored_field_beside_a_computed_one_is_still_rejected():
    with pytest.raises(ConfigError, match="would lose its content"):
        encode(model(tuple[Minute, SecretStr])(value=(IDLE, "hunter2")))
