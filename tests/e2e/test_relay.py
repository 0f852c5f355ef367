"""Node processes that communicate only through a lossy relay, whose addresses they advertise.

An accepting node also sees the relay as the dialer's address, so links must be keyed by identity.
"""

import asyncio
import contextlib

import pytest

from plumtree_quic.cli.bench.local import measure
from plumtree_quic.cli.bench.processes import local_cluster
from plumtree_quic.cli.bench.workload import Workload
from tests.rigs.relay import Faults, Relay, RelayProcess, free_port
from tests.rigs.waiting import SPARE_HOST, WAIT_S

NODES = 4


@contextlib.asynccontextmanager
async def relayed(*, seed, preset="default", faults=None, nodes=NODES):
    """Yield (cluster, relay) once the nodes have converged through the relay."""
    async with (
        Relay(seed=seed, faults=faults, lifetime_s=280.0) as relay,
        local_cluster(preset) as cluster,
    ):
        addresses = []
        for number in range(nodes):
            real = f"{SPARE_HOST}:{free_port(SPARE_HOST)}"
            addresses.append(relay.add(f"n{number}", real))
            await cluster.spawn(f"n{number}", listen=real, advertise=addresses[-1])
        for worker in cluster.workers:
            worker.send("join", seeds=addresses[:2])
        await cluster.converge(nodes)
        yield cluster, relay


@pytest.mark.slow
async def test_everything_is_delivered_with_10_percent_loss_and_50_ms_delay():
    faults = Faults(loss=0.10, delay_s=0.05)
    async with relayed(seed=11, faults=faults) as (cluster, relay):
        workload = Workload(messages=300, size=512, publishers=2, rate=60.0)
        result = await measure(cluster, workload)
        assert result["expected"] == 300 * (NODES - 1)
        assert result["delivered"] == result["expected"]
        assert result["duplicates"] == 0
        assert relay.counts["lost"] > 0.05 * relay.counts["datagrams"]
        assert relay.counts["unknown_source"] == 0
        assert not any(worker.latest_event("failed") for worker in cluster.workers)


@pytest.mark.slow
async def test_duplicated_replayed_and_reordered_packets_cause_no_duplicates():
    faults = Faults(delay_s=0.002, jitter_s=0.02, duplicate=0.3, replay=0.3)
    async with relayed(seed=12, faults=faults) as (cluster, relay):
        workload = Workload(messages=600, size=256, publishers=2, rate=300.0)
        result = await measure(cluster, workload)
        assert result["delivered"] == result["expected"]
        assert result["duplicates"] == 0
        assert relay.counts["duplicated"] > 0
        assert relay.counts["replayed"] > 0


@pytest.mark.slow
async def test_messages_are_delivered_across_a_one_way_partition():
    async with relayed(seed=13) as (cluster, relay):
        measuring = asyncio.create_task(
            measure(cluster, Workload(messages=400, size=256, rate=50.0))
        )
        await asyncio.sleep(1.0)
        relay.cut("n0", "n1")
        await asyncio.sleep(4.0)
        relay.heal()
        result = await measuring
        assert result["delivered"] == result["expected"]
        assert result["duplicates"] == 0
        assert relay.counts["cut"] > 0
        await cluster.converge(NODES)
        second_workload = Workload(messages=100, size=256, rate=100.0)
        result = await measure(cluster, second_workload)
        assert result["delivered"] == result["expected"]


async def test_relay_process_applies_faults_on_command():
    loop = asyncio.get_running_loop()
    arrived = asyncio.Queue()

    class Collector(asyncio.DatagramProtocol):
        def datagram_received(self, data, addr):
            arrived.put_nowait((data, "{}:{}".format(*addr)))

    async def next_arrival():
        return await asyncio.wait_for(arrived.get(), WAIT_S)

    endpoints = [
        await loop.create_datagram_endpoint(Collector, local_addr=("127.0.0.1", 0))
        for _ in range(2)
    ]
    real = ["{}:{}".format(*transport.get_extra_info("sockname")) for transport, _ in endpoints]
    async with RelayProcess(seed=1, lifetime_s=WAIT_S) as relay:
        a, b = [
            (await relay.call("add", name=name, real=each))["address"]
            for name, each in zip("ab", real, strict=True)
        ]

        def send(text, source, target):
            host, _, port = target.rpartition(":")
            endpoints[source][0].sendto(text, (host, int(port)))

        async def wait_for_drops(count):
            while (await relay.call("counts"))["counts"].get("cut", 0) < count:
                pass

        await relay.call("faults", duplicate=1.0)
        send(b"hello", 0, b)
        assert [await next_arrival() for _ in range(2)] == [(b"hello", a)] * 2
        await relay.call("faults")
        await relay.call("cut", source="a", target="b")
        send(b"lost", 0, b)
        await wait_for_drops(1)
        send(b"the other way", 1, a)
        assert await next_arrival() == (b"the other way", b)
        await relay.call("heal")
        await relay.call("part", some=["a"], others=["b"])
        send(b"lost", 0, b)
        send(b"lost", 1, a)
        await wait_for_drops(3)
        await relay.call("heal")
        send(b"together", 0, b)
        assert await next_arrival() == (b"together", a)
    for transport, _ in endpoints:
        transport.close()
    assert relay.process.returncode == 0
    assert arrived.empty()
