"""Large messages in virtual time: memory limits, pacing and replay."""

import asyncio
import random
import time

import pytest

from plumtree_quic import (
    MemoryStore,
    PlumtreeConfig,
    testing,
)
from plumtree_quic.driver.publish.publisher import CHUNK_BYTES
from plumtree_quic.messages.broadcast import Repair
from plumtree_quic.observe.losses import LOSSES
from tests.rigs import inside
from tests.rigs.nodes import collect

MIB = 1 << 20
LARGE = PlumtreeConfig.lan(max_message_size=17 * MIB)


def data(size):
    return random.Random(1).randbytes(size)


@pytest.mark.slow
def test_all_members_can_send_a_maximum_size_message_at_once():
    async def all_at_once():
        async with testing.cluster(6, config=PlumtreeConfig.lan(max_message_size=MIB)) as net:
            await asyncio.sleep(3)
            subscriptions = [each.subscribe() for each in net]
            await asyncio.gather(*(each.broadcast(data(MIB)) for each in net))
            await asyncio.sleep(30)
            return [subscription.pending for subscription in subscriptions]

    assert testing.run_in_virtual_time(all_at_once()) == [5] * 6


@pytest.mark.slow
def test_16_mib_message_arrives_intact():
    """With its overhead, this exceeds the smallest per-origin reassembly limit."""

    async def send(payload):
        async with testing.cluster(2, config=LARGE) as (a, b), b.subscribe() as messages:
            await a.broadcast(payload)
            (message,) = await collect(messages, 1)
            return message.payload == payload

    assert testing.run_in_virtual_time(send(data(16 * MIB)))


@pytest.mark.parametrize("is_request", [False, True])
def test_idle_time_does_not_delay_the_next_large_message(is_request):
    async def send_twice():
        config = PlumtreeConfig.lan(max_message_size=200_000)
        async with testing.cluster(2, config=config) as net:
            a, b = net
            b.handler("size", lambda request: b"%d" % len(request.payload))
            await net.converged()
            took_s = []
            async with b.subscribe() as messages:
                for _ in range(3):
                    await asyncio.sleep(2)
                    started = time.monotonic()
                    if is_request:
                        await a.request(b.id, bytes(100_000), handler="size")
                    else:
                        await a.broadcast(bytes(100_000))
                        await anext(messages)
                    took_s.append(time.monotonic() - started)
            return took_s

    assert max(testing.run_in_virtual_time(send_twice())[1:]) < 0.05


def withhold_chunks(server, is_withheld):
    """Make `server` ignore repair requests for chunks whose index satisfies `is_withheld`."""
    driver = inside.driver(server)
    driver._send = lambda effect, send=driver._send: (
        (isinstance(effect.message, Repair) and is_withheld(effect.message.bundle.chunk_index))
        or send(effect)
    )
    return lambda: vars(driver).pop("_send")


@pytest.mark.slow
@pytest.mark.parametrize("seed_is_old", [False, True])
def test_replay_through_a_seed_with_a_partial_message_reports_no_loss(seed_is_old):
    """The seed is still replaying too. Release 0.2.0 then marks only its own chunks as history."""

    async def replay():
        async with testing.cluster(1, config=LARGE) as net:
            origin, payload = net[0], data(8 * CHUNK_BYTES)
            await origin.broadcast(payload)
            await asyncio.sleep(3)
            serve_all = withhold_chunks(origin, lambda index: index >= 4)
            seed, joiner = (net.node(name, store=MemoryStore()) for name in ("seed", "joiner"))
            await seed.start()
            replays = [seed.subscribe(since=0)]
            await asyncio.sleep(1.5)
            assert seed.stats()["store_bundles"] == 4
            if seed_is_old:
                for stream in inside.core(seed).broadcasts.streams.by_key.values():
                    stream.history.remove(1, 8)
            with net.partition(origin):
                await joiner.start()
                replays.append(joiner.subscribe(since=0))
                ordered = joiner.subscribe(order="fifo")
                named = joiner.subscribe(ack="manual", name="log")
                await joiner.join([seed.address])
                await asyncio.sleep(0.3)
            serve_all()
            await asyncio.sleep(25)
            await origin.broadcast(b"news")
            await asyncio.sleep(3)
            for subscription in (replays[1], ordered, named):
                got = [
                    getattr(x, "payload", x)
                    for x in await collect(subscription, subscription.pending)
                ]
                is_whole = subscription is replays[1] or seed_is_old
                assert got == [payload] * is_whole + [b"news"]
            assert [each for each in LOSSES if joiner.stats().get(each)] == []

    testing.run_in_virtual_time(replay())
