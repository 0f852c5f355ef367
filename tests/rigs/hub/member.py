"""A node process that the test controls.

    python -m tests.rigs.hub.member NAME HOST SETTINGS [SEED]

SETTINGS is a JSON object. The process prints its address. Each line on stdin then holds the name of
a method of `Member` and its arguments, and is answered with the result. All lines are JSON.
"""

import asyncio
import json
import logging
import sys
from pathlib import Path

from plumtree_quic import Delegate, Node, NotCovered, PlumtreeConfig, QuicConfig, StorageConfig
from tests.rigs import inside


class Recorder(Delegate):
    def __init__(self):
        self.messages = []
        self.losses = []

    def on_deliver(self, message):
        self.messages.append(message)

    def on_loss(self, loss):
        self.losses.append(loss)


class Member:
    def __init__(self, node, recorder):
        self.node = node
        self._recorder = recorder
        self._receipt = None

    async def publish(self, topic, word, repeats=1):
        payload = word.encode() * repeats
        self._receipt = await self.node.broadcast(payload, topic, headers={"word": word})

    async def covered(self, timeout_s):
        """Return why the latest message is not covered, or "" once it is."""
        try:
            await self._receipt.covered(timeout=timeout_s)
        except NotCovered as error:
            return str(error)
        return ""

    async def received(self):
        """Return the word and the number of its repeats in each message from another member."""
        return sorted(
            (each.headers["word"], each.payload.count(each.headers["word"].encode()))
            for each in self._recorder.messages
            if each.origin != self.node.id
        )

    async def losses(self):
        return [(each.reason, each.count) for each in self._recorder.losses if each.is_final]

    async def members(self):
        return {each.node_id.name: each.state.name for each in self.node.members()}

    async def peers(self):
        return sorted(peer.node_id.name for peer in self.node.peers())

    async def stats(self, *names):
        return [self.node.stats()[name] for name in names]

    async def own_key(self, topic):
        """Return the origin key, the ID and the grant of this node's key for a topic, in hex."""
        (key,) = (
            key
            for key in inside.driver(self.node).keyring._keys.values()
            if key.origin == self.node.id and topic in key.topics
        )
        return [part.hex() for part in (*key.ref, key.grant)]


async def serve(member_class, name, host, settings, *seeds):
    lines = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    Path(name).mkdir()
    logging.basicConfig(filename=Path(name, "log"), level=logging.DEBUG)
    settings = json.loads(settings)
    storage = StorageConfig(enabled=settings.pop("has_store", True))
    recorder = Recorder()
    node = Node(
        QuicConfig(f"{name}.crt", f"{name}.key", "ca.crt"),
        PlumtreeConfig.lan(max_message_size=1 << 20, storage=storage, **settings),
        listen=f"{host}:0",
        delegate=recorder,
        policy="policy.toml",
        state_dir=name,
    )
    async with node:
        member = member_class(node, recorder)
        if seeds:
            await node.join(seeds)
        print(json.dumps(node.address), flush=True)
        while line := await lines.readline():
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(member, method)(*arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(Member, *sys.argv[1:]))
