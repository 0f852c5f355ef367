"""A replica of the durable queue group "billing". It needs no disk and no stable name."""

from plumtree_quic import Message, Node

node = Node.from_env(join=True)


# `keepers` lets the StatefulSet's pods keep copies of each other's charges, in case a disk is lost.
@node.subscriber(
    "charges", group="billing", durable=True, keepers="/*/node/plumtree-*", retries=3, timeout=30
)
async def bill(message: Message) -> None:
    """Handle one charge. A crash can repeat a call, so real work must be idempotent."""
    print("billed", message.payload, flush=True)


node.run()
