"""A process above `max_instances` logs why it is rejected."""

import pytest

from plumtree_quic import PlumtreeConfig
from tests.rigs.nodes import joined, node
from tests.rigs.waiting import until

ONE = PlumtreeConfig.lan(max_instances=1)


@pytest.mark.slow
async def test_instance_above_the_limit_logs_why_and_joins_once_one_leaves(pki, caplog):
    async with node(pki, "web", ONE) as web, node(pki, "api", ONE, instance="a") as first:
        await joined(web, first)
        async with node(pki, "api", ONE, instance="b", seeds=[web.address]) as late:
            await until(lambda: "raise max_instances" in caplog.text)
            assert [each.node_id for each in web.members(identity=late.id)] == [first.id]
            await first.leave()
            await until(late.peers)
            assert late.id in [each.node_id for each in web.members(identity=late.id)]
