"""Turns with only RPC frames skip the protocol, yet miss no deadline."""

import asyncio

import pytest

from plumtree_quic import PlumtreeConfig, testing
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside


async def echo(request):
    return request.payload


async def call_every_millisecond(caller, server, count):
    for _ in range(count):
        await caller.request(server.id, b"x", handler="echo")
        await asyncio.sleep(0.001)


def record_calls(monkeypatch, owner, name):
    real, calls = getattr(owner, name), []
    monkeypatch.setattr(owner, name, lambda *args: (calls.append(args), real(*args))[1])
    return calls


def test_requests_rarely_advance_the_protocol(monkeypatch):
    async def run():
        async with testing.cluster(2) as (caller, server):
            server.handler("echo", echo)
            await asyncio.sleep(5)
            advances = [
                record_calls(monkeypatch, inside.driver(node), "_advance")
                for node in (caller, server)
            ]
            await call_every_millisecond(caller, server, 200)
            assert all(len(calls) < 20 for calls in advances)

    run_in_virtual_time(run())


def test_deadline_set_between_requests_is_met():
    async def run():
        async with testing.cluster(2, config=PlumtreeConfig.lan(linger=0.02)) as (caller, server):
            server.handler("echo", echo)
            messages = server.subscribe()
            await caller.broadcast(b"forms the tree")
            await anext(messages)
            await asyncio.sleep(5)
            calls = asyncio.create_task(call_every_millisecond(caller, server, 200))
            await asyncio.sleep(0.0305)
            publishing = asyncio.create_task(caller.broadcast(b"lingers"))
            await asyncio.sleep(0)
            flush_at = inside.publisher(caller).next_deadline(inside.now(caller))
            assert flush_at > inside.now(caller)
            built = inside.driver(caller).counters.bundles_built
            await asyncio.sleep(flush_at - inside.now(caller) + 0.0001)
            assert inside.driver(caller).counters.bundles_built == built + 1
            await asyncio.gather(calls, publishing)

    run_in_virtual_time(run())


@pytest.mark.slow
@pytest.mark.parametrize(("late_s", "is_overloaded"), [(0.002, False), (0.03, True)])
def test_late_timer_marks_the_node_as_overloaded(late_s, is_overloaded):
    async def run():
        async with testing.cluster(2) as net:
            await asyncio.sleep(5)
            driver = inside.driver(net[0])
            driver._timer.fires_at = inside.now(net[0]) - late_s
            driver.schedule_transmit()
            await asyncio.sleep(0)
            overloaded_until = driver.core.broadcasts.links.overloaded_until
            assert (overloaded_until > inside.now(net[0])) is is_overloaded

    run_in_virtual_time(run())


def test_stall_before_a_transmit_is_detected(monkeypatch):
    async def run():
        async with testing.cluster(2) as net:
            await asyncio.sleep(5)
            driver = inside.driver(net[0])
            stalls = record_calls(monkeypatch, driver.core, "on_stall")
            # As if a handler had blocked the event loop and then replied.
            driver._timer.fires_at = inside.now(net[0]) - 0.7
            driver.schedule_transmit()
            await asyncio.sleep(0)
            assert [seconds for seconds, _ in stalls] == [pytest.approx(0.7, abs=0.01)]

    run_in_virtual_time(run())
