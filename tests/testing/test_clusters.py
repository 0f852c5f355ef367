"""`testing.cluster`: clusters for an application's tests."""

import asyncio
import os
import subprocess
import sys
import tomllib

import pytest

from plumtree_quic import ConfigError, MemoryStore, Node, Queue, TimedOut
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.marks import rest_slow
from tests.rigs.nodes import RecordingDelegate
from tests.rigs.pages import ROOT
from tests.rigs.waiting import until

SERVICE = """
import asyncio
from plumtree_quic import Node

async def main():
    async with Node.from_env() as node:
        await node.wait_for_peers(1)
        await node.broadcast(b"open", "shops")
        await node.wait_closed()

asyncio.run(main())
"""

# Detecting a crash takes about 10 s in real time.
ON_BOTH_CLOCKS = pytest.mark.parametrize("run", rest_slow([run_in_virtual_time, asyncio.run]))


@pytest.mark.slow
async def test_cluster_nodes_are_joined_and_exchange_messages():
    async with cluster(3) as net:
        a, _, c = net
        assert [node.id.name for node in net] == ["a", "b", "c"]
        assert {len(node.members()) for node in net} == {3}
        messages = c.subscribe()
        await a.broadcast(b"one")
        await net.converged()
        assert messages.pending == 1


@pytest.mark.slow
async def test_partitioned_node_catches_up_after_healing():
    async with cluster(3) as net:
        a, b, c = net
        at_a, at_c = a.subscribe(), c.subscribe()
        with net.partition(a):
            await b.broadcast(b"one")
            await until(lambda: at_c.pending)
            with pytest.raises(TimedOut, match="has not converged"):
                await net.converged(timeout=0.1)
            assert not at_a.pending
        await net.converged()
        assert at_a.pending == 1


@pytest.mark.slow
async def test_converged_waits_for_subscribers_to_return():
    handled = []

    async def handle(message):
        await asyncio.sleep(0.2)
        handled.append(message.payload)

    async with cluster(2) as net:
        a, b = net
        b.subscriber("orders", handle)
        await a.broadcast_many([b"one", b"two"], "orders")
        await net.converged()
        assert handled == [b"one", b"two"]


@pytest.mark.slow
async def test_converged_waits_for_a_new_handler_to_propagate():
    async with cluster(3) as net:
        _, b, c = net
        b.handler("price", lambda request: b"4.20")
        await net.converged()
        assert await c.request_any(b"coffee", handler="price") == b"4.20"


async def test_cluster_tolerates_packet_loss_and_delay():
    async with cluster(2) as net:
        a, b = net
        messages = b.subscribe()
        with net.lose(0.2), net.delay(0.02, a):
            await a.broadcast(b"one")
            assert (await anext(messages)).payload == b"one"


@pytest.mark.slow
@ON_BOTH_CLOCKS
def test_crashed_node_is_reported_as_failed_and_can_be_replaced(run):
    async def scenario():
        watch = RecordingDelegate()
        async with cluster(2) as net, net.node("c", delegate=watch) as c:
            await c.wait_for_peers(2)
            net.crash("b")
            await net.converged()
            assert [each.name for each in watch.failed] == ["b"]
            assert watch.left == []
            async with net.node("b", store=MemoryStore()):
                await net.converged()
                assert c.peer_count() == 2

    run(scenario())


@pytest.mark.slow
@ON_BOTH_CLOCKS
def test_context_manager_of_a_crashed_node_exits_cleanly(run):
    """On exit, `shutdown` runs while `leave` is waiting."""

    async def scenario():
        async with cluster(2) as net:
            async with net.node("c") as c:
                await net.converged()
                await c.broadcast(b"last")
                net.crash(c)
            await net.converged()
            assert net[0].peer_count() == 1

    run(scenario())


@pytest.mark.slow
def test_converged_waits_for_broadcasts_buffered_by_a_joining_node():
    async def restart():
        got, store = [], MemoryStore()
        async with cluster(2) as net:
            net[0].subscriber(None, lambda message: got.append(message.payload))
            for payload in (b"first", b"second"):
                async with net.node("d", store=store) as d:
                    await d.ready()
                    await d.broadcast(payload)
                    await net.converged()
                    assert got[-1:] == [payload]
                    net.crash(d)

    run_in_virtual_time(restart())


