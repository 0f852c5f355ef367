"""A client's subscriber leaves its subscription to the process that replaces it."""

import asyncio
import contextlib
import os
import socket
import threading

import pytest

from plumtree_quic import AsyncClient, Client, MemoryStore, NodeId, PlumtreeConfig, Policy
from plumtree_quic.admin import client_quota, client_sessions, client_succession, permissions
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.admin.peercred import PeerUser
from plumtree_quic.client.protocol import subscription_queue
from plumtree_quic.client.protocol.frames import FrameReader, client_socket_path, pack
from plumtree_quic.client.transport import workers
from plumtree_quic.node.node import runtime_of
from plumtree_quic.pubsub.subscription import buffer_of
from tests.rigs import inside, nodes
from tests.rigs.clients import output_of, read
from tests.rigs.private import policy_text
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Losses

EXITING = """
import sys, threading
from plumtree_quic import Client

has_failed = threading.Event()
client = Client(sys.argv[1])

@client.subscriber("orders", own=True, retries=100)
def bill(message):
    if sys.argv[2] == "old":
        has_failed.set()
        raise ConnectionError("the database is down")
    print(message.payload.decode(), message.redelivered, end=" ")
    if message.payload == b"b":
        has_failed.set()

if sys.argv[2] == "old":
    import logging
    logging.getLogger("plumtree_quic").addHandler(logging.NullHandler())
    client.broadcast_many([b"a", b"b"], "orders")
has_failed.wait()
"""


def numbers(*bounds):
    return [b"%d" % number for number in range(*bounds)]


class Process:
    """A client with one subscriber, whose calls hang or fail on the payloads that it is given."""

    def __init__(self, client, hangs_on, fails_on):
        self.client, self.hangs_on, self.fails_on = client, hangs_on, fails_on
        self.started, self.seen, self.redelivered = [], [], []
        self.release = threading.Event()

    def bill(self, message):
        self.started.append(message)
        if message.payload in self.hangs_on:
            self.release.wait(WAIT_S)
        elif message.payload in self.fails_on:
            raise ConnectionError("the database is down")
        else:
            self.redelivered += [message.payload] * message.redelivered
            self.seen.append(message.payload)

    def audit(self, message):
        self.bill(message)

    def on_gap(self):
        self.seen.append("gap")

    async def call(self, name, *arguments):
        method = getattr(self.client, name)
        if isinstance(self.client, AsyncClient):
            return await method(*arguments)
        return await asyncio.to_thread(method, *arguments)


class Host:
    """A node, and the processes that use it."""

    def __init__(self, node, losses, control, state_dir, kind):
        self.node, self.losses, self.state_dir, self.kind = node, losses, state_dir, kind
        self.listener = control._client_listener
        self.succession = self.listener._succession
        self.processes = []

    async def start(
        self, topic="orders", *, function="bill", hangs_on=(), fails_on=(), gaps=False, **options
    ):
        process = Process(self.kind(self.state_dir), hangs_on, fails_on)
        self.processes.append(process)
        on_gap = process.on_gap if gaps else None
        process.client.subscriber(topic, getattr(process, function), on_gap=on_gap, **options)
        await process.call("members")
        return process

    async def stop(self, process):
        count = len(self.listener._clients)
        await process.call("close")
        await until(lambda: len(self.listener._clients) < count)

    async def leave_backlog(self, count=3, topic="orders", **options):
        """Run a process that is cut off in the first of `count` messages."""
        old = await self.start(topic, hangs_on=[b"0"], **options)
        await self.publish(numbers(count), topic)
        await until(lambda: old.started)
        await self.stop(old)

    async def publish(self, payloads, topic="orders"):
        await self.node.broadcast_many(payloads, topic)
        async with self.node.subscribe("delivered", own=True) as markers:
            await self.node.broadcast(b"", "delivered")
            await read(markers)

    async def seen_by(self, process, topic="orders"):
        await self.publish([b"end"], topic)
        await until(lambda: b"end" in process.seen)
        return process.seen[:-1]

    def expire(self):
        for tenure in list(self.succession._parked):
            self.succession._give_up(tenure, "its time is up")

    @property
    def abandoned(self):
        return self.node.stats()["messages_abandoned"]


@pytest.fixture(params=[AsyncClient, Client])
def kind(request):
    return request.param


