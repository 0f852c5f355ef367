"""Programs that use the node of their host: several at once, over its restarts, after a fork."""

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
    LocalProtocolError,
    MemoryStore,
    MessageTooLarge,
    Node,
    NoHandler,
    PlumtreeConfig,
    Receipt,
    RemoteError,
    ReplyLost,
)
from plumtree_quic.admin import client_sessions as programs
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.connection import Connection
from plumtree_quic.client.driver import ClientDriver
from plumtree_quic.config.patterns import Topic
from tests.rigs import inside, nodes
from tests.rigs.clients import read, run, serving
from tests.rigs.terminals import address_of, started
from tests.rigs.waiting import ASIDE, WAIT_S, until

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

warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of threads at a fork
client = Client(sys.argv[1])
heard = []
everything = client.subscribe("from.child")
thread = threading.Thread(target=lambda: heard.append(everything.get(60).payload))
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
assert heard == [b"child"], heard
client.broadcast(b"done", "done")
"""


async def test_worker_processes_on_one_node_hear_each_other(node, tmp_path):
    workers = [await run(WORKER, tmp_path, name) for name in ("first", "second")]
    for each in workers:
        assert await each.stdout.readline() == b"ready\n"
    said = await asyncio.gather(*(each.communicate(b"go\n") for each in workers))
    # And to do so, they have loaded no packet engine.
    assert said == [(b"second\n[]\n", b""), (b"first\n[]\n", b"")]


async def test_a_program_that_drops_its_client_and_ends_says_nothing(node, tmp_path):
    program = await run(
        "import sys, plumtree_quic\nplumtree_quic.Client(sys.argv[1]).members()", tmp_path
    )
    said = await program.communicate()
    assert (program.returncode, *said) == (0, b"", b"")


async def test_a_client_goes_on_in_parent_and_child_after_a_fork(node, tmp_path):
    async with AsyncClient(tmp_path) as client, client.subscribe("done") as done:
        program = await run(FORKING, tmp_path)
        said = await program.communicate()
        assert (program.returncode, *said) == (0, b"", b"")
        assert (await read(done)).payload == b"done"


async def test_a_client_can_be_used_in_one_event_loop_after_the_other(node, tmp_path):
    client = AsyncClient(tmp_path)

    async def use():
        async with client.subscribe(own=True) as messages:
            await client.broadcast(b"x")
            return (await read(messages)).payload

    for _ in range(2):
        assert await asyncio.to_thread(asyncio.run, use()) == b"x"


async def test_a_client_can_be_closed_in_a_later_event_loop(node, tmp_path):
    client = AsyncClient(tmp_path)
    async with node.subscribe(own=True) as messages:
        for call in (client.broadcast(b"first"), client.close(), client.broadcast(b"second")):
            await asyncio.to_thread(asyncio.run, call)
        assert [(await read(messages)).payload for _ in range(2)] == [b"first", b"second"]


async def test_closing_in_a_later_event_loop_ends_the_subscriptions_of_the_former(node, tmp_path):
    client = AsyncClient(tmp_path)
    messages = client.subscribe()

    async def rest():
        async with asyncio.timeout(WAIT_S):
            return [each async for each in messages]

    for call in (messages.__aenter__(), client.close()):
        await asyncio.to_thread(asyncio.run, call)
    assert await asyncio.to_thread(asyncio.run, rest()) == []


async def test_a_subscription_ends_when_the_program_drops_it(node, tmp_path):
    def first(client):
        return next(client.subscribe(own=True)).payload

    with Client(tmp_path) as client:
        reading = asyncio.create_task(asyncio.to_thread(first, client))
        await until(lambda: list(inside.readers(node)))
        await node.broadcast(b"x")
        assert await reading == b"x"
        await until(lambda: not list(inside.readers(node)))


async def test_all_threads_share_one_connection(node, tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "CLIENTS_MAX", 1)
    with Client(tmp_path) as client:
        calls = [asyncio.to_thread(client.broadcast, b"") for _ in range(50)]
        assert len({each.id for each in await asyncio.gather(*calls)}) == 50


async def test_a_message_comes_as_it_was_sent(node, tmp_path):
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


async def test_own_means_this_client_and_not_its_node(node, tmp_path):
    async with (
        AsyncClient(tmp_path) as one,
        AsyncClient(tmp_path) as other,
        one.subscribe() as others,
        one.subscribe(own=True) as everything,
    ):
        # Equal payloads at the same time, so that only the numbers tell them apart.
        both = [client.broadcast(b"tick") for client in (one, other) for _ in range(50)]
        sent = [receipt.id for receipt in await asyncio.gather(*both)]
        await node.broadcast(b"last")
        assert {(await read(everything)).id for _ in range(100)} == set(sent)
        got = [await read(others) for _ in range(51)]
        assert {each.id for each in got[:50]} == set(sent[50:])
        assert got[50].payload == b"last"


async def test_an_own_message_does_not_come_to_a_subscription_that_begins_before_it_leaves(
    pki, tmp_path
):
    config = PlumtreeConfig.lan(linger=1)
    async with serving(pki, tmp_path, config=config) as node, AsyncClient(tmp_path) as client:
        await client.broadcast(b"own")
        async with client.subscribe() as messages:
            await node.broadcast(b"of the node")
            assert (await read(messages)).payload == b"of the node"


async def test_a_subscriber_goes_on_after_on_gap_when_the_node_has_restarted(pki, tmp_path):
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


async def test_a_subscriber_is_told_when_its_node_joins_others(pki, tmp_path):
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
        # What b broadcasts before this may never reach a.
        await nodes.joined(a, b)
        await until(lambda: gaps)
        await b.broadcast(b"2")
        assert (await reading).payload == b"2"


def test_a_subscriber_outlives_a_node_that_was_killed(files):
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


async def test_calls_wait_for_a_node_that_is_not_there_yet(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        early = asyncio.create_task(client.broadcast(b"early"))
        await asyncio.sleep(0)
        async with serving(pki, tmp_path) as node:
            assert (await early).id.origin == node.id


async def test_who_has_a_message_is_unknown_once_its_node_has_ended(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with serving(pki, tmp_path):
            receipt = await client.broadcast(b"sent")
        with pytest.raises(ReplyLost, match="the node that took the message has ended"):
            await receipt.covered(1)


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


async def test_a_broadcast_that_waits_while_its_node_leaves_goes_to_the_next_one(pki, tmp_path):
    config = PlumtreeConfig.lan(max_message_size=1 << 20)
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        # It waits for a seed before it sends anything large.
        async with nodes.node(pki, config=config, seeds=[f"{ASIDE}:9"]) as node:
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


async def test_a_request_that_runs_while_its_node_leaves_may_have_been_carried_out(pki, tmp_path):
    begun = asyncio.Event()

    async def slow(_request):
        begun.set()
        await asyncio.Event().wait()

    async with nodes.node(pki) as a, nodes.node(pki, "b") as b:
        b.handler("slow", slow)
        await nodes.joined(a, b)
        control = ControlServer(a, tmp_path)
        await control.start()
        async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
            call = asyncio.create_task(client.request(b.id, b"", handler="slow"))
            await begun.wait()
            control.leave_asked.set()
            await a.shutdown()
            with pytest.raises(ReplyLost, match="may have carried it out"):
                await call
        await control.close()


def test_without_a_node_nothing_is_sent(tmp_path):
    with pytest.raises(LinkError, match="nothing was sent: start one with"):
        Client(tmp_path, timeout=0.1).broadcast(b"lost")


async def test_requests_reach_other_members_and_their_errors_come_back(pki, tmp_path):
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


async def test_all_members_reply_and_those_that_fail_are_named(pki, tmp_path):
    async with serving(pki, tmp_path) as a, nodes.node(pki, "b") as b, nodes.node(pki, "c") as c:
        for node in (a, b):
            node.handler("name", lambda request, node=node: node.id.name.encode())
        c.handler("name", lambda request: 1 / 0)
        await nodes.joined(a, b, c)
        await until(lambda: sum(bool(each.handlers) for each in a.members()) == 3)
        with Client(tmp_path) as client:

            def ask(among=None):
                found = client.request_all(b"", handler="name", among=among, timeout=WAIT_S)
                return {each.origin: each.error or each.payload for each in found}

            replies = await asyncio.to_thread(ask)
            assert (replies[a.id], replies[b.id]) == (b"a", b"b")
            assert (type(replies[c.id]), replies[c.id].kind) == (RemoteError, "ZeroDivisionError")
            members = await asyncio.to_thread(client.members, identity=b.id)
            assert [each.node_id for each in members] == [b.id]
            assert await asyncio.to_thread(ask, members) == {b.id: b"b"}
            with pytest.raises(ConfigError, match="among"):
                client.request_all(b"", handler="name", among="b")


async def test_requests_and_replies_may_be_large(pki, tmp_path):
    config = PlumtreeConfig.lan(max_message_size=3_000_000)
    picture = bytes(range(250)) * 12_000
    async with (
        serving(pki, tmp_path, config=config) as a,
        nodes.node(pki, "b", config) as b,
        AsyncClient(tmp_path, timeout=WAIT_S) as client,
    ):
        for node in (a, b):
            node.handler("turn", lambda request: request.payload[::-1])
        await nodes.joined(a, b)
        await until(lambda: sum(bool(each.handlers) for each in a.members()) == 2)
        for id in (a.id, b.id):
            assert await client.request(id, picture, handler="turn") == picture[::-1]
        replies = [each async for each in client.request_all(picture, handler="turn")]
        assert [each.payload for each in replies] == [picture[::-1]] * 2
        with pytest.raises(MessageTooLarge):
            await client.request_any(picture + b".", handler="turn")


async def test_many_messages_arrive_in_order_and_count_as_own(node, tmp_path):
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
        got = [await read(messages) for _ in range(3_050)]
        many = [each for each in got if each.topic == "a"]
        assert [each.payload for each in many] == payloads
        assert (many[0].id, many[-1].headers) == (receipt.id, {"kind": "x"})
        await other.broadcast(b"last")
        assert (await read(others)).payload == b"last"
        with pytest.raises(MessageTooLarge):
            await one.broadcast_many([b"", bytes(node.config.max_message_size + 1)])
        with pytest.raises(ConfigError, match="payloads"):
            await one.broadcast_many([])
        assert not messages.pending


async def test_many_messages_may_be_more_together_than_the_largest_one(pki, tmp_path):
    config = PlumtreeConfig.lan(max_message_size=1_000)
    async with (
        serving(pki, tmp_path, config=config),
        AsyncClient(tmp_path) as client,
        client.subscribe(own=True) as messages,
    ):
        await client.broadcast_many([bytes(100)] * 2_000)
        assert [len((await read(messages)).payload) for _ in range(2_000)] == [100] * 2_000


async def test_many_messages_whose_node_ends_say_how_many_were_sent(pki, tmp_path, monkeypatch):
    async with serving(pki, tmp_path), AsyncClient(tmp_path) as client:
        call, calls = Connection.call, []

        async def counted(*arguments):
            if calls:
                raise LinkError("no node answers")
            calls.append(arguments)
            return await call(*arguments)

        monkeypatch.setattr(Connection, "call", counted)
        with pytest.raises(ReplyLost, match=r"1024 of 2000 messages were sent before this"):
            await client.broadcast_many([b"x"] * 2_000)


async def test_a_call_whose_node_ends_says_that_it_may_have_been_carried_out(pki, tmp_path):
    asked = asyncio.Event()
    async with nodes.node(pki, "b") as b, AsyncClient(tmp_path) as client:

        @b.handler("wait")
        async def wait(request):
            asked.set()
            await asyncio.Event().wait()

        async with serving(pki, tmp_path) as a:
            await nodes.joined(a, b)
            request = asyncio.create_task(client.request(b.id, b"", WAIT_S, handler="wait"))
            await asked.wait()
        with pytest.raises(ReplyLost):
            await request


async def test_arguments_are_refused_as_by_a_node(node, tmp_path):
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
        with pytest.raises(ConfigError, match="too long: nothing was sent"):
            await client.subscribe([f"{number}" * 50 for number in range(1_000)]).__aenter__()
        with pytest.raises(ConfigError, match="payload"):
            await client.broadcast("text")
        with pytest.raises(MessageTooLarge):
            await client.broadcast(bytes(node.config.max_message_size + 1))
        assert (await client.health()).status is HealthStatus.HEALTHY


def test_a_client_needs_a_directory(monkeypatch, tmp_path):
    monkeypatch.delenv("PLUMTREE_STATE_DIR", raising=False)
    for kind in (Client, AsyncClient):
        with pytest.raises(ConfigError, match="PLUMTREE_STATE_DIR"):
            kind()
    monkeypatch.setenv("PLUMTREE_STATE_DIR", str(tmp_path))
    Client()


async def test_a_slow_program_is_told_of_a_gap_or_of_its_end(node, tmp_path):
    gaps = []
    async with (
        AsyncClient(tmp_path) as client,
        client.subscribe(buffer=2, on_gap=lambda: gaps.append(1)) as going_on,
        client.subscribe(buffer=2) as ending,
    ):
        for number in range(3):
            await node.broadcast(b"%d" % number)
        await until(lambda: going_on.dropped == 3 and ending.dropped == 1)
        await node.broadcast(b"3")
        assert (await read(going_on)).payload == b"3"
        assert gaps == [1]
        assert [(await read(ending)).payload for _ in range(2)] == [b"0", b"1"]
        with pytest.raises(LocalProtocolError, match="on_gap"):
            await read(ending)
        await until(lambda: len(list(inside.readers(node))) == 1)


async def test_importing_client_loads_nothing_that_takes_time():
    script = "import sys; from plumtree_quic import Client; print(*sys.modules)"
    program = await run(script)
    loaded = {name.partition(".")[0] for name in (await program.communicate())[0].decode().split()}
    assert not loaded & {"aioquic", "cryptography", "qh3", "asyncio", "attrs", "msgpack"}


async def test_a_client_goes_to_another_instance_when_its_node_leaves_or_ends(pki, tmp_path):
    gaps, running = [], {}

    async def start():
        stack = contextlib.AsyncExitStack()
        made = nodes.node(pki, instance="auto", state_dir=tmp_path)
        node = await stack.enter_async_context(made)
        control = ControlServer(node, tmp_path)
        await control.start()
        stack.push_async_callback(control.close)
        running[node.id] = node, control, stack
        await nodes.joined(*(each for each, _, _ in running.values()))

    for _ in range(3):
        await start()
    async with (
        AsyncClient(tmp_path, timeout=WAIT_S) as client,
        client.subscribe(own=True, on_gap=lambda: gaps.append(1)) as messages,
    ):
        leaving = (await client.broadcast(b"")).id.origin
        running[leaving][1].leave_asked.set()
        # It still serves the client, but takes no more calls.
        ending = (await client.broadcast(b"")).id.origin
        assert ending != leaving
        for each in (leaving, ending):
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


async def test_a_client_that_is_dropped_ends_without_a_word(node, tmp_path):
    program = await run(DROPPED, tmp_path)
    assert (*await program.communicate(), program.returncode) == (b"", b"", 0)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_client_subscribes_with_the_defaults_of_a_node(kind):
    """They stand twice, so that importing a client loads no node."""
    of_a_node = inspect.signature(Node.subscribe).parameters
    for name, parameter in inspect.signature(kind.subscribe).parameters.items():
        assert parameter.default == of_a_node[name].default, name


async def test_acknowledgements_that_nobody_awaits_outlast_the_close_of_a_client(pki, tmp_path):
    async with serving(pki, tmp_path, store=MemoryStore()) as node:
        async with AsyncClient(tmp_path) as client:
            messages = await client.subscribe(ack="manual").__aenter__()
            await node.broadcast_many([b"first"] * 2_000)
            for each in [await read(messages) for _ in range(2_000)]:
                each.ack()
        await node.broadcast(b"last")
        async with AsyncClient(tmp_path) as client, client.subscribe(ack="manual") as messages:
            assert (await read(messages)).payload == b"last"


async def test_one_question_covers_messages_that_took_many_calls(pki, tmp_path, monkeypatch):
    asked, ask = set(), Receipt._query

    def note(receipt, first, last, *rest, **options):
        asked.add((first, last))
        return ask(receipt, first, last, *rest, **options)

    monkeypatch.setattr(Receipt, "_query", note)
    async with (
        serving(pki, tmp_path) as node,
        nodes.node(pki, "b", seeds=[node.address]),
        AsyncClient(tmp_path, timeout=WAIT_S) as client,
    ):
        await node.wait_for_peers(1)
        receipt = await client.broadcast_many([bytes(33_000)] * 30)
        assert (await receipt.covered(1, timeout=WAIT_S)).count == 1
    assert asked == {(1, 30)}


async def test_a_generator_of_payloads_runs_in_the_thread_of_its_caller(node, tmp_path):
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


async def test_a_subscription_that_a_child_has_inherited_stays_closed(node, tmp_path):
    program = await run(CLOSING_CHILD, tmp_path)
    said = await program.communicate()
    assert (program.returncode, *said) == (0, b"", b"")


async def test_a_client_that_was_let_in_waits_while_the_next_node_has_a_closed_directory(
    pki, tmp_path, monkeypatch
):
    tries, connect = [], ClientDriver.connect

    def connect_late(driver, link):
        tries.append(link)
        if len(tries) < 7:  # for a second
            raise PermissionError(errno.EACCES, "Permission denied")
        connect(driver, link)

    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with serving(pki, tmp_path):
            await client.members()
        monkeypatch.setattr(ClientDriver, "connect", connect_late)
        async with serving(pki, tmp_path):
            assert await client.members()
    assert len(tries) == 7
