"""A publisher with a store, which keeps its own messages for durable groups.

    python keeper_member.py     (with the files of a `Site` that has the node "web")

Commands on stdin:

    publish TOPIC FIRST END   broadcast these numbers, and print "published" once they are stored
    stats NAME...             print these counters

At EOF it leaves the cluster gracefully.
"""

import asyncio
import sys

from plumtree_quic import Node, PlumtreeConfig, QuicConfig, StorageConfig


async def main() -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    config = PlumtreeConfig.lan(max_message_size=1 << 20, storage=StorageConfig(enabled=True))
    quic = QuicConfig("web.crt", "web.key", "ca.crt")
    options = {"state_dir": "state", "policy": "policy.toml"}
    async with Node(quic, config, listen="127.0.0.1:0", **options) as node:
        print("at", node.address, flush=True)
        while line := (await lines.readline()).decode().split():
            if line[0] == "publish":
                for number in range(int(line[2]), int(line[3])):
                    await node.broadcast(b"%d" % number, line[1])
                print("published", flush=True)
            else:
                print("stats", *(node.stats()[counter] for counter in line[1:]), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
