"""Pods that start, end and come back: node processes with the StatefulSet's own environment."""

import asyncio

import pytest

from tests.rigs.pods import NETWORK, Cluster, met
from tests.rigs.waiting import until


@pytest.fixture
def cluster():
    with Cluster("cert-manager") as made:
        yield made


@pytest.mark.linux
async def test_the_first_pod_starts_alone_becomes_ready_and_ends_when_told(cluster):
    # The names of the other seeds do not exist, as long as their pods do not.
    cluster.names({"plumtree-0.plumtree": [f"{NETWORK}.40"]})
    pod = cluster.start("plumtree-0", f"{NETWORK}.40")
    await pod.ready()
    assert await pod.probe("livenessProbe")
    assert await pod.end() == 0


@pytest.mark.slow
@pytest.mark.linux
async def test_five_pods_start_at_once_and_converge_when_their_names_appear(cluster):
    addresses = {f"plumtree-{number}": f"{NETWORK}.{41 + number}" for number in range(5)}
    pods = [cluster.start(*each) for each in addresses.items()]
    # All have tried, and nobody gives up.
    await until(lambda: all(each.said("does not resolve to an address") for each in pods))
    cluster.names({f"{name}.plumtree": [each] for name, each in addresses.items()})
    await until(lambda: met(pods))
    for each in pods:
        await each.ready()
    requested = cluster.container["resources"]["requests"]["memory"]
    assert requested.endswith("Mi")
    assert max(each.memory() for each in pods) < int(requested[:-2]) << 20
    # A rolling update ends the last one first; the others know that it left, and did not fail.
    *others, last = pods
    assert await last.end() == 0
    await until(lambda: all(each.said(f"{last.id} left") for each in others))
    assert not any(each.said(f"{last.id} failed") for each in others)


@pytest.mark.slow
@pytest.mark.linux
async def test_pods_that_all_come_back_with_other_addresses_find_one_another(cluster):
    for begin in (50, 60):
        addresses = {f"plumtree-{number}": f"{NETWORK}.{begin + number}" for number in range(3)}
        cluster.names({f"{name}.plumtree": [each] for name, each in addresses.items()})
        pods = [cluster.start(*each) for each in addresses.items()]
        await until(lambda pods=pods: met(pods))
        assert await asyncio.gather(*(each.end() for each in pods)) == [0, 0, 0]
