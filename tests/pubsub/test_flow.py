"""Flow control: `broadcast()` waits for slow members, up to the caller's timeout."""

import asyncio

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages.link import Lane
from tests.rigs import inside
from tests.rigs.nodes import cluster


async def test_broadcast_that_times_out_on_a_full_window_is_not_sent(pki):
    async with cluster(pki, "ab") as (a, b):
        window = inside.core(a).tracker.flow.window()
        before, window.limit = window.limit, 0
        async with b.subscribe("t") as messages:
            with pytest.raises(TimeoutError, match="nothing was sent"):
                await a.broadcast(b"never", "t", timeout=0.5)
            waiting = asyncio.create_task(a.broadcast(b"later", "t"))
            await asyncio.sleep(0.3)
            assert not waiting.done()
            window.limit = before
            await asyncio.wait_for(waiting, 10.0)
            assert (await asyncio.wait_for(anext(messages), 10.0)).payload == b"later"


async def test_blocked_publishers_do_not_overrun_the_window_when_it_opens(pki):
    async with cluster(pki, "ab") as (a, _b):
        window = inside.core(a).tracker.flow.window()
        window.limit = 0
        waiting = [asyncio.create_task(a.broadcast(bytes(30_000))) for _ in range(16)]
        await asyncio.sleep(0.3)
        assert not any(each.done() for each in waiting)
        window.limit = 100_000
        overshoot = []
        send = window.on_sent
        window.on_sent = lambda *args: (
            send(*args),
            overshoot.append(window.unconfirmed_bytes - window.limit),
        )
        await asyncio.wait_for(asyncio.gather(*waiting), 20.0)
        # Only the last message that was admitted can exceed the limit.
        assert max(overshoot) < 31_000


async def test_small_messages_overtake_a_blocked_large_message(pki):
    size = 2_000_000
    async with (
        cluster(pki, "ab", PlumtreeConfig.lan(max_message_size=size)) as (a, b),
        b.subscribe() as messages,
    ):
        window = inside.core(a).tracker.flow.window(Lane.BULK)
        window.limit = 0
        large = asyncio.create_task(a.broadcast(bytes(size)))
        await a.broadcast(b"small")
        assert (await asyncio.wait_for(anext(messages), 10.0)).payload == b"small"
        assert not large.done()
        window.limit = 100_000
        await asyncio.wait_for(large, 30.0)
        assert len((await asyncio.wait_for(anext(messages), 30.0)).payload) == size


async def test_drain_waits_until_every_member_has_the_last_messages(pki):
    async with cluster(pki, "abc") as (a, _b, c):
        # A publisher normally waits only for members that it has known for 2 s.
        inside.core(a).tracker.flow.receivers.refresh_required(0.0)
        inside.core(a).tracker.flow.receivers._receivers.clear()
        coverage = inside.core(c).tracker.coverage
        has, queries = coverage._has_range, []
        coverage._has_range = lambda *run: queries.append(run) or (len(queries) > 5 and has(*run))
        await a.broadcast(b"the last one")
        assert await a.drain()
        assert len(queries) > 5
