"""Released nodes feed a queue group, and are not disturbed by groups or shared maps."""

import asyncio
import contextlib

import pytest

from plumtree_quic import MemoryStore, Node, PlumtreeConfig, QuicConfig
from tests.compat.conftest import since
from tests.compat.test_private_topics import start  # noqa: F401
from tests.rigs.durable import logged
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@since("0.1.0", ci=["0.1.0"])
async def test_released_publisher_feeds_a_group(start, released, tmp_path):  # noqa: F811
    publisher, handled, gate = await start("a", environ=released), [], asyncio.Event()

    async def join(name):
        quic = QuicConfig(tmp_path / f"{name}.crt", tmp_path / f"{name}.key", tmp_path / "ca.crt")
        node = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", seeds=[publisher.address])

        @node.subscriber("orders", group="billing", replicas="/node/*")
        async def bill(message):
            await gate.wait()
            handled.append((int(message.payload), name))

        await stack.enter_async_context(node)
        await node.ready()
        return node

    async with contextlib.AsyncExitStack() as stack:
        first = await join("b")
        for number in range(40):
            publisher.send("say", "orders", number)
        await until(lambda: first.stats()["messages_delivered"] == 40)
        await join("late")  # gets the released node's bundles from the first replica
        gate.set()
        await until(lambda: len(handled) >= 40)
        assert await publisher.stats("strikes", "links_down_protocol_error", "errors") == [0, 0, 0]
    assert sorted(number for number, _ in handled) == list(range(40))
    assert {name for _, name in handled} == {"b", "late"}


# Publishers are keepers since 0.4.0.
@since("0.1.0", ci=["0.3.0", "0.4.0"])
@pytest.mark.parametrize("has_keeper", [True, False])
async def test_released_publisher_needs_a_named_keeper_unless_it_is_one(
    has_keeper,
    start,  # noqa: F811
    release,
    released,
    tmp_path,
    caplog,
):
    publisher, handled = await start("a", environ=released), []
    is_kept = has_keeper or release not in ("0.1.0", "0.2.0", "0.3.0")

    def node_of(name, **options):
        quic = QuicConfig(tmp_path / f"{name}.crt", tmp_path / f"{name}.key", tmp_path / "ca.crt")
        seeds = [publisher.address]
        return Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", seeds=seeds, **options)

    def replica(name):
        node = node_of(name)
        node.subscriber(
            "orders",
            lambda message: handled.append(int(message.payload)),
            group="billing",
            replicas="/node/*",
            durable=True,
            keepers="/node/relay" if has_keeper else None,
        )
        return node

    def warnings():
        return [each for each in logged(caplog, "group.unkept") if "older release" in each]

    async with node_of("relay", store=MemoryStore()) as archive:
        async with replica("b") as first:
            await first.ready()
            publisher.send("say", "orders", 0)
            await until(lambda: handled and (is_kept or warnings()))
        for number in range(1, 20):
            publisher.send("say", "orders", number)
        await until(lambda: archive.stats()["messages_delivered"] == 20)
        async with replica("late") as second:
            await second.ready()
            publisher.send("say", "orders", 20)
            await until(lambda: 20 in handled and (len(handled) >= 21 or not is_kept))
    assert sorted(set(handled)) == (list(range(21)) if is_kept else [0, 20])
    assert bool(warnings()) is not is_kept
    assert await publisher.stats("strikes", "links_down_protocol_error", "errors") == [0, 0, 0]


@since("0.1.0", ci=["0.1.0"])
async def test_released_seed_relays_a_shared_map_and_stays_healthy(start, released, tmp_path):  # noqa: F811
    seed = await start("relay", environ=released)

    def node_of(name):
        quic = QuicConfig(tmp_path / f"{name}.crt", tmp_path / f"{name}.key", tmp_path / "ca.crt")
        return Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", seeds=[seed.address])

    async with node_of("a") as a:
        await a.shared_map("flags").put("old", b"1")
        async with node_of("b") as b:
            await b.shared_map("flags").put("new", b"2")
            assert b.shared_map("flags") == {"old": b"1", "new": b"2"}
            await until(lambda: len(a.shared_map("flags")) == 2)
            assert await seed.stats("strikes", "links_down_protocol_error", "errors") == [0, 0, 0]
            seed.send("health")
            assert await seed.expect("health") == [["healthy"]]