@pytest.fixture
async def host(pki, tmp_path, kind, monkeypatch):
    monkeypatch.setattr(workers, "JOIN_TIMEOUT_S", 0.02)
    monkeypatch.setattr(client_succession, "SUCCESSION_S", 10 * WAIT_S)
    losses = Losses()
    policy = Policy.from_toml(policy_text("ab"), "policy", NodeId("spiffe://test/node/a"))
    config = PlumtreeConfig.lan(max_message_size=2 << 20)
    node = nodes.node(pki, "a", config, delegate=losses, store=MemoryStore(), policy=policy)
    async with node:
        control = ControlServer(node, tmp_path, [str(os.getgid())])
        await control.start()
        host = Host(node, losses.counts, control, tmp_path, kind)
        yield host
        for process in host.processes:
            process.release.set()
            await process.call("close")
        await control.close()


@pytest.fixture
def patient(host, monkeypatch):
    """For tests in which no call hangs, so that none is cut off on a busy machine."""
    monkeypatch.setattr(workers, "JOIN_TIMEOUT_S", WAIT_S)


@pytest.fixture
def act_as(monkeypatch):
    def act_as(uid_offset):
        user = PeerUser(os.getuid() + uid_offset, frozenset([os.getgid()]))
        monkeypatch.setattr(permissions, "get_peer_user", lambda _: user)

    return act_as


one_kind = pytest.mark.parametrize("kind", [AsyncClient])


@pytest.mark.parametrize(
    ("topic", "order"), [("orders", None), ("orders", "fifo"), ("pay.slips", "unordered")]
)
async def test_successor_gets_each_unfinished_message_once_and_in_order(
    host, monkeypatch, topic, order
):
    monkeypatch.setattr(subscription_queue, "CREDIT_BYTES", 1_000)  # the node holds the rest
    monkeypatch.setattr(subscription_queue, "WINDOW_BYTES", 1_000)
    old = await host.start(topic, hangs_on=[b"3"], order=order)
    await host.publish(numbers(40), topic)
    await until(lambda: len(old.started) == 4)
    await host.stop(old)
    await host.publish(numbers(40, 50), topic)
    new = await host.start(topic, order=order)
    assert old.seen + await host.seen_by(new, topic) == numbers(50)
    assert new.redelivered == [b"3"]
    assert host.abandoned == 0


async def test_returned_message_is_unchanged(host):
    trace = f"00-{'1' * 32}-{'2' * 16}-01"
    payload = bytes(client_sessions.LARGE_FRAME_BYTES + 1)
    old = await host.start(hangs_on=[payload])
    await host.node.broadcast(payload, "orders", headers={"size": "big"}, trace=trace)
    await until(lambda: old.started)
    await host.stop(old)
    new = await host.start()
    await until(lambda: new.started)
    ((first,), (second,)) = old.started, new.started
    assert (second.id, second.payload, second.headers) == (first.id, payload, {"size": "big"})
    assert second.trace == trace


async def test_concurrent_subscriber_leaves_only_what_it_has_not_finished(host):
    options = {"concurrency": 3, "key": lambda message: b"%d" % (int(message.payload) % 3)}
    old = await host.start(hangs_on=[b"0", b"4", b"8"], **options)
    await host.publish(numbers(9))
    await until(lambda: len(old.started) == 6)
    await host.stop(old)
    new = await host.start()
    assert await host.seen_by(new) == [b"0", b"3", b"4", b"6", b"7", b"8"]
    assert new.redelivered == [b"0", b"4", b"8"]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("dead_letter", [None, "failed"])
async def test_message_that_waits_for_a_retry_is_inherited_or_dead_lettered(host, dead_letter):
    old = await host.start(fails_on=[b"0"], retries=100, dead_letter=dead_letter)
    async with host.node.subscribe("failed", own=True) as letters:
        await host.publish(numbers(2))
        await until(lambda: old.started)
        await host.stop(old)
        new = await host.start()
        assert await host.seen_by(new) == ([b"1"] if dead_letter else [b"0", b"1"])
        assert letters.pending == bool(dead_letter)
    assert new.redelivered == ([] if dead_letter else [b"0"])
    assert host.abandoned == 0


async def test_message_that_outlasts_three_processes_is_given_up(host):
    await host.leave_backlog()
    for _ in range(client_succession.MAX_CUTOFFS - 1):
        assert host.abandoned == 0
        process = await host.start(hangs_on=[b"0"])
        await until(lambda process=process: process.started)
        await host.stop(process)
    assert await host.seen_by(await host.start()) == [b"1", b"2"]
    assert host.abandoned == 1


