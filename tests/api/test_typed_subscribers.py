"""A `TypedTopic` in `subscriber` and `subscribe`."""

import asyncio
import functools
from dataclasses import dataclass
from unittest import mock

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, InvalidPayload, Message, Topic
from plumtree_quic.testing import cluster, fake_nodes, run_in_virtual_time
from plumtree_quic.typed import TypedTopic, typed
from tests.rigs.clients import serving
from tests.rigs.waiting import WAIT_S


@dataclass
class Order:
    cents: int


ORDERS = TypedTopic("orders", Order)


@pytest.mark.parametrize("api_name", ["Node", "BlockingNode", "AsyncClient", "Client"])
async def test_every_api_decodes(api_name, pki, tmp_path):
    loop = asyncio.get_running_loop()
    received = asyncio.Queue()

    def take(order, message):
        loop.call_soon_threadsafe(received.put_nowait, (order, message.topic))

    async with serving(pki, tmp_path) as node, AsyncClient(tmp_path) as async_client:
        with Client(tmp_path) as client:
            apis = (node, node.blocking, async_client, client)
            (api,) = (each for each in apis if type(each).__name__ == api_name)
            if api in (node, async_client):
                assert api.subscriber(ORDERS, own=True)(take) is take
            else:
                assert await asyncio.to_thread(api.subscriber, ORDERS, take, own=True) is take
            async with asyncio.timeout(WAIT_S):
                while received.empty():  # a client subscribes in the background
                    await node.broadcast(b"invalid", "orders")
                    await ORDERS.publish(node, Order(1))
                    await asyncio.sleep(0.02)
            assert received.get_nowait() == (Order(1), "orders")


def test_each_function_gets_what_it_declares():
    seen = {}

    async def value(order: Order):
        seen["value"] = order
        return object()

    async def keyword(order: Order, *, message):
        seen["keyword"] = order, message.topic

    async def message(message: Message):
        seen["message"] = message.payload

    async def quoted(message: "plumtree_quic.Message"):  # noqa: F821
        seen["quoted"] = message.payload

    @typed
    async def own_type(order: dict[str, float]):
        seen["own type"] = order

    @functools.wraps(own_type)
    async def decorated(*args):
        seen["decorated"] = await own_type(*args)

    async def main():
        async with cluster(2) as net:
            for function in (value, keyword, message, quoted, decorated):
                net[1].subscriber(ORDERS, function)
            net[1].subscriber(TypedTopic("orders", bytes), lambda raw: seen.update(raw=raw))
            await ORDERS.publish(net[0], Order(1))
            await asyncio.sleep(1)
            assert net[1].stats()["delegate_errors"] == 0

    run_in_virtual_time(main())
    payload = b'{"cents":1}'
    assert seen == {
        "value": Order(1),
        "keyword": (Order(1), "orders"),
        "message": payload,
        "quoted": payload,
        "own type": {"cents": 1.0},
        "decorated": b"null",
        "raw": payload,
    }


def test_payload_type_may_be_named_message():
    @dataclass
    class Message:
        text: str

    chat = TypedTopic("chat", Message)
    seen = []

    async def local(message: Message):
        seen.append(message)

    async def quoted(message: "Chat.Message"):  # noqa: F821
        seen.append(message)

    async def main():
        async with cluster(1) as net:
            net[0].subscriber(chat, local, own=True)
            net[0].subscriber(chat, quoted, own=True)
            await chat.publish(net[0], Message("hello"))
            await asyncio.sleep(1)

    run_in_virtual_time(main())
    assert seen == 2 * [Message("hello")]


def test_group_dead_letters_an_invalid_payload_without_retries():
    seen = []

    async def main():
        async with cluster(2) as net, net[0].subscribe("failed") as letters:

            @net[1].subscriber(ORDERS, group="billing", retries=2, dead_letter="failed")
            async def bill(order: Order):
                seen.append(order)

            await asyncio.sleep(5)
            await net[0].broadcast(b"invalid", "orders")
            await ORDERS.publish(net[0], Order(1))
            assert (await anext(letters)).payload == b"invalid"
            await asyncio.sleep(5)
            assert net[1].stats()["payloads_invalid"] == 1

    run_in_virtual_time(main())
    assert seen == [Order(1)]


def test_mock_gets_the_values_of_a_batch_and_key_gets_the_messages():
    function = mock.AsyncMock()
    key = mock.Mock(return_value="key")

    async def main():
        async with cluster(2) as net:
            net[1].subscriber(ORDERS, function, concurrency=2, key=key)
            await net[0].broadcast_many([b'{"cents":1}', b"invalid", b'{"cents":2}'], "orders")
            await asyncio.sleep(1)

    run_in_virtual_time(main())
    assert function.await_args_list == [mock.call(Order(1)), mock.call(Order(2))]
    assert [type(call.args[0]) for call in key.call_args_list] == 3 * [Message]


class Billing:
    async def __call__(self, order):
        pass


@pytest.mark.parametrize(
    ("function", "name"),
    [(Billing(), "Billing"), (functools.partial(Billing.__call__, None), "Billing.__call__")],
)
def test_log_names_a_subscriber_that_is_not_a_plain_function(function, name, caplog):
    async def main():
        async with cluster(1) as net:
            net[0].subscriber(ORDERS, function, own=True)
            await net[0].broadcast(b"invalid", "orders")
            await asyncio.sleep(1)

    run_in_virtual_time(main())
    assert f"subscriber {__name__}.{name} (topic" in caplog.text


def test_subscription_yields_the_messages_of_its_name():
    literal = TypedTopic(Topic("a.*"), int)

    async def main():
        async with cluster(1) as net, net[0].subscribe([ORDERS, literal], own=True) as messages:
            await net[0].broadcast(b"1", "a.b")
            await ORDERS.publish(net[0], Order(1))
            await literal.publish(net[0], 2)
            assert ORDERS.decode((await anext(messages)).payload) == Order(1)
            with pytest.raises(InvalidPayload):
                ORDERS.decode((await anext(messages)).payload)

    run_in_virtual_time(main())


def generator(order):
    yield order


@pytest.mark.parametrize(
    ("topic", "function", "reason"),
    [
        ([ORDERS, "other"], lambda order: None, "put @typed below"),
        (ORDERS, lambda: None, "must look like"),
        (ORDERS, lambda order, message, third: None, "must look like"),
        (ORDERS, generator, "contains `yield`"),
        (ORDERS, "text", "must be a function"),
    ],
)
async def test_unusable_function_is_rejected(topic, function, reason):
    node, _ = fake_nodes()
    with pytest.raises(ConfigError, match=reason):
        node.subscriber(topic, function)
