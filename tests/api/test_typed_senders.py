"""`TypedTopic` and `TypedHandler`, with all four APIs."""

import asyncio
import inspect
from dataclasses import dataclass
from typing import Annotated

import pydantic
import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, InvalidPayload, NoHandler, RemoteError
from plumtree_quic.typed import TypedHandler, TypedTopic, decode, typed
from tests.rigs.clients import read, serving
from tests.rigs.waiting import WAIT_S


class Order(pydantic.BaseModel):
    cents: int = pydantic.Field(alias="amountInCents")


@dataclass
class Quote:
    tax: int
    customer: str


ORDERS = TypedTopic("orders", list[Order])
QUOTE = TypedHandler("quote", Order, Quote)
ORDER = Order(amountInCents=500)


@pytest.fixture
async def node(pki, tmp_path):
    async with serving(pki, tmp_path) as node:

        @node.handler("quote")
        @typed
        async def quote(order: Order, request) -> Quote:
            return Quote(order.cents // 5, request.headers.get("customer", ""))

        @node.handler("raw")
        @typed
        async def raw(order: Order) -> bytes:
            return b"\xff not JSON"

        @node.handler("nothing")
        @typed
        async def nothing(order: Order) -> None:
            pass

        yield node


@pytest.fixture(params=["Node", "BlockingNode", "AsyncClient", "Client"])
async def call(request, node, tmp_path):
    """Return a function that runs `method(api, ...)` to completion."""
    async with AsyncClient(tmp_path) as async_client:
        with Client(tmp_path) as client:
            apis = (node, node.blocking, async_client, client)
            (api,) = (each for each in apis if type(each).__name__ == request.param)

            async def call(method, *arguments, **options):
                if inspect.iscoroutinefunction(api.broadcast) and api is not node.blocking:
                    return await method(api, *arguments, **options)
                return await asyncio.to_thread(method, api, *arguments, **options)

            yield call


async def test_publish_encodes_the_value_and_passes_the_options_on(node, call):
    orders = node.subscribe(ORDERS.name, own=True)
    receipt = await call(ORDERS.publish, [ORDER], headers={"shop": "7"})
    message = await read(orders)
    assert (message.id, message.headers) == (receipt.id, {"shop": "7"})
    assert decode(message.payload, list[Order]) == [ORDER]


async def test_call_returns_the_decoded_reply(node, call):
    quote = await call(QUOTE.call, ORDER, to=node.id, headers={"customer": "c17"}, timeout=WAIT_S)
    assert quote == Quote(100, "c17")


async def test_replies_of_bytes_and_none_match_what_typed_sends(node, call):
    assert await call(TypedHandler("raw", Order, bytes).call, ORDER, to=node.id) == b"\xff not JSON"
    assert await call(TypedHandler("nothing", Order, None).call, ORDER, to=node.id) is None


async def test_bytes_are_sent_unchanged(node, call):
    node.handler("echo")(lambda request: request.payload)
    assert await call(TypedHandler("echo", bytes, bytes).call, b"\xff", to=node.id) == b"\xff"
    blobs = node.subscribe("blobs", own=True)
    await call(TypedTopic("blobs", bytes).publish, b"\xff")
    assert (await read(blobs)).payload == b"\xff"


def test_reply_that_could_be_bytes_or_json_is_refused():
    with pytest.raises(ConfigError, match="use plain bytes"):
        TypedHandler("get", str, bytes | None)


async def test_call_to_one_member_refuses_the_options_of_request_any(node):
    with pytest.raises(ConfigError, match="among or own"):
        await QUOTE.call(node, ORDER, to=node.id, own=True)


async def test_each_side_rejects_the_wrong_type(node, call):
    with pytest.raises(ConfigError):
        await call(QUOTE.call, Quote(1, ""), to=node.id)
    with pytest.raises(RemoteError) as remote:
        await call(TypedHandler("quote", int, Quote).call, 1, to=node.id)
    assert remote.value.kind == "InvalidPayload"
    with pytest.raises(InvalidPayload, match="not a valid Order"):
        await call(TypedHandler("quote", Order, Order).call, ORDER, to=node.id)


async def test_call_without_a_member_uses_request_any(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        assert await QUOTE.call(client, ORDER) == Quote(100, "")
    with pytest.raises(NoHandler):
        await QUOTE.call(node, ORDER, timeout=0.1)
    assert await QUOTE.call(node, ORDER, own=True) == Quote(100, "")


def test_type_without_a_json_form_is_rejected_at_once():
    with pytest.raises(ConfigError):
        TypedTopic("events", asyncio.Event)
    with pytest.raises(ConfigError):
        TypedHandler("event", int, asyncio.Event)


async def test_sender_checks_its_type_unless_the_type_shapes_the_json(node):
    class User(pydantic.BaseModel):
        name: str = pydantic.Field(serialization_alias="Name")
        password: str = pydantic.Field(exclude=True)

    class Reading(pydantic.BaseModel):
        celsius: Annotated[float, pydantic.PlainSerializer(round)] = pydantic.Field(
            serialization_alias="C"
        )

    with pytest.raises(ConfigError, match="field tax"):
        await TypedTopic("t", Quote).publish(node, Quote("text", ""))
    async with node.subscribe("t", own=True) as messages:
        await TypedTopic("t", list[User]).publish(node, [User(name="ada", password="x")])
        assert (await anext(messages)).payload == b'[{"Name":"ada"}]'
        await TypedTopic("t", Reading).publish(node, Reading(celsius=1.25))
        assert decode((await anext(messages)).payload, Reading).celsius == 1