@pytest.mark.usefixtures("patient")
async def test_call_that_closes_the_client_is_not_repeated(host):
    client = host.kind(host.state_dir)
    old = Process(client, (), ())

    async def close_async(_):
        await client.close()

    function = close_async if host.kind is AsyncClient else lambda _: client.close()
    function.__module__, function.__qualname__ = Process.__module__, Process.bill.__qualname__
    client.subscriber("orders", function)
    await old.call("members")
    await host.publish(numbers(3))
    await until(lambda: host.succession._parked)
    assert await host.seen_by(await host.start()) == [b"1", b"2"]


@pytest.mark.slow
@one_kind
async def test_process_that_exits_without_closing_its_client_hands_over(host):
    await output_of(EXITING, host.state_dir, "old")
    await until(lambda: host.succession._parked)
    assert await output_of(EXITING, host.state_dir, "new") == "a True b False"


async def test_without_a_successor_only_the_backlog_is_reported(host):
    await host.leave_backlog()
    await host.publish(numbers(3, 10))
    assert host.abandoned == 0
    host.expire()
    assert host.abandoned == 3
    assert not list(inside.subscriptions(host.node))
    assert await host.seen_by(await host.start()) == []


@one_kind
async def test_subscription_is_kept_only_for_a_time(host, monkeypatch):
    monkeypatch.setattr(client_succession, "SUCCESSION_S", 0.01)
    await host.leave_backlog()
    await until(lambda: host.abandoned == 3)


@one_kind
async def test_stopping_node_reports_only_the_backlog(host):
    await host.leave_backlog()
    await host.publish(numbers(3, 10))
    await host.node.leave()
    await host.node.shutdown()
    assert host.losses == {"messages_abandoned": 3}


@one_kind
async def test_stopping_node_reports_returned_messages_that_it_still_holds(host, monkeypatch):
    await host.leave_backlog()
    monkeypatch.setattr(subscription_queue, "CREDIT_BYTES", 0)
    await host.start()
    runtime_of(host.node).state.stop_clients()
    assert host.abandoned == 3
    assert [each.pending for each in inside.subscriptions(host.node)] == [0]


@one_kind
@pytest.mark.parametrize(
    "other",
    [{"topic": "*"}, {"function": "audit"}, {"ack": "manual", "name": "billing"}, {"uid": 1}],
    ids=repr,
)
async def test_other_subscriber_inherits_nothing(host, act_as, other):
    await host.leave_backlog()
    options = other.copy()
    act_as(options.pop("uid", 0))
    assert not set(await host.seen_by(await host.start(**options))) & set(numbers(3))
    act_as(0)
    successor = await host.start()
    await until(lambda: b"end" in successor.seen)
    assert successor.seen == [*numbers(3), b"end"]


@one_kind
async def test_iterator_neither_inherits_nor_is_kept(host):
    await host.leave_backlog()
    async with AsyncClient(host.state_dir) as client, client.subscribe("orders") as orders:
        await host.publish([b"new"])
        assert (await read(orders)).payload == b"new"
    await until(lambda: not host.listener._clients)
    assert len(list(inside.subscriptions(host.node))) == 1


@pytest.mark.parametrize("options", [{"ack": "manual", "name": "billing"}, {"since": 0}], ids=repr)
async def test_subscriber_with_its_own_position_is_not_kept(host, options):
    await host.leave_backlog(**options)
    assert not list(inside.subscriptions(host.node))


@one_kind
async def test_overlapping_reload_leaves_nothing_to_a_later_process(host):
    old = await host.start(hangs_on=[b"0"])
    await host.publish(numbers(3))
    await until(lambda: old.started)
    new = await host.start()
    await host.publish([b"both"])
    await old.call("members")
    await host.stop(old)
    assert host.abandoned == 3
    later = await host.start()
    assert await host.seen_by(new) == [b"both"]
    await until(lambda: later.seen)
    assert later.seen == [b"end"]


async def test_workers_that_restart_together_each_inherit_one_subscription(host):
    olds = [await host.start(hangs_on=[b"0"]) for _ in range(3)]
    for tenure in host.succession._open.values():
        tenure.opened_at -= client_succession.SUCCESSION_S
    await host.publish(numbers(3))
    await until(lambda: all(each.started for each in olds))
    await host.stop(olds[0])
    news = [await host.start()]  # it has replaced the first, so it does not stand in for the others
    await asyncio.gather(*(each.call("close") for each in olds[1:]))
    news += [await host.start() for _ in range(3)]
    await host.publish([b"end"])
    await until(lambda: all(b"end" in each.seen for each in news))
    assert [each.seen[:-1] for each in news] == [numbers(3)] * 3 + [[]]


