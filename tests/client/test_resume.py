"""A client that resubscribes gets what its restarted node has delivered since the start."""

import asyncio
import contextlib
import time

import pytest

from plumtree_quic import AsyncClient, Client, NodeId, PlumtreeConfig, Policy, SqliteStore
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.ids import member_key
from plumtree_quic.proto.effects import Missed
from plumtree_quic.pubsub import startup_log
from tests.rigs import inside, nodes
from tests.rigs.clients import read
from tests.rigs.private import policy_text
from tests.rigs.waiting import WAIT_S, until

CONFIG = PlumtreeConfig.lan(max_message_size=1 << 20)
LARGE = bytes(range(256)) * 1_000


class Host:
    """Runs successive processes of node "a", which serve clients only once `serve` is called."""

    def __init__(self, pki, state_dir, publisher, policy):
        self.pki, self.state_dir, self.publisher, self.policy = pki, state_dir, publisher, policy

    async def start(self, *, has_store=False, subscriber=None):
        store = SqliteStore(self.state_dir / "messages.db") if has_store else None
        self.node = nodes.node(self.pki, "a", CONFIG, store=store, policy=self.policy)
        if subscriber is not None:
            self.node.subscriber("jobs", subscriber)
        self.control = ControlServer(self.node, self.state_dir)
        await self.node.start()
        await nodes.joined(self.publisher, self.node)

    async def serve(self):
        await self.control.start()

    async def delivered(self, count):
        await until(lambda: self.node.stats()["messages_delivered"] >= count)

    async def stop(self):
        await self.node.leave()
        await self.node.shutdown()
        await self.control.close()

    async def resumed(self):
        await self.serve()
        await until(lambda: list(inside.subscriptions(self.node)))
        return self.node.stats()["subscription_resumed_late"]


@pytest.fixture
async def host(pki, tmp_path):
    policy = Policy.from_toml(policy_text("ab"), "policy", NodeId("spiffe://test/node/a"))
    async with nodes.node(pki, "b", CONFIG, policy=policy) as publisher:
        host = Host(pki, tmp_path, publisher, policy)
        yield host
        await host.stop()


@contextlib.asynccontextmanager
async def stopped_under_a_client(host, topic, *, has_store=False, **options):
    await host.start(has_store=has_store)
    await host.serve()
    async with (
        AsyncClient(host.state_dir) as client,
        client.subscribe(topic, **options) as messages,
    ):
        await host.stop()
        yield client, messages


async def payloads_until_end(host, messages, topic="news"):
    await host.publisher.broadcast(b"end", topic)
    payloads = []
    while (payload := (await read(messages)).payload) != b"end":
        payloads.append(payload)
    return payloads


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize("order", ["unordered", "fifo"])
@pytest.mark.parametrize("topic", ["news", "pay.slips"])
async def test_gets_what_the_node_has_caught_up_on(host, topic, order, has_store):
    sent = [b"first", LARGE, b"last"]
    async with stopped_under_a_client(host, topic, order=order, has_store=has_store) as (_, news):
        for payload in sent:
            await host.publisher.broadcast(payload, topic)
            await host.publisher.broadcast(b"unwanted", "other")
        await host.start(has_store=has_store)
        await host.delivered(6)
        assert await host.resumed() == 0
        received = await payloads_until_end(host, news, topic)
    assert (received if order == "fifo" else sorted(received, key=sent.index)) == sent


async def test_store_backed_subscription_resumes_too(host):
    async with stopped_under_a_client(host, "news", has_store=True, when_full="wait") as (_, news):
        await host.publisher.broadcast(b"missed", "news")
        await host.start(has_store=True)
        await host.delivered(1)
        await host.resumed()
        assert await payloads_until_end(host, news) == [b"missed"]


async def test_blocking_subscriber_resumes(host):
    seen = []
    await host.start()
    await host.serve()
    with Client(host.state_dir) as client:
        client.subscriber("news", lambda message: seen.append(message.payload))
        await asyncio.to_thread(client.members)
        await host.stop()
        await host.publisher.broadcast(b"missed", "news")
        await host.start()
        await host.delivered(1)
        await host.serve()
        await until(lambda: seen == [b"missed"])


