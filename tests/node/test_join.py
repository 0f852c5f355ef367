"""A node with `seeds=` joins in the background, so the application need not wait for it."""

import asyncio
import logging
import math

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
from tests.rigs.lifecycle import fails_unsent
from tests.rigs.marks import rest_slow
from tests.rigs.nodes import cluster, collect, node, silent_address
from tests.rigs.relay import free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S, linked, until


@pytest.fixture(autouse=True)
def long_seed_timeout(monkeypatch):
    """Keep nodes on a busy machine from wrongly concluding that they are the first."""
    monkeypatch.setattr("plumtree_quic.node.join.SEED_TIMEOUT_S", WAIT_S)


@pytest.fixture
def short_seed_timeout(long_seed_timeout, monkeypatch):
    """Make nodes conclude quickly that they are alone."""
    monkeypatch.setattr("plumtree_quic.node.join.SEED_TIMEOUT_S", 0.2)


def lines(caplog, event):
    return [each.getMessage() for each in caplog.records if getattr(each, "event", "") == event]


# --- broadcasts ---------------------------------------------------------------------------------


@pytest.mark.slow
async def test_short_lived_publisher_loses_no_messages(pki):
    async with cluster(pki, "abc") as (a, b, c):
        subscriptions = [each.subscribe() for each in (a, b, c)]
        for number in range(5):
            async with node(pki, "script", seeds=[a.address]) as script:
                await script.broadcast(b"%d" % number)
        for each in subscriptions:
            received = await collect(each, 5)
            assert [message.payload for message in received] == [b"0", b"1", b"2", b"3", b"4"]


async def test_early_broadcasts_reach_a_late_seed_in_order(pki):
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    async with node(pki, "b", seeds=[seed]) as b:
        receipts = [await b.broadcast(b"%d" % number) for number in range(20)]
        receipts.append(await b.broadcast_many([b"20", b"21"], topic="more"))
        assert b.stats()["messages_accepted"] == 0
        async with node(pki, "a", listen=seed) as a, a.subscribe(order="fifo") as messages:
            receipts.append(await b.broadcast(b"22"))
            received = await collect(messages, 23)
            assert [each.payload for each in received] == [b"%d" % number for number in range(23)]
            assert [each.id for each in received if each.payload != b"21"] == [
                each.id for each in receipts
            ]
            assert (await receipts[0].covered(1)).count == 1


async def test_early_broadcast_is_not_covered_before_it_is_sent(pki, silent):
    async with fails_unsent(), node(pki, "b", seeds=[silent]) as b:
        receipt = await b.broadcast(b"x")
        with pytest.raises(TimedOut, match="0 of 0"):
            await receipt.covered(timeout=0.2)
        # `leave` would wait for the seed.
        await b.shutdown()


@pytest.mark.parametrize("kind", ["too many", "too large", "durable"])
async def test_broadcast_that_cannot_be_buffered_waits_for_the_join(pki, tmp_path, kind):
    config = PlumtreeConfig.lan(message_cache_max_size=2, max_message_size=100_000)
    store = SqliteStore(tmp_path / "store") if kind == "durable" else MemoryStore()
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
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


async def test_isolated_node_delivers_buffered_broadcasts_to_itself(
    pki, silent, short_seed_timeout
):
    async with fails_unsent(), node(pki, "a", seeds=[silent]) as a, a.subscribe(own=True) as mine:
        await a.broadcast(b"x")
        assert [each.payload for each in await collect(mine, 1)] == [b"x"]


async def test_shutdown_fails_calls_that_wait_for_the_join(pki, silent):
    config = PlumtreeConfig.lan(message_cache_max_size=1)
    async with fails_unsent(), node(pki, "a", config, seeds=[silent]) as a:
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
            epoch = inside.signer(a).epoch
        again = node(pki, "a", seeds=[b.address])
        monkeypatch.setattr(again._runtime, "_new_epoch", lambda _recovered: epoch - 3_600_000)
        async with b.subscribe() as messages, again:
            receipt = await again.broadcast(b"early")
            by_id, blocking = {receipt.id: "early"}, BlockingReceipt(receipt, None)
            (message,) = await collect(messages, 1)
            assert message.id == receipt.id == blocking.id
            assert receipt.id.epoch == epoch + 1
            # An ID that the application uses as a key does not change.
            (key,) = by_id
            assert by_id[key] == "early"


@pytest.mark.slow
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


async def test_ready_node_receives_broadcasts(pki):
    async with cluster(pki, "ab") as (a, b), node(pki, "c", seeds=[a.address, b.address]) as c:
        await c.ready()
        assert c.readiness() == ()
        async with c.subscribe() as messages:
            for each in (a, b):
                await each.broadcast(b"after")
            assert {each.origin for each in await collect(messages, 2)} == {a.id, b.id}


async def test_first_of_three_seeds_becomes_ready_alone(pki, silent, short_seed_timeout):
    own = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    with silent_address() as other:
        async with node(pki, "a", listen=own, seeds=[own, silent, other]) as a:
            assert "no seed has answered yet" in a.readiness()[0]
            await a.ready()
            assert a.peer_count() == 0


async def test_ready_timeout_gives_the_reason_and_the_join_continues(pki):
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    async with node(pki, "b", seeds=[seed]) as b:
        with pytest.raises(TimedOut, match="no seed has answered yet"):
            await b.ready(timeout=0.1)
        async with node(pki, "a", listen=seed) as a:
            await b.ready(timeout=WAIT_S)
            await linked([a, b])


