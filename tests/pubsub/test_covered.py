"""`Receipt.covered()` on running nodes: counts, missing members and timeouts."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, NotCovered, PlumtreeError
from tests.rigs.nodes import cluster, node, running
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S


async def test_coverage_can_be_required_by_count_or_fraction(pki):
    async with cluster(pki, "abc") as (a, _b, _c):
        receipt = await a.broadcast(b"x")
        for enough in (1, 2, 0.5, 1.0):
            coverage = await receipt.covered(enough, timeout=WAIT_S)
            assert coverage.count >= (enough if isinstance(enough, int) else 2 * enough)
        assert (coverage.count, coverage.missing) == (2, ())


@virtual
async def test_timeout_names_the_members_that_lack_the_message(pki):
    class NeverCommits(MemoryStore):
        """A durable store that never reports a commit."""

        durable = True

        def attach(self, post, on_commit):
            pass

    async with running(node(pki, "a"), node(pki, "b"), node(pki, "c", store=NeverCommits())) as (
        a,
        _b,
        c,
    ):
        receipt = await a.broadcast(b"x")
        assert (await receipt.covered(1, timeout=WAIT_S)).count == 1
        with pytest.raises(NotCovered, match="1 of 2 other members confirmed message") as raised:
            await receipt.covered(timeout=0.3)
        # c has received the message but has not stored it.
        assert raised.value.missing == (c.id,)
        assert isinstance(raised.value, PlumtreeError)
        assert isinstance(raised.value, TimeoutError)
        # Skip the graceful leave, which would wait for c's store until it times out.
        await asyncio.gather(c.shutdown(), a.shutdown())


async def test_lone_node_is_covered_unless_a_count_is_required(pki):
    async with node(pki, "a") as a:
        receipt = await a.broadcast(b"x")
        assert (await receipt.covered(timeout=0.1)).count == 0
        with pytest.raises(NotCovered, match=r"0 of 0 other members .* no other members are alive"):
            await receipt.covered(1, timeout=0.1)
