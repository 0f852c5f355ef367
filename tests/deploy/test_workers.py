"""The durable group's example survives the loss of every worker and of the publisher."""

import asyncio

import pytest

from plumtree_quic.admin.control_client import send_request, socket_path
from tests.rigs.pods import NETWORK, Cluster
from tests.rigs.waiting import until


def publish(pod, payload):
    request = {"op": "publish", "topic": "charges", "bytes": len(payload)}
    send_request(socket_path(pod.state_dir), request, payload)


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
        addresses = {f"plumtree-{number}": f"{NETWORK}.{90 + number}" for number in range(2)}
        cluster.set_dns({f"{name}.plumtree": [each] for name, each in addresses.items()})
        publisher, keeper = [cluster.start(*each) for each in addresses.items()]
        worker = cluster.start("billing-6d5f-1", f"{NETWORK}.95", "billing")
        for each in (publisher, keeper, worker):
            await each.wait_ready()
        assert await worker.probe("livenessProbe")
        publish(publisher, b"tea")
        await until(lambda: worker.has_logged("billed b'tea'"))
        await until(lambda: billing_at(publisher) == billing_at(keeper) == [(1, 0)])

        assert await worker.terminate() == 0
        publish(publisher, b"coffee")
        await until(lambda: billing_at(publisher) == billing_at(keeper) == [(0, 1)])
        assert await asyncio.gather(publisher.terminate(), keeper.terminate()) == [0, 0]

        keeper = cluster.start(keeper.name, keeper.address)
        await keeper.wait_ready()
        await until(lambda: billing_at(keeper) == [(0, 1)])
        worker = cluster.start("billing-6d5f-2", f"{NETWORK}.96", "billing")
        await worker.wait_ready()
        await until(lambda: worker.has_logged("billed b'coffee'"))
        await until(lambda: billing_at(keeper) == [(1, 0)])
        assert not worker.has_logged("billed b'tea'")
