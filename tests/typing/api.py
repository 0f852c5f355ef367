"""The public API as a user's program writes it. Type-checked in strict mode, never run."""

import datetime
import os
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, assert_type

import attrs

from plumtree_quic import (
    AsyncClient,
    BlockingNode,
    BlockingReceipt,
    BlockingSubscription,
    Branch,
    Client,
    ClusterEvent,
    ConfigError,
    Coverage,
    CredentialsError,
    Delegate,
    Gap,
    HandlerBusy,
    Health,
    HealthStatus,
    LinkError,
    Loss,
    Member,
    MemberState,
    MemoryStore,
    Message,
    MessageId,
    Node,
    NodeId,
    NoHandler,
    OrderedSubscription,
    Peer,
    PlumtreeConfig,
    PlumtreeError,
    Policy,
    Queue,
    QuicConfig,
    Receipt,
    RemoteError,
    Reply,
    ReplyLost,
    Request,
    Subscription,
    SyncConfig,
    TimedOut,
    Topic,
)
from plumtree_quic.testing import (
    BlockingNet,
    Fault,
    Net,
    cluster,
    fake_nodes,
    run_in_virtual_time,
)
from plumtree_quic.typed import TypedHandler, TypedTopic, typed


def credentials(directory: Path) -> QuicConfig:
    try:
        quic = QuicConfig(
            cert_path=directory / "a.crt",
            key_path="certs/dev/a.key",
            ca_path=str(directory / "ca.crt"),
            key_password=os.environ.get("PASSWORD"),
            trust_domain=None,
            cluster="orders",
        )
    except CredentialsError as error:
        own: ConfigError = error
        value: ValueError = own
        root: PlumtreeError = own
        raise SystemExit(str(root)) from value
    assert_type(quic.node_id, NodeId)
    assert_type(quic.warnings, tuple[str, ...])
    name: str = quic.node_id
    print(name, quic.trust_domain, quic.cluster)
    return quic


def from_memory(pem: bytes, text: str) -> QuicConfig:
    return QuicConfig.from_pem(cert=pem, key=text, ca=pem, key_password=b"secret")


def configuration() -> PlumtreeConfig:
    config = PlumtreeConfig.lan(eager_fanout=4, ihave_interval=0.1)
    assert_type(config, PlumtreeConfig)
    assert_type(PlumtreeConfig.wan(), PlumtreeConfig)
    assert_type(PlumtreeConfig.large_cluster(), PlumtreeConfig)
    assert_type(PlumtreeConfig.from_env(), PlumtreeConfig)
    assert_type(PlumtreeConfig.from_env({"PLUMTREE_LINGER": "2ms"}), PlumtreeConfig)
    assert_type(PlumtreeConfig.from_toml("node.toml"), PlumtreeConfig)
    assert_type(PlumtreeConfig.from_toml(Path("node.toml")), PlumtreeConfig)
    assert_type(attrs.evolve(config, sync=SyncConfig(enabled=False)), PlumtreeConfig)
    none: int | None = config.max_eager_peers
    seconds: float = config.graft_timeout
    print(none, seconds)
    return config


class Shop(Delegate):
    def on_deliver(self, message: Message) -> None:
        print(message.origin.name, message.topic, message.payload, message.hops)
        assert_type(message.trace, str | None)

    def on_member_failed(self, node_id: NodeId) -> None:
        print("failed", node_id)

    def on_request(self, sender: NodeId, payload: bytes) -> bytes:
        return payload + sender.encode()

    def on_security_event(self, kind: str, fields: Mapping[str, object]) -> None:
        print(kind, fields.get("peer"))

    def on_loss(self, loss: Loss) -> None:
        print(loss.count, loss.reason, loss.is_final, loss.what)

    def validate(self, message: Message) -> bool:
        return len(message.payload) < 1_000


