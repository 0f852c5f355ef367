"""An application that reads too slowly: what becomes of it is its own choice, and never silent."""

import asyncio
import logging

import pytest

from plumtree_quic import ConfigError, LocalProtocolError, MemoryStore, Message, testing, wire
from plumtree_quic.driver import driver
from plumtree_quic.ids import member_key
from plumtree_quic.messages import Repair
from plumtree_quic.proto.effects import Send
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.nodes import collect, node, running
from tests.rigs.waiting import until


def put(reader, *seqs, size=1):
    for seq in seqs:
        reader.put(Message(reader_id, 1, seq, "t", bytes(size), 1, 0.0))


reader_id = "spiffe://test/node/a"


async def read(reader, count):
    return [each.seq for each in await collect(reader, count)]


async def test_it_is_ended_with_an_error_after_what_it_had_got(pki, caplog):
    async with node(pki) as a:
        reader = a.subscribe(buffer=2)
        put(reader, 1, 2, 3)
        assert await read(reader, 2) == [1, 2]
        with pytest.raises(
            LocalProtocolError, match="more than 2 messages, or 268435456 bytes, behind"
        ):
            await anext(reader)
        assert a.stats()["subscription_overflows"] == 1
        assert a.stats()["subscription_dropped"] == 0
    assert [each.event for each in caplog.records if hasattr(each, "event")].count(
        "subscription.overflow"
    ) == 1


@pytest.mark.parametrize(
    ("when_full", "left"), [("drop_oldest", [3, 4, 5]), ("drop_newest", [1, 2, 3])]
)
async def test_it_may_have_the_oldest_or_the_newest_dropped_counted_and_logged_once(
    pki, caplog, when_full, left
):
    caplog.set_level(logging.WARNING, "plumtree_quic")
    async with node(pki) as a:
        async with a.subscribe(buffer=3, when_full=when_full) as reader:
            put(reader, 1, 2, 3, 4, 5)
            assert reader.dropped == 2
            assert a.stats()["subscription_dropped"] == 2
            assert await read(reader, 3) == left
            put(reader, 6)
            assert await read(reader, 1) == [6]
        # Counted on when the reader has gone.
        assert a.stats()["subscription_dropped"] == 2
        assert a.stats()["subscription_overflows"] == 0
    told = [each for each in caplog.records if getattr(each, "event", "") == "subscription.dropped"]
    assert [each.dropped for each in told] == [1]


@pytest.mark.parametrize(
    ("when_full", "left"), [("drop_oldest", [4, 5]), ("drop_newest", [1, 2, 3, 5])]
)
async def test_bytes_are_bounded_as_well_as_messages(pki, when_full, left):
    async with node(pki) as a:
        async with a.subscribe(buffer_bytes=1_000, when_full=when_full) as reader:
            put(reader, 1, 2, 3, size=300)
            assert reader.dropped == 0
            put(reader, 4, size=900)
            put(reader, 5, size=100)
            assert reader.dropped == (3 if when_full == "drop_oldest" else 1)
            assert await read(reader, len(left)) == left
            # What is larger than all of the buffer has a place when nothing waits.
            put(reader, 6, size=5_000)
            assert await read(reader, 1) == [6]
        reader = a.subscribe(buffer_bytes=1_000)
        put(reader, 1, size=600)
        put(reader, 2, size=401)
        assert await read(reader, 1) == [1]
        with pytest.raises(LocalProtocolError, match="or 1000 bytes, behind"):
            await anext(reader)


async def test_a_reader_that_waits_is_given_no_more_bytes_than_its_buffer_takes(pki):
    async with node(pki, store=MemoryStore()) as a:
        reader = a.subscribe(own=True, buffer_bytes=100_000, when_full="wait")
        for number in range(20):
            await a.broadcast(bytes([number]) * 30_000)
        await until(lambda: reader.pending)
        for number in range(20):
            assert reader.pending <= 3
            assert (await anext(reader)).payload[0] == number


async def test_a_relay_is_held_up_by_no_reader(pki):
    async with node(pki) as a, a.subscribe(own=True, buffer=1, when_full="drop_newest") as reader:
        for _ in range(1_000):
            await a.broadcast(b"x")
        await asyncio.sleep(0)
        assert (reader.pending, reader.dropped) == (1, 999)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"when_full": "wait"}, "this node has none: pass store="),
        ({"since": 0}, "this node has none"),
        ({"ack": "manual"}, "this node has none"),
        ({"when_full": "drop_oldest", "order": "fifo"}, "no place for silent holes"),
        ({"on_gap": print, "order": "fifo"}, "has a Gap in the place"),
        ({"on_gap": "clear"}, "on_gap is 'clear': must be a function"),
    ],
)
async def test_what_needs_a_store_or_cannot_go_together_is_refused(pki, options, says):
    async with node(pki) as a:
        with pytest.raises(ConfigError, match=says):
            a.subscribe(**options)


async def test_what_a_peer_asks_for_and_does_not_read_is_refused_and_counted(pki, monkeypatch):
    monkeypatch.setattr(driver, "REPAIR_BACKLOG_BYTES", -1)
    async with running(node(pki), node(pki, "b")) as (a, b):
        key = member_key(a.id)
        bundle = wire.build_bundle(origin=key, epoch=1, first=1, messages=[("t", b"x")])
        inside.perform(a, [Send(b.id, Repair(1, bundle))])
        assert a.stats()["grafts_busy"] == 1
        await until(lambda: b.stats()["grafts_refused"] == 1)


@pytest.mark.parametrize("pause_s", [0.05, 1e4], ids=["slow", "stuck"])
@pytest.mark.parametrize("buffer", [20, 500])
def test_health_warns_before_the_store_deletes_what_was_not_read(buffer, pause_s):
    async def fall_behind():
        said_at = 0
        async with (
            testing.cluster(1) as net,
            net.node("b", store=MemoryStore(messages_max=5_000)) as b,
        ):
            await net.converged()

            async def read():
                async with b.subscribe(when_full="wait", buffer=buffer) as messages:
                    async for _ in messages:
                        await asyncio.sleep(pause_s)

            reading = asyncio.create_task(read())
            await asyncio.sleep(0.1)
            for sent in range(0, 5_000, 20):
                for _ in range(20):
                    await net[0].broadcast(b"x")
                await asyncio.sleep(0.1)
                if not said_at and any("does not keep up" in each for each in b.health().reasons):
                    said_at = sent
            assert not reading.done()
            reading.cancel()
        assert 0 < said_at < 4_000

    run_in_virtual_time(fall_behind())
