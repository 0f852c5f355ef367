"""A script fails if its broadcasts reached nobody, and a node from settings joins its seeds."""

import asyncio
import gc
import signal

import pytest

from plumtree_quic import BlockingNode, JoinError, Node, PlumtreeConfig, SqliteStore
from plumtree_quic.config import Settings
from plumtree_quic.node import join
from plumtree_quic.testing import cluster
from tests.rigs.durable import logged
from tests.rigs.nodes import node, quic
from tests.rigs.private import virtual
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST

LOST = "1 message reached no other member, because no seed accepted the node"


@pytest.fixture
def silent(monkeypatch):
    """The seeds of a real node that gives up on them quickly."""
    monkeypatch.setattr(join, "SEED_TIMEOUT_S", 0.05)
    monkeypatch.setattr(gc, "freeze", lambda: None)
    return [f"{SPARE_HOST}:{free_port(SPARE_HOST)}"]


async def publish(script, *, then_s=0.0):
    async with script:
        await script.broadcast(b"coffee", "orders")
        await asyncio.sleep(then_s)


def cut_off(net):
    script = net.node("script")
    net.partition("script")
    return script


@pytest.mark.parametrize("then_s", [0, 30])
@virtual
async def test_leaving_the_block_raises(then_s):
    async with cluster(1) as net:
        script = cut_off(net)
        with pytest.raises(JoinError, match=LOST):
            await publish(script, then_s=then_s)


@virtual
async def test_no_error_if_the_seed_answers_during_the_shutdown():
    async with cluster(1, config=PlumtreeConfig()) as net:
        orders = net[0].subscribe("orders")
        script = net.node("script")
        net.delay(0.3, "script")
        await publish(script)
        assert (await anext(orders)).payload == b"coffee"


@virtual
async def test_no_error_without_broadcasts_or_without_seeds():
    async with cluster(0) as net:
        await publish(net.node("first"))
        async with cut_off(net) as script:
            await asyncio.sleep(5)
            assert not script.peer_count()


async def test_no_error_with_a_store_on_disk(pki, silent, tmp_path, caplog):
    await publish(node(pki, seeds=silent, store=SqliteStore(tmp_path / "messages.db")))
    assert logged(caplog, "node.unsent")


@virtual
async def test_error_does_not_hide_that_of_the_block():
    async def fail(script):
        async with script:
            await script.broadcast(b"coffee", "orders")
            raise KeyError

    async with cluster(1) as net:
        with pytest.raises(KeyError):
            await fail(cut_off(net))


@virtual
async def test_web_server_stops_without_an_error(caplog):
    async with cluster(1) as net:
        web = cut_off(net)
        async with web.lifespan(None):
            await web.broadcast(b"coffee", "orders")
    assert logged(caplog, "node.unsent")


async def test_no_error_on_a_seed(pki, silent, caplog):
    own = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    await publish(node(pki, listen=own, seeds=[own, *silent]))
    assert logged(caplog, "node.unsent")


async def test_error_names_the_reason_of_a_seed_that_rejects_the_node(pki, silent, monkeypatch):
    monkeypatch.setattr(join, "SEED_TIMEOUT_S", 1.0)
    async with node(pki, "seed") as seed:
        stranger = node(type(pki)(), "script", seeds=[seed.address])
        with pytest.raises(JoinError, match=LOST):
            await publish(stranger)


def test_blocking_node_raises(pki, silent):
    script = BlockingNode(quic(pki, "a"), listen="127.0.0.1:0", seeds=silent)
    with pytest.raises(JoinError, match=LOST), script:
        script.broadcast(b"coffee", "orders")


def test_run_raises_when_main_returns(pki, silent):
    script = node(pki, seeds=silent)
    with pytest.raises(JoinError, match=LOST):
        script.run(lambda: script.broadcast(b"coffee", "orders"))


def test_run_raises_the_error_of_main_instead(pki, silent):
    script = node(pki, seeds=silent)

    async def main():
        await script.broadcast(b"coffee", "orders")
        raise KeyError

    with pytest.raises(KeyError):
        script.run(main)


def test_run_returns_after_a_signal_even_if_main_swallows_it(pki, silent, caplog):
    service = node(pki, seeds=silent)

    async def main():
        await service.broadcast(b"coffee", "orders")
        signal.raise_signal(signal.SIGTERM)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return

    service.run(main)
    assert logged(caplog, "node.unsent")


@pytest.mark.parametrize(
    "create", [Node.from_env, lambda environ: Node.from_settings(Settings.read(environ))]
)
@virtual
async def test_node_from_settings_joins_its_seeds(create):
    async with cluster(1) as net:
        orders = net[0].subscribe("orders")
        await publish(create(net.env("web")))
        assert (await anext(orders)).payload == b"coffee"


def test_blocking_node_from_settings_joins_its_seeds():
    with cluster(1) as net:
        orders = net[0].subscribe("orders")
        with BlockingNode.from_env(net.env("web")) as web:
            web.broadcast(b"coffee", "orders")
        assert orders.get(timeout=30).payload == b"coffee"