async def service(quic: QuicConfig) -> None:
    node = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:7946", delegate=Shop())
    async with node as running:
        assert_type(running, Node)
        assert_type(await running.join(["127.0.0.1:7947"], timeout=5.0), int)
        await running.wait_for_peers(3, timeout=10)
        receipt = await running.broadcast(b"payload", topic="orders")
        assert_type(receipt, Receipt)
        assert_type(receipt.id, MessageId)
        many = running.broadcast_many([b"1", bytearray(b"2")], "orders", timeout=1.0, trace=None)
        assert_type(await many, Receipt)
        await running.broadcast(b"{}", "orders", headers={"content-type": "application/json"})
        await running.describe(version="1.4", load=0.5, role=None)
        async with running.subscribe("orders", own=True, buffer=100) as messages:
            async for message in messages:
                assert_type(message, Message)
                assert_type(message.id, MessageId)
                assert_type(message.headers, Mapping[str, str])
                break
        assert_type(running.members(), list[Member])
        assert_type(running.members()[0].data, Mapping[str, Any])
        assert_type(running.peers(), list[Peer])
        assert_type(running.health(), Health)
        if running.health().status is HealthStatus.HEALTHY:
            await running.send(running.members()[0].node_id, b"hello")
            assert_type(await running.request("spiffe://d/node/b", b"?", timeout=1.0), bytes)
            try:
                await running.request("spiffe://d/node/b", bytearray(b"?"))
            except RemoteError as failed:
                print(failed.origin, failed.kind, failed.text)
            except TimedOut as late:
                ours: PlumtreeError = late
                builtin: TimeoutError = late
                print(ours, builtin)
        async for event in running.events():
            assert_type(event, ClusterEvent)
            print(event.kind, event.node_id, event.detail)
            break
        await running.drain()
        await running.leave()
        await running.shutdown()


async def explicit_lifecycle(quic: QuicConfig, policy: Policy) -> None:
    node = Node(
        quic,
        listen="0.0.0.0:7946",
        advertise="10.0.0.5",
        seeds=["10.0.0.5:7946", "10.0.0.6:7946"],
        policy=policy,
        security_log=Path("security.log"),
        state_dir="/var/lib/orders",
        instance="auto",
        store=MemoryStore(),
    )
    await node.start()
    assert_type(node.id, NodeId)
    assert_type(node.address, str)
    assert_type(node.config, PlumtreeConfig)
    assert_type(node.peer_count(), int)
    assert_type(node.seeds(), set[NodeId])
    assert_type(node.unsettled(), list[str])
    assert_type(await node.drain(), bool)
    assert_type(node.stats(), dict[str, int])
    assert_type(node.reload_credentials(), bool)
    assert_type(node.subscribe(), Subscription)
    assert_type(node.subscribe(when_full="drop_oldest"), Subscription)
    assert_type(node.subscribe(["orders.*", Topic("a.*")]), Subscription)
    async with node.subscribe("orders", order="fifo", gap_timeout=1.0) as ordered:
        assert_type(ordered, OrderedSubscription)
        async for item in ordered:
            assert_type(item, Message | Gap)
        async for items in ordered.batches():
            assert_type(items, list[Message | Gap])
    async for batch in node.subscribe().batches(max_size=100):
        assert_type(batch, list[Message])
    async with node.subscribe("orders", ack="manual", name="till", since=0.0) as kept:
        async for message in kept:
            await message.ack()
    node.forget_reader("till")
    assert_type(node.readiness(), tuple[str, ...])
    assert_type(node.id.identity, NodeId)
    assert_type(node.id.instance, str)
    for member in node.members(identity=node.id.identity):
        assert_type(member.state, MemberState)
        assert_type(member.handlers, tuple[str, ...])
    node.rebalance()
    for peer in node.peers():
        print(peer.node_id, peer.address, peer.eager, peer.rtt_s, peer.score)
    for branch in node.tree():
        assert_type(branch, Branch)
        assert_type(branch.parent, NodeId | None)
    await node.shutdown()


class Prices:
    def __init__(self, node: Node) -> None:
        node.handler("price", self.price, concurrency=10)
        node.handler("later", self.later)

    def price(self, request: Request) -> bytes:
        assert_type(request.origin, NodeId)
        assert_type(request.time_left, float)
        return request.payload

    async def later(self, request: Request) -> bytes:
        return request.headers["currency"].encode()


def listen(node: Node, cache: dict[bytes, int]) -> None:
    @node.subscriber("prices.*", own=True, on_gap=cache.clear)
    async def invalidate(message: Message) -> None:
        cache.pop(message.payload, None)

    same: Callable[[Message], Coroutine[Any, Any, None]] = invalidate
    node.subscriber("stock", same)
    node.subscriber(None, lambda message: cache.update({message.payload: 1}), order="fifo")
    manager: AbstractAsyncContextManager[None] = node.lifespan(object())
    del manager
    node.run()


