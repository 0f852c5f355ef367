"""How a real node detects and handles its own stalls, suspends and clock steps."""

import asyncio
import time

import attrs
import pytest

from plumtree_quic import HealthStatus, PlumtreeConfig, testing
from plumtree_quic.driver.clocks import ClockJump
from plumtree_quic.proto.effects import MemberFailed, MemberSuspected, Reconnect
from plumtree_quic.proto.membership.local_health import MAX_SCORE
from tests.rigs import inside
from tests.rigs.marks import rest_slow
from tests.rigs.nodes import cluster
from tests.rigs.waiting import until


def jump(driver, slept_s, stepped_s):
    """Make the next clock check report a jump."""
    jumps = iter([ClockJump(slept_s, stepped_s)])
    driver._machine.clocks.check = lambda: next(jumps, None)


def test_node_without_peers_still_publishes_after_a_clock_step():
    async def main():
        async with testing.cluster(1) as (node,):
            own = node.subscribe(own=True)
            await asyncio.sleep(10)
            jumps = iter([ClockJump(0.0, 86_400.0)])

            def check():
                time.sleep(0.001)  # on a real machine, time passes during a turn
                return next(jumps, None)

            inside.driver(node)._machine.clocks.check = check
            for payload in (b"its turn finds the step", b"after the step"):
                await node.broadcast(payload)
                assert (await anext(own)).payload == payload
                await asyncio.sleep(1)
            assert node.stats()["errors"] == 0

    testing.run_in_virtual_time(main(), timeout=60)


@pytest.mark.slow
async def test_blocked_loop_raises_the_local_health_score(pki):
    async with cluster(pki, "ab") as (a, _b):
        late_ms = a.stats()["swim_late_ms"]
        # Longer than the timer's maximum interval.
        time.sleep(1.6)
        await until(lambda: a.stats()["swim_late_ms"] >= late_ms + 500)
        assert a.stats()["local_health"] > 0


@pytest.mark.parametrize("is_asleep", rest_slow([True, False]))
async def test_subscriber_gets_a_gap_after_its_node_stalls(pki, is_asleep):
    # A stall counts as a gap if it exceeds half of the peers' cache TTL.
    config = PlumtreeConfig.lan(message_cache_ttl=3.0)
    async with cluster(pki, "ab", config=config) as (a, _b):
        await until(lambda: inside.core(a).broadcasts.baseline.is_set)
        gaps = []
        a.subscriber("orders", print, on_gap=lambda: gaps.append(None))
        if is_asleep:
            jump(inside.driver(a), 1.6, 0.0)
        else:
            time.sleep(3.1)  # the timer sleeps for up to a second
        await until(lambda: gaps)


@pytest.mark.slow
async def test_bad_local_health_degrades_the_node(pki):
    async with cluster(pki, "ab") as (a, _b):
        inside.swim(inside.core(a)).health.score = MAX_SCORE
        assert a.stats()["local_health"] == MAX_SCORE
        assert a.health().status is HealthStatus.DEGRADED
        (reason,) = a.health().reasons
        assert "local health score is 8 of 8" in reason
        assert "9 times as long" in reason
        inside.swim(inside.core(a)).health.score = 1
        assert a.health().reasons == ()


@pytest.mark.parametrize("step_s", rest_slow([86_400.0, -86_400.0]))
async def test_wall_clock_step_suspects_no_member_and_keeps_links(pki, step_s):
    async with cluster(pki, "ab") as (a, b):
        driver, link_id = inside.driver(a), inside.link(a, b.id).link_id
        # The driver subtracts the step to find out which records were valid before it.
        machine = driver._machine
        driver._machine = attrs.evolve(machine, wall_ms=lambda: machine.wall_ms() + 1000 * step_s)
        jump(driver, 0.0, step_s)
        await until(lambda: a.stats()["swim_slept_ms"] == 86_400_000)
        assert inside.core(a).swim.health.score > 0
        await asyncio.sleep(0.3)
        assert inside.link(a, b.id).link_id == link_id
        assert a.stats()["swim_accusations_made"] == 0


@pytest.mark.slow
async def test_all_links_are_redialed_after_a_long_suspend(pki):
    async with cluster(pki, "abc") as (a, b, c):
        driver = inside.driver(a)
        before = {each: inside.link(a, each).link_id for each in (b.id, c.id)}
        events = []

        def listen(driver):
            original = driver.listener.on_core_event
            recording = lambda effect: (events.append(effect), original(effect))  # noqa: E731
            driver.listener.on_core_event = recording

        for each in (a, b, c):
            listen(inside.driver(each))
        jump(driver, 40.0, 0.0)
        await until(
            lambda: all(inside.link(a, each).link_id != link_id for each, link_id in before.items())
        )
        assert not [each for each in events if isinstance(each, MemberSuspected | MemberFailed)]


async def test_reconnect_keeps_the_old_link_until_the_new_one_is_up(pki):
    async with cluster(pki, "ab") as (a, b):
        endpoint = inside.endpoint(a)
        before = endpoint.link(b.id).link_id
        inside.perform(a, [Reconnect(b.id)])
        inside.turn(a)
        while endpoint.link(b.id).link_id == before:
            assert b.id in [peer.node_id for peer in a.peers()]
            await asyncio.sleep(0.005)
        assert [peer.node_id for peer in a.peers()] == [b.id]
