"""Every API gives a working hint for common mistakes with patterns and payloads."""

import asyncio
import dataclasses
import datetime
import json
import types

import attrs
import pydantic
import pytest

from plumtree_quic import AsyncClient, BlockingNode, Client, ConfigError, RemoteError, Topic
from plumtree_quic.cli.main import run
from plumtree_quic.config.arguments import check_bytes, check_payloads
from plumtree_quic.testing import fake_nodes
from tests.rigs.clients import serving
from tests.rigs.nodes import cluster, collect, quic

# --- patterns ---


def warnings(caplog):
    events = [
        each for each in caplog.records if getattr(each, "event", "") == "subscription.pattern"
    ]
    caplog.clear()
    return [each.getMessage() for each in events]


async def ignore(_):
    pass


@pytest.mark.parametrize(
    ("written", "meant", "topic"),
    [
        ("orders.>", "orders.**", "orders.eu.new"),
        ("orders.#", "orders.**", "orders.eu.new"),
        ("orders.*.>", "orders.*.**", "orders.eu.new"),
        ("orders.+", "orders.*", "orders.new"),
        ("orders/#", "orders/*", "orders/eu/new"),
        ("orders/+/new", "orders/*/new", "orders/eu/new"),
        ("#", "**", "orders.new"),
    ],
)
async def test_foreign_wildcard_stays_literal_and_warns(caplog, written, meant, topic):
    a, b = fake_nodes(2)
    literal, corrected = b.subscribe(written), b.subscribe(meant)
    [warning] = warnings(caplog)
    assert f"write {meant!r}" in warning
    await a.broadcast(b"", topic)
    await a.broadcast(b"", written)
    assert (await collect(literal, 1))[0].topic == written
    assert (await collect(corrected, 1))[0].topic == topic


async def test_literal_topics_do_not_warn_and_warnings_are_limited(caplog):
    [a] = fake_nodes(1)
    a.subscribe(Topic("orders.>"))
    a.subscribe([Topic("orders.#"), "", "eu-*.**", "a/b", "user@example.org", "$SYS.x", "a b"])
    assert warnings(caplog) == []
    a.subscriber(["prices", *(f"orders.{number}.>" for number in range(100))], ignore)
    assert len(warnings(caplog)) == 3


async def test_clients_and_blocking_nodes_warn(pki, tmp_path, caplog):
    def blocking():
        with BlockingNode(quic(pki, "b"), listen="127.0.0.1:0") as node, Client(tmp_path) as client:
            for each in (node, client):
                each.subscribe("orders.>").close()
                assert warnings(caplog)
                each.subscribe(Topic("orders.>")).close()
                assert not warnings(caplog)
                each.subscriber("orders.>", print)
                assert warnings(caplog)

    async with serving(pki, tmp_path):
        async with AsyncClient(tmp_path) as client, client.subscribe("orders.>"):
            assert warnings(caplog)
        await asyncio.to_thread(blocking)


def test_subscribe_command_warns(tmp_path, capsys):
    run(["subscribe", "--state-dir", str(tmp_path), "--topic", "orders.>"])
    assert "write 'orders.**'" in capsys.readouterr().err


# --- payloads ---


@dataclasses.dataclass
class Order:
    id: object


@attrs.define
class AttrsOrder:
    id: object


class ModelOrder(pydantic.BaseModel):
    id: object


DAY = datetime.date(2026, 1, 2)


def apply_hint(error, **variables):
    """Evaluate the expression that an error suggests, and decode the result."""
    modules = {"json": json, "dataclasses": dataclasses, "attrs": attrs}
    return json.loads(eval(str(error).partition(", like ")[2], modules, variables).decode())


@pytest.mark.parametrize(
    ("payload", "decoded"),
    [
        *((kind(id=1), {"id": 1}) for kind in (Order, AttrsOrder, ModelOrder, dict)),
        *((kind(id=DAY), {"id": "2026-01-02"}) for kind in (Order, AttrsOrder, ModelOrder, dict)),
        *(([kind(id=1)], [{"id": 1}]) for kind in (Order, AttrsOrder, ModelOrder)),
        (types.MappingProxyType({"id": 1}), {"id": 1}),
        ({1}, [1]),
        (1.5, 1.5),
        ('"text"', "text"),
    ],
    ids=repr,
)
def test_payload_hint_works(payload, decoded):
    with pytest.raises(ConfigError) as raised:
        check_bytes("payload", payload)
    assert apply_hint(raised.value, payload=payload) == decoded


@pytest.mark.parametrize("payload", [object(), Order, {("secret", 1): 2}])
def test_no_expression_is_suggested_if_none_works(payload):
    with pytest.raises(ConfigError, match=r"of type \w+: must be bytes; serialize it first$"):
        check_bytes("payload", payload)


@pytest.mark.parametrize("payloads", [{"id": 1}, ModelOrder(id=1)])
def test_mapping_or_model_is_not_treated_as_a_payload_list(payloads):
    with pytest.raises(ConfigError, match="must be a list of bytes"):
        check_payloads(payloads)
    assert check_payloads(dict.fromkeys([b"x", b"x"])) == [b"x"]


async def test_broadcasts_requests_and_clients_give_the_payload_hint(pki, tmp_path):
    order = Order(1)

    def check(raised):
        assert apply_hint(raised.value, payload=order, payloads=[order]) == {"id": 1}

    def blocking():
        with Client(tmp_path) as client:
            for call in (client.broadcast, lambda each: client.request_any(each, handler="h")):
                with pytest.raises(ConfigError) as raised:
                    call(order)
                check(raised)

    async with serving(pki, tmp_path) as node, AsyncClient(tmp_path) as client:
        for each in (node, client):
            for call in (
                lambda api: api.broadcast(order),
                lambda api: api.broadcast_many([order]),
                lambda api: api.request_any(order, handler="h"),
            ):
                with pytest.raises(ConfigError) as raised:
                    await call(each)
                check(raised)
        await asyncio.to_thread(blocking)


async def test_invalid_reply_gives_the_payload_hint(pki):
    async def answer(_):
        return Order(1)

    async with cluster(pki, "ab") as (a, b):
        b.handler("order", answer)
        with pytest.raises(RemoteError) as raised:
            await a.request(b.id, b"", handler="order")
    assert apply_hint(raised.value.text, reply=Order(1)) == {"id": 1}