async def test_gets_what_the_old_process_stored_after_it_stopped_forwarding(host):
    is_running, gate = asyncio.Event(), asyncio.Event()

    async def work(_):
        is_running.set()
        await gate.wait()

    await host.start(has_store=True, subscriber=work)
    await host.serve()
    async with AsyncClient(host.state_dir) as client, client.subscribe("news") as news:
        await host.publisher.broadcast(b"", "jobs")
        await asyncio.wait_for(is_running.wait(), WAIT_S)
        stopping = asyncio.create_task(host.stop())
        await until(lambda: host.control._client_listener._is_draining)
        host.control._client_listener.stop_forwarding()
        await host.publisher.broadcast(b"stored", "news")
        await host.delivered(2)
        gate.set()
        await stopping
        assert not news.pending
        await host.start(has_store=True)
        await host.resumed()
        assert await payloads_until_end(host, news) == [b"stored"]


async def test_gets_the_nodes_broadcasts_but_not_its_own(host):
    async with stopped_under_a_client(host, "news") as (client, news):
        await host.start()
        await host.node.broadcast(LARGE, "news")
        await host.serve()
        await (await client.broadcast(b"own", "news")).covered()
        assert await payloads_until_end(host, news) == [LARGE]


async def test_new_subscription_and_reconnect_replay_nothing(host):
    await host.start()
    await host.publisher.broadcast(b"early", "news")
    await host.delivered(1)
    await host.serve()
    async with AsyncClient(host.state_dir) as client, client.subscribe("news") as news:
        assert await payloads_until_end(host, news) == []
        client._connection._session.close("the connection broke")
        await client.members()
        assert await payloads_until_end(host, news) == []
    assert host.node.stats()["subscription_resumed_late"] == 0


@pytest.mark.parametrize("limit", ["REPLAY_PERIOD_S", "MAX_LOG_BYTES"])
@pytest.mark.parametrize(
    ("topic", "options", "lost"),
    [("news", {}, 3), ("news", {"on_gap": lambda: None}, 0), ("quiet", {}, 0)],
)
async def test_late_client_raises_an_alarm_only_for_a_loss(
    host, monkeypatch, limit, topic, options, lost
):
    async with stopped_under_a_client(host, topic, **options):
        monkeypatch.setattr(startup_log, limit, 0)
        await host.publisher.broadcast_many([b""] * 3, "news")
        await host.start()
        inside.delivery(host.node).startup_log._max_message_bytes = 0
        await host.delivered(3)
        await host.publisher.broadcast(b"", "other")
        await host.delivered(4)
        assert await host.resumed() == lost


async def test_loss_before_the_client_is_back_raises_an_alarm_then(host):
    async with stopped_under_a_client(host, "news"):
        await host.start()
        stream = (member_key(host.publisher.id), inside.driver(host.publisher).epoch)
        inside.emit(host.node, Missed("tree_ids_missed", stream, 5, gaps=((1, 5),)))
        assert await host.resumed() == 5


async def test_log_is_kept_only_for_clients(pki):
    async with nodes.node(pki) as node:
        assert not inside.delivery(node).startup_log.counts_misses


def test_missed_topics_are_limited_and_forgotten_after_an_hour(monkeypatch):
    log = startup_log.StartupLog("a", 1, time.monotonic())
    log.open((), 0)
    for number in range(2 * startup_log.MAX_MISSED_TOPICS):
        log.add_missed([str(number)], 1)
    assert len(log._missed) <= startup_log.MAX_MISSED_TOPICS + 1
    assert log._missed.total() == 2 * startup_log.MAX_MISSED_TOPICS
    monkeypatch.setattr(startup_log, "ALARM_PERIOD_S", 0)
    log.expire()
    assert not log.counts_misses
    assert not log._missed
