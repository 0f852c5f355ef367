"""`ack_nowait` on a client: batching, closing, failures and nodes without batches."""

import asyncio

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, LocalProtocolError
from plumtree_quic.admin import client_feed
from plumtree_quic.client.transport import acks
from tests.rigs import inside
from tests.rigs.clients import output_of, read, serving
from tests.rigs.copies import Disk
from tests.rigs.waiting import WAIT_S, until

DURABLE = {"ack": "manual", "name": "billing"}
COUNT = 50


@pytest.fixture
def disk():
    return Disk()


@pytest.fixture
async def node(pki, tmp_path, disk):
    async with serving(pki, tmp_path, store=disk) as node:
        yield node


@pytest.fixture
def batch_sizes(monkeypatch):
    """The number of messages in each `ack` call that the node has received."""
    sizes = []
    acknowledge = client_feed.Forwarder.acknowledge

    def record(self, ack_ids):
        sizes.append(len(ack_ids))
        return acknowledge(self, ack_ids)

    monkeypatch.setattr(client_feed.Forwarder, "acknowledge", record)
    return sizes


@pytest.fixture
async def client(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        yield client


@pytest.fixture
async def subscription(client):
    async with client.subscribe("orders", **DURABLE) as subscription:
        yield subscription


@pytest.fixture
async def messages(node, subscription):
    await node.broadcast_many([b"order"] * COUNT, "orders")
    return [await read(subscription) for _ in range(COUNT)]


def ack_all(messages):
    for message in messages:
        message.ack_nowait()


async def count_redelivered(node):
    await until(lambda: not list(inside.subscriptions(node)))
    async with node.subscribe("orders", own=True, **DURABLE) as orders:
        await node.broadcast(b"end", "orders")
        count = 0
        while (await read(orders)).payload != b"end":
            count += 1
    return count


async def test_first_ack_is_sent_at_once_and_the_rest_share_a_call(messages, batch_sizes):
    ack_all(messages * 2)
    await until(lambda: sum(batch_sizes) == COUNT)
    assert batch_sizes == [1, COUNT - 1]


async def test_queue_is_bounded_while_the_store_stalls(messages, batch_sizes, disk, monkeypatch):
    monkeypatch.setattr(acks, "MAX_BATCH_ACKS", 20)
    disk.stall()
    ack_all(messages)
    await until(lambda: len(batch_sizes) == 3)
    assert batch_sizes == [1, 20, 20]
    disk.resume()
    await until(lambda: sum(batch_sizes) == COUNT)


async def test_awaited_ack_of_a_queued_message_waits_for_the_store(messages, batch_sizes, disk):
    disk.stall()
    ack_all(messages)
    stored = messages[-1].ack()
    await until(lambda: sum(batch_sizes) == COUNT)
    assert not stored.done()
    disk.resume()
    await stored


async def test_closing_the_subscription_sends_its_queued_acks(node, subscription, messages):
    ack_all(messages[1:])
    subscription.close()
    assert await count_redelivered(node) == 1


async def test_closing_the_client_waits_for_its_queued_acks(
    node, client, messages, batch_sizes, disk
):
    disk.stall()
    ack_all(messages)
    closing = asyncio.create_task(client.close())
    await until(lambda: sum(batch_sizes) == COUNT)
    assert not closing.done()
    disk.resume()
    await closing
    assert await count_redelivered(node) == 0


async def test_failure_is_logged_once(node, subscription, messages, client, caplog):
    subscription.close()
    assert await count_redelivered(node) == COUNT
    ack_all(messages)
    await client.close()
    events = [getattr(record, "event", "") for record in caplog.records]
    assert events.count("client.ack_failed") == 1


async def test_unknown_id_does_not_affect_the_rest_of_its_batch(node, client, messages):
    connection = client._connection
    call = {"op": "ack", "subscription": messages[0]._acknowledge.subscription.number}
    with pytest.raises(ConfigError, match="must be a list"):
        await connection.call(call | {"places": 1}, b"", WAIT_S)
    with pytest.raises(LocalProtocolError, match="ack ID 999"):
        await connection.call(call | {"places": [1, 999, [], 2]}, b"", WAIT_S)
    await client.close()
    assert await count_redelivered(node) == COUNT - 2


async def test_blocking_client_does_not_wait_for_the_store(node, tmp_path, batch_sizes, disk):
    client = Client(tmp_path)
    orders = await asyncio.to_thread(client.subscribe, "orders", **DURABLE)
    await node.broadcast_many([b"order"] * COUNT, "orders")
    messages = await asyncio.to_thread(lambda: [orders.get(WAIT_S) for _ in range(COUNT)])
    disk.stall()
    await asyncio.to_thread(ack_all, messages)
    disk.resume()
    await until(lambda: sum(batch_sizes) == COUNT)
    await asyncio.to_thread(client.close)
    assert await count_redelivered(node) == 0


EXITS_WITHOUT_CLOSING = """
import sys
from plumtree_quic import Client

client = Client(sys.argv[1])
orders = client.subscribe("orders", own=True, ack="manual", name="billing")
client.broadcast_many([b"order"] * 50, "orders")
for message in [orders.get(30) for _ in range(50)]:
    message.ack_nowait()
"""


@pytest.mark.slow
async def test_queued_acks_are_sent_at_exit(node, tmp_path, disk, batch_sizes, monkeypatch):
    acknowledge = disk.acknowledge
    monkeypatch.setattr(disk, "acknowledge", lambda *args: disk.stall() or acknowledge(*args))
    await output_of(EXITS_WITHOUT_CLOSING, tmp_path)
    await until(lambda: sum(batch_sizes) == COUNT)
    disk.resume()
