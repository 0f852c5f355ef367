"""Requests under packet loss, duplication, delay and link replacement.

Two nodes run in virtual time on an in-memory network. Runs with the same seed are identical.
"""

import asyncio
from collections import Counter

import pytest

from plumtree_quic import LinkError, TimedOut
from plumtree_quic.runtime import instance
from tests.rigs import inside
from tests.rigs.marks import sweep
from tests.rigs.memory_network import Network
from tests.rigs.nodes import node
from tests.rigs.virtual_time import run

REQUESTS = 40


@pytest.mark.slow
@pytest.mark.parametrize("seed", sweep(range(10), ci=[0, 1]))
def test_no_handler_runs_twice_for_one_request(pki, monkeypatch, seed):
    network, ran = Network(seed), Counter()
    monkeypatch.setattr(instance, "UdpSocket", network)

    async def work(request):
        ran[request.payload] += 1
        await asyncio.sleep(network.rng.uniform(0, 0.1))
        return request.payload

    async def call(a, b, number):
        """Return the payload and how many times the handler may have run for it."""
        payload = b"%d" % number
        await asyncio.sleep(network.rng.uniform(0, 1))
        try:
            assert await a.request(b.id, payload, 2, handler="work") == payload
            return payload, (1,)
        except TimedOut:
            return payload, (0, 1)
        except LinkError:
            return payload, (0,)

    async def scenario():
        a, b = (node(pki, each) for each in "ab")
        b.handler("work", work)
        async with a, b:
            await a.join([b.address])
            network.fault_rate = 0.1
            asking = [asyncio.create_task(call(a, b, number)) for number in range(REQUESTS)]
            for _ in range(3):
                await asyncio.sleep(0.3)
                inside.endpoint(a).replace(b.id, asyncio.get_running_loop().time())
            outcomes = await asyncio.gather(*asking)
            network.fault_rate = 0.0
        return outcomes

    outcomes = run(scenario())
    assert all(ran[payload] in allowed for payload, allowed in outcomes)
    assert sum(allowed == (1,) for _, allowed in outcomes) > REQUESTS / 2