async def rpc(node: Node) -> None:
    @node.handler("price")
    async def price(request: Request) -> bytes:
        return b"4.20"

    assert_type(await price(Request(b"coffee")), bytes)
    headers = {"currency": "EUR"}
    assert_type(await node.request(node.id, b"", 5, handler="price", headers=headers), bytes)
    assert_type(await node.request_any(b"", handler="price", among=node.members()), bytes)
    async for reply in node.request_all(b"", handler="price", own=True, timeout=2):
        assert_type(reply, Reply)
        assert_type(reply.error, PlumtreeError | None)
        assert_type(reply.payload, bytes)
    try:
        await node.request_any(b"", handler="price", headers=headers)
    except (NoHandler, HandlerBusy) as not_started:
        retryable: LinkError = not_started
        print(retryable)
    except ReplyLost as lost:
        unknown: TimedOut = lost
        print(unknown)


async def from_the_environment() -> None:
    async with Node.from_env(delegate=Shop()) as node:
        assert_type(node, Node)
    assert_type(Node.from_env({"PLUMTREE_CERT": "a.crt"}), Node)
    async with Node.from_env(join=True) as joining:
        await joining.ready()
        await joining.ready(timeout=5.0)
        assert_type(await joining.wait_closed(), PlumtreeError | None)
    Node(QuicConfig("a.crt", "a.key", "ca.crt", crl_path="ca.crl"), policy="policy.toml")


def through_a_running_node(cache: dict[str, str]) -> None:
    with Client("/run/shop", timeout=5) as client:
        assert_type(client.broadcast(b"", "orders", headers={"a": "b"}).covered(1), Coverage)
        assert_type(client.broadcast_many([b"1", b"2"], "orders").id, MessageId)
        client.broadcast(b"", "charges").accepted_by("billing", 5, replicas={"/billing/*"})
        client.broadcast(b"", "charges").kept_by("/node/keeper", group="billing", copies=3)
        assert_type(client.request("spiffe://x/y", b"", handler="price"), bytes)
        assert_type(client.request_any(b"", handler="price", among=client.members()), bytes)
        for reply in client.request_all(b"", handler="price"):
            assert_type(reply, Reply)
        for message in client.subscribe("orders", on_gap=cache.clear):
            assert_type(message, Message)
        assert_type(next(client.subscribe().batches(100)), list[Message])
        assert_type(client.members(identity="spiffe://x/y"), list[Member])
        assert_type(client.health(), Health)

    @client.subscriber("prices.*", own=True, on_gap=cache.clear)
    def invalidate(message: Message) -> None:
        cache.pop(message.topic, None)

    same: Callable[[Message], None] = invalidate
    client.subscriber(["stock", "orders"], same, name="till", ack="manual")
    client.close()


async def through_a_running_node_with_asyncio(client: AsyncClient, cache: dict[str, str]) -> None:
    @client.subscriber("prices.*", on_gap=cache.clear)
    async def invalidate(message: Message) -> None:
        cache.pop(message.topic, None)

    same: Callable[[Message], Coroutine[Any, Any, None]] = invalidate
    client.subscriber("stock", same)
    async with AsyncClient() as waiting, waiting.subscribe(["a", "b.*"]) as messages:
        assert_type(await waiting.health(), Health)
        assert_type(await anext(messages), Message)
        assert_type(await anext(messages.batches()), list[Message])
        assert_type(await (await waiting.broadcast(b"")).covered(0.5), Coverage)
        assert_type((await waiting.broadcast_many([b""])).id, MessageId)
        await (await waiting.broadcast(b"")).accepted_by("billing", replicas="/billing/*")
        await (await waiting.broadcast(b"")).kept_by("/node/keeper", group="billing", timeout=5)
        assert_type(await waiting.request("spiffe://x/y", b"", handler="price"), bytes)
        assert_type(await waiting.request_any(b"", handler="price"), bytes)
        async for reply in waiting.request_all(b"", handler="price"):
            assert_type(reply, Reply)
        assert_type(await waiting.members(), list[Member])
    manager: AbstractAsyncContextManager[None] = client.lifespan(object())
    del manager
    await client.close()


