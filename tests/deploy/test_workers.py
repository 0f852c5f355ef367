"""The durable group's example survives the loss of every worker and of the publisher."""

import asyncio
import copy

import pytest

from plumtree_quic.admin.control_client import send_request, socket_path
from tests.deploy.test_kubernetes import environment
from tests.rigs.pods import NETWORK, Cluster, all_joined
from tests.rigs.waiting import WAIT_S, until

WEB = f"""
from plumtree_quic import Node

node = Node.from_env(join=True)


async def main():
    await node.ready()
    receipt = await node.broadcast(b"cake", "charges")
    await receipt.kept_by("/messages/node/keeper", group="billing", timeout={WAIT_S})


node.run(main)
"""


def start_keeper(cluster, name, address):
    """Start a keeper, with the variables that the kubelet would fill in."""
    spec = copy.deepcopy(cluster.specs["keeper"])
    (container,) = spec["containers"]
    env = environment(container, name, address)
    container["env"] = [{"name": key, "value": value} for key, value in env.items()]
    cluster.specs[name] = spec
    pod = cluster.start(name, address, name)
    pod.id += f"#{name}"
    return pod


def start_web(cluster, address):
    """Start a publisher that is deployed like the workers, and exits once its charge is kept."""
    spec = copy.deepcopy(cluster.specs["billing"])
    script = cluster.directory / "web.py"
    script.write_text(WEB)
    spec["containers"][0]["command"][-1] = str(script)
    attributes = spec["volumes"][-1]["csi"]["volumeAttributes"]
    key = "csi.cert-manager.io/uri-sans"
    attributes[key] = attributes[key].replace("billing", "web")
    cluster.specs["web"] = spec
    return cluster.start("web-7c4b-1", address, "web")


def publish(pod, payload):
    request = {"op": "publish", "topic": "charges", "bytes": len(payload)}
    send_request(socket_path(pod.state_dir), request, payload)


def members_at(pod):
    members = send_request(socket_path(pod.state_dir), {"op": "members"})["members"]
    return {each["node_id"] for each in members}


def billing_at(pod):
    """Return the replicas and pending messages of the groups that a keeper reports."""
    groups = send_request(socket_path(pod.state_dir), {"op": "status"})["kept_groups"]
    return [(group["replicas"], group["pending"]) for group in groups]


@pytest.mark.slow
@pytest.mark.linux
async def test_charge_is_kept_before_any_worker_has_run_and_finished_by_the_first():
    with Cluster("workers") as cluster:
        address = f"{NETWORK}.93"
        cluster.set_dns({"plumtree-0.plumtree": [address]})
        keeper = cluster.start("plumtree-0", address)
        await keeper.wait_ready()
        publish(keeper, b"tea")
        await until(lambda: billing_at(keeper) == [(0, 1)])
        worker = cluster.start("billing-6d5f-1", f"{NETWORK}.97", "billing")
        await until(lambda: worker.has_logged("billed b'tea'"))
        await until(lambda: billing_at(keeper) == [(1, 0)])


@pytest.mark.slow
@pytest.mark.linux
async def test_new_worker_bills_what_a_restarted_keeper_kept_for_another_publisher():
    with Cluster("workers") as cluster:
        publisher = cluster.start("plumtree-0", f"{NETWORK}.90")
        keeper = start_keeper(cluster, "keeper-0", f"{NETWORK}.91")
        # The keeper must find the publisher even after it has joined another member.
        cluster.set_dns({"keeper": [keeper.address]})
        worker = cluster.start("billing-6d5f-1", f"{NETWORK}.95", "billing")
        await keeper.wait_ready()
        await worker.wait_ready()
        await until(lambda: worker.id in members_at(keeper))
        cluster.set_dns({"keeper": [keeper.address], "plumtree": [publisher.address]})
        await publisher.wait_ready()
        await until(lambda: {keeper.id, worker.id} <= members_at(publisher))
        assert await worker.probe("livenessProbe")
        publish(publisher, b"tea")
        await until(lambda: worker.has_logged("billed b'tea'"))
        await until(lambda: billing_at(publisher) == billing_at(keeper) == [(1, 0)])

        assert await worker.terminate() == 0
        publish(publisher, b"coffee")
        await until(lambda: billing_at(publisher) == billing_at(keeper) == [(0, 1)])
        assert await asyncio.gather(publisher.terminate(), keeper.terminate()) == [0, 0]

        cluster.set_dns({"keeper": [keeper.address]})
        keeper = start_keeper(cluster, keeper.name, keeper.address)
        await keeper.wait_ready()
        await until(lambda: billing_at(keeper) == [(0, 1)])
        worker = cluster.start("billing-6d5f-2", f"{NETWORK}.96", "billing")
        await worker.wait_ready()
        await until(lambda: worker.has_logged("billed b'coffee'"))
        await until(lambda: billing_at(keeper) == [(1, 0)])
        assert not worker.has_logged("billed b'tea'")


@pytest.mark.slow
@pytest.mark.linux
async def test_confirmed_charge_survives_its_publisher_and_all_but_one_keeper():
    with Cluster("workers") as cluster:
        addresses = {f"keeper-{number}": f"{NETWORK}.{100 + number}" for number in range(2)}
        cluster.set_dns({"keeper": list(addresses.values())})
        lost, survivor = [start_keeper(cluster, *each) for each in addresses.items()]
        await until(lambda: all_joined([lost, survivor]))
        web = start_web(cluster, f"{NETWORK}.103")
        assert await asyncio.to_thread(web.process.wait, 2 * WAIT_S) == 0, web.log.read_text()
        for each in (lost, survivor):
            each.process.kill()
            each.process.wait()

        survivor = start_keeper(cluster, survivor.name, survivor.address)
        cluster.set_dns({"keeper": [survivor.address]})
        worker = cluster.start("billing-6d5f-1", f"{NETWORK}.104", "billing")
        await until(lambda: worker.has_logged("billed b'cake'"))
        await until(lambda: billing_at(survivor) == [(1, 0)])
