"""Redundant copies when every node publishes at once."""

import asyncio

import pytest

from plumtree_quic.testing import cluster
from tests.rigs.private import virtual


@pytest.mark.slow
@virtual
async def test_settled_trees_of_eight_publishers_carry_no_redundant_copies():
    async def burst(node):
        for _ in range(20):
            await node.broadcast_many([bytes(1024)] * 10)
            await asyncio.sleep(0.002)

    async with cluster(8) as net:
        subscriptions = [node.subscribe() for node in net]
        duplicates = []
        for _ in range(2):
            await asyncio.gather(*map(burst, net))
            await asyncio.sleep(2)
            duplicates.append(sum(node.stats()["tree_duplicates"] for node in net))
        assert [each.pending for each in subscriptions] == [2 * 7 * 200] * 8
        assert 0 < duplicates[0] == duplicates[1]
