"""A flood of valid probes from one peer does not stop a node from answering other peers."""

import asyncio
import os

import pytest

from plumtree_quic import MemberState
from plumtree_quic.messages.membership import Ping
from plumtree_quic.proto.membership import probing
from tests.rigs import inside
from tests.rigs.nodes import node, running

STORM = 20_000
PROBES = 100


class Prober:
    """Sends extra probes on a node's link to `target`, and waits for their acknowledgment."""

    def __init__(self, node, target):
        self.node, self.target = node, target

    async def probe(self):
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        link = inside.link(self.node, self.target)
        link.send_datagram(Ping(os.urandom(8)), sent_at + 5)
        inside.turn(self.node)
        while link.engine.last_ack_at <= sent_at and loop.time() < sent_at + 5:
            await asyncio.sleep(0.001)
        return link.engine.last_ack_at > sent_at


async def storm(node, target):
    """Send valid probes as fast as the link accepts them."""
    loop = asyncio.get_running_loop()
    for number in range(STORM):
        link = inside.link(node, target)
        link.send_datagram(Ping(number.to_bytes(8, "big")), loop.time() + 5)
        if number % 64 == 63:
            inside.turn(node)
            await asyncio.sleep(0)


@pytest.mark.slow
@pytest.mark.threat("member")
async def test_probe_flood_is_rate_limited_without_affecting_other_peers(pki):
    """A member floods a node with probes. The node answers 100 per second on that link, and still
    answers other peers.
    """
    async with running(node(pki, "a"), node(pki, "b"), node(pki, "evil")) as (a, b, evil):
        before = a.stats()
        prober = Prober(b, a.id)
        flooding = asyncio.ensure_future(storm(evil, a.id))
        answered = 0
        started = asyncio.get_running_loop().time()
        for _ in range(PROBES):
            answered += await prober.probe()
        await flooding
        spent_s = asyncio.get_running_loop().time() - started
        assert answered >= 0.99 * PROBES
        stats = a.stats()
        received = stats["swim_pings_received"] - before["swim_pings_received"]
        dropped = stats["swim_pings_dropped"] - before["swim_pings_dropped"]
        assert received > 2 * probing.PINGS_ACKED_BURST
        assert received - dropped <= (
            PROBES + 50 + probing.PINGS_ACKED_BURST + (spent_s + 1) * probing.PINGS_ACKED_PER_S
        )
        assert dropped > 0
        states = {member.node_id: member.state for member in b.members()}
        assert states[a.id] is MemberState.ALIVE
