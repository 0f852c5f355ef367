"""Measures the traffic of an idle shared map: `scripts/soak maps --idle COPIES`."""

import asyncio
import logging
import time
from unittest import mock

from plumtree_quic import Node
from plumtree_quic.sim.network import Network
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs.map_fleet import fleet_of
from tests.rigs.virtual_time import START_TIME
from tests.soak.system.maps import KEYS


def idle_traffic(copies, writers, window_s=30.0):
    """Return a node's bytes of frames per second without and with an idle map, and to open it."""
    sent = 0

    def count(_now, _source, _target, _lane, body):
        nonlocal sent
        sent += len(body)

    def create(network, *arguments, create=Network.__init__, **options):
        create(network, *arguments, **options | {"on_frame": count})

    async def measure():
        before = sent
        await asyncio.sleep(window_s)
        return (sent - before) / window_s / copies

    async def main():
        async with fleet_of() as fleet:
            nodes = []
            for number in range(copies):
                name = f"{'w' if number < writers else 'r'}{number}"
                environ = fleet.net.env(name) | {"PLUMTREE_POLICY": str(fleet.policy)}
                seeds = ",".join(environ["PLUMTREE_SEEDS"].split(",")[-3:])
                environ |= {"PLUMTREE_PRESET": "lan", "PLUMTREE_SEEDS": seeds}
                nodes.append(fleet.nodes.setdefault(name, Node.from_env(environ)))
                await nodes[-1].start()
                await asyncio.sleep(0.02)
            await asyncio.sleep(15.0)
            without = await measure()
            maps, sent_before = [node.shared_map("flags") for node in nodes], sent
            await maps[0].put_many(dict.fromkeys(KEYS, b"on"))
            started_at = time.monotonic()
            await asyncio.gather(*(each.ready(120.0) for each in maps))
            print(f"all copies were ready after {time.monotonic() - started_at:.1f} s", flush=True)
            # Until the pause between comparisons stops growing, and probes no longer carry the
            # changed member records, which takes about half a second per record.
            await asyncio.sleep(max(60.0, 0.75 * copies))
            opening = (sent - sent_before) / copies - without * (time.monotonic() - started_at)
            assert all(len(each) == len(KEYS) for each in maps)
            return without, await measure(), opening

    with mock.patch.object(Network, "__init__", create):
        return run_in_virtual_time(main(), start_time=START_TIME)


def main(copies, writers):
    """Print the figures, and return 1 if the map adds more than 10%."""
    logging.disable()
    without, with_map, opening = idle_traffic(copies, writers)
    print(f"{without:.1f} B/s per node without the map, {with_map:.1f} B/s with it")
    print(f"opening the map on all nodes at once cost each {opening / 1000:.0f} KB")
    return int(with_map > 1.1 * without)