async def test_ready_fails_when_the_node_closes(pki, silent):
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
def test_constructor_rejects_invalid_seeds(pki, seeds):
    with pytest.raises(ConfigError):
        node(pki, "a", seeds=seeds)


def environ(pki, folder, seed):
    return {
        **files(pki, folder),
        "PLUMTREE_LISTEN": "127.0.0.1:0",
        "PLUMTREE_SEEDS": seed,
    }


async def test_from_env_joins_the_configured_seeds_with_join_true(pki, tmp_path):
    async with (
        node(pki, "b") as b,
        Node.from_env(environ(pki, tmp_path, b.address)) as a,
    ):
        await linked([a, b])


# --- logging --------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_silent_seeds_are_logged_once_with_the_reason(pki, silent, monkeypatch, caplog):
    monkeypatch.setattr("plumtree_quic.node.join.UNRESPONSIVE_SEEDS_WARNING_S", math.inf)
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    unknown = OSError(-2, "Name or service not known")

    def getaddrinfo(*_, **__):
        raise unknown

    monkeypatch.setattr("socket.getaddrinfo", getaddrinfo)
    async with (
        node(pki, "b") as b,
        node(pki, "a", seeds=[b.address, silent, "nobody.test:7946"]) as a,
    ):
        await until(lambda: a.seeds() and inside.dialer(a).last_seed_error)
        monkeypatch.setattr("plumtree_quic.node.join.UNRESPONSIVE_SEEDS_WARNING_S", 0.0)
        await until(lambda: lines(caplog, "seeds.silent"))
        # Later checks log nothing more.
        await asyncio.sleep(0.3)
    (line,) = lines(caplog, "seeds.silent")
    assert line.startswith(f"no response from 2 of 3 seeds: {silent}; nobody.test:7946 ")
    assert line.endswith("Name or service not known")


async def test_node_that_never_joined_logs_its_silent_seeds_on_exit(
    pki, silent, short_seed_timeout, caplog
):
    async with fails_unsent(), node(pki, "a", seeds=[silent]) as a:
        await a.broadcast(b"x")
    assert silent in lines(caplog, "seeds.silent")[0]


@pytest.mark.parametrize("waits", [False, True])
async def test_node_that_never_joined_logs_its_lost_messages_on_exit(
    pki, silent, monkeypatch, caplog, waits
):
    if not waits:  # The node assumes that it is the first, and sends its messages to no peer.
        monkeypatch.setattr("plumtree_quic.node.join.SEED_TIMEOUT_S", 0.0)
    config = PlumtreeConfig.lan(shutdown_timeout=0.2 if waits else WAIT_S)
    async with fails_unsent(), node(pki, "a", config, seeds=[silent]) as a:
        await a.broadcast_many([b"1", b"2"])
        await a.broadcast(b"3")
        assert not await a.drain()
    (line,) = lines(caplog, "node.unsent")
    assert line.startswith("3 messages reached no other member")


async def test_lost_messages_are_also_logged_after_a_failed_manual_join(pki, silent, caplog):
    async with fails_unsent(), node(pki, "a") as a:
        with pytest.raises(JoinError):
            await a.join([silent], timeout=0.1)
        await a.broadcast(b"x")
        assert not await a.drain()
    assert lines(caplog, "node.unsent")


async def test_node_recognizes_itself_under_an_unadvertised_address(pki, caplog):
    seed = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    async with node(pki, "a", listen=seed, advertise="localhost", seeds=[seed]) as a:
        await until(lambda: inside.dialer(a).self_seeds == {seed})
        assert await a.join([seed], timeout=WAIT_S) == 0
        await a.ready()
    assert not lines(caplog, "seeds.silent")


async def test_node_that_is_its_only_seed_logs_no_lost_messages(pki, caplog):
    address = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
    async with node(pki, "a", listen=address, seeds=[address]) as a:
        await a.broadcast(b"x")
    assert not lines(caplog, "node.unsent")


@pytest.mark.parametrize("joins", [False, True])
async def test_unused_seeds_are_logged_with_a_hint(
    pki, tmp_path, silent, monkeypatch, caplog, joins
):
    monkeypatch.setattr("plumtree_quic.node.join.UNRESPONSIVE_SEEDS_WARNING_S", 0.0)
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)
    caplog.set_level(logging.WARNING)
    async with Node.from_env(environ(pki, tmp_path, silent), join=False) as a:
        joining = asyncio.create_task(a.join([silent], timeout=WAIT_S)) if joins else None
        if joins:
            await asyncio.sleep(0.5)
            joining.cancel()
        else:
            await until(lambda: lines(caplog, "seeds.unused"))
    logged = lines(caplog, "seeds.unused")
    assert ["join=False" in each for each in logged] == ([] if joins else [True])


@pytest.mark.parametrize("host", rest_slow(["localhost", "127.0.0.1"]))
async def test_first_of_several_seeds_joins_before_the_others_start(pki, silent, monkeypatch, host):
    monkeypatch.setattr("plumtree_quic.node.join.FIRST_NODE_WAIT_S", 0.2)
    async with node(pki, "a") as a:
        assert await a.join([a.address.replace("127.0.0.1", host), silent]) == 0
        with pytest.raises(JoinError):
            # The node is not in this seed list, so it cannot be the first.
            await a.join([silent], timeout=0.5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_concurrent_joiners_receive_no_earlier_messages(seed):
    """A joiner's first neighbors may all be joiners too, with no history to set a baseline."""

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


@pytest.mark.slow
def test_join_counts_a_live_seed_that_was_down_at_an_earlier_join(pki):
    async def join():
        # Too many for a full mesh, so some nodes never have a link to the seed.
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