async def test_replacement_of_the_only_node_converges():
    async with cluster(1) as net:
        net.crash(net[0])
        async with net.node("next"):
            await net.converged()


@pytest.mark.slow
async def test_service_in_another_process_joins_through_env():
    async with cluster(1) as net:
        (a,) = net
        shops = a.subscribe("shops")
        environ = os.environ | net.env("shop")
        service = await asyncio.create_subprocess_exec(sys.executable, "-c", SERVICE, env=environ)
        try:
            assert (await anext(shops)).origin.name == "shop"
            with net.partition("shop"):
                await until(lambda: not a.peer_count())
            await until(a.peer_count)
        finally:
            service.kill()
            await service.wait()


@pytest.mark.slow
async def test_service_in_this_process_joins_through_env():
    async with cluster(1) as net, Node.from_env(net.env("shop")) as shop:
        await shop.wait_for_peers(1)
        files = [value for name, value in net.env("till").items() if name[9:] in ("KEY", "CERT")]
        assert all(map(os.path.exists, files))
    assert not any(map(os.path.exists, files))


@pytest.mark.slow
def test_cluster_has_a_blocking_interface():
    with cluster(2) as net:
        a, b = net
        messages = b.subscribe("orders")
        with net.partition(a):
            a.broadcast(b"one", "orders")
            assert not messages.pending
        net.converged()
        assert next(messages).payload == b"one"
        with net.node("c") as c:
            c.wait_for_peers(2)
            net.crash(c)
            net.crash(b)
            assert list(messages) == []


async def test_invalid_arguments_raise_config_error():
    async with cluster(1) as net:
        for call in (
            lambda: net.partition("b"),
            net.partition,
            lambda: net.lose(1.5),
            lambda: net.delay(-1),
            lambda: net.crash(3),
            lambda: net.node("no/name"),
            lambda: net.node("a"),
        ):
            with pytest.raises(ConfigError):
                call()
    with pytest.raises(ConfigError, match="at most 26"):
        cluster(27)


@pytest.mark.slow
def test_pytest_plugin_is_standalone_and_imports_the_node_lazily(tmp_path):
    (tmp_path / "test_service.py").write_text(
        "import sys\n"
        "def test_lazy_import():\n"
        "    assert 'plumtree_quic.node' not in sys.modules\n"
        "def test_net(plumtree_net):\n"
        "    (a,) = plumtree_net\n"
        "    with plumtree_net.node('b') as b:\n"
        "        b.wait_for_peers(1)\n"
    )
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (plugin,) = project["entry-points"]["pytest11"].values()
    command = [sys.executable, "-m", "pytest", "-q", "-p", plugin]
    done = subprocess.run(
        [*command, "-p", "no:cacheprovider", "test_service.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert "2 passed" in done.stdout, done.stdout


@pytest.mark.slow
def test_keepers_are_started_for_queues_with_the_same_keepers():
    mail = Queue("mail", str, publishers="api", workers="mailer", keepers="vault")
    bills = Queue("bills", int, publishers="api", workers="billing", keepers="vault")
    other = Queue("other", int, publishers="api", workers="billing")
    local = Queue("local", int, publishers="api", workers="billing", keepers=None)
    with cluster(0) as net:
        for queues in ([], [mail, other], [local], ["mail"], [[mail]]):
            with pytest.raises(ConfigError, match="one or more queues"):
                net.keepers(*queues)
        with pytest.raises(ConfigError, match="count"):
            net.keepers(mail, count=0)
        keepers = net.keepers(mail, bills, count=1) + net.keepers(mail, bills, count=1)
        assert [each.id.name for each in keepers] == ["vault#1", "vault#2"]
        with net.node("api") as api:
            job_id = bills.enqueue(api, 7, timeout=60)
            for keeper in keepers:
                assert [each.id for each in keeper.pending("bills")] == [job_id]
