"""A node with `seeds=` joins by itself, and the application need not wait for that."""

import asyncio
import contextlib
import logging
import socket

import pytest

from plumtree_quic import (
    ConfigError,
    Delegate,
    JoinError,
    LinkError,
    MemoryStore,
    Node,
    NodeClosed,
    PlumtreeConfig,
    SqliteStore,
    TimedOut,
    testing,
)
from plumtree_quic.node.blocking import BlockingReceipt
from plumtree_quic.testing import run_in_virtual_time
from tests.node.test_contract import files
from tests.rigs import inside
from tests.rigs.nodes import cluster, collect, node
from tests.rigs.relay import free_port
from tests.rigs.waiting import ASIDE, WAIT_S, linked, until


@contextlib.contextmanager
def silent_address():
    """An address of this test, at which nobody answers."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{taken.getsockname()[1]}"


@pytest.fixture
def silent():
    with silent_address() as address:
        yield address


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """However busy the machine is, no node takes itself for the first one too early."""
    monkeypatch.setattr("plumtree_quic.node.join.SEED_TIMEOUT_S", WAIT_S)


@pytest.fixture
def impatient(patient, monkeypatch):
    """Nodes find out sooner that they are alone."""
    monkeypatch.setattr("plumtree_quic.node.join.SEED_TIMEOUT_S", 0.2)


def lines(caplog, event):
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == event]


# --- broadcasts ---------------------------------------------------------------------------------


async def test_a_script_that_publishes_and_ends_loses_nothing(pki):
    async with cluster(pki, "abc") as (a, b, c):
        subscriptions = [each.subscribe() for each in (a, b, c)]
        for number in range(5):
            async with node(pki, "script", seeds=[a.address]) as script:
                await script.broadcast(b"%d" % number)
        for each in subscriptions:
            got = await collect(each, 5)
            assert [message.payload for message in got] == [b"0", b"1", b"2", b"3", b"4"]


async def test_early_broadcasts_reach_a_seed_that_starts_later_in_order(pki):
    seed = f"{ASIDE}:{free_port(ASIDE)}"
    async with node(pki, "b", seeds=[seed]) as b:
        receipts = [await b.broadcast(b"%d" % number) for number in range(20)]
        receipts.append(await b.broadcast_many([b"20", b"21"], topic="more"))
        assert b.stats()["messages_accepted"] == 0
        async with node(pki, "a", listen=seed) as a, a.subscribe(order="fifo") as messages:
            receipts.append(await b.broadcast(b"22"))
            got = await collect(messages, 23)
            assert [each.payload for each in got] == [b"%d" % number for number in range(23)]
            assert [each.id for each in got if each.payload != b"21"] == [
                each.id for each in receipts
            ]
            assert (await receipts[0].covered(1)).count == 1


async def test_an_early_broadcast_is_covered_only_after_it_has_left(pki, silent):
    async with node(pki, "b", seeds=[silent]) as b:
        receipt = await b.broadcast(b"x")
        with pytest.raises(TimedOut, match="0 of 0"):
            await receipt.covered(timeout=0.2)
        # `leave` would wait for the seed.
        await b.shutdown()


@pytest.mark.parametrize("kind", ["too many", "too large", "durable"])
async def test_a_broadcast_that_cannot_be_kept_waits_for_the_join(pki, tmp_path, kind):
    config = PlumtreeConfig.lan(message_cache_max_size=2, max_message_size=100_000)
    store = SqliteStore(tmp_path / "store") if kind == "durable" else MemoryStore()
    seed = f"{ASIDE}:{free_port(ASIDE)}"
    async with node(pki, "b", config, seeds=[seed], store=store) as b:
        if kind == "too many":
            await b.broadcast_many([b"1", b"2"])
        payload = bytes(70_000 if kind == "too large" else 7)
        with pytest.raises(TimedOut, match="nothing was sent"):
            await b.broadcast(payload, timeout=0.1)
        waiting = asyncio.create_task(b.broadcast(payload))
        async with node(pki, "a", config, listen=seed) as a, a.subscribe() as messages:
            await waiting
            (*_, last) = await collect(messages, 3 if kind == "too many" else 1)
            assert last.payload == payload


async def test_a_node_that_nobody_answers_sends_what_it_has_kept_to_itself(pki, silent, impatient):
    async with node(pki, "a", seeds=[silent]) as a, a.subscribe(own=True) as mine:
        await a.broadcast(b"x")
        assert [each.payload for each in await collect(mine, 1)] == [b"x"]


async def test_a_shutdown_ends_calls_that_wait_for_the_join(pki, silent):
    config = PlumtreeConfig.lan(message_cache_max_size=1)
    async with node(pki, "a", config, seeds=[silent]) as a:
        await a.broadcast(b"kept")
        waiting = asyncio.create_task(a.broadcast(b"waits"))
        await asyncio.sleep(0)
        await a.shutdown()
        with pytest.raises(NodeClosed):
            await asyncio.wait_for(waiting, WAIT_S)


async def test_early_broadcasts_survive_a_clock_that_went_back(pki, monkeypatch):
    async with node(pki, "b") as b:
        async with node(pki, "a", seeds=[b.address]) as a:
            await a.ready()
            epoch = inside.author(a).epoch
        again = node(pki, "a", seeds=[b.address])
        monkeypatch.setattr(again._lifecycle, "_new_epoch", lambda _recovered: epoch - 3_600_000)
        async with b.subscribe() as messages, again:
            receipt = await again.broadcast(b"early")
            noted, blocking = {receipt.id: "early"}, BlockingReceipt(receipt, None)
            (message,) = await collect(messages, 1)
            assert message.id == receipt.id == blocking.id
            assert receipt.id.epoch == epoch + 1
            # An id that the application holds as a key stays what it was.
            (key,) = noted
            assert noted[key] == "early"


async def test_requests_wait_until_the_node_has_joined(pki):
    class Server(Delegate):
        def on_request(self, sender, payload):
            return payload.upper()

    async with (
        cluster(pki, "abc", delegates={"c": Server()}) as (a, _, c),
        node(pki, "d", seeds=[a.address]) as d,
    ):
        assert await d.request(c.id, b"early", timeout=WAIT_S) == b"EARLY"
        await until(lambda: inside.core(d).is_synced)
        with pytest.raises(LinkError, match="not a known member"):
            await d.send("spiffe://test/node/nobody", b"x")


# --- ready --------------------------------------------------------------------------------------


async def test_a_ready_node_gets_what_others_broadcast(pki):
    async with cluster(pki, "ab") as (a, b), node(pki, "c", seeds=[a.address, b.address]) as c:
        await c.ready()
        assert c.readiness() == ()
        async with c.subscribe() as messages:
            for each in (a, b):
                await each.broadcast(b"after")
            assert {each.origin for each in await collect(messages, 2)} == {a.id, b.id}


async def test_the_first_of_three_is_ready_though_the_others_are_not_there(pki, silent, impatient):
    own = f"{ASIDE}:{free_port(ASIDE)}"
    with silent_address() as other:
        async with node(pki, "a", listen=own, seeds=[own, silent, other]) as a:
            assert "no seed has answered yet" in a.readiness()[0]
            await a.ready()
            assert a.peer_count() == 0


async def test_ready_says_what_is_missing_and_the_node_goes_on_trying(pki):
    seed = f"{ASIDE}:{free_port(ASIDE)}"
    async with node(pki, "b", seeds=[seed]) as b:
        with pytest.raises(TimedOut, match="no seed has answered yet"):
            await b.ready(timeout=0.1)
        async with node(pki, "a", listen=seed) as a:
            await b.ready(timeout=WAIT_S)
            await linked([a, b])


async def test_ready_ends_with_the_node(pki, silent):
    a = node(pki, "a", seeds=[silent])
    with pytest.raises(NodeClosed):
        await a.ready()
    async with a:
        waiting = asyncio.create_task(a.ready())
        await asyncio.sleep(0)
    with pytest.raises(NodeClosed):
        await asyncio.wait_for(waiting, WAIT_S)


# --- settings -----------------------------------------------------------------------------------


@pytest.mark.parametrize("seeds", ["127.0.0.1:7946", ["127.0.0.1"], [":7946"], ["a:0"], [7946], 5])
def test_a_wrong_seed_is_refused_by_the_constructor(pki, seeds):
    with pytest.raises(ConfigError):
        node(pki, "a", seeds=seeds)


def environ(pki, folder, seed):
    return {
        **files(pki, folder),
        "PLUMTREE_LISTEN": "127.0.0.1:0",
        "PLUMTREE_SEEDS": seed,
    }


async def test_from_env_joins_the_seeds_of_the_settings_when_told_to(pki, tmp_path):
    async with (
        node(pki, "b") as b,
        Node.from_env(environ(pki, tmp_path, b.address), join=True) as a,
    ):
        await linked([a, b])


# --- the log ------------------------------------------------------------------------------------


async def test_silent_seeds_are_named_once_with_the_reason(pki, silent, monkeypatch, caplog):
    monkeypatch.setattr("plumtree_quic.node.join.SILENT_WARNING_S", 0.5)
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    unknown = OSError(-2, "Name or service not known")

    def getaddrinfo(*_, **__):
        raise unknown

    monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
    async with (
        node(pki, "b") as b,
        node(pki, "a", seeds=[b.address, silent, "nobody.test:7946"]),
    ):
        await until(lambda: lines(caplog, "seeds.silent"))
        # The next look logs nothing.
        monkeypatch.setattr("plumtree_quic.node.join.SILENT_WARNING_S", 0.0)
        await asyncio.sleep(0.3)
    (line,) = lines(caplog, "seeds.silent")
    assert line.startswith(f"nobody has answered at 2 of 3 seeds: {silent}; nobody.test:7946 ")
    assert line.endswith("Name or service not known")


async def test_a_script_that_met_nobody_says_so_when_it_ends(pki, silent, impatient, caplog):
    async with node(pki, "a", seeds=[silent]) as a:
        await a.broadcast(b"x")
    assert silent in lines(caplog, "seeds.silent")[0]


@pytest.mark.parametrize("waits", [False, True])
async def test_a_node_that_met_nobody_says_at_its_end_how_many_messages_are_lost(
    pki, silent, monkeypatch, caplog, waits
):
    if not waits:  # The node takes itself for the first one, and sends its messages to nobody.
        monkeypatch.setattr("plumtree_quic.node.join.SEED_TIMEOUT_S", 0.0)
    config = PlumtreeConfig.lan(shutdown_timeout=0.2 if waits else WAIT_S)
    async with node(pki, "a", config, seeds=[silent]) as a:
        await a.broadcast_many([b"1", b"2"])
        await a.broadcast(b"3")
        assert not await a.drain()
    (line,) = lines(caplog, "node.unsent")
    assert line.startswith("3 messages of this node have reached no other member")


async def test_a_node_that_was_told_to_join_in_vain_says_so_at_its_end_too(pki, silent, caplog):
    async with node(pki, "a") as a:
        with pytest.raises(JoinError):
            await a.join([silent], timeout=0.1)
        await a.broadcast(b"x")
        assert not await a.drain()
    assert lines(caplog, "node.unsent")


async def test_a_node_finds_itself_under_an_address_that_it_does_not_advertise(pki, caplog):
    seed = f"{ASIDE}:{free_port(ASIDE)}"
    async with node(pki, "a", listen=seed, advertise="localhost", seeds=[seed]) as a:
        await until(lambda: inside.dialler(a).own_seeds == {seed})
        assert await a.join([seed], timeout=WAIT_S) == 0
        await a.ready()
    assert not lines(caplog, "seeds.silent")


async def test_a_node_that_is_its_own_only_seed_misses_nobody(pki, caplog):
    address = f"{ASIDE}:{free_port(ASIDE)}"
    async with node(pki, "a", listen=address, seeds=[address]) as a:
        await a.broadcast(b"x")
    assert not lines(caplog, "node.unsent")


@pytest.mark.parametrize("joins", [False, True])
async def test_seeds_that_nobody_uses_are_told_with_the_remedy(
    pki, tmp_path, silent, monkeypatch, caplog, joins
):
    monkeypatch.setattr("plumtree_quic.node.join.SILENT_WARNING_S", 0.0)
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    caplog.set_level(logging.WARNING)
    async with Node.from_env(environ(pki, tmp_path, silent)) as a:
        joining = asyncio.create_task(a.join([silent], timeout=WAIT_S)) if joins else None
        if joins:
            await asyncio.sleep(0.5)
            joining.cancel()
        else:
            await until(lambda: lines(caplog, "seeds.unused"))
    told = lines(caplog, "seeds.unused")
    assert ["join=True" in each for each in told] == ([] if joins else [True])


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_the_first_of_several_seeds_is_up_before_the_others_are_there(
    pki, silent, monkeypatch, host
):
    monkeypatch.setattr("plumtree_quic.node.join.FIRST_NODE_WAIT_S", 0.2)
    async with node(pki, "a") as a:
        assert await a.join([a.address.replace("127.0.0.1", host), silent]) == 0
        with pytest.raises(JoinError):
            # It is no seed of this cluster, so there must be another node.
            await a.join([silent], timeout=0.5)


@pytest.mark.parametrize("seed", range(6))
def test_nodes_that_join_at_the_same_time_get_nothing_from_before(seed):
    """Each first neighbour of one may be another that joins, and so knows of no message."""

    async def join():
        late = []
        async with testing.cluster(8) as net:
            await net[0].broadcast_many([b"before"] * 5)
            await net.converged()
            joiners = [net.node(name) for name in "uvwxyz"]
            for each in joiners:
                each.subscriber(None, lambda message: late.append(message.payload))
            await asyncio.gather(*(each.start() for each in joiners))
            await net.converged()
            await net[0].broadcast(b"news")
            await net.converged()
        return late

    assert run_in_virtual_time(join(), seed=seed) == [b"news"] * 6


def test_join_counts_a_live_seed_that_was_down_at_an_earlier_join(pki):
    async def join():
        # Too many for a full mesh, so some nodes never have a link with the seed.
        async with testing.cluster(20) as net:
            address = "127.0.0.1:30000"
            joins = (each.join([address], timeout=20) for each in net)
            errors = await asyncio.gather(*joins, return_exceptions=True)
            assert all(isinstance(each, JoinError) for each in errors)
            async with node(pki, "late", listen=address, seeds=[net[0].address]) as late:
                await asyncio.gather(*(each.wait_for_peers(20) for each in net))
                await asyncio.sleep(1)
                assert len(late.peers()) < 20
                return await asyncio.gather(*(each.join([address]) for each in net))

    assert run_in_virtual_time(join()) == [1] * 20
