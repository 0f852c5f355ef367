"""A billing replica of charges.py. It appends each charge to a file that all replicas share."""

import asyncio
import logging
from pathlib import Path

from plumtree_quic import Node

WORK_S = 0.005


def main():
    logging.basicConfig(
        format="%(asctime)s %(process)d %(levelname)s %(message)s", level=logging.INFO
    )
    node = Node.from_env()
    with Path("billed").open("ab", buffering=0) as billed:

        @node.subscriber("charges", group="billing", concurrency=8)
        async def bill(message):
            await asyncio.sleep(WORK_S)
            number = int(message.payload.split()[-1])
            billed.write(f"{number} {message.redelivered:d} {message.id}\n".encode())

        node.run()


if __name__ == "__main__":
    main()
