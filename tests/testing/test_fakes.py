"""`fake_nodes`: nodes without sockets, for an application's unit tests."""

import asyncio

import pytest

from plumtree_quic import (
    ConfigError,
    GiveUp,
    LocalProtocolError,
    MessageTooLarge,
    Node,
    NodeClosed,
    NoHandler,
    RemoteError,
    TimedOut,
)
from plumtree_quic.testing import fake_nodes, fakes, run_in_virtual_time
from tests.rigs.waiting import until


async def test_fake_nodes_are_started_and_connected_immediately():
    nodes = fake_nodes(4)
    assert [node.id.name for node in nodes] == ["a", "b", "c", "d"]
    assert all(isinstance(node, Node) for node in nodes)
    assert [len(node.members()) for node in nodes] == [4] * 4
    assert [node.peer_count() for node in nodes] == [3] * 4
    assert nodes[0].readiness() == ()


async def test_broadcast_returns_after_all_subscribers_have_returned():
    a, b, c = fake_nodes(3)
    handled = []

    async def slow(message):
        await asyncio.sleep(0.01)
        handled.append(("slow", message.payload))

    b.subscriber("orders", slow)
    c.subscriber("orders", lambda message: handled.append(("thread", message.headers["item"])))
    messages = b.subscribe("orders")
    for number in range(3):
        await a.broadcast(b"%d" % number, "orders", headers={"item": str(number)})
        assert len(handled) == 2 * (number + 1)
        assert messages.pending == number + 1
    await asyncio.to_thread(a.blocking.broadcast, b"3", "orders", headers={"item": "3"})
    assert len(handled) == 8


@pytest.mark.parametrize("is_thread", [False, True])
async def test_subscribers_can_reply_with_broadcasts(is_thread):
    a, b, test = fake_nodes(3)
    seen = []

    def answer(node, topic):
        async def count_down(message):
            seen.append(int(message.payload))
            if seen[-1]:
                await node.broadcast(b"%d" % (seen[-1] - 1), topic)

        def count_down_in_thread(message):
            seen.append(int(message.payload))
            if seen[-1]:
                node.blocking.broadcast(b"%d" % (seen[-1] - 1), topic)

        return count_down_in_thread if is_thread else count_down

    a.subscriber("to a", answer(a, "to b"))
    b.subscriber("to b", answer(b, "to a"))
    await test.broadcast(b"5", "to a")
    assert seen == [5, 4, 3, 2, 1, 0]


async def test_requests_find_a_newly_registered_handler(monkeypatch):
    monkeypatch.setattr("plumtree_quic.rpc.routing.NO_HANDLER_WAIT_S", 0.1)
    a, b = fake_nodes()

    @b.handler("price")
    async def price(request):
        return {b"coffee": b"4.20"}[request.payload]

    b.handler("who", lambda request: request.origin.name.encode())
    assert await a.request_any(b"coffee", handler="price") == b"4.20"
    assert await a.request_any(b"", handler="who") == b"a"
    assert await a.request(b.id, b"coffee", handler="price") == b"4.20"
    with pytest.raises(RemoteError, match="KeyError"):
        await a.request_any(b"tea", handler="price")
    with pytest.raises(NoHandler):
        await a.request_any(b"", handler="pirce")


async def test_fake_nodes_validate_like_real_nodes():
    a, b = fake_nodes()
    with pytest.raises(ConfigError, match="payload is of type str"):
        await a.broadcast("text")
    with pytest.raises(MessageTooLarge):
        await a.broadcast(bytes(65_537))
    await b.leave()
    await b.shutdown()
    await until(lambda: not a.peer_count())
    with pytest.raises(NodeClosed):
        await b.broadcast(b"one")
    await a.broadcast(b"two")


async def test_stuck_subscriber_is_named_in_the_error(monkeypatch):
    monkeypatch.setattr(fakes, "DELIVERY_TIMEOUT_S", 0.05)
    a, b = fake_nodes()

    async def stuck(message):
        await asyncio.Event().wait()

    b.subscriber("orders", stuck)
    with pytest.raises(TimedOut, match=r"stuck \(topic 'orders'\) of b has not returned"):
        await a.broadcast(b"one", "orders")


@pytest.mark.slow
def test_fake_nodes_work_in_virtual_time_and_need_a_loop():
    async def scenario():
        a, b = fake_nodes()
        messages = b.subscribe()
        await asyncio.sleep(60)
        await a.broadcast(b"one")
        return messages.pending

    assert run_in_virtual_time(scenario()) == 1
    with pytest.raises(LocalProtocolError, match="needs a running event loop"):
        fake_nodes()


@pytest.mark.slow
async def test_fakes_with_a_store_can_declare_a_group():
    web, billing = fake_nodes(2, store=True)
    web.keep_for("billing", topics="charges", replicas="/node/b")
    attempts = []

    @billing.subscriber("charges", group="billing", durable=True)
    async def bill(message):
        attempts.append(message.payload)
        if "replay.id" not in message.headers:
            raise GiveUp("card declined")

    receipt = await web.broadcast(b"tea", "charges")
    assert [job.id for job in await web.failed("billing")] == [receipt.id]
    assert await web.retry_failed("billing") == 1
    assert attempts == [b"tea", b"tea"]


async def test_fakes_list_read_and_cancel_pending_jobs():
    web, _ = fake_nodes(2, store=True)
    web.keep_for("billing", topics="charges", replicas="/node/b")
    receipt = await web.broadcast(b"tea", "charges")
    assert [job.id for job in await web.pending("billing")] == [receipt.id]
    assert [job.payload for job in await web.read_jobs("billing", [receipt.id])] == [b"tea"]
    assert await web.cancel_pending("billing") == 1
    assert await web.pending("billing") == []
