"""Both clients leave a frozen node and stay with a busy one, in virtual time."""

import asyncio
import contextlib
import functools
import math
import random
import socket

import pytest

from plumtree_quic import AsyncClient, Client, LinkError, ReplyLost, TimedOut
from plumtree_quic.client.transport import client_io
from tests.rigs import virtual_time
from tests.rigs.stub_nodes import MAX_PAYLOAD_BYTES, StubHost

FAILOVER_S = 15


@pytest.fixture
def host(tmp_path, monkeypatch):
    # Clients try the nodes in the order in which they were added.
    monkeypatch.setattr(random, "shuffle", lambda paths: paths.sort(reverse=True))
    with contextlib.closing(StubHost(tmp_path)) as host:
        yield host


@pytest.fixture
def first(host):
    return host.add()


@pytest.fixture
def second(host, first):
    return host.add()


@pytest.fixture
def blocking(host, first, monkeypatch):
    host.serve_blocking_clients(monkeypatch)
    with Client(host.directory) as client:
        assert client.broadcast(b"").id.origin == first.id
        yield client


@pytest.fixture
def client(host):
    return AsyncClient(host.directory)


def in_virtual_time(test):
    """Run a test that takes `host` and `client`."""

    @functools.wraps(test)
    def run(**fixtures):
        async def main():
            async with fixtures["client"]:
                await test(**fixtures)

        virtual_time.run(fixtures["host"].run_with(main()))

    return run


async def node_of(client, timeout=1):
    return (await client.broadcast(b"", timeout=timeout)).id.origin


# --- AsyncClient --------------------------------------------------------------------------------


@in_virtual_time
async def test_idle_client_fails_over(host, client, first, second):
    assert await node_of(client) == first.id
    first.freeze()
    await asyncio.sleep(FAILOVER_S)
    assert await node_of(client) == second.id


@pytest.mark.parametrize("other_frozen", [0, 3])
@in_virtual_time
async def test_subscription_moves_and_reports_a_gap(host, client, first, other_frozen):
    for _ in range(other_frozen):
        host.add().freeze()
    healthy = host.add()
    gaps = []
    async with client.subscribe(on_gap=lambda: gaps.append(True)) as messages:
        first.freeze()
        await asyncio.sleep(FAILOVER_S)
        healthy.publish(b"after")
        assert (await anext(messages)).payload == b"after"
        assert gaps == [True]
        first.resume()
        await asyncio.sleep(1)
        assert not first.connections


@in_virtual_time
async def test_subscription_that_is_starting_fails_over(host, client, first, second):
    async with AsyncClient(host.directory, timeout=FAILOVER_S) as patient:
        await node_of(patient)
        first.freeze()
        async with patient.subscribe():
            assert second.ops == ["subscribe"]


@in_virtual_time
async def test_subscription_that_is_starting_waits_for_the_only_node(host, client, first):
    async with AsyncClient(host.directory, timeout=30) as patient:
        await node_of(patient)
        first.frozen_until = host.now + 20
        async with patient.subscribe(on_gap=pytest.fail) as messages:
            first.publish(b"once")
            first.publish(b"next")
            assert [(await anext(messages)).payload for _ in range(2)] == [b"once", b"next"]


@in_virtual_time
async def test_backpressure_from_many_small_calls_keeps_the_client(host, client, first, second):
    await node_of(client)
    first.is_reading = False
    calls = asyncio.gather(*(client.shared_map("m").put("k", b"", timeout=60) for _ in range(64)))
    await asyncio.sleep(30)
    first.is_reading = True
    await calls
    assert second.ops == []


@in_virtual_time
async def test_map_watch_moves(host, client, first, second):
    async with contextlib.aclosing(client.shared_map("m").watch()) as changes:
        assert await anext(changes) == ("node", first.id.encode())
        first.freeze()
        async with asyncio.timeout(FAILOVER_S):
            assert await anext(changes) == ("node", second.id.encode())


