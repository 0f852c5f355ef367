"""Application code waits for the maps that were opened before startup."""

import asyncio
import contextlib
import signal
import time

import pytest

from plumtree_quic import HandlerBusy, HealthStatus, LinkError, Node, NodeClosed
from plumtree_quic.maps.sync import LOAD_TIMEOUT_S
from plumtree_quic.rpc import handlers
from plumtree_quic.testing import cluster
from tests.rigs import clients
from tests.rigs.map_fleet import fleet_of
from tests.rigs.private import virtual
from tests.rigs.topology import allow_if
from tests.rigs.waiting import WAIT_S


def make_node(fleet, name, *, join=True):
    """Return an unstarted node and its map. Names with "r" cannot load it without a writer."""
    environ = fleet.net.env(name) | {"PLUMTREE_POLICY": str(fleet.policy), "PLUMTREE_PRESET": "lan"}
    node = fleet.nodes[name] = Node.from_env(environ, join=join)
    return node, node.shared_map("flags")


@contextlib.asynccontextmanager
async def without_writer():
    """Yield a fleet and its only member, which has not opened the map yet."""
    async with fleet_of() as fleet, fleet.net.node("peer", policy=fleet.policy) as peer:
        yield fleet, peer


def events(caplog):
    return [getattr(record, "event", None) for record in caplog.records]


def recorder(shared, seen):
    async def record(item):
        seen.append((item.payload, len(shared)))
        return b"waited"

    return record


async def answer(_request):
    return b"elsewhere"


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"order": "fifo"}, {"concurrency": 4}, {"group": "g"}])
@virtual
async def test_messages_are_kept_until_the_map_has_loaded(options):
    async with without_writer() as (fleet, peer):
        (node, flags), seen = make_node(fleet, "r1"), []
        node.subscriber("orders", recorder(flags, seen), **options)
        await node.start()
        await asyncio.sleep(2.0)
        await peer.broadcast_many([b"1", b"2", b"3"], "orders")
        await asyncio.sleep(4.0)
        assert node.readiness()
        peer.shared_map("flags")
        await node.ready(3.0)
        await asyncio.sleep(0.5)
        assert sorted(seen) == [(b"1", 0), (b"2", 0), (b"3", 0)]
        assert node.health().status is HealthStatus.HEALTHY


@virtual
async def test_overflow_during_the_wait_is_reported_once_the_map_has_loaded(caplog):
    async with without_writer() as (fleet, peer):
        (node, flags), seen, gaps = make_node(fleet, "r1"), [], []

        async def on_gap():
            gaps.append(len(flags))

        node.subscriber("orders", recorder(flags, seen), on_gap=on_gap)
        await node.start()
        node._runtime.subscribers._subscribers[-1].subscription._buffer.max_items = 2
        await asyncio.sleep(2.0)
        node._runtime.subscribers.on_stall(3_600.0)
        await peer.broadcast_many([b"1", b"2", b"3"], "orders")
        await asyncio.sleep(1.0)
        await peer.shared_map("flags").ready()
        await asyncio.sleep(2.0)
        assert (seen, gaps) == ([(b"1", 0), (b"2", 0)], [0, 0])
        assert "subscriber.behind" in events(caplog)
        assert "subscriber.error" not in events(caplog)


@virtual
async def test_request_any_goes_elsewhere_and_a_direct_request_is_queued(monkeypatch):
    monkeypatch.setattr(handlers, "MAX_WAITING", 1)
    async with without_writer() as (fleet, peer):
        (node, flags), seen = make_node(fleet, "r1"), []
        node.handler("quote", recorder(flags, seen))
        peer.handler("quote", answer)
        await node.start()
        node.handler("late", answer)
        await asyncio.sleep(2.0)
        assert not [reply async for reply in peer.request_all(b"", handler="late")]
        for caller in (peer, node) * 10:
            assert await caller.request_any(b"", handler="quote", own=True) == b"elsewhere"
        direct = asyncio.create_task(peer.request(node.id, b"1", handler="quote"))
        await asyncio.sleep(1.0)
        with pytest.raises(HandlerBusy):
            await peer.request(node.id, b"2", handler="quote")
        peer.shared_map("flags")
        assert await direct == b"waited"
        assert await peer.request_any(b"3", handler="quote") == b"waited"
        assert await peer.request_any(b"", handler="late") == b"elsewhere"


