"""After a graceful restart, no finished message is repeated. In virtual time."""

import asyncio

import pytest

from plumtree_quic import Gap, testing
from plumtree_quic.driver.streams import Streams
from plumtree_quic.ids import member_key
from plumtree_quic.messages.broadcast import Chunk, Digest, Gossip, IHave, Repair
from plumtree_quic.proto.core import Core
from plumtree_quic.resume.undelivered import HOLD_GRACE_S
from plumtree_quic.testing import run_in_virtual_time
from tests.pubsub import test_graceful
from tests.pubsub.test_missing_keys import (
    CONFIG,
    LARGE,
    POLICY,
    small_and_large,
    start,
    withhold_key,
)
from tests.pubsub.test_repeated_outages import leave, publish, start_service
from tests.rigs import inside
from tests.rigs.private import drop_keys, filter_frames, virtual

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_seed", [False, True])
def test_peer_that_catches_up_during_the_outage_causes_no_duplicates(is_seed):
    async def restart_both():
        async with testing.cluster(2) as net:
            publisher, peer = net
            service = await start_service(net)
            await leave(peer)
            sent = await publish(publisher, 5)
            await asyncio.sleep(3)
            await service.leave()
            await publisher.broadcast(b"missed", "events")
            async with net.node(peer.id.name) as peer:
                await asyncio.sleep(3)
                await service.start(peer if is_seed else publisher)
                await asyncio.sleep(5)
        assert sorted(service.received) == sorted([*sent, b"missed"])

    run_in_virtual_time(restart_both())


def test_node_that_leaves_before_it_has_confirmed_its_catch_up_does_not_repeat_it():
    async def restart_twice():
        async with testing.cluster(2) as net:
            service = await start_service(net)
            await service.leave()
            sent = await publish(net[0], 5)
            await asyncio.sleep(3)
            await service.start()
            await asyncio.sleep(1)
            await service.leave()
            await service.start()
            await asyncio.sleep(5)
        assert sorted(service.received) == sorted(sent)

    run_in_virtual_time(restart_twice())


def test_peer_that_catches_up_after_a_partition_causes_no_duplicates():
    async def restart_in_partition():
        async with testing.cluster(2) as net:
            publisher, peer = net
            service = await start_service(net)
            with net.partition(peer):
                sent = await publish(publisher, 5)
                await asyncio.sleep(8)
                await service.leave()
            await asyncio.sleep(8)
            await service.start(peer)
            await asyncio.sleep(10)
        assert sorted(service.received) == sorted(sent)

    run_in_virtual_time(restart_in_partition())


def withhold_message(reader, publisher, seq):
    def accept(_, frame):
        bundle = frame.bundle if isinstance(frame, Gossip | Chunk | Repair) else None
        return bundle is None or (bundle.origin, bundle.first) != (member_key(publisher.id), seq)

    filter_frames(reader, accept)


@pytest.mark.parametrize("cause", ["key", "chunk", "order"])
def test_undelivered_message_repeats_no_other_one(cause):
    received = []

    async def read(message):
        received.append(message.payload)

    async def start_reader(net):
        reader = net.node("r")
        reader.subscriber("**", read, order="fifo" if cause == "order" else "unordered")
        await reader.start()
        await asyncio.sleep(5)
        return reader

    async def restart():
        async with testing.cluster(0, config=CONFIG, policy=POLICY) as net:
            delayed = await start(net, "p")
            other = await start(net, "q")
            reader = await start_reader(net)
            if cause == "key":
                withhold_key(reader)
            else:
                withhold_message(reader, delayed, 2)
            sent = [LARGE] if cause == "chunk" else [b"a", b"b", b"c"]
            for payload in sent:
                await delayed.broadcast(payload, "pay.eu" if cause == "key" else "news")
                await asyncio.sleep(0.05)
            await other.broadcast(b"other", "news")
            await asyncio.sleep(1)
            assert sent[-1] not in received
            await leave(reader)
            await start_reader(net)
        assert sorted(received) == sorted([*sent, b"other"])

    run_in_virtual_time(restart())


