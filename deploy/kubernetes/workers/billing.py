"""A replica of the durable queue group "billing". It needs no disk and no stable name."""

from plumtree_quic import Message, Node

node = Node.from_env()

# The first confirm charges. The "plumtree" pods hold unconfirmed copies, which they delete if the
# workers stop naming them.
KEEPERS = ["/*/node/keeper", "/*/node/plumtree-*"]


@node.subscriber("charges", group="billing", keepers=KEEPERS, retries=3, timeout=30)
async def bill(message: Message) -> None:
    """Handle one charge. A crash can repeat a call, so real work must be idempotent."""
    print("billed", message.payload, flush=True)


if __name__ == "__main__":
    node.run()
