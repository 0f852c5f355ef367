"""A comma in `replicas=` or `keepers=` is rejected, because the pattern would match nobody."""

import pytest

from plumtree_quic import ConfigError, NodeId
from plumtree_quic.client import calls
from plumtree_quic.testing import fake_nodes
from tests.rigs import nodes

WITH_COMMAS = ["/node/a,/node/b", "/node/a, /node/b", ["/node/a", "/node/b,"], "/node/{a,b}"]


def test_no_identity_contains_a_comma():
    with pytest.raises(ConfigError, match="not allowed"):
        NodeId.parse("spiffe://test/node/a,b")


@pytest.mark.parametrize("value", WITH_COMMAS, ids=str)
@pytest.mark.parametrize("name", ["replicas", "keepers"])
async def test_subscriber_rejects_a_comma(name, value):
    (node,) = fake_nodes(1)
    node.subscriber("orders", group="g", durable=True, **{name: ["/node/a", "/node/b"]})
    with pytest.raises(ConfigError, match=f"^{name}=.*without commas"):
        node.subscriber("orders", group="h", durable=True, **{name: value})


async def test_accepted_by_rejects_a_comma(pki):
    async with nodes.node(pki) as node:
        receipt = await node.broadcast(b"x", "orders")
        with pytest.raises(ConfigError, match="without commas"):
            await receipt.accepted_by("g", replicas=WITH_COMMAS[0])


def test_client_rejects_a_comma_before_it_calls_the_node():
    with pytest.raises(ConfigError, match="without commas"):
        next(calls.accepted_by({}, "g", WITH_COMMAS[0]))