def test_fifo_subscriber_repeats_nothing_that_it_got_out_of_order():
    runs = []

    async def start_reader(net):
        async def read(message):
            received.append(message.payload)

        runs.append(received := [])
        reader = net.node("reader")
        reader.subscriber("events", read, order="fifo")
        await reader.start()
        return reader

    async def restart_twice():
        async with testing.cluster(1) as net:
            publisher = await start(net, "p")
            reader = await start_reader(net)
            await asyncio.sleep(3)
            await leave(reader)
            await publisher.broadcast(b"old", "events")
            await asyncio.sleep(3)
            reader = await start_reader(net)
            allow_repairs = filter_frames(reader, lambda _, frame: type(frame) is not Repair)
            await asyncio.sleep(0.1)
            await publisher.broadcast(b"new", "events")  # held back until "old" has been fetched
            await asyncio.sleep(2)
            allow_repairs()
            async with asyncio.timeout(10):
                while len(runs[1]) < 2:
                    await asyncio.sleep(0.01)
            await leave(reader)
            await start_reader(net)
            await asyncio.sleep(8)

    run_in_virtual_time(restart_twice())
    assert runs == [[], [b"old", b"new"], []]


@small_and_large
@test_graceful.readers
@virtual
async def test_message_held_back_after_a_wait_for_its_key_is_not_skipped(
    payload, is_iterator, monkeypatch
):
    async with testing.cluster(2, config=test_graceful.CONFIG, policy=test_graceful.POLICY) as net:
        reader = await test_graceful.Reader(net, is_iterator=is_iterator).start(settle_s=3)
        with monkeypatch.context() as patch:
            patch.setattr(Core, "expects_earlier", lambda *_: True)  # as soon after a start
            allow_keys = drop_keys(reader.node)
            await net[0].broadcast(payload, "pay.eu")
            await asyncio.sleep(1)
            allow_keys()
            await asyncio.sleep(3)
            assert not inside.driver(reader.node).key_client.waiting
            await reader.leave()
        assert reader.received == []
        await reader.start(settle_s=test_graceful.SETTLE_S)
        assert (reader.received, reader.alarms) == ([payload], [])


@virtual
async def test_iterator_reports_an_overdue_gap_whose_repair_resumes_after_the_leave(monkeypatch):
    async with testing.cluster(2, config=test_graceful.CONFIG) as net:
        reader = await test_graceful.Reader(net, is_iterator=True).start(settle_s=3)
        withhold_message(reader.node, net[0], 2)
        for payload in (b"1", b"2", b"3"):
            await net[0].broadcast(payload, "news")
            await asyncio.sleep(0.1)
        filter_frames(reader.node, lambda _, frame: not isinstance(frame, Digest | IHave))
        await asyncio.sleep(HOLD_GRACE_S + 10)  # until no peer offers the message
        with monkeypatch.context() as patch:
            patch.setattr(Streams, "expects_more", lambda *_: False)
            await reader.node.leave()
            patch.setattr(Streams, "expects_more", lambda *_: True)  # a peer offers the message
            await reader.node.shutdown()
        await reader.start(settle_s=test_graceful.SETTLE_S)
        # The held message is a backlog, which this reader also drains after the stop.
        assert reader.received == [b"1", b"3", b"3"]
        assert [(gap.first, gap.last) for gap in reader.alarms if type(gap) is Gap] == [(2, 2)]


@virtual
async def test_unread_iterator_hands_over_what_it_holds_behind_a_lost_message():
    async with testing.cluster(2, config=test_graceful.CONFIG) as net:
        reader = await test_graceful.Reader(net, is_iterator=True).start(settle_s=3)
        withhold_message(reader.node, net[0], 2)
        for payload in (b"1", b"2", b"3"):
            await net[0].broadcast(payload, "news")
            await asyncio.sleep(0.1)
        filter_frames(reader.node, lambda _, frame: not isinstance(frame, Digest | IHave))
        await asyncio.sleep(HOLD_GRACE_S + 10)  # until no peer offers the message
        reader.task.cancel()
        await reader.leave()
        assert reader.received == [b"1"]
        await reader.start(settle_s=test_graceful.SETTLE_S)
        assert reader.received == [b"1", b"3"]
