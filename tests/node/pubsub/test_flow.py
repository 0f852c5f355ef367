"""`broadcast()` waits for members that lack what was sent, for as long as its caller allows."""

import asyncio

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages import Lane
from tests.rigs import inside
from tests.rigs.nodes import cluster


async def test_a_broadcast_that_members_leave_no_room_for_is_not_sent(pki):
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


async def test_callers_that_wait_together_do_not_all_send_at_once(pki):
    async with cluster(pki, "ab") as (a, _b):
        window = inside.core(a).tracker.flow.window()
        window.limit = 0
        waiting = [asyncio.create_task(a.broadcast(bytes(30_000))) for _ in range(16)]
        await asyncio.sleep(0.3)
        assert not any(each.done() for each in waiting)
        window.limit = 100_000
        above = []
        send = window.on_sent
        window.on_sent = lambda *args: (
            send(*args),
            above.append(window.unconfirmed - window.limit),
        )
        await asyncio.wait_for(asyncio.gather(*waiting), 20.0)
        # The last message that had room may end above the limit.
        assert max(above) < 31_000


async def test_a_large_message_waits_for_members_and_small_ones_pass_it(pki):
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


async def test_a_node_that_leaves_waits_until_every_member_has_its_last_messages(pki):
    async with cluster(pki, "abc") as (a, _b, c):
        # A publisher waits for members that it has known for 2 s.
        inside.core(a).tracker.flow.receivers.required(0.0)
        inside.core(a).tracker.flow.receivers._receivers.clear()
        counting = inside.core(c).tracker._coverage
        has, asked = counting._has, []
        counting._has = lambda *run: asked.append(run) or (len(asked) > 5 and has(*run))
        await a.broadcast(b"the last one")
        assert await a.drain()
        assert len(asked) > 5
