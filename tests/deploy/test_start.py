"""Starts, stops and restarts node processes in the StatefulSet's environment."""

import asyncio

import pytest

from tests.rigs.pods import NETWORK, Cluster, all_joined
from tests.rigs.waiting import until


@pytest.fixture
def cluster():
    with Cluster("cert-manager") as emulated:
        yield emulated


@pytest.mark.slow
@pytest.mark.linux
async def test_first_pod_becomes_ready_alone_and_exits_on_sigterm(cluster):
    # The other seeds' names do not resolve until their pods exist.
    cluster.set_dns({"plumtree-0.plumtree": [f"{NETWORK}.40"]})
    pod = cluster.start("plumtree-0", f"{NETWORK}.40")
    await pod.wait_ready()
    assert await pod.probe("livenessProbe")
    assert await pod.terminate() == 0


@pytest.mark.slow
@pytest.mark.linux
async def test_five_pods_start_at_once_and_converge_when_dns_appears(cluster):
    addresses = {f"plumtree-{number}": f"{NETWORK}.{41 + number}" for number in range(5)}
    pods = [cluster.start(*each) for each in addresses.items()]
    # Every pod has failed to resolve its seeds, and must keep retrying.
    await until(lambda: all(each.has_logged("does not resolve to an address") for each in pods))
    cluster.set_dns({f"{name}.plumtree": [each] for name, each in addresses.items()})
    await until(lambda: all_joined(pods))
    for each in pods:
        await each.wait_ready()
    (container,) = cluster.specs["plumtree"]["containers"]
    requested = container["resources"]["requests"]["memory"]
    assert requested.endswith("Mi")
    assert max(each.peak_memory() for each in pods) < int(requested[:-2]) << 20
    # A rolling update stops the last pod first. The others must see it leave, not fail.
    *others, last = pods
    assert await last.terminate() == 0
    await until(lambda: all(each.has_logged(f"{last.id} left") for each in others))
    assert not any(each.has_logged(f"{last.id} failed") for each in others)


@pytest.mark.slow
@pytest.mark.linux
async def test_pods_restarted_with_new_addresses_find_each_other(cluster):
    for first_host in (50, 60):
        addresses = {
            f"plumtree-{number}": f"{NETWORK}.{first_host + number}" for number in range(2)
        }
        cluster.set_dns({f"{name}.plumtree": [each] for name, each in addresses.items()})
        pods = [cluster.start(*each) for each in addresses.items()]
        await until(lambda pods=pods: all_joined(pods))
        assert await asyncio.gather(*(each.terminate() for each in pods)) == [0, 0]
