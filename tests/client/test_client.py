"""Local clients of a node: several at once, across node restarts, and after a fork."""

import asyncio
import contextlib
import errno
import inspect
import sqlite3

import pytest

from plumtree_quic import (
    AsyncClient,
    Client,
    ConfigError,
    HealthStatus,
    LinkError,
    MemoryStore,
    MessageTooLarge,
    Node,
    NoHandler,
    PlumtreeConfig,
    RemoteError,
    ReplyLost,
)
from plumtree_quic.admin import client_sessions
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.transport.client_io import ClientIO
from plumtree_quic.client.transport.connection import Connection
from plumtree_quic.config.patterns import Topic
from plumtree_quic.proto.flow.coverage import CoverageQueries
from tests.rigs import inside, nodes
from tests.rigs.clients import read, run, serving
from tests.rigs.terminals import address_of, started
from tests.rigs.waiting import SPARE_HOST, WAIT_S, until

WORKER = """
import sys
from plumtree_quic import Client

client = Client(sys.argv[1])
messages = client.subscribe("hello")
print("ready", flush=True)
sys.stdin.readline()
client.broadcast(sys.argv[2].encode(), "hello")
print(messages.get(60).payload.decode(), flush=True)
loaded = {name.partition(".")[0] for name in sys.modules}
print(sorted(loaded & {"aioquic", "cryptography", "qh3"}), flush=True)
"""

FORKING = """
import os, sys, threading, warnings
from plumtree_quic import Client

warnings.simplefilter("ignore", DeprecationWarning)  # Python warns about forking with threads
client = Client(sys.argv[1])
received = []
everything = client.subscribe("from.child")
thread = threading.Thread(target=lambda: received.append(everything.get(60).payload))
thread.start()
gaps = []
messages = client.subscribe("from.*", on_gap=lambda: gaps.append(os.getpid()))
client.broadcast(b"before the fork")
child = os.fork()
if not child:
    client.broadcast(b"child", "from.child")
    while messages.get(60).payload != b"parent":
        pass
    assert gaps == [os.getpid()], gaps
    sys.exit()
assert messages.get(60).payload == b"child"
while os.waitpid(child, os.WNOHANG) == (0, 0):
    client.broadcast(b"parent", "from.parent")
assert not gaps
thread.join()
assert received == [b"child"], received
client.broadcast(b"done", "done")
"""


@pytest.mark.slow
async def test_clients_of_one_node_receive_each_others_messages(node, tmp_path):
    workers = [await run(WORKER, tmp_path, name) for name in ("first", "second")]
    for each in workers:
        assert await each.stdout.readline() == b"ready\n"
    output = await asyncio.gather(*(each.communicate(b"go\n") for each in workers))
    # The clients did not import a packet engine.
    assert output == [(b"second\n[]\n", b""), (b"first\n[]\n", b"")]


@pytest.mark.slow
async def test_process_exits_silently_without_closing_its_client(node, tmp_path):
    process = await run(
        "import sys, plumtree_quic\nplumtree_quic.Client(sys.argv[1]).members()", tmp_path
    )
    output = await process.communicate()
    assert (process.returncode, *output) == (0, b"", b"")


@pytest.mark.slow
async def test_client_works_in_parent_and_child_after_a_fork(node, tmp_path):
    async with AsyncClient(tmp_path) as client, client.subscribe("done") as done:
        process = await run(FORKING, tmp_path)
        output = await process.communicate()
        assert (process.returncode, *output) == (0, b"", b"")
        assert (await read(done)).payload == b"done"


async def test_async_client_works_in_successive_event_loops(node, tmp_path):
    client = AsyncClient(tmp_path)

    async def use():
        async with client.subscribe(own=True) as messages:
            await client.broadcast(b"x")
            return (await read(messages)).payload

    for _ in range(2):
        assert await asyncio.to_thread(asyncio.run, use()) == b"x"


async def test_async_client_can_be_closed_in_a_later_event_loop(node, tmp_path):
    client = AsyncClient(tmp_path)
    async with node.subscribe(own=True) as messages:
        for call in (client.broadcast(b"first"), client.close(), client.broadcast(b"second")):
            await asyncio.to_thread(asyncio.run, call)
        assert [(await read(messages)).payload for _ in range(2)] == [b"first", b"second"]


