"""The "workers" variant survives the loss of every worker and of the publisher."""

import asyncio

import pytest

from plumtree_quic.admin.control_client import send_request, socket_path
from tests.deploy.test_confirmed import ACCEPTED, billing_at, charge_until_sent
from tests.rigs.kustomize import build
from tests.rigs.pods import KUBERNETES, NETWORK, Cluster, all_joined
from tests.rigs.waiting import until


def publish(pod, payload):
    request = {"op": "publish", "topic": "charges", "bytes": len(payload)}
    send_request(socket_path(pod.state_dir), request, payload)


def members_at(pod):
    members = send_request(socket_path(pod.state_dir), {"op": "members"})["members"]
    return {each["node_id"] for each in members}


@pytest.mark.slow
@pytest.mark.linux
async def test_charge_is_kept_before_any_worker_has_run_and_finished_by_the_first():
    with Cluster("workers") as cluster:
        address = f"{NETWORK}.93"
        cluster.set_dns({"plumtree-0.plumtree": [address]})
        publisher = cluster.start("plumtree-0", address)
        await publisher.wait_ready()
        publish(publisher, b"tea")
        await until(lambda: billing_at(publisher) == [(0, 1)])
        worker = cluster.start("billing-6d5f-1", f"{NETWORK}.97", "billing")
        await until(lambda: worker.has_logged("billed b'tea'"))
        await until(lambda: billing_at(publisher) == [(1, 0)])


@pytest.mark.slow
@pytest.mark.linux
async def test_new_worker_bills_what_a_restarted_keeper_kept_for_another_publisher():
    with Cluster("workers") as cluster:
        publisher = cluster.start("plumtree-0", f"{NETWORK}.90")
        keeper = cluster.start("keeper-0", f"{NETWORK}.91", "keeper")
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
        keeper = cluster.start(keeper.name, keeper.address, "keeper")
        await until(socket_path(keeper.state_dir).exists)
        await until(lambda: billing_at(keeper) == [(0, 1)])
        # It has confirmed no job and met no other keeper, so it is unready until it has a member.
        worker = cluster.start("billing-6d5f-2", f"{NETWORK}.96", "billing")
        await asyncio.gather(keeper.wait_ready(), worker.wait_ready())
        await until(lambda: worker.has_logged("billed b'coffee'"))
        await until(lambda: billing_at(keeper) == [(1, 0)])
        assert not worker.has_logged("billed b'tea'")


@pytest.mark.slow
@pytest.mark.linux
async def test_confirmed_charge_survives_its_publisher_and_all_but_one_keeper():
    with Cluster("workers") as cluster:
        addresses = {f"keeper-{number}": f"{NETWORK}.{100 + number}" for number in range(2)}
        cluster.set_dns({"keeper": list(addresses.values())})
        lost, survivor = [cluster.start(*each, "keeper") for each in addresses.items()]
        await until(lambda: all_joined([lost, survivor]))
        # This variant has no publisher with the identity that its keepers expect.
        cluster.objects += [
            each for each in build(KUBERNETES / "confirmed") if each["metadata"]["name"] == "web"
        ]
        web = cluster.start("web-7c4b-1", f"{NETWORK}.103", "web")
        assert await charge_until_sent(web, "cake") == ACCEPTED
        for each in (web, lost, survivor):
            each.kill()

        survivor = cluster.start(survivor.name, survivor.address, "keeper")
        cluster.set_dns({"keeper": [survivor.address]})
        worker = cluster.start("billing-6d5f-1", f"{NETWORK}.104", "billing")
        await until(lambda: worker.has_logged("billed b'cake'"))
        await until(lambda: billing_at(survivor) == [(1, 0)])
