"""Typed payloads, with the real pydantic and msgspec."""

import contextlib
import dataclasses
import itertools
import logging
import pickle
import sys
import traceback
from typing import Literal

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plumtree_quic import ConfigError, HealthStatus, InvalidPayload, Message, RemoteError, Request
from plumtree_quic.testing import cluster, fake_nodes
from plumtree_quic.typed import decode, encode, typed


@dataclasses.dataclass
class Plain:
    item: str
    count: int = 1


@attrs.define
class Attrs:
    item: str
    count: int = 1


class Struct(msgspec.Struct):
    item: str
    count: int = 1


class Model(pydantic.BaseModel):
    item: str
    count: int = 1


@dataclasses.dataclass
class Quoting:
    item: Literal["tea", "cake"]
    counts: dict[str, int]

    def __post_init__(self):
        raise ValueError(f"missing required field `{self.counts}` - at `{self.counts}`")


class StrictModel(pydantic.BaseModel, extra="forbid"):
    item: Literal["tea", "cake"]
    counts: dict[str, int]

    @pydantic.model_validator(mode="after")
    def quote(self):
        raise ValueError(self.counts)


KINDS = (Plain, Attrs, Struct, Model)
BAD_PAYLOADS = (
    *(b"", b"SECRET", b'"SECRET"', b"\xff", b"[" * 50_000, pickle.dumps("SECRET")),
    b'{"item": ["SECRET"], "counts": {}}',
    b'{"item": "a - at `SECRET`", "count": "SECRET", "counts": {}}',
    b'{"item": "tea", "count": "SECRET", "counts": {"SECRET": "SECRET"}}',
    b'{"item": "tea", "count": null, "counts": {"SECRET": 1}}',
    b'{"item": "tea", "count": null, "counts": {}, "SECRET": 1}',
)


@pytest.mark.parametrize(("writer", "reader"), list(itertools.product(KINDS, repeat=2)))
def test_all_libraries_interoperate(writer, reader):
    assert decode(encode(writer(item="tea", count=2)), reader) == reader(item="tea", count=2)


@pytest.mark.parametrize("kind", KINDS)
def test_containers_unknown_fields_and_named_errors(kind):
    orders = [kind(item="tea")]
    assert decode(encode(orders, list[kind]), list[kind]) == orders
    assert decode(b'{"item": "tea", "new": 1}', kind) == orders[0]
    for payload, field in ((b"{}", "item"), (b'{"item": "tea", "count": []}', "count")):
        with pytest.raises(InvalidPayload, match=f"valid {kind.__name__}: field {field} is"):
            decode(payload, kind)


@pytest.mark.parametrize("kind", [*KINDS, Quoting, StrictModel])
def test_error_never_quotes_the_payload(kind):
    for payload in BAD_PAYLOADS:
        with pytest.raises(InvalidPayload) as raised:
            decode(payload, kind)
        assert "SECRET" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.slow
@given(st.binary() | st.text('{}[]":,0item').map(str.encode), st.sampled_from(KINDS))
def test_decode_returns_the_type_or_raises_invalid_payload(payload, kind):
    with contextlib.suppress(InvalidPayload):
        assert isinstance(decode(payload, kind), kind)


@pytest.mark.parametrize(("value", "kind"), [([Model(item="SECRET")], None), ("SECRET", Model)])
def test_unencodable_value_is_a_config_error(value, kind):
    with pytest.raises(ConfigError, match="cannot encode") as raised:
        encode(value, kind)
    assert "SECRET" not in "".join(traceback.format_exception(raised.value))


def unannotated(order): ...
def unresolved(order: "Missing"): ...  # noqa: F821
def unsupported(order: logging.Logger): ...
def unsupported_result(order: Plain) -> logging.Logger: ...
def raw(message: Message): ...
def too_many(order: Plain, message, extra): ...


@pytest.mark.parametrize(
    "function", [unannotated, unresolved, unsupported, unsupported_result, raw, too_many, "text"]
)
def test_unusable_function_is_rejected_at_once(function):
    with pytest.raises(ConfigError):
        typed(function)


def test_missing_msgspec_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "msgspec", None)
    with pytest.raises(ConfigError, match="install the typed extra"):
        decode(b"{}", dataclasses.make_dataclass("New", []))


async def test_invalid_payloads_reach_no_function_log_or_health(caplog):
    (a, b), received = fake_nodes(), []

    @b.subscriber("orders")
    @typed
    async def take(order: "Plain", message: Message) -> None:
        received.append((order, message.origin))

    @b.handler("double")
    @typed
    def double(order: Model) -> Plain:
        return Plain(order.item, 2 * order.count)

    for payload in BAD_PAYLOADS:
        await a.broadcast(payload, "orders")
        with pytest.raises(RemoteError) as raised:
            await a.request(b.id, payload, handler="double")
        assert raised.value.kind == "InvalidPayload"
    assert b.health().status is HealthStatus.HEALTHY
    assert b.stats()["payloads_invalid"] == 2 * len(BAD_PAYLOADS)
    assert (b.stats()["delegate_errors"], b.stats()["handler_errors"]) == (0, 0)
    assert caplog.text.count(f"rejected a payload from {a.id}") == 2
    assert "SECRET" not in caplog.text
    await a.broadcast(encode(Plain("tea")), "orders")
    assert received == [(Plain("tea"), a.id)]
    reply = await a.request(b.id, encode(Plain("tea")), handler="double")
    assert decode(reply, Plain) == Plain("tea", 2)


async def test_invalid_payload_inside_the_function_is_an_ordinary_error():
    a, b = fake_nodes()

    @b.subscriber("orders")
    @typed
    def take(order: Plain):
        decode(b"", Plain)

    await a.broadcast(encode(Plain("tea")), "orders")
    assert (b.stats()["delegate_errors"], b.stats()["payloads_invalid"]) == (1, 0)


def test_blocking_node_with_a_method_and_a_raw_reply():
    class Shop:
        def label(self, order: Attrs, request: Request) -> bytes:
            return f"{order.item} for {request.origin.name}".encode()

    with cluster(1) as (node,):
        node.handler("label", typed(Shop().label))
        assert node.request_any(encode(Attrs("tea")), handler="label", own=True) == b"tea for a"


def test_failed_assertion_in_a_dataclass_is_an_invalid_payload():
    @dataclasses.dataclass
    class Positive:
        number: int

        def __post_init__(self):
            assert self.number > 0, self.number

    with pytest.raises(InvalidPayload) as raised:
        decode(b'{"number": -417}', Positive)
    assert "417" not in str(raised.value)