async def test_closing_in_a_later_event_loop_ends_earlier_subscriptions(node, tmp_path):
    client = AsyncClient(tmp_path)
    messages = client.subscribe()

    async def read_remaining():
        async with asyncio.timeout(WAIT_S):
            return [each async for each in messages]

    for call in (messages.__aenter__(), client.close()):
        await asyncio.to_thread(asyncio.run, call)
    assert await asyncio.to_thread(asyncio.run, read_remaining()) == []


async def test_unreferenced_subscription_is_closed(node, tmp_path):
    def first(client):
        return next(client.subscribe(own=True)).payload

    with Client(tmp_path) as client:
        reading = asyncio.create_task(asyncio.to_thread(first, client))
        await until(lambda: list(inside.subscriptions(node)))
        await node.broadcast(b"x")
        assert await reading == b"x"
        await until(lambda: not list(inside.subscriptions(node)))


async def test_all_threads_share_one_connection(node, tmp_path, monkeypatch):
    monkeypatch.setattr(client_sessions, "MAX_CLIENTS", 1)
    with Client(tmp_path) as client:
        calls = [asyncio.to_thread(client.broadcast, b"") for _ in range(50)]
        assert len({each.id for each in await asyncio.gather(*calls)}) == 50


async def test_message_keeps_its_id_topic_payload_and_headers(node, tmp_path):
    async with (
        AsyncClient(tmp_path) as one,
        AsyncClient(tmp_path) as other,
        other.subscribe(["orders.*", Topic("a.*")]) as messages,
    ):
        await one.broadcast(b"not wanted", "a.b")
        receipt = await one.broadcast(b"\n\0", "orders.new", headers={"kind": "é"})
        await one.broadcast(bytearray(b"literal"), "a.*")
        message = await read(messages)
        assert (message.id, message.origin) == (receipt.id, node.id)
        assert (message.topic, message.payload) == ("orders.new", b"\n\0")
        assert message.headers == {"kind": "é"}
        assert (await read(messages)).payload == b"literal"


async def test_own_refers_to_the_client_and_not_to_its_node(node, tmp_path):
    async with (
        AsyncClient(tmp_path) as one,
        AsyncClient(tmp_path) as other,
        one.subscribe() as others,
        one.subscribe(own=True) as everything,
    ):
        # Send equal payloads concurrently, so that only their IDs differ.
        both = [client.broadcast(b"tick") for client in (one, other) for _ in range(50)]
        sent = [receipt.id for receipt in await asyncio.gather(*both)]
        await node.broadcast(b"last")
        assert {(await read(everything)).id for _ in range(100)} == set(sent)
        received = [await read(others) for _ in range(51)]
        assert {each.id for each in received[:50]} == set(sent[50:])
        assert received[50].payload == b"last"


async def test_own_message_is_filtered_even_if_sent_before_subscribing(pki, tmp_path):
    config = PlumtreeConfig.lan(linger=1)
    async with serving(pki, tmp_path, config=config) as node, AsyncClient(tmp_path) as client:
        await client.broadcast(b"own")
        async with client.subscribe() as messages:
            await node.broadcast(b"of the node")
            assert (await read(messages)).payload == b"of the node"


async def test_subscription_reports_a_gap_and_resumes_after_a_node_restart(pki, tmp_path):
    gaps = []
    async with AsyncClient(tmp_path) as client:
        async with serving(pki, tmp_path) as node:
            messages = await client.subscribe(on_gap=lambda: gaps.append(1)).__aenter__()
            await node.broadcast(b"1")
            assert (await read(messages)).payload == b"1"
        async with serving(pki, tmp_path) as node:
            reading = asyncio.create_task(read(messages))
            await until(lambda: gaps)
            await node.broadcast(b"2")
            assert (await reading).payload == b"2"
    assert gaps == [1]


async def test_subscription_reports_a_gap_when_its_node_joins_a_cluster(pki, tmp_path):
    gaps = []
    async with (
        serving(pki, tmp_path) as a,
        nodes.node(pki, "b") as b,
        AsyncClient(tmp_path) as client,
        client.subscribe(on_gap=lambda: gaps.append(1)) as messages,
    ):
        await a.broadcast(b"1")
        assert (await read(messages)).payload == b"1"
        assert not gaps
        reading = asyncio.create_task(read(messages))
        # Anything that b broadcast before the join may never reach a.
        await nodes.joined(a, b)
        await until(lambda: gaps)
        await b.broadcast(b"2")
        assert (await reading).payload == b"2"


