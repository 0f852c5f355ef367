"""Headers arrive with their message on every delivery path, and messages stay hashable."""

import copy
import pickle

import pytest

from plumtree_quic import ConfigError, MemoryStore, Message, PlumtreeConfig, SqliteStore, wire
from plumtree_quic.driver.publish.batch import Batch
from tests.rigs.nodes import cluster, collect, joined, node
from tests.rigs.private import NO_PRIVATE_TOPICS

JSON = {"content-type": "application/json", "tenant": "blå"}
LARGE = PlumtreeConfig.lan(max_message_size=200_000)


async def test_headers_arrive_with_messages_of_every_size(pki):
    async with cluster(pki, "ab", LARGE) as (a, b), b.subscribe(order="fifo") as messages:
        await a.broadcast(b"{}", headers=JSON)
        await a.broadcast(b"plain")
        await a.broadcast(bytes(wire.MAX_PAYLOAD_BYTES), headers={"size": "x" * 1_017})
        await a.broadcast(bytes(200_000), headers=JSON)
        await a.broadcast_many([b"1", bytes(100_000), b"2"], headers=JSON)
        got = [each.headers for each in await collect(messages, 7)]
        assert got == [JSON, {}, {"size": "x" * 1_017}, JSON, JSON, JSON, JSON]


async def test_long_headers_are_split_across_bundles(pki):
    async with cluster(pki, "ab") as (a, b), b.subscribe(order="fifo") as messages:
        headers = [{"number": f"{number:01015d}"} for number in range(1_024)]
        for each in headers:
            await a.broadcast(b"", headers=each)
        assert [each.headers for each in await collect(messages, 1_024)] == headers
        assert b.stats()["links_down"] == 0


async def test_identical_headers_are_sent_once_per_bundle(pki):
    async with node(pki, "a") as a:
        await a.broadcast_many([b""] * 10_240, headers=JSON)
        assert a.stats()["bundles_built"] == 10
        with_headers = a.stats()["bundle_bytes_built"]
        await a.broadcast_many([b""] * 10_240)
        without = a.stats()["bundle_bytes_built"] - with_headers
        assert with_headers - without < 10 * (len(wire.pack_headers(JSON)) + 20)


@pytest.mark.parametrize("durable", [False, True])
async def test_headers_survive_the_store(pki, tmp_path, durable):
    store = SqliteStore(tmp_path / "messages") if durable else MemoryStore()
    async with node(pki, "a", LARGE, store=store) as a:
        await a.broadcast(b"small", headers=JSON)
        await a.broadcast(bytes(150_000), headers=JSON)
        async with a.subscribe(own=True, since=0, ack="manual", name="jobs") as messages:
            assert [each.headers for each in await collect(messages, 2)] == [JSON, JSON]


async def test_late_joiner_receives_headers_with_the_history(pki):
    a, b = node(pki, "a", store=MemoryStore()), node(pki, "b", store=MemoryStore())
    async with a, b:
        await a.broadcast(b"old", headers=JSON)
        async with b.subscribe(since=0) as messages:
            await joined(a, b)
            (message,) = await collect(messages, 1)
            assert message.headers == JSON


async def test_headers_of_a_broadcast_before_the_join_arrive(pki):
    async with (
        node(pki, "a") as a,
        a.subscribe() as messages,
        node(pki, "b", seeds=[a.address]) as b,
    ):
        await b.broadcast(b"early", headers=JSON)
        (message,) = await collect(messages, 1)
        assert message.headers == JSON


async def test_invalid_headers_send_nothing(pki):
    async with node(pki, "a") as a:
        with pytest.raises(ConfigError, match="use 'content-type'"):
            await a.broadcast_many([b"1", b"2"], headers={"Content-Type": "text/plain"})
        assert a.stats()["messages_accepted"] == 0


async def test_message_with_headers_can_be_hashed_copied_and_pickled(pki):
    async with node(pki, "a") as a, a.subscribe(own=True) as messages:
        await a.broadcast(b"{}", headers=JSON)
        (message,) = await collect(messages, 1)
        assert message in {message}
        for same in (copy.deepcopy(message), pickle.loads(pickle.dumps(message))):
            assert same == message
            assert same.headers == JSON


def test_message_constructor_accepts_headers():
    assert Message("o", 1, 1, "", b"", 0, 0.0, headers=JSON).headers == JSON
    assert Message("o", 1, 1, "", b"", 0, 0.0).headers == {}


def test_bundle_full_of_headers_can_be_decoded():
    bundles = []

    def flush():
        bundles.append(batch.contents())
        batch.clear()

    batch = Batch(PlumtreeConfig(), lambda: 0.0, flush, NO_PRIVATE_TOPICS)
    trace = bytes(range(1, wire.TRACE_BYTES + 1))
    for number in range(200):
        headers = wire.pack_headers({"number": f"{number:01015d}"})
        batch.add(f"{number % wire.MAX_TOPICS:0255d}", b"", trace, headers)
    messages, traces, runs = bundles[0]
    bundle = wire.build_bundle(
        origin=bytes(16), epoch=1 << 47, first=1 << 40, messages=messages, traces=traces,
        headers=runs, instance="i" * 63, previous=(1, 1 << 60), key_id=bytes(16), signed_at=1 << 47,
        sign=lambda _header, _body: bytes(wire.MAX_SIGNATURE_BYTES),
    )  # fmt: skip
    assert len(wire.headers_of(wire.parse_bundle(bundle.raw))) == len(messages)
