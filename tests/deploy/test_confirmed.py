"""Runs the programs and settings of the "confirmed" variant, and sends charges over HTTP."""

import asyncio
import signal
import time

import pytest

from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.cli import main
from tests.rigs.http import parse, send
from tests.rigs.pods import NETWORK, Cluster, all_joined
from tests.rigs.waiting import WAIT_S, until

ACCEPTED = (200, b"accepted\n")
NOT_SENT = (503, b"not sent\n")
UNKNOWN = (504, b"outcome unknown\n")
PAUSE_S = 5


async def charge(web, order):
    request = f"POST /charges/{order} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n"
    response = parse(await send(web.endpoint("api"), request.encode()))
    return response.status, response.body


async def first_response(web, order):
    """Send a charge as soon as the API listens. The node's probes are served slightly earlier."""
    await web.wait_ready()
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                return await charge(web, order)
            except ConnectionRefusedError:
                await asyncio.sleep(0.1)


async def charge_until_sent(web, order):
    """Repeat a charge for as long as the API refuses to send it, as a client would."""
    async with asyncio.timeout(WAIT_S):
        while (response := await first_response(web, order)) == NOT_SENT:
            await asyncio.sleep(0.1)
    return response


async def start_unconfirmed_charge(web, order, running, frozen):
    """Freeze a keeper, and return the task of a request that waits for its confirmation."""
    before = billing_at(running)
    async with asyncio.timeout(WAIT_S):
        while True:
            frozen.process.send_signal(signal.SIGSTOP)
            request = asyncio.create_task(charge(web, order))
            await until(lambda request=request: request.done() or billing_at(running) != before)
            if not request.done() or request.result() != NOT_SENT:
                return request
            # The web pod noticed the frozen keeper before the request arrived.
            frozen.process.send_signal(signal.SIGCONT)
            await asyncio.sleep(1)


def billing_at(pod):
    """Return the replicas and pending messages of the groups that a pod keeps jobs for."""
    groups = send_request(socket_path(pod.state_dir), {"op": "status"})["kept_groups"]
    return [(group["replicas"], group["pending"]) for group in groups]


def start_keeper(cluster, number):
    return cluster.start(f"keeper-{number}", f"{NETWORK}.{110 + number}", "keeper")


def publish_dns(cluster, keepers):
    cluster.set_dns({"keeper": [each.address for each in keepers]})


@pytest.mark.slow
@pytest.mark.linux
async def test_accepted_charge_survives_the_web_pod_and_the_volumes_that_confirmed_it():
    with Cluster("confirmed") as cluster:
        first = start_keeper(cluster, 0)
        publish_dns(cluster, [first])
        web = cluster.start("web-7c4b-1", f"{NETWORK}.115", "web")
        await until(lambda: first.has_logged(f"+ {web.id} joined"))
        assert await first_response(web, "refused") == NOT_SENT

        second = start_keeper(cluster, 1)
        publish_dns(cluster, [first, second])
        assert await charge_until_sent(web, "order-1") == ACCEPTED
        assert billing_at(first) == billing_at(second) == [(0, 1)]
        assert main.run(["status", "--state-dir", str(web.state_dir)]) == 0

        web.kill()
        first.kill()
        first.delete_volumes()
        first = start_keeper(cluster, 0)
        await first.wait_ready()
        await until(lambda: billing_at(first) == [(0, 1)])

        # From here on, the only copy is the one on the replaced volume.
        assert await second.terminate() == 0
        worker = cluster.start("billing-6d5f-1", f"{NETWORK}.116", "billing")
        await until(lambda: worker.has_logged("billed order-1"))
        await until(lambda: billing_at(first) == [(1, 0)])
        assert not worker.has_logged("billed refused")
        assert main.run(["members", "--state-dir", str(worker.state_dir)]) == 0
        assert await worker.terminate() == 0


@pytest.mark.slow
@pytest.mark.linux
async def test_web_pod_finishes_requests_when_it_stops_and_pauses_when_keepers_refuse():
    with Cluster("confirmed") as cluster:
        (container,) = cluster.specs["keeper"]["containers"]
        (limit,) = [each for each in container["env"] if each["name"].endswith("MAX_MESSAGES")]
        limit["value"] = "2"
        keepers = [start_keeper(cluster, number) for number in range(2)]
        publish_dns(cluster, keepers)
        web = cluster.start("web-7c4b-1", f"{NETWORK}.115", "web")
        stopping = cluster.start("web-7c4b-2", f"{NETWORK}.116", "web")
        await until(lambda: all_joined(keepers))
        assert await charge_until_sent(stopping, "order-1") == ACCEPTED

        request = await start_unconfirmed_charge(stopping, "order-2", *keepers)
        assert await stopping.terminate() == 0
        assert await request == UNKNOWN
        keepers[1].process.send_signal(signal.SIGCONT)

        await until(lambda: all(billing_at(each) == [(0, 2)] for each in keepers))
        started_at = time.monotonic()
        assert await charge_until_sent(web, "order-3") == UNKNOWN
        assert web.has_logged("its outbox is full")
        # The pause can be over only if the machine has stalled.
        assert await charge(web, "order-4") == NOT_SENT or time.monotonic() > started_at + PAUSE_S
        assert await charge_until_sent(web, "order-4") == UNKNOWN
