"""Large messages on real nodes: chunked transparently, and delivered whole, once and in order."""

import asyncio
import random

import pytest

from plumtree_quic import (
    Delegate,
    Gap,
    MemoryStore,
    MessageId,
    MessageTooLarge,
    NodeClosed,
    NotCovered,
    PlumtreeConfig,
    Receipt,
    SqliteStore,
    SyncConfig,
    wire,
)
from plumtree_quic.driver.publish import backpressure
from plumtree_quic.driver.publish.publisher import CHUNK_BYTES
from plumtree_quic.messages.link import Lane
from tests.rigs import inside, nodes
from tests.rigs.byzantine import build_malformed as build_spoiled
from tests.rigs.nodes import RecordingDelegate, behind_relay, cluster, collect, joined, running
from tests.rigs.relay import Faults, Relay
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow

MIB = 1 << 20
LARGE = PlumtreeConfig.lan(max_message_size=17 * MIB)


def node(pki, name, store=None, config=LARGE, delegate=None):
    return nodes.node(pki, name, config, delegate, store=store)


def data(size, seed=1):
    return random.Random(seed).randbytes(size)


def stop_before(origin, limit):
    """Pause large messages from `origin` after `limit` chunks. Return a function that resumes."""
    may_send = inside.publisher(origin)._may_send_chunk
    inside.publisher(origin)._may_send_chunk = lambda now: (
        inside.publisher(origin)._large.next_index < limit and may_send(now)
    )

    def resume():
        inside.publisher(origin)._may_send_chunk = may_send
        inside.turn(origin)

    return resume


async def wait_for_chunks(receiver, chunk_count):
    await until(
        lambda: (
            sum(
                len(r.chunks)
                for r in inside.delivery(receiver)._reassembler.chunks._partials.values()
            )
            == chunk_count
        )
    )


