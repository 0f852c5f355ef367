"""Nodes with a shared map and a policy file each, for tests in virtual time."""

import asyncio
import contextlib

from plumtree_quic import Node
from plumtree_quic.testing import cluster
from tests.rigs import inside

NAME = "pay.limits"


class Nodes(dict):
    """Running nodes by name, each with its own policy file and state directory."""

    def __init__(self, net, directory):
        self.net, self.directory = net, directory

    def set_policy(self, name, text):
        (self.directory / f"{name}.toml").write_text(text)

    async def start(self, name, policy, **options):
        self.set_policy(name, policy)
        environ = self.net.env(name) | {
            "PLUMTREE_STATE_DIR": str(self.directory / name),
            "PLUMTREE_POLICY": str(self.directory / f"{name}.toml"),
            "PLUMTREE_PRESET": "lan",
        }
        node = self[name] = Node.from_env(environ, **options)
        shared = node.shared_map(NAME)
        await node.start()
        await asyncio.sleep(5.0)
        return shared

    async def stop(self, name):
        await asyncio.sleep(2.0)
        await self[name].leave()
        await self.pop(name).shutdown()

    def copy(self, name):
        return inside.map_copies(self[name])[NAME]

    def problems(self, name):
        return " ".join(each for each in self[name].health().reasons if each.startswith("map"))


@contextlib.asynccontextmanager
async def nodes_in(directory):
    async with cluster(0) as net:
        nodes = Nodes(net, directory)
        try:
            yield nodes
        finally:
            await asyncio.gather(*(node.shutdown() for node in nodes.values()))