@pytest.mark.slow
@pytest.mark.parametrize("is_loaded", [True, False])
@virtual
async def test_waiting_replica_does_not_hold_up_its_group(is_loaded):
    async with without_writer() as (fleet, peer), fleet.net.node("r1#old") as old:
        (node, flags), by_old, by_new = make_node(fleet, "r1#new"), [], []
        old.subscriber("orders", recorder({}, by_old), group="g")
        node.subscriber("orders", recorder(flags, by_new), group="g")
        await old.ready()
        await node.start()
        await asyncio.sleep(2.0)
        await peer.broadcast_many([b"early"] * 20, "orders")
        await asyncio.sleep(1.0)
        assert len(by_old) == 20
        if is_loaded:
            peer.shared_map("flags")
            await node.ready()
            await peer.broadcast_many([b"late"] * 20, "orders")
            await asyncio.sleep(1.0)
            assert set(by_new) == {(b"late", 0)}
            assert len(by_old + by_new) == 40
        started_at = time.monotonic()
        await node.leave()
        assert time.monotonic() - started_at < 1.0
        assert not any(node._runtime.queues.stats().values())


@pytest.mark.slow
@virtual
async def test_wait_ends_after_ten_seconds_and_degrades_health_until_the_map_loads(caplog):
    async with without_writer() as (fleet, peer):
        (node, flags), started_at = make_node(fleet, "r1"), time.monotonic()
        node.handler("quote", answer)
        async with node.lifespan(None):
            assert time.monotonic() - started_at == pytest.approx(10.0, abs=0.1)
            assert await peer.request_any(b"", handler="quote") == b"elsewhere"
            assert not node.readiness()
            assert "map 'flags' has not loaded within 10 s" in str(node.health())
            peer.shared_map("flags")
            await flags.ready()
            assert node.health().status is HealthStatus.HEALTHY
        assert events(caplog).count("shared_map.not_loaded") == 1


@virtual
async def test_nothing_waits_without_seeds_or_for_a_map_opened_later():
    async with without_writer() as (fleet, _):
        alone, _ = make_node(fleet, "r1", join=False)
        late, started_at = fleet.net.node("r2", policy=fleet.policy), time.monotonic()
        async with alone.lifespan(None), late.lifespan(None):
            late.shared_map("flags")
            late.handler("quote", answer)
            assert await late.request_any(b"", handler="quote", own=True) == b"elsewhere"
            assert time.monotonic() - started_at < 0.1


@pytest.mark.slow
@virtual
async def test_lifespan_waits_again_after_a_restart():
    async with fleet_of("w1") as fleet:
        node, flags = make_node(fleet, "r1")
        for value in (b"1", b"2"):
            await fleet.maps["w1"].put("key", value)
            async with node.lifespan(None):
                assert flags["key"] == value


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_first_nodes_of_a_cluster_load_their_maps_together(count):
    async def serve(environ):
        node = Node.from_env(environ | {"PLUMTREE_SEEDS": seed}, join=True)
        maps = [node.shared_map(name) for name in ("flags", "limits")]
        async with node.lifespan(None):
            assert maps == [{}, {}]
            await asyncio.sleep(5.0)

    async with cluster(0) as net:
        environs = [net.env(f"n{number}") for number in range(count)]
        seed = environs[0]["PLUMTREE_ADVERTISE_ADDR"]
        await asyncio.gather(*map(serve, environs))


@pytest.mark.slow
@virtual
async def test_shutdown_during_the_wait_fails_lifespan_and_reports_what_was_kept(caplog):
    async with without_writer() as (fleet, peer):
        (node, flags), seen = make_node(fleet, "r1"), []
        node.subscriber("orders", recorder(flags, seen))
        node.handler("quote", recorder(flags, seen))
        serving = asyncio.create_task(node.lifespan(None).__aenter__())
        await asyncio.sleep(1.0)
        await peer.broadcast(b"", "orders")
        direct = asyncio.create_task(peer.request(node.id, b"", handler="quote", timeout=30.0))
        await asyncio.sleep(0.5)
        await node.leave()
        await node.shutdown()
        with pytest.raises(NodeClosed):
            await serving
        with pytest.raises(LinkError, match="did not run"):
            await direct
        assert "has not processed 1 queued messages" in caplog.text
        assert not {"subscriber.error", "handler.error"}.intersection(events(caplog))


