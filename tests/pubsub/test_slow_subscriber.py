"""Slow subscribers: the application chooses the overflow policy, and no loss is silent."""

import asyncio
import logging

import pytest

from plumtree_quic import ConfigError, LocalProtocolError, MemoryStore, Message, wire
from plumtree_quic.driver import driver
from plumtree_quic.ids import member_key
from plumtree_quic.messages.broadcast import Repair
from plumtree_quic.proto.effects import Send
from tests.rigs import inside
from tests.rigs.nodes import collect, node, running
from tests.rigs.waiting import until

ORIGIN = "spiffe://test/node/a"


def put(subscription, *seqs, size=1):
    for seq in seqs:
        subscription.put(Message(ORIGIN, 1, seq, "t", bytes(size), 1, 0.0))


async def read(subscription, count):
    return [each.seq for each in await collect(subscription, count)]


async def test_overflow_raises_after_the_buffered_messages_are_read(pki, caplog):
    async with node(pki) as a:
        subscription = a.subscribe(buffer=2)
        put(subscription, 1, 2, 3)
        assert await read(subscription, 2) == [1, 2]
        with pytest.raises(
            LocalProtocolError, match="more than 2 messages or 268435456 bytes behind"
        ):
            await anext(subscription)
        assert a.stats()["subscription_overflows"] == 1
        assert a.stats()["subscription_dropped"] == 0
    assert [each.event for each in caplog.records if hasattr(each, "event")].count(
        "subscription.overflow"
    ) == 1


@pytest.mark.parametrize(
    ("when_full", "left"), [("drop_oldest", [3, 4, 5]), ("drop_newest", [1, 2, 3])]
)
async def test_drop_policies_count_drops_and_log_once(pki, caplog, when_full, left):
    caplog.set_level(logging.WARNING, "plumtree_quic")
    async with node(pki) as a:
        async with a.subscribe(buffer=3, when_full=when_full) as subscription:
            put(subscription, 1, 2, 3, 4, 5)
            assert subscription.dropped == 2
            assert a.stats()["subscription_dropped"] == 2
            assert await read(subscription, 3) == left
            put(subscription, 6)
            assert await read(subscription, 1) == [6]
        # The count outlives the subscription.
        assert a.stats()["subscription_dropped"] == 2
        assert a.stats()["subscription_overflows"] == 0
    logged = [
        each for each in caplog.records if getattr(each, "event", "") == "subscription.dropped"
    ]
    assert [each.dropped for each in logged] == [1]


async def test_when_full_wait_respects_buffer_bytes(pki):
    async with node(pki, store=MemoryStore()) as a:
        subscription = a.subscribe(own=True, buffer_bytes=100_000, when_full="wait")
        for number in range(20):
            await a.broadcast(bytes([number]) * 30_000)
        await until(lambda: subscription.pending)
        for number in range(20):
            assert subscription.pending <= 3
            assert (await anext(subscription)).payload[0] == number


async def test_full_subscription_does_not_block_the_node(pki):
    async with (
        node(pki) as a,
        a.subscribe(own=True, buffer=1, when_full="drop_newest") as subscription,
    ):
        for _ in range(1_000):
            await a.broadcast(b"x")
        await asyncio.sleep(0)
        assert (subscription.pending, subscription.dropped) == (1, 999)


@pytest.mark.parametrize(
    ("options", "error_text"),
    [
        ({"when_full": "wait"}, "this node has none: pass store="),
        ({"since": 0}, "this node has none"),
        ({"ack": "manual", "name": "jobs"}, "this node has none"),
        ({"when_full": "drop_oldest", "order": "fifo"}, 'order="fifo" cannot drop messages'),
        ({"on_gap": print, "order": "fifo"}, "which yields a Gap"),
        ({"on_gap": "clear"}, "on_gap is 'clear': must be a function"),
    ],
)
async def test_incompatible_options_or_a_missing_store_are_rejected(pki, options, error_text):
    async with node(pki) as a:
        with pytest.raises(ConfigError, match=error_text):
            a.subscribe(**options)


async def test_repair_for_a_backlogged_peer_is_rejected_and_counted(pki, monkeypatch):
    monkeypatch.setattr(driver, "REPAIR_BACKLOG_BYTES", -1)
    async with running(node(pki), node(pki, "b")) as (a, b):
        key = member_key(a.id)
        bundle = wire.build_bundle(origin=key, epoch=1, first=1, messages=[("t", b"x")])
        inside.perform(a, [Send(b.id, Repair(1, bundle))])
        assert a.stats()["grafts_busy"] == 1
        await until(lambda: b.stats()["grafts_refused"] == 1)
