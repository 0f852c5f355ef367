"""A worker of a `CancelSite`, which runs until it is killed.

    python gated_worker.py GATE

No job finishes until the file GATE exists. It prints "started N" and "billed N" for each job, and
"backlog N" whenever the size of the group's backlog changes.
"""

import asyncio
import sys
from pathlib import Path

from plumtree_quic import Node
from plumtree_quic.node.application import ApplicationStatus

POLL_INTERVAL_S = 0.01
TIMEOUT_S = 60.0


async def main(gate):
    node = Node.from_env(join=True)

    @node.subscriber("pay.eu", group="billing", durable=True, keepers="/node/keeper")
    async def bill(message):
        print("started", int(message.payload), flush=True)
        while not gate.exists():
            await asyncio.sleep(POLL_INTERVAL_S)
        print("billed", int(message.payload), flush=True)

    async with node:
        await node.ready(TIMEOUT_S)
        print("listens on", node.address, flush=True)
        backlog = None
        while True:
            (group,) = ApplicationStatus(node).groups()
            if group.backlog != backlog:
                backlog = group.backlog
                print("backlog", backlog, flush=True)
            await asyncio.sleep(POLL_INTERVAL_S)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
