"""`request_any` and the RPC alert learn from callers that cancel, unless they cancel early."""

import asyncio
import contextlib
from collections import Counter

import pytest

from plumtree_quic.node.node import runtime_of
from plumtree_quic.testing import cluster
from tests.rigs.marks import matrix
from tests.rigs.private import virtual


class Fleet:
    """Three members that serve "price" in `latency_s`, except for those in `hung`."""

    def __init__(self, latency_s):
        self.latency_s = latency_s
        self.hung = set()
        self.calls = Counter()

    @contextlib.asynccontextmanager
    async def running(self):
        async with cluster(4) as net:
            self.web, *self.servers = net
            for number, server in enumerate(self.servers):
                server.handler("price", self._handler(number))
            await net.converged()
            yield self

    def _handler(self, number):
        async def price(_):
            self.calls[number] += 1
            await asyncio.sleep(3_600 if number in self.hung else self.latency_s)
            return b"4.20"

        return price

    async def ask(self, count, limit_s, **options):
        """Make requests one at a time, and return how many the caller gave up on."""
        failures = 0
        for _ in range(count):
            try:
                async with asyncio.timeout(limit_s):
                    await self.web.request_any(b"", handler="price", **options)
            except TimeoutError:
                failures += 1
        return failures

    def failures(self):
        stats = runtime_of(self.web).rpc.requests.stats.snapshot()["price"]
        return {reason: count for reason, count in stats.failed.items() if count}


@pytest.mark.slow
@matrix(warm_up=[0, 30], latency_s=[0.02, 0.3], ci=[(0, 0.3), (30, 0.02)])
@virtual
async def test_hung_member_is_avoided(latency_s, warm_up):
    async with Fleet(latency_s).running() as fleet:
        await fleet.ask(warm_up, 0.5)
        fleet.hung.add(0)
        assert await fleet.ask(200, 0.5) <= 10
        fleet.hung.clear()
        fleet.calls.clear()
        await asyncio.sleep(120)
        await fleet.ask(60, 0.5)
        assert fleet.calls[0]


@pytest.mark.slow
@virtual
async def test_early_cancellations_cost_a_member_nothing():
    async with Fleet(0.5).running() as fleet:
        await fleet.ask(30, 10)
        assert await fleet.ask(20, 0.1, among=[fleet.servers[0].id]) == 20
        fleet.calls.clear()
        await fleet.ask(60, 10)
        assert fleet.calls[0] >= 15
        assert fleet.failures() == {"canceled": 20}


@pytest.mark.slow
@virtual
async def test_overdue_cancellations_count_as_timeouts():
    async with Fleet(0.02).running() as fleet:
        await fleet.ask(5, 0.5)
        fleet.hung.update(range(3))
        await fleet.ask(10, 0.5)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(fleet.web.request(fleet.servers[0].id, b"", handler="price"), 1)
        assert fleet.failures() == {"timeout": 11}


@virtual
async def test_cancellation_is_not_overdue_while_some_replies_take_as_long():
    async with Fleet(0.4).running() as fleet:
        await fleet.ask(1, 10)
        fleet.latency_s = 0.001
        await fleet.ask(10, 10)
        fleet.latency_s = 0.4
        await fleet.ask(1, 0.3)
        assert fleet.failures() == {"canceled": 1}