@pytest.mark.slow
@pytest.mark.parametrize("has_survivor", [False, True])
@pytest.mark.parametrize("name", ["w2", "r1"])
@virtual
async def test_saved_map_loads_within_five_seconds_while_its_writer_is_down(name, has_survivor):
    async with fleet_of("w1", name, *["r2"] * has_survivor) as fleet:
        await fleet.maps["w1"].put("key", b"old")
        await asyncio.sleep(15.0)
        await fleet.crash(name)
        await fleet.maps["w1"].put("key", b"new")
        await fleet.crash("w1")
        shared = await fleet.start(name)
        await shared.ready(5.0)
        assert shared == {"key": b"old"}
        await fleet.start("w1")
        assert await fleet.agree({"key": b"new"}) is not None


@pytest.mark.slow
def test_blocking_node_runs_its_handler_only_once_the_map_has_loaded():
    with cluster(1) as net:
        node = net.node("web")
        flags = node.shared_map("flags")
        node.handler("count", lambda _request: b"%d" % len(flags))
        with node:
            assert node.request(node.id, b"", handler="count", timeout=WAIT_S) == b"0"


SERVICE = """
import sys
from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.security.certs import DevCa
from pathlib import Path

folder, seed = Path(sys.argv[1]), sys.argv[2]
DevCa.create(folder).issue("a")
quic = QuicConfig(folder / "a.crt", folder / "a.key", folder / "ca.crt")
node = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", seeds=[seed])
node.shared_map("flags")

async def main():
    print("main has started")

node.run(main())
"""


@pytest.mark.slow
async def test_signal_during_the_wait_stops_run_without_starting_main(tmp_path):
    loop, dialed = asyncio.get_running_loop(), asyncio.Event()

    class SilentSeed(asyncio.DatagramProtocol):
        def datagram_received(self, *_):
            dialed.set()

    seed, _ = await loop.create_datagram_endpoint(SilentSeed, local_addr=("127.0.0.1", 0))
    process = await clients.run(SERVICE, tmp_path, "{}:{}".format(*seed.get_extra_info("sockname")))
    try:
        async with asyncio.timeout(WAIT_S):
            await dialed.wait()
            process.send_signal(signal.SIGTERM)
            output, errors = await process.communicate()
    finally:
        seed.close()
        if process.returncode is None:
            process.kill()
    assert (process.returncode, output) == (0, b"")
    assert b"never awaited" not in errors


async def start_writers(fleet, count):
    """Start writers that cannot reach "new", and a younger one that can."""
    allow_if(fleet.net, lambda *names: "new" not in names or not {"hub", "last"}.isdisjoint(names))
    for name in [*(f"w{number}" for number in range(count)), "last"]:
        await (await fleet.start(name)).ready()
    await fleet.maps["last"].put("color", b"red")


@pytest.mark.slow
@pytest.mark.parametrize("has_file", [False, True])
@virtual
async def test_unreachable_writers_do_not_add_up_their_timeouts(has_file, caplog):
    async with fleet_of() as fleet, fleet.net.node("hub", policy=fleet.policy):
        await start_writers(fleet, 6)
        if has_file:
            await (await fleet.start("new")).ready()
            await fleet.nodes["new"].shutdown()
        await fleet.maps["last"].put("color", b"blue")
        await asyncio.sleep(1.0)
        flags = await fleet.start("new")
        await flags.ready(LOAD_TIMEOUT_S)
        assert dict(flags) == {"color": b"blue"}
        assert "shared_map.not_loaded" not in events(caplog)


@pytest.mark.slow
@virtual
async def test_writer_does_not_start_an_empty_map_while_the_others_are_unreachable():
    async with fleet_of() as fleet, fleet.net.node("hub", policy=fleet.policy):
        await start_writers(fleet, 2)
        await fleet.nodes["last"].shutdown()
        await fleet.start("new")
        await asyncio.sleep(3 * LOAD_TIMEOUT_S)
        assert fleet.nodes["new"].readiness() == ("map 'flags' has not been loaded yet",)
