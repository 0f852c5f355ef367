"""A replica of the durable queue group "billing". It needs no disk and no stable name."""

from plumtree_quic import Message, Node

node = Node.from_env(join=True)


# The named keepers confirm charges only if the workers name them.
@node.subscriber(
    "charges", group="billing", durable=True, keepers="/*/node/keeper", retries=3, timeout=30
)
async def bill(message: Message) -> None:
    """Handle one charge. A crash can repeat a call, so real work must be idempotent."""
    print("billed", message.payload, flush=True)


node.run()