async def test_subscribers_of_one_client_with_the_same_name_keep_their_own_backlogs(host):
    async def start(*hangs_on):
        first = await host.start(hangs_on=hangs_on[:1])
        second = Process(first.client, hangs_on[1:], ())
        host.processes.insert(0, second)
        first.client.subscriber("orders", second.bill)
        await first.call("members")
        return first, second

    olds = await start(b"0", b"2")
    await host.publish(numbers(3))
    await until(lambda: [len(each.started) for each in olds] == [1, 3])
    await host.stop(olds[0])
    first, second = await start()
    assert await host.seen_by(first) == numbers(3)
    await until(lambda: b"end" in second.seen)
    assert second.seen == [b"2", b"end"]


@one_kind
async def test_subscriber_that_only_reconnects_inherits_nothing(host):
    running = await host.start()
    for tenure in host.succession._open.values():
        tenure.opened_at -= client_succession.SUCCESSION_S
    (session,) = host.listener._clients
    await host.leave_backlog()
    await until(lambda: len(running.seen) == 3)
    session._writer.abort()
    await until(lambda: host.listener._clients - {session} and host.succession._open)
    await running.call("members")
    assert await host.seen_by(running) == numbers(3)
    assert len(host.succession._parked) == 1


@one_kind
async def test_own_broadcasts_are_not_inherited(host, monkeypatch):
    monkeypatch.setattr(subscription_queue, "CREDIT_BYTES", 1)
    old = await host.start(hangs_on=[b"0"])
    await host.publish(numbers(3))
    await until(lambda: old.started)
    await old.call("broadcast", b"own", "orders")
    await host.stop(old)
    monkeypatch.setattr(subscription_queue, "CREDIT_BYTES", 1 << 20)
    assert await host.seen_by(await host.start()) == numbers(3)


async def test_gaps_keep_their_place(host):
    old = await host.start(hangs_on=[b"0"], gaps=True)
    await host.publish(numbers(2))
    await until(lambda: old.started)
    runtime_of(host.node).subscribers.signal_gap()
    await host.publish([b"2"])
    await old.call("members")
    await host.stop(old)
    new = await host.start(gaps=True)
    assert await host.seen_by(new) == ["gap", b"0", b"1", "gap", b"2"]


@one_kind
async def test_successor_may_change_the_order(host):
    await host.leave_backlog()
    await host.publish([b"3"])
    assert await host.seen_by(await host.start(order="fifo")) == numbers(4)
    assert len(list(inside.subscriptions(host.node))) == 1
    assert host.node.stats()["subscription_overflows"] == 0


@one_kind
@pytest.mark.parametrize("has_successor", [False, True])
async def test_overflow_is_reported_only_if_a_successor_comes(host, caplog, has_successor):
    await host.leave_backlog()
    (subscription,) = inside.subscriptions(host.node)
    buffer_of(subscription).max_items = 4
    await host.publish(numbers(3, 5))
    await until(lambda: not subscription.is_open)
    await host.publish([b"missed"])
    if has_successor:
        new = await host.start(gaps=True)
        assert await host.seen_by(new) == ["gap", *numbers(5), "gap"]
    host.expire()
    assert host.node.stats()["subscription_overflows"] == has_successor
    assert ("subscription.overflow" in [each.event for each in caplog.records]) == has_successor
    assert host.abandoned == (0 if has_successor else 3)


@one_kind
async def test_only_a_subscription_with_a_reader_slows_publishers(host, monkeypatch):
    monkeypatch.setattr(subscription_queue, "CREDIT_BYTES", 1)
    backpressure = inside.delivery(host.node).backpressure
    old = await host.start(hangs_on=[b"0"])
    (subscription,) = inside.subscriptions(host.node)
    buffer_of(subscription).max_items = 100
    await host.publish(numbers(40))
    assert backpressure.backlogs
    await host.stop(old)
    await host.publish(numbers(40, 50))
    assert not backpressure.backlogs
    await host.start(hangs_on=[b"0"])
    await host.publish([b"50"])
    assert backpressure.backlogs


@one_kind
async def test_successor_keeps_the_resume_id_under_which_the_node_knows_it(host):
    await host.leave_backlog()
    new = await host.start()
    (queue,) = new.client._connection._queues
    (subscription,) = inside.subscriptions(host.node)
    reader = runtime_of(host.node).parts.resumption.readers.get(subscription)
    assert queue.subscribe_fields()["resume_id"] == reader.options.resume_id