@in_virtual_time
async def test_only_calls_that_were_not_sent_fail_over(host, client, first, second):
    await node_of(client)
    first.freeze()
    sent = asyncio.ensure_future(node_of(client, math.inf))
    await asyncio.sleep(4)
    async with asyncio.timeout(FAILOVER_S - 4):
        assert await node_of(client, math.inf) == second.id
        with pytest.raises(ReplyLost, match="not responding; the call may still be executed"):
            await sent
    first.resume()
    await asyncio.sleep(1)
    assert second.ops.count("publish") == 1
    assert first.ops.count("publish") == 2


@in_virtual_time
async def test_held_calls_keep_their_order(host, client, first):
    await node_of(client)
    first.frozen_until = host.now + 6
    await asyncio.sleep(4)
    receipts = await asyncio.gather(*(client.broadcast(b"") for _ in range(50)))
    numbers = [number for receipt in receipts for (number,) in receipt._call_ids.values()]
    assert numbers == sorted(numbers)
    assert first.ops.count("publish") == 51


@in_virtual_time
async def test_only_node_fails_calls_but_keeps_its_subscriptions(host, client, first, caplog):
    async with client.subscribe(on_gap=pytest.fail) as messages:
        receipt = await client.broadcast(b"")
        first.freeze()
        for _ in range(2):  # the second call starts when the node is known to be frozen
            with pytest.raises(ReplyLost, match="coverage is unknown"):
                async with asyncio.timeout(FAILOVER_S):
                    await receipt.covered(timeout=math.inf)
        with pytest.raises(LinkError, match="not responding; nothing was sent"):
            await node_of(client)
        first.resume()
        first.publish(b"caught up")
        assert (await anext(messages)).payload == b"caught up"
        assert await node_of(client) == first.id
    assert first.ops.count("subscribe") == 1
    assert caplog.text.count("is not responding") == 1


@in_virtual_time
async def test_client_returns_to_the_first_of_two_frozen_nodes_to_resume(
    host, client, first, second
):
    async with client.subscribe(on_gap=pytest.fail):
        first.freeze()
        second.freeze()
        await asyncio.sleep(30)
        first.resume()
        assert await node_of(client) == first.id
        second.resume()
        await asyncio.sleep(5)
        assert not second.connections
    assert second.ops == []


@in_virtual_time
async def test_idle_client_needs_no_probes_and_survives_short_stalls(host, client, first, second):
    async with client.subscribe(on_gap=pytest.fail):
        await asyncio.sleep(20)
        for phase_s in range(1, 6):
            first.frozen_until = host.now + 7
            await asyncio.sleep(7 + phase_s)
        assert await node_of(client) == first.id
    assert len(first.accepted_at) == 1
    assert second.ops == []


@pytest.mark.parametrize("pause_at_s", [1, 4, 6, 9])
@in_virtual_time
async def test_pause_of_the_whole_host_is_not_blamed_on_the_node(
    host, client, first, second, pause_at_s
):
    await node_of(client)
    first.freeze()
    await asyncio.sleep(pause_at_s)
    asyncio.get_running_loop()._clock.now += 60
    await asyncio.sleep(0.5)  # the client resumes first
    first.resume()
    await asyncio.sleep(FAILOVER_S)
    assert await node_of(client) == first.id
    assert second.ops == []


# --- Client -------------------------------------------------------------------------------------

CALLS = {
    "request": lambda client: client.request("spiffe://test/node/b", b"", math.inf),
    "full socket": lambda client: client.broadcast(bytes(MAX_PAYLOAD_BYTES), timeout=math.inf),
    "map": lambda client: client.shared_map("m").ready(math.inf),
}


@pytest.mark.parametrize("call", CALLS)
def test_call_without_a_timeout_fails_and_is_not_repeated(host, blocking, first, second, call):
    first.freeze()
    deadline = host.now + FAILOVER_S
    with pytest.raises(ReplyLost):
        CALLS[call](blocking)
    assert blocking.broadcast(b"").id.origin == second.id
    assert host.now < deadline
    assert second.ops == ["publish"]


def test_calls_with_short_timeouts_add_up(host, blocking, first, second):
    first.freeze()
    deadline = host.now + FAILOVER_S
    while not second.ops:
        with contextlib.suppress(LinkError, TimedOut):
            blocking.broadcast(b"", timeout=0.2)
        host.now += 0.5
    assert host.now < deadline


