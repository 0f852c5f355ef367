"""A worker in the queue group "billing". It needs no disk and no stable name."""

from datetime import timedelta

from shop import CHARGES

from plumtree_quic import Node

node = Node.from_env()


@CHARGES.worker(node, concurrency=10, retry_for=timedelta(hours=24), timeout=15)
async def bill(order: bytes) -> None:
    """Bill one order. A charge can arrive twice, so real billing must be idempotent."""
    print("billed", order.decode(), flush=True)


if __name__ == "__main__":
    node.run()
