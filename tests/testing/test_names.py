"""Test clusters under a production policy, which knows nothing of a node named "a"."""

import asyncio

import pytest

from plumtree_quic import ConfigError, Node, NodeId, NotAllowed, Policy
from plumtree_quic.testing import cluster, fake_nodes, run_in_virtual_time
from plumtree_quic.testing.names import initial_names

PRODUCTION = """
[[allow]]
identities = ["/ns/prod/sa/api", "/node/worker-*"]
may = ["join", "relay"]

[[allow]]
identities = ["/ns/prod/sa/api"]
may = ["publish"]
"""


@pytest.fixture
def production(tmp_path):
    path = tmp_path / "policy.toml"
    path.write_text(PRODUCTION)
    return path


@pytest.mark.parametrize(
    ("allowed", "denied", "names"),
    [
        ("/node/*", "/none", ["a", "b"]),
        ("/node/*", "/node/b", ["a", "b"]),  # the test may want "b" to be rejected
        ("/node/api", "/none", ["/node/api#a", "/node/api#b"]),
        ("/ns/*/**", "/none", ["/ns/test/test#a", "/ns/test/test#b"]),
        ('/node/old", "/node/New', "/node/old", ["/node/New#a", "/node/New#b"]),
    ],
)
def test_names_change_only_if_the_policy_admits_none(tmp_path, allowed, denied, names):
    path = tmp_path / "policy.toml"
    rule = '{} = [{{identities = ["{}"], may = ["join"]}}]\n'
    path.write_text(rule.format("allow", allowed) + rule.format("deny", denied))
    assert initial_names(2, path) == names


async def test_policy_that_admits_nobody_is_reported(tmp_path):
    path = tmp_path / "policy.toml"
    path.write_text('allow = [{identities = ["/node/api"], may = ["publish"]}]')
    with pytest.raises(ConfigError, match="does not allow this node to join"):
        await cluster(1, policy=path).__aenter__()


async def test_policy_of_another_type_is_reported():
    with pytest.raises(ConfigError, match=r"policy.* a path"):
        await cluster(1, policy={"allow": []}).__aenter__()


async def test_services_join_a_cluster_under_their_own_policy(production):
    async with cluster(1, policy=production) as net:
        environ = net.env("/ns/prod/sa/api") | {"PLUMTREE_POLICY": str(production)}
        api, worker = Node.from_env(environ), net.node("worker-1")
        async with worker, api:
            orders = worker.subscribe("orders")
            await worker.ready()
            await api.wait_for_peers(2)
            await api.broadcast(b"coffee", "orders")
            assert (await anext(orders)).origin == "spiffe://test/ns/prod/sa/api"
            with pytest.raises(NotAllowed):
                await worker.broadcast(b"tea", "orders")


@pytest.mark.slow
def test_renamed_node_can_crash_and_be_replaced(production):
    async def main():
        async with cluster(3, policy=production) as net:
            assert [node.id.name for node in net] == ["api#a", "worker-test#b", "api#c"]
            net.crash(net[0])
            await net.converged(120)
            async with net.node("api#a") as replacement:
                assert replacement.id == net[0].id
                await replacement.ready()
                await net.converged()
                net.partition("/ns/prod/sa/api#a").heal()

    run_in_virtual_time(main())


async def test_paths_that_end_alike_are_rejected():
    async with cluster(0) as net:
        net.env("/ns/prod/sa/api")
        with pytest.raises(ConfigError, match="add an #instance"):
            net.env("/ns/dev/sa/api")


def test_fake_nodes_follow_a_policy_object():
    async def main():
        policy = Policy.from_toml(PRODUCTION, "policy", NodeId("spiffe://prod/ns/prod/sa/api"))
        api, worker = fake_nodes(2, policy=policy)
        received = []
        worker.subscriber("orders", received.append)
        await api.broadcast(b"coffee", "orders")
        assert [message.origin for message in received] == [api.id]

    asyncio.run(main())