def test_first_call_after_an_idle_period_fails_over(host, blocking, first, second):
    first.freeze()
    host.now += 60
    assert blocking.broadcast(b"").id.origin == second.id
    first.resume()
    first.serve(host.now)
    assert first.ops.count("publish") == 1


def test_answer_that_arrived_while_the_client_was_not_running_counts(host, blocking, first, caplog):
    first.freeze()
    with pytest.raises(TimedOut):
        blocking.broadcast(b"", timeout=10)  # ends just before the verdict
    first.resume()
    first.serve(host.now)
    host.now += 60
    assert blocking.broadcast(b"").id.origin == first.id
    assert "not responding" not in caplog.text


def test_slow_handler_keeps_the_client(blocking, second):
    with pytest.raises(TimedOut, match="timed out"):
        blocking.request("spiffe://test/node/b", b"", 60)
    assert second.ops == []


def test_backpressure_keeps_the_client_until_the_node_freezes(host, blocking, first, second):
    first.is_reading = False
    with pytest.raises(TimedOut, match="timed out"):
        blocking.broadcast(bytes(MAX_PAYLOAD_BYTES), timeout=60)
    assert len(first.connections) == 1  # no probe is left
    first.freeze()
    assert blocking.broadcast(b"", timeout=FAILOVER_S).id.origin == second.id


def test_frozen_node_with_a_full_backlog_is_left(blocking, first, second):
    first.freeze()
    with contextlib.suppress(BlockingIOError, ConnectionRefusedError):
        while True:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.setblocking(False)
                sock.connect(str(first.path))
    with pytest.raises(ReplyLost):
        blocking.broadcast(bytes(MAX_PAYLOAD_BYTES), timeout=FAILOVER_S)
    assert blocking.broadcast(b"").id.origin == second.id


def test_new_client_skips_several_frozen_nodes(host, monkeypatch):
    host.serve_blocking_clients(monkeypatch)
    for _ in range(4):
        host.add().freeze()
    healthy = host.add()
    with Client(host.directory) as client:
        assert client.broadcast(b"").id.origin == healthy.id


def test_first_subscription_fails_over_without_a_background_thread(
    host, blocking, first, second, monkeypatch
):
    monkeypatch.setattr(blocking._get_connection(), "start_reader", lambda: None)
    first.freeze()
    host.now += 60
    with blocking.subscribe():
        assert second.ops == ["subscribe"]


@pytest.mark.parametrize("other", ["stale", "frozen", "slow"])
def test_slow_hello_counts_while_other_nodes_are_tried(host, first, monkeypatch, other):
    host.serve_blocking_clients(monkeypatch)
    first.hello_delay_s = 2.5
    for _ in range(3):
        node = host.add()
        node.hello_delay_s = 2.5
        if other != "slow":
            node.freeze()
        if other == "stale":
            node.close()
    with Client(host.directory, timeout=3) as client:
        assert client.broadcast(b"").id.origin == first.id
        assert len(client._get_connection().io.sockets) == 1


@pytest.mark.parametrize("size", [0, MAX_PAYLOAD_BYTES], ids=["ping", "probe"])
def test_successor_on_the_same_path_takes_over(host, blocking, first, second, monkeypatch, size):
    # All stubs run in this process, so give each connection a different peer.
    monkeypatch.setattr(client_io, "peer_pid", id)
    first.freeze()
    second.path.replace(first.path)
    with pytest.raises(ReplyLost):
        blocking.broadcast(bytes(size), timeout=FAILOVER_S)
    assert blocking.broadcast(b"", timeout=1).id.origin == second.id


def test_close_does_not_wait_for_a_frozen_node(host, blocking, first):
    first.freeze()
    with pytest.raises(TimedOut):
        blocking.broadcast(bytes(MAX_PAYLOAD_BYTES), timeout=6)  # leaves a probe open
    closed_at = host.now
    connection = blocking._get_connection()
    blocking.close()
    assert host.now == closed_at
    assert connection.io._all_sockets() == []