def without_asyncio(quic: QuicConfig) -> None:
    with BlockingNode(quic, seeds=["10.0.0.5:7946"]) as node:
        assert_type(node, BlockingNode)
        assert_type(node.broadcast(b"", "orders"), BlockingReceipt)
        assert_type(node.broadcast(b"", "orders", timeout=5).covered(1), Coverage)
        node.broadcast(b"", "charges").accepted_by("billing", replicas=["/billing/*"])
        node.broadcast(b"", "charges").kept_by("/node/keeper", group="billing")
        assert_type(node.forget_group("billing"), int)
        assert_type(node.request(node.id, b"price"), bytes)
        for message in node.subscribe("orders"):
            assert_type(message, Message)
        orders = node.subscribe("orders", order="fifo")
        assert_type(orders, BlockingSubscription[Message | Gap])
        assert_type(orders.get(timeout=1.0), Message | Gap)
        assert_type(next(orders.batches()), list[Message | Gap])
        assert_type(orders.pending + orders.dropped, int)
        orders.close()
        node.handler("price", lambda request: request.payload)
        node.subscriber("stock", lambda message: print(message.payload))
    assert_type(Node(quic).blocking, BlockingNode)
    assert_type(BlockingNode.from_env(join=True), BlockingNode)


async def service_test() -> int:
    async with cluster(3, config=PlumtreeConfig.lan()) as net:
        assert_type(net, Net)
        a, _, c = net
        assert_type(a, Node)
        with net.partition(a, c.id, "b") as fault, net.lose(0.1), net.delay(0.1, a):
            assert_type(fault, Fault)
            fault.heal()
        net.crash(a)
        await net.converged()
        assert_type(net.node("a", store=MemoryStore()), Node)
        assert_type(Node.from_env(net.env("shop")), Node)
        return len(net)


def tests_without_asyncio() -> None:
    with cluster() as net:
        assert_type(net, BlockingNet)
        assert_type(net[0], BlockingNode)
        net.converged(timeout=5)
    assert_type(run_in_virtual_time(service_test(), seed=1, timeout=None), int)


async def single_message_test() -> None:
    shop, _ = fake_nodes(2)
    assert_type(shop, Node)


def typed_subscribers(
    node: Node, blocking: BlockingNode, client: Client, async_client: AsyncClient
) -> None:
    numbers = TypedTopic("numbers", list[int])

    @node.subscriber(numbers, group="sums")
    @blocking.subscriber(numbers, retries=1)
    @client.subscriber(numbers, own=True)
    def total(values: list[int]) -> int:
        return sum(values)

    @async_client.subscriber(numbers)
    async def with_message(values: list[int], message: Message) -> None: ...

    @node.subscriber(numbers)
    @node.subscriber([numbers, "other"])
    @typed
    async def own_type(values: list[float]) -> None: ...

    assert_type(total([1]), int)
    node.subscriber(numbers, total)
    blocking.subscriber(numbers, with_message)
    client.subscriber(numbers, own_type)
    for message in client.subscribe(numbers):
        assert_type(numbers.decode(message.payload), list[int])
    assert_type(node.subscribe([numbers, "other"]), Subscription)


async def typed_senders(
    node: Node, blocking: BlockingNode, client: Client, async_client: AsyncClient, letter: Message
) -> None:
    numbers = TypedTopic("numbers", list[int])
    assert_type(await numbers.publish(node, [1], headers={"a": "b"}), Receipt)
    assert_type(numbers.publish(blocking, [1], timeout=1), BlockingReceipt)
    assert_type(numbers.publish(client, [1]).id, MessageId)
    assert_type((await numbers.publish(async_client, [1])).id, MessageId)
    assert_type(numbers, TypedTopic[list[int]])
    await TypedTopic[int | str]("events", int | str).publish(node, "text")
    assert_type(TypedHandler[int, None]("set", int, None).call(client, 1), None)
    length = TypedHandler("length", str, int)
    assert_type(await length.call(node, "text", to=node.id), int)
    assert_type(await length.call(async_client, "text", timeout=1), int)
    assert_type(length.call(blocking, "text"), int)
    assert_type(length.call(client, "text"), int)
    counts = Queue("counts", int, publishers=["api", "admin"], workers="counter", keepers=None)
    assert_type(counts, Queue[int])
    assert_type(await counts.enqueue(node, 1, delay=datetime.timedelta(hours=1)), MessageId)
    assert_type(await counts.enqueue(async_client, 1, delay=1.5, timeout=None), MessageId)
    assert_type(counts.enqueue(blocking, 1, headers={"tenant": "a"}), MessageId)
    assert_type(counts.enqueue(client, 1, at=datetime.datetime.now(datetime.UTC)), MessageId)
    Queue[int | str]("events", int | str, publishers="api", workers="log").enqueue(client, "text")

    @counts.worker(blocking, concurrency=2, retry_for=datetime.timedelta(days=1))
    def count(job: int, message: Message) -> str:
        return f"{job} {message.id}"

    assert_type(count(1, letter), str)
    assert_type(await node.replay(letter, topics="orders.*"), Receipt)