@pytest.mark.slow
def test_subscription_survives_a_killed_node(files):
    gaps, state_dir = [], str(files / "state")
    with Client(state_dir, timeout=WAIT_S) as client:
        with started(files, "a", "--state-dir", state_dir) as node:
            messages = client.subscribe(own=True, on_gap=lambda: gaps.append(1))
            client.broadcast(b"1")
            assert messages.get(WAIT_S).payload == b"1"
            node.process.kill()
            node.process.wait()
        with started(files, "a", "--state-dir", state_dir) as node:
            address_of(node)
            client.broadcast(b"2")
            assert messages.get(WAIT_S).payload == b"2"
            assert gaps == [1]


async def test_calls_wait_for_a_node_to_start(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        early = asyncio.create_task(client.broadcast(b"early"))
        await asyncio.sleep(0)
        async with serving(pki, tmp_path) as node:
            assert (await early).id.origin == node.id


async def test_coverage_is_unknown_once_the_publishing_node_has_stopped(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with serving(pki, tmp_path):
            receipt = await client.broadcast(b"sent")
        with pytest.raises(ReplyLost, match="the node that accepted the message has stopped"):
            await receipt.covered(1)


@pytest.fixture
def late_answers(monkeypatch):
    """Make the client wait for the node's answer to a call, however late it is.

    Otherwise, a pause near a short timeout replaces the node's error with the client's `TimedOut`.
    """
    monkeypatch.setattr("plumtree_quic.client.transport.connection._TIMEOUT_GRACE_S", WAIT_S)


@pytest.mark.usefixtures("late_answers")
async def test_calls_wait_for_the_next_node_when_this_one_leaves(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with nodes.node(pki) as node:
            control = ControlServer(node, tmp_path)
            await control.start()
            await client.members()
            control.leave_asked.set()
            late = asyncio.create_task(client.broadcast(b"late"))
            with pytest.raises(LinkError, match="is leaving; nothing was sent"):
                await client.broadcast(b"too early", timeout=0.1)
            await control.close()
        async with serving(pki, tmp_path, "b") as node:
            assert (await late).id.origin == node.id


async def test_blocked_broadcast_fails_over_when_its_node_leaves(pki, tmp_path):
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        # A node holds back large messages until it has reached a seed.
        async with nodes.node(pki, config=config, seeds=[f"{SPARE_HOST}:9"]) as node:
            control = ControlServer(node, tmp_path)
            await control.start()
            await client.members()
            late = asyncio.create_task(client.broadcast(bytes(100_000)))
            await asyncio.sleep(0.1)
            control.leave_asked.set()
            await node.leave()
            await node.shutdown()
            await asyncio.sleep(0.1)
            await control.close()
        async with serving(pki, tmp_path, "b", config=config) as node:
            assert (await late).id.origin == node.id


@pytest.mark.slow
async def test_request_interrupted_by_a_leave_may_have_been_executed(pki, tmp_path):
    handler_started = asyncio.Event()

    async def slow(_request):
        handler_started.set()
        await asyncio.Event().wait()

    async with nodes.node(pki) as a, nodes.node(pki, "b") as b:
        b.handler("slow", slow)
        await nodes.joined(a, b)
        control = ControlServer(a, tmp_path)
        await control.start()
        async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
            call = asyncio.create_task(client.request(b.id, b"", handler="slow"))
            await handler_started.wait()
            control.leave_asked.set()
            await a.shutdown()
            with pytest.raises(ReplyLost, match="may have executed it"):
                await call
        await control.close()


def test_call_without_a_node_fails_and_sends_nothing(tmp_path):
    with pytest.raises(LinkError, match="nothing was sent: start one with"):
        Client(tmp_path, timeout=0.1).broadcast(b"lost")


@pytest.mark.slow
@pytest.mark.usefixtures("late_answers")
async def test_requests_reach_other_members_and_return_their_errors(pki, tmp_path):
    async with serving(pki, tmp_path) as a, nodes.node(pki, "b") as b:

        @b.handler("price")
        async def price(request):
            if request.payload == b"wait":
                await asyncio.Event().wait()
            return {b"coffee": request.headers["currency"].encode()}[request.payload]

        await nodes.joined(a, b)
        async with AsyncClient(tmp_path) as client:
            await until(lambda: any(each.handlers for each in a.members()))
            assert await client.members() == a.members()
            headers = {"currency": "EUR"}
            reply = await client.request(b.id, b"coffee", handler="price", headers=headers)
            assert reply == b"EUR"
            with pytest.raises(RemoteError) as caught:
                await client.request(b.id, b"tea", handler="price", headers=headers)
            assert (caught.value.origin, caught.value.kind) == (b.id, "KeyError")
            assert await client.request_any(b"coffee", handler="price", headers=headers) == b"EUR"
            named = await client.request_any_reply(b"coffee", handler="price", headers=headers)
            assert (named.origin, named.payload) == (b.id, b"EUR")
            with pytest.raises(NoHandler):
                await client.request_any(b"", handler="price", among=[a.id], timeout=1)
            receipt = await client.broadcast(b"x")
            assert (await receipt.covered(1)).count == 1


async def test_request_all_returns_each_members_reply_or_error(pki, tmp_path):
    async with serving(pki, tmp_path) as a, nodes.node(pki, "b") as b, nodes.node(pki, "c") as c:
        for node in (a, b):
            node.handler("name", lambda request, node=node: node.id.name.encode())
        c.handler("name", lambda request: 1 / 0)
        await nodes.joined(a, b, c)
        await until(lambda: sum(bool(each.handlers) for each in a.members()) == 3)
        with Client(tmp_path) as client:

            def request_all(among=None):
                found = client.request_all(b"", handler="name", among=among, timeout=WAIT_S)
                return {each.origin: each.error or each.payload for each in found}

            replies = await asyncio.to_thread(request_all)
            assert (replies[a.id], replies[b.id]) == (b"a", b"b")
            assert (type(replies[c.id]), replies[c.id].kind) == (RemoteError, "ZeroDivisionError")
            members = await asyncio.to_thread(client.members, identity=b.id)
            assert [each.node_id for each in members] == [b.id]
            assert await asyncio.to_thread(request_all, members) == {b.id: b"b"}
            with pytest.raises(ConfigError, match="among"):
                client.request_all(b"", handler="name", among="b")


@pytest.mark.slow
async def test_large_requests_and_replies_are_supported(pki, tmp_path):
    config = PlumtreeConfig.lan(max_message_size=3_000_000)
    payload = bytes(range(250)) * 12_000
    async with (
        serving(pki, tmp_path, config=config) as a,
        nodes.node(pki, "b", config) as b,
        AsyncClient(tmp_path, timeout=WAIT_S) as client,
    ):
        for node in (a, b):
            node.handler("reverse", lambda request: request.payload[::-1])
        await nodes.joined(a, b)
        await until(lambda: sum(bool(each.handlers) for each in a.members()) == 2)
        for id in (a.id, b.id):
            assert await client.request(id, payload, handler="reverse") == payload[::-1]
        replies = [each async for each in client.request_all(payload, handler="reverse")]
        assert [each.payload for each in replies] == [payload[::-1]] * 2
        with pytest.raises(MessageTooLarge):
            await client.request_any(payload + b".", handler="reverse")


async def test_broadcast_many_keeps_order_and_counts_as_own(node, tmp_path):
    payloads = [b"%d" % number * (number % 50) for number in range(3_000)]
    async with (
        AsyncClient(tmp_path) as one,
        AsyncClient(tmp_path) as other,
        one.subscribe() as others,
        other.subscribe() as messages,
    ):
        sending = asyncio.gather(*(one.broadcast(b"between", "b") for _ in range(50)))
        receipt = await one.broadcast_many(payloads, "a", headers={"kind": "x"})
        await sending
        received = [await read(messages) for _ in range(3_050)]
        many = [each for each in received if each.topic == "a"]
        assert [each.payload for each in many] == payloads
        assert (many[0].id, many[-1].headers) == (receipt.id, {"kind": "x"})
        await other.broadcast(b"last")
        assert (await read(others)).payload == b"last"
        with pytest.raises(MessageTooLarge):
            await one.broadcast_many([b"", bytes(node.config.max_message_size + 1)])
        with pytest.raises(ConfigError, match="payloads"):
            await one.broadcast_many([])
        assert not messages.pending


async def test_broadcast_many_may_exceed_max_message_size_in_total(pki, tmp_path):
    config = PlumtreeConfig.lan(max_message_size=1_000)
    async with (
        serving(pki, tmp_path, config=config),
        AsyncClient(tmp_path) as client,
        client.subscribe(own=True) as messages,
    ):
        await client.broadcast_many([bytes(100)] * 2_000)
        assert [len((await read(messages)).payload) for _ in range(2_000)] == [100] * 2_000


async def test_interrupted_broadcast_many_reports_how_many_were_sent(pki, tmp_path, monkeypatch):
    async with serving(pki, tmp_path), AsyncClient(tmp_path) as client:
        call, calls = Connection.call, []

        async def counted(*arguments):
            if calls:
                raise LinkError("cannot reach a node")
            calls.append(arguments)
            return await call(*arguments)

        monkeypatch.setattr(Connection, "call", counted)
        with pytest.raises(ReplyLost, match=r"1024 of 2000 messages were sent before this"):
            await client.broadcast_many([b"x"] * 2_000)


async def test_call_raises_reply_lost_when_its_node_stops(pki, tmp_path):
    handler_started = asyncio.Event()
    async with nodes.node(pki, "b") as b, AsyncClient(tmp_path) as client:

        @b.handler("wait")
        async def wait(request):
            handler_started.set()
            await asyncio.Event().wait()

        async with serving(pki, tmp_path) as a:
            await nodes.joined(a, b)
            request = asyncio.create_task(client.request(b.id, b"", WAIT_S, handler="wait"))
            await handler_started.wait()
        with pytest.raises(ReplyLost):
            await request


async def test_invalid_arguments_are_rejected_as_by_a_node(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        with pytest.raises(ConfigError, match="topic"):
            await client.broadcast(b"", "x" * 300)
        with pytest.raises(ConfigError, match="topic"):
            await client.broadcast(b"", b"bytes")
        with pytest.raises(ConfigError, match="headers"):
            await client.broadcast(b"", headers="text")
        with pytest.raises(ConfigError, match="wrong type"):
            await client.request(b"bytes", b"")
        with pytest.raises(ConfigError, match="enough"):
            await (await client.broadcast(b"")).covered("all")
        with pytest.raises(ConfigError, match="on_gap"):
            client.subscribe(on_gap=3)
        with pytest.raises(ConfigError, match="timeout"):
            await client.broadcast(b"", timeout="soon")
        with pytest.raises(ConfigError, match=r"exceed the limit .*; nothing was sent"):
            await client.subscribe([f"{number}" * 50 for number in range(1_000)]).__aenter__()
        with pytest.raises(ConfigError, match="payload"):
            await client.broadcast("text")
        with pytest.raises(MessageTooLarge):
            await client.broadcast(bytes(node.config.max_message_size + 1))
        assert (await client.health()).status is HealthStatus.HEALTHY


def test_client_requires_a_state_directory(monkeypatch, tmp_path):
    monkeypatch.delenv("PLUMTREE_STATE_DIR", raising=False)
    for kind in (Client, AsyncClient):
        with pytest.raises(ConfigError, match="PLUMTREE_STATE_DIR"):
            kind()
    monkeypatch.setenv("PLUMTREE_STATE_DIR", str(tmp_path))
    Client()


async def test_importing_client_loads_no_slow_modules():
    script = "import sys; from plumtree_quic import Client; print(*sys.modules)"
    process = await run(script)
    loaded = {name.partition(".")[0] for name in (await process.communicate())[0].decode().split()}
    assert not loaded & {"aioquic", "cryptography", "qh3", "asyncio", "attrs", "msgpack"}


async def test_client_fails_over_to_another_instance(pki, tmp_path):
    gaps, running = [], {}

    async def start():
        stack = contextlib.AsyncExitStack()
        context = nodes.node(pki, instance="auto", state_dir=tmp_path)
        node = await stack.enter_async_context(context)
        control = ControlServer(node, tmp_path)
        await control.start()
        stack.push_async_callback(control.close)
        running[node.id] = node, control, stack
        await nodes.joined(*(each for each, _, _ in running.values()))

    for _ in range(3):
        await start()
    # A node that is still joining would report a gap of its own.
    streams = [inside.delivery(node).streams for node, _, _ in running.values()]
    await until(lambda: all(each.has_baseline for each in streams))
    async with (
        AsyncClient(tmp_path, timeout=WAIT_S) as client,
        client.subscribe(own=True, on_gap=lambda: gaps.append(1)) as messages,
    ):
        leaving = (await client.broadcast(b"")).id.origin
        running[leaving][1].leave_asked.set()
        # The leaving node keeps the connection, but accepts no more calls.
        stopping = (await client.broadcast(b"")).id.origin
        assert stopping != leaving
        for each in (leaving, stopping):
            await running.pop(each)[2].aclose()
        last = (await client.broadcast(b"last")).id.origin
        assert last in running
        while (await read(messages)).payload != b"last":
            pass
        assert gaps == [1, 1]
    await running.pop(last)[2].aclose()


DROPPED = """
import gc, sys
from plumtree_quic import Client, PlumtreeError

def ask():
    try:
        Client(sys.argv[1]).request("nobody", b"")
    except PlumtreeError:
        pass

for _ in range(20):
    ask()
gc.collect()
"""


@pytest.mark.slow
async def test_garbage_collected_client_prints_no_warnings(node, tmp_path):
    process = await run(DROPPED, tmp_path)
    assert (*await process.communicate(), process.returncode) == (b"", b"", 0)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_subscribe_has_the_same_defaults_as_on_a_node(kind):
    """The defaults are duplicated so that importing a client does not import the node."""
    node_parameters = inspect.signature(Node.subscribe).parameters
    for name, parameter in inspect.signature(kind.subscribe).parameters.items():
        assert parameter.default == node_parameters[name].default, name


@pytest.mark.slow
async def test_unawaited_acks_are_flushed_when_the_client_closes(pki, tmp_path):
    async with serving(pki, tmp_path, store=MemoryStore()) as node:
        async with AsyncClient(tmp_path) as client:
            messages = await client.subscribe(ack="manual", name="jobs").__aenter__()
            await node.broadcast_many([b"first"] * 2_000)
            for each in [await read(messages) for _ in range(2_000)]:
                each.ack()
        await node.broadcast(b"last")
        async with (
            AsyncClient(tmp_path) as client,
            client.subscribe(ack="manual", name="jobs") as messages,
        ):
            assert (await read(messages)).payload == b"last"


async def test_coverage_of_a_split_broadcast_many_takes_one_query(pki, tmp_path, monkeypatch):
    queried = set()
    query = CoverageQueries.query_range

    def record_query(*args, **options):
        if options.get("is_strict"):
            queried.add(options["span"])
        return query(*args, **options)

    monkeypatch.setattr(CoverageQueries, "query_range", record_query)
    async with (
        serving(pki, tmp_path) as node,
        nodes.node(pki, "b", seeds=[node.address]),
        AsyncClient(tmp_path, timeout=WAIT_S) as client,
    ):
        await node.wait_for_peers(1)
        receipt = await client.broadcast_many([bytes(33_000)] * 30)
        assert (await receipt.covered(1, timeout=WAIT_S)).count == 1
    assert queried == {(1, 30)}


async def test_payload_generator_runs_in_the_callers_thread(node, tmp_path):
    def send(sender):
        with contextlib.closing(sqlite3.connect(":memory:")) as database:
            sender.broadcast_many(row[0] for row in database.execute("SELECT x'01'"))

    async with node.subscribe(own=True) as messages:
        with Client(tmp_path) as client:
            for sender in (client, node.blocking):
                await asyncio.to_thread(send, sender)
                assert (await read(messages)).payload == b"\x01"
            await asyncio.to_thread(client.close)


CLOSING_CHILD = """
import os, sys
from plumtree_quic import Client, NodeClosed

for closed in ("client", "subscription"):
    client = Client(sys.argv[1])
    subscription = client.subscribe()
    if not (child := os.fork()):
        globals()[closed].close()
        try:
            subscription.get(timeout=5)
        except NodeClosed:
            subscription.close()
            os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    client.close()
"""


@pytest.mark.slow
async def test_inherited_subscription_stays_closed_in_a_child(node, tmp_path):
    process = await run(CLOSING_CHILD, tmp_path)
    output = await process.communicate()
    assert (process.returncode, *output) == (0, b"", b"")


async def test_reconnecting_client_keeps_retrying_after_permission_errors(
    pki, tmp_path, monkeypatch
):
    attempts, connect = [], ClientIO.connect

    def connect_late(io, session):
        attempts.append(session)
        if len(attempts) < 7:  # about a second, far longer than a new client would retry
            raise PermissionError(errno.EACCES, "Permission denied")
        connect(io, session)

    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with serving(pki, tmp_path):
            await client.members()
        monkeypatch.setattr(ClientIO, "connect", connect_late)
        async with serving(pki, tmp_path):
            assert await client.members()
    assert len(attempts) == 7
