"""A worker in the queue group "billing". It needs no disk and no stable name."""

import os

from plumtree_quic import Message, Node

KEEPERS = f"/{os.environ['POD_NAMESPACE']}/node/keeper"

node = Node.from_env()


@node.subscriber("charges", group="billing", keepers=KEEPERS, concurrency=10, retries=5, timeout=15)
async def bill(message: Message) -> None:
    """Bill one order. A charge can arrive twice, so real billing must be idempotent."""
    print("billed", message.payload.decode(), flush=True)


node.run()
