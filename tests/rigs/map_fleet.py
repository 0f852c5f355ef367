"""Nodes with state directories and a shared map, for tests in virtual time."""

import asyncio
import contextlib
import tempfile
import time
from pathlib import Path

from plumtree_quic import Node, PlumtreeError
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.site import ALLOW_ALL

POLICY = ALLOW_ALL + '[[deny]]\nidentities = ["/node/r*"]\nmay = ["publish"]\ntopics = ["flags"]\n'
HEALING_S = 90.0


class Fleet:
    """Nodes with state directories that have the map "flags". Names with "r" only read it."""

    def __init__(self, net, directory):
        self.net, self.directory, self.nodes, self.maps = net, Path(directory), {}, {}
        self.policy = self.directory / "policy.toml"
        self.policy.write_text(POLICY)

    async def start(self, name, skew_s=0.0):
        settings = {"STATE_DIR": self.directory / name, "POLICY": self.policy, "PRESET": "lan"}
        environ = self.net.env(name) | {f"PLUMTREE_{k}": str(v) for k, v in settings.items()}
        node = self.nodes[name] = Node.from_env(environ)
        self.maps[name] = node.shared_map("flags")
        self.copy(name).wall_us = lambda: int(1e6 * (time.time() + skew_s))
        await node.start()
        return self.maps[name]

    def copy(self, name):
        return inside.map_copies(self.nodes[name])["flags"]

    def file(self, name):
        return self.directory / name / "flags.map"

    async def crash(self, name):
        self.net.crash(name)
        self.copy(name).file = None  # a crash saves nothing more
        node = self.nodes.pop(name)
        del self.maps[name]
        node._runtime.abort()
        await node.shutdown()

    async def agree(self, expected, timeout_s=HEALING_S):
        """Return how long it takes until all copies equal `expected`, or None."""
        started_at = time.monotonic()
        while time.monotonic() - started_at <= timeout_s:
            with contextlib.suppress(PlumtreeError):
                if all(dict(each) == expected for each in self.maps.values()):
                    return time.monotonic() - started_at
            await asyncio.sleep(0.25)
        return None


@contextlib.asynccontextmanager
async def fleet_of(*names):
    with tempfile.TemporaryDirectory() as directory:
        async with cluster(0) as net:
            fleet = Fleet(net, directory)
            try:
                for name in names:
                    await (await fleet.start(name)).ready()
                yield fleet
            finally:
                await asyncio.gather(*(node.shutdown() for node in fleet.nodes.values()))