@pytest.mark.parametrize("size", [65_537, 4 * MIB])
async def test_large_message_arrives_once_and_intact_among_small_ones(pki, size):
    async with cluster(pki, "abc", LARGE) as (a, b, c):
        unordered, ordered, own = b.subscribe(), c.subscribe(order="fifo"), a.subscribe(own=True)
        payload = data(size)
        await a.broadcast(b"before", "small")
        sending = asyncio.create_task(a.broadcast(payload, "large"))
        meanwhile = 0
        while not sending.done():
            meanwhile += 1
            await a.broadcast(b"meanwhile %d" % meanwhile, "small")
            await asyncio.sleep(0.002)
        receipt = await sending
        await a.broadcast(b"after", "small")
        for subscription in (unordered, ordered, own):
            got = await collect(subscription, meanwhile + 3)
            (large,) = [each for each in got if each.topic == "large"]
            assert large.payload == payload
            assert large.id == receipt.id
            small = [each.payload for each in got if each.topic == "small"]
            assert small[0] == b"before"
            assert small[-1] == b"after"
            assert small[1:-1] == [b"meanwhile %d" % n for n in range(1, meanwhile + 1)]
        for each in (b, c):
            stats = each.stats()
            assert stats["messages_delivered"] == meanwhile + 3
            assert stats["chunks_joined"] == 1
            assert stats["chunks_held"] == stats["chunks_held_bytes"] == 0
        assert a.stats()["chunks_sent"] == -(-size // CHUNK_BYTES)


async def test_concurrent_large_messages_are_sent_sequentially(pki):
    async with cluster(pki, "ab", LARGE) as (a, b):
        messages = b.subscribe(order="fifo")
        payloads = [data(200_000 + n, seed=n) for n in range(6)]
        receipts = await asyncio.gather(*(a.broadcast(each) for each in payloads))
        got = await collect(messages, 6)
        by_id = dict(zip([each.id for each in receipts], payloads, strict=True))
        assert {each.id: each.payload for each in got} == by_id
        assert [each.seq for each in got] == sorted(each.seq for each in got)


async def test_large_message_in_progress_is_completed_after_cancellation(pki):
    async with cluster(pki, "ab", LARGE) as (a, b):
        messages = b.subscribe(order="fifo")
        resume = stop_before(a, 3)
        sending = asyncio.create_task(a.broadcast(data(MIB)))
        await wait_for_chunks(b, 3)
        waiting = asyncio.create_task(a.broadcast(data(MIB, seed=2)))
        await a.broadcast(b"small")
        sending.cancel()
        waiting.cancel()
        await asyncio.wait([sending, waiting])
        assert sending.cancelled()
        resume()
        await a.broadcast(data(MIB, seed=3))
        got = await collect(messages, 3)
        assert [each.payload for each in got] == [data(MIB), b"small", data(MIB, seed=3)]


async def test_member_that_lacks_a_chunk_does_not_count_toward_coverage(pki):
    async with cluster(pki, "abc", LARGE) as (a, b, c):
        resume = stop_before(a, 3)
        sending = asyncio.create_task(a.broadcast(data(MIB)))
        await wait_for_chunks(b, 3)
        await wait_for_chunks(c, 3)
        chunk_count = MIB // CHUNK_BYTES
        receipt = Receipt(
            MessageId(a.id, inside.signer(a).epoch, 1), chunk_count, a._runtime.state.driver
        )
        with pytest.raises(NotCovered) as caught:
            await receipt.covered(1, timeout=0.3)
        assert set(caught.value.missing) == {b.id, c.id}
        resume()
        sent = await sending
        assert sent == receipt
        assert (await sent.covered(timeout=WAIT_S)).count == 2


async def test_timeout_applies_to_queued_and_in_progress_large_messages(pki):
    async with cluster(pki, "ab", LARGE) as (a, b):
        messages = b.subscribe(order="fifo")
        resume = stop_before(a, 3)
        with pytest.raises(TimeoutError, match="message 1 is still being sent"):
            await a.broadcast(data(MIB), timeout=0.1)
        with pytest.raises(TimeoutError, match="this one was not sent"):
            await a.broadcast(data(MIB, seed=2), timeout=0.1)
        resume()
        await a.broadcast(b"after")
        got = await collect(messages, 2)
        assert [each.payload for each in got] == [data(MIB), b"after"]


async def test_full_bulk_lane_does_not_block_the_gossip_lane(pki):
    async with cluster(pki, "abc", LARGE) as (a, b, c):
        # b grants a and c no more credit on the bulk lane.
        for peer in (a, c):
            inside.link(b, peer.id).withhold_credit(Lane.BULK, True)
            inside.backpressure(b).apply = lambda link: None
        messages, at_c = b.subscribe("small"), c.subscribe()
        sending = asyncio.create_task(a.broadcast(data(4 * MIB), "large"))
        await until(lambda: (b.id, Lane.BULK) in inside.backpressure(a)._congested)
        assert (b.id, Lane.GOSSIP) not in inside.backpressure(a)._congested
        assert inside.publisher(a).is_writable
        assert Lane.GOSSIP not in inside.link(a, c.id)._receiving._withheld
        await a.broadcast(b"small", "small")
        (message,) = await collect(messages, 1)
        assert message.payload == b"small"
        # Chunks that are not pushed to b are announced, and b requests them.
        large = b.subscribe("large")
        await sending
        (message,) = await collect(large, 1)
        assert message.payload == data(4 * MIB)
        assert b.stats()["copies_repair"] > 0
        assert len(await collect(at_c, 2)) == 2
        # Skip the graceful leave, which would wait for the blocked lanes until it times out.
        await asyncio.gather(a.shutdown(), b.shutdown(), c.shutdown())


async def test_chunk_queued_on_a_stalled_bulk_lane_is_repaired(pki, monkeypatch):
    """It counts as pushed, so no IHAVE lists it, and the periodic sync can come too late."""
    monkeypatch.setattr(backpressure, "STALLED_S", 0.01)
    config = PlumtreeConfig.lan(max_message_size=MIB, sync=SyncConfig(sync_interval=600.0))
    async with cluster(pki, "ab", config) as (a, b):
        messages = b.subscribe()
        await (await a.broadcast(b"first")).covered(1.0)
        inside.link(b, a.id).withhold_credit(Lane.BULK, True)
        inside.backpressure(b).apply = lambda link: None
        # With the chunks' overhead, the last one exceeds the lane's credit.
        payload = data(config.lane_window)
        await a.broadcast(payload)
        assert [each.payload for each in await collect(messages, 2)] == [b"first", payload]
        assert inside.link(a, b.id).backlog(Lane.BULK) > 0
        inside.link(b, a.id).withhold_credit(Lane.BULK, False)
        inside.turn(b)


async def test_origin_paces_its_chunks(pki):
    async with cluster(pki, "ab", LARGE) as (a, _b):
        waited, largest = 0, 0
        sending = asyncio.create_task(a.broadcast(data(4 * MIB)))
        while not sending.done():
            await asyncio.sleep(0)
            large = inside.publisher(a)._large
            if large is not None and large.next_index:
                waited += not inside.publisher(a)._pacer._remaining
                largest = max(largest, sum(link.backlog(Lane.BULK) for link in inside.links(a)))
        assert waited
        assert largest <= LARGE.lane_window


async def test_large_message_survives_10_percent_packet_loss(pki):
    async with (
        Relay(seed=4) as relay,
        running(*behind_relay(relay, pki, "abc", LARGE)) as (a, b, c),
    ):
        relay.faults = Faults(loss=0.1, delay_s=0.002, jitter_s=0.002)
        subscriptions = [each.subscribe(order="fifo") for each in (b, c)]
        await a.broadcast(b"before")
        await a.broadcast(data(MIB))
        await a.broadcast(b"after")
        for subscription in subscriptions:
            got = [each.payload for each in await collect(subscription, 3)]
            assert got == [b"before", data(MIB), b"after"]


async def test_shutdown_mid_message_raises_and_delivers_nothing(pki):
    async with node(pki, "b") as b:
        async with node(pki, "a") as a:
            await joined(a, b)
            stop_before(a, 3)
            sending = asyncio.create_task(a.broadcast(data(MIB)))
            await wait_for_chunks(b, 3)
            assert inside.drain(a).unsent_bytes() > 900_000
            await a.shutdown()
            with pytest.raises(NodeClosed):
                await sending
        assert b.stats()["messages_delivered"] == 0


async def test_oversized_payload_is_rejected_with_the_limit(pki):
    async with node(pki, "a", config=PlumtreeConfig.lan(max_message_size=MIB)) as a:
        with pytest.raises(MessageTooLarge, match=r"raise the limit \(up to 67,108,864\)"):
            await a.broadcast(bytes(MIB + 1))
        with pytest.raises(MessageTooLarge, match=r"65537 bytes .* the frame size limit \(65536\)"):
            await a.send("spiffe://test/node/b", bytes(65_537))
        with pytest.raises(MessageTooLarge, match="direct messages are not fragmented"):
            await a.request("spiffe://test/node/b", bytes(MIB))


async def test_node_with_a_lower_limit_counts_and_discards_the_message(pki):
    async with running(node(pki, "a"), node(pki, "b", config=PlumtreeConfig.lan())) as (a, b):
        unordered, ordered = b.subscribe(), b.subscribe(order="fifo")
        await a.broadcast(data(MIB))
        await a.broadcast(b"small")
        for subscription in (unordered, ordered):
            (message,) = await collect(subscription, 1)
            assert message.payload == b"small"
        stats = b.stats()
        assert stats["messages_oversized"] == 1
        assert stats["messages_delivered"] == 1
        assert stats["chunks_joined"] == stats["chunks_held_bytes"] == 0
        assert stats["bundles_delivered"] == MIB // CHUNK_BYTES + 1


async def test_subscription_opened_mid_message_receives_it(pki):
    async with running(node(pki, "a"), node(pki, "b", MemoryStore())) as (a, b):
        resume = stop_before(a, 3)
        sending = asyncio.create_task(a.broadcast(data(MIB)))
        await wait_for_chunks(b, 3)
        subscriptions = [
            b.subscribe(),
            b.subscribe(order="fifo"),
            b.subscribe(when_full="wait"),
            b.subscribe(order="fifo", when_full="wait"),
            b.subscribe(ack="manual", name="new"),
            b.subscribe(since=0),
        ]
        resume()
        await sending
        for subscription in subscriptions:
            (message,) = await collect(subscription, 1)
            assert message.payload == data(MIB)


async def test_validate_is_called_on_the_reassembled_message(pki):
    class Validator(Delegate):
        def validate(self, message):
            return message.payload[:1] == b"g"

    async with running(node(pki, "a"), node(pki, "b", delegate=Validator())) as (a, b):
        messages = b.subscribe(order="fifo")
        await a.broadcast(b"bad" + data(MIB))
        await a.broadcast(b"good" + data(MIB))
        (message,) = await collect(messages, 1)
        assert message.payload == b"good" + data(MIB)
        assert b.stats()["chunks_refused"] == 1


@pytest.mark.threat("member")
async def test_conflicting_chunks_are_dropped_and_penalize_the_origin(pki, monkeypatch):
    """A member sends chunks that contradict each other. The message is dropped, its memory is
    freed, and the publisher is penalized.
    """
    watch = RecordingDelegate()
    async with running(node(pki, "a"), node(pki, "b", delegate=watch)) as (a, b):
        messages = b.subscribe(order="fifo")
        real = wire.build_bundle

        def build_conflicting(**options):
            index, count, total = options.get("chunk", (0, 1, 0))
            return real(**options | {"chunk": (index, count, total - (index == 1))})

        monkeypatch.setattr(wire, "build_bundle", build_conflicting)
        await a.broadcast(data(MIB))
        monkeypatch.setattr(wire, "build_bundle", real)
        await a.broadcast(b"after")
        gap, after = await collect(messages, 2)
        assert isinstance(gap, Gap)
        assert (gap.first, gap.last) == (1, MIB // CHUNK_BYTES)
        assert after.payload == b"after"
        stats = b.stats()
        assert stats["chunks_dropped_lie"] == 1
        assert stats["chunks_held_bytes"] == 0
        assert stats["strikes"] == 1
        (fields,) = watch.of("bundle.malformed")
        assert fields["origin"] == a.id
        assert "conflicting chunks" in fields["reason"]


async def test_malformed_chunk_drops_the_message(pki, monkeypatch):
    async with cluster(pki, "ab", LARGE) as (a, b):
        messages = b.subscribe()
        real = wire.build_bundle

        def build_malformed(**options):
            is_third = options.get("chunk", (0,))[0] == 2
            return build_spoiled(real, options) if is_third else real(**options)

        monkeypatch.setattr(wire, "build_bundle", build_malformed)
        await a.broadcast(data(MIB))
        monkeypatch.setattr(wire, "build_bundle", real)
        await a.broadcast(b"after")
        (message,) = await collect(messages, 1)
        assert message.payload == b"after"
        assert b.stats()["bundles_malformed"] == 1


@pytest.mark.parametrize("with_small", [True, False])
async def test_origin_crash_mid_message_leaves_one_gap_and_loses_nothing_else(
    pki, tmp_path, with_small
):
    def make_a():
        return node(pki, "a", SqliteStore(tmp_path / "a.db"))

    async with node(pki, "b", MemoryStore()) as b:
        unordered, ordered = b.subscribe(), b.subscribe(order="fifo", gap_timeout=1.0)
        store_backed = b.subscribe(order="fifo", gap_timeout=1.0, when_full="wait")
        async with make_a() as a:
            await joined(b, a)
            stop_before(a, 3)
            sending = asyncio.create_task(a.broadcast(data(MIB)))
            await wait_for_chunks(b, 3)
            if with_small:
                await a.broadcast(b"meanwhile")
            # Skip the drain, so that the store is left as it would be after kill -9.
            await a.shutdown()
            with pytest.raises(NodeClosed):
                await sending
        async with make_a() as a:
            await joined(b, a)
            await a.broadcast(b"after")
            expected = [b"meanwhile", b"after"][not with_small :]
            assert [each.payload for each in await collect(unordered, len(expected))] == expected
            for subscription in (ordered, store_backed):
                gap, *got = await collect(subscription, 1 + len(expected))
                assert isinstance(gap, Gap)
                assert gap.first == 1
                assert [each.payload for each in got] == expected
            assert b.stats()["strikes"] == 0


@pytest.mark.parametrize("order", ["fifo", "unordered"])
async def test_store_backed_subscription_survives_a_restart_mid_message(pki, tmp_path, order):
    def make_b():
        return node(pki, "b", SqliteStore(tmp_path / "b.db"))

    async with node(pki, "a") as a:
        async with make_b() as b:
            await joined(a, b)
            resume = stop_before(a, 10)
            sending = asyncio.create_task(a.broadcast(data(MIB)))
            await wait_for_chunks(b, 10)
        async with make_b() as b:
            messages = b.subscribe(order=order, when_full="wait")
            named = b.subscribe(order=order, ack="manual", name="new")
            await joined(a, b)
            resume()
            await sending
            await a.broadcast(b"after")
            for subscription in (messages, named):
                got = await collect(subscription, 2)
                assert {each.payload for each in got} == {data(MIB), b"after"}
            assert b.stats()["chunks_dropped_past"] == 0


@pytest.mark.parametrize("ack", ["manual", "auto"])
async def test_restart_mid_message_delivers_it_once(pki, tmp_path, ack):
    def make_b():
        return node(pki, "b", SqliteStore(tmp_path / "b.db"))

    def subscribe(b):
        return b.subscribe(ack=ack, name="log") if ack == "manual" else b.subscribe()

    async with node(pki, "a") as a:
        async with make_b() as b:
            await joined(a, b)
            subscribe(b)
            resume = stop_before(a, 10)
            sending = asyncio.create_task(a.broadcast(data(MIB)))
            await wait_for_chunks(b, 10)
        async with make_b() as b:
            await joined(a, b)
            messages = subscribe(b)
            resume()
            await sending
            await a.broadcast(b"after")
            got = await collect(messages, 2)
            assert {each.payload for each in got} == {data(MIB), b"after"}
            assert not any(each.redelivered for each in got)
            assert b.stats()["chunks_joined"] == 2  # once live, and once from the store
            if ack == "auto":
                return
            await asyncio.gather(*(each.ack() for each in got if each.payload == b"after"))
        async with make_b() as b:
            # The unacknowledged message is redelivered whole.
            (message,) = await collect(subscribe(b), 1)
            assert message.payload == data(MIB)
            assert message.redelivered
            await message.ack()
        async with make_b() as b:
            await joined(a, b)
            messages = subscribe(b)
            await a.broadcast(b"the last")
            (message,) = await collect(messages, 1)
            assert message.payload == b"the last"


async def test_chunks_on_other_topics_are_acknowledged_automatically(pki):
    store = MemoryStore()
    async with running(node(pki, "a"), node(pki, "b", store)) as (a, b):
        messages = b.subscribe("small", ack="manual", name="log")
        await a.broadcast(data(MIB), "large")
        await a.broadcast(b"small", "small")
        (message,) = await collect(messages, 1)
        await message.ack()
        assert store.reader("log").acked in ((), ((1, store.head - 1),))
        assert store.reader("log").start in (1, store.head)


async def test_large_message_is_durable_when_broadcast_returns(pki, tmp_path):
    store = SqliteStore(tmp_path / "a.db")
    async with node(pki, "a", store) as a:
        receipt = await a.broadcast(data(MIB))
    async with (
        node(pki, "a", SqliteStore(tmp_path / "a.db")) as a,
        node(pki, "b", MemoryStore()) as b,
    ):
        messages = b.subscribe(since=0)
        await joined(a, b)
        (message,) = await collect(messages, 1)
        assert message.id == receipt.id
        assert message.payload == data(MIB)