@one_kind
async def test_guest_can_park_only_so_much(host, act_as, monkeypatch):
    monkeypatch.setattr(client_succession, "MAX_PARKED_PER_GUEST", 1)
    monkeypatch.setattr(client_sessions, "MAX_GUEST_MESSAGES", 2)
    act_as(1)
    old = await host.start(hangs_on=[b"0"])
    for payload in numbers(6):
        await host.publish([payload])
        await old.call("members")
    await host.stop(old)
    assert host.abandoned == 2
    await host.leave_backlog(1, "other")
    assert host.abandoned == 3
    act_as(0)
    await host.leave_backlog(1, "other")
    assert host.abandoned == 3


@one_kind
@pytest.mark.parametrize("limit", ["MAX_RETURNED_BYTES", "MAX_RETURNED_BYTES_PER_GUEST"])
async def test_guests_returned_messages_count_until_they_are_freed(
    host, act_as, monkeypatch, limit
):
    monkeypatch.setattr(client_quota, limit, 1_500)  # two small messages
    act_as(1)
    await host.leave_backlog()
    assert host.abandoned == 1
    host.expire()
    await until(lambda: not host.succession._quota._bytes.total())
    await host.leave_backlog(2)
    assert await host.seen_by(await host.start()) == numbers(2)


# --- the socket -----------------------------------------------------------------------------------

SUBSCRIBE = {"number": 1, "op": "subscribe", "topics": ["orders"], "subscriber": True}
SUBSCRIBE |= {"function": f"{Process.__module__}.Process.bill", "inherit": True}


@contextlib.asynccontextmanager
async def subscribed_socket(host):
    """Yield a socket that has read the answer to its `subscribe` call, and the bytes read."""
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(client_socket_path(host.state_dir)))
        sock.sendall(pack({"version": 1}) + pack(SUBSCRIBE))
        sock.setblocking(False)
        received = b""
        while b"answer" not in received:
            received += await loop.sock_recv(sock, 4_096)
        yield sock, len(received)


@one_kind
@pytest.mark.parametrize("size", [1, 20_000])
async def test_messages_in_the_socket_are_taken_back(host, size):
    payloads = [each.ljust(size) for each in numbers(40)]
    async with subscribed_socket(host) as (sock, received):
        await host.publish(payloads)
        pause = pack({"op": "pause", "number": 0, "received": received})
        sock.sendall(pause + pack({"op": "park", "number": 1}))
    # The node's write fails before it has read those frames.
    (session,) = host.listener._clients
    session._writer.write(b"x")
    session._writer.flush()
    await until(lambda: not host.listener._clients)
    assert await host.seen_by(await host.start()) == payloads
    assert host.abandoned == 0


@one_kind
async def test_write_that_fails_after_the_end_of_input_is_no_error(host, caplog):
    async with subscribed_socket(host):
        (session,) = host.listener._clients
    session._frame_reader._reader.feed_eof()
    session._writer.write(b"x")
    session._writer.flush()
    await until(lambda: not host.listener._clients)
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


@one_kind
async def test_crashed_client_leaves_nothing(host):
    async with subscribed_socket(host) as (sock, received):
        message = {"origin": host.node.id, "epoch": 1, "seq": 1, "topic": "orders", "hops": 0}
        sock.sendall(pack({"op": "pause", "number": 0, "received": received}))
        sock.sendall(pack({"op": "return", "number": 1, "message": message}))
    await until(lambda: host.abandoned == 1)
    assert not list(inside.subscriptions(host.node))


@one_kind
@pytest.mark.parametrize(
    "change", [{"origin": 1}, {"seq": "1"}, {"hops": 1 << 70}, {"trace": ["x"]}, {"headers": 1}]
)
async def test_malformed_return_disconnects(host, caplog, change):
    reader, writer = await asyncio.open_unix_connection(str(client_socket_path(host.state_dir)))
    message = {"origin": host.node.id, "epoch": 1, "seq": 1, "topic": "orders", "hops": 0}
    writer.write(pack({"version": 1}))
    writer.write(pack({"op": "return", "number": 1, "message": message | change}))
    frames = FrameReader(reader, 0)
    await frames.next()
    with pytest.raises(EOFError):
        await frames.next()
    writer.close()
    assert "program.broken" in [each.event for each in caplog.records]


@pytest.mark.usefixtures("patient")
@one_kind
async def test_close_without_a_backlog_makes_no_call(host):
    old = await host.start()
    session = old.client._connection._session
    last_number = session._last_number
    await host.stop(old)
    assert session._last_number == last_number
    await host.publish(numbers(3))
    assert await host.seen_by(await host.start()) == numbers(3)
