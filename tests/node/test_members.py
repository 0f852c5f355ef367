"""Member states after crashes, leaves and restarts, in virtual time."""

import asyncio
import time

import pytest

from plumtree_quic import MemberState, testing
from plumtree_quic.testing import run_in_virtual_time


@pytest.mark.slow
def test_repeated_crashes_do_not_slow_down_failure_detection():
    async def crash_repeatedly():
        detection_s = []
        async with testing.cluster(3) as net:
            for _ in range(5):
                async with net.node("unlucky"):
                    await net.converged()
                    await asyncio.sleep(3)
                    net.crash("unlucky")
                crashed_at = time.monotonic()
                await net.converged()
                detection_s.append(time.monotonic() - crashed_at)
        assert max(detection_s) < 2 * min(detection_s)

    run_in_virtual_time(crash_repeatedly())


@pytest.mark.slow
def test_member_declared_dead_becomes_left_once_its_leave_arrives():
    async def leave_during_a_partition():
        async with testing.cluster(4) as net:
            a, b, c, d = net
            with net.partition(a, b):
                await asyncio.sleep(20)
                assert {each.state for each in a.members()} == {MemberState.ALIVE, MemberState.DEAD}
                await d.leave()
                await d.shutdown()
            await asyncio.sleep(60)
            for each in (a, c):
                states = {member.node_id: member.state for member in each.members()}
                assert states.pop(d.id) is MemberState.LEFT
                assert set(states.values()) == {MemberState.ALIVE}

    run_in_virtual_time(leave_during_a_partition())
